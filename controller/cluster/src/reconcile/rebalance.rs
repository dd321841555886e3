//! The running rebalance: starts the planned moves, a limited number at a time, and ends it when none is left.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_catalogue::class::{self, StoredClassSpec};
use stor_catalogue::replica::PlaceReplica;
use stor_catalogue::volume::{self, VolumeFilter};
use stor_catalogue::{Action, cluster, node, pool};
use stor_decisions::placement;
use stor_decisions::placement::rebalance::{self, Plan};
use stor_host::lock;

use super::{Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError, ReadView};

/// A plan reads every volume, and an open console asks for it every few seconds. From this many volumes on, it is
/// therefore shown for this long for each volume, which limits the planning to about 1 % of a core.
const PLAN_REUSE: (u64, Duration) = (200, Duration::from_millis(10));

/// The task that advances the rebalance.
pub(super) struct Rebalance;

impl Task for Rebalance {
    fn name(&self) -> &'static str {
        "rebalance"
    }

    fn trigger(&self) -> Trigger {
        Trigger::PacedScan
    }

    /// Until the nodes have reported to a new leader, every plan is empty.
    fn waits_for_nodes(&self) -> bool {
        true
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(reconcile(cluster))
    }
}

/// Plans at most `limit` moves for the cluster as it is now.
pub async fn plan_rebalance(view: &mut ReadView, limit: usize) -> Result<Plan, ClusterError> {
    let volumes = volume::volumes_matching(view.rows(), VolumeFilter::All).await?;
    let (classes, nodes) = classes_and_nodes(view).await?;
    Ok(rebalance::plan(
        &volumes,
        &classes,
        nodes,
        &view.observations,
        limit,
    ))
}

/// Like [`plan_rebalance`], for display. The plan of a large cluster may be some seconds old, unless a rebalance runs.
pub async fn show_rebalance(
    cluster: &Cluster,
    view: &mut ReadView,
    limit: usize,
) -> Result<Plan, ClusterError> {
    let is_running = cluster::rebalance(view.rows()).await?.is_some();
    let shown = lock(&cluster.shown_rebalance).clone();
    if let Some((_, plan)) = shown.filter(|(until, _)| !is_running && Instant::now() < *until) {
        return Ok(plan);
    }
    let (plan, (volumes, _)) = (
        plan_rebalance(view, limit).await?,
        volume::counts(view.rows()).await?,
    );
    let until = Instant::now() + PLAN_REUSE.1 * u32::try_from(volumes).unwrap_or(u32::MAX);
    *lock(&cluster.shown_rebalance) = (!is_running && volumes >= PLAN_REUSE.0).then(|| (until, plan.clone()));
    Ok(plan)
}

/// Loads what a planner of moves needs besides the volumes.
pub(super) async fn classes_and_nodes(
    view: &mut ReadView,
) -> Result<(BTreeMap<String, StoredClassSpec>, Vec<placement::Node>), ClusterError> {
    let classes = class::classes_page(view.rows(), "", u64::from(u32::MAX)).await?;
    let classes = classes
        .into_iter()
        .map(|class| (class.spec.name.clone(), class.spec));
    let nodes = node::nodes(view.rows()).await?;
    let pools = pool::pools(view.rows()).await?;
    let tenants = stor_catalogue::tenant::all(view.rows()).await?;
    let nodes = placement::nodes(&nodes, &pools, &tenants, &view.observations);
    Ok((classes.collect(), nodes))
}

/// The next commands of the rebalance, if one runs.
async fn reconcile(cluster: &Cluster) -> Result<Vec<Action>, ClusterError> {
    let mut view = cluster.local_read_view().await?;
    let Some(max_moves) = cluster::rebalance(view.rows()).await? else {
        return Ok(Vec::new());
    };
    let max_moves = usize::try_from(max_moves).unwrap_or(usize::MAX);
    Ok(decide(plan_rebalance(&mut view, max_moves).await?, max_moves))
}

fn decide(plan: Plan, max_moves: usize) -> Vec<Action> {
    if plan.planned.is_empty() && plan.moving.is_empty() {
        return vec![Action::EndRebalance { finished: true }];
    }
    let mut volumes = BTreeSet::new();
    plan.planned
        .into_iter()
        .filter(|(one, _)| volumes.insert(one.volume))
        .take(max_moves.saturating_sub(plan.moving.len()))
        .map(|(one, placement)| {
            Action::PlaceReplica(PlaceReplica {
                volume: one.volume,
                placement,
                replaces: Some(one.replica),
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use stor_catalogue::volume::Placement;
    use stor_decisions::placement::rebalance::Move;
    use stor_replication::ids::{ReplicaId, VolumeId};

    use super::*;

    fn plan(moving: &[u128], planned: &[u128]) -> Plan {
        let one = |n: &u128| Move {
            volume: VolumeId(uuid::Uuid::from_u128(*n)),
            name: format!("v{n}"),
            claim: None,
            replica: ReplicaId(0),
            from: Default::default(),
            to: Default::default(),
            bytes: 0,
        };
        let placement = Placement {
            node: "s3".into(),
            pool: "sp01".into(),
            pool_revision: 1,
            provision_limit: 0,
        };
        Plan {
            moving: moving.iter().map(one).collect(),
            planned: planned.iter().map(|n| (one(n), placement.clone())).collect(),
        }
    }

    #[test]
    fn moves_are_limited_in_total_and_per_volume() {
        assert_eq!(decide(plan(&[1], &[2, 3, 4]), 3).len(), 2);
        assert_eq!(decide(plan(&[1, 2], &[3]), 1), []);
        assert_eq!(decide(plan(&[], &[1, 1, 2]), 3).len(), 2);
    }

    #[test]
    fn rebalance_ends_after_the_last_move() {
        assert_eq!(decide(plan(&[1], &[]), 3), []);
        assert_eq!(
            decide(plan(&[], &[]), 3),
            [Action::EndRebalance { finished: true }]
        );
    }
}

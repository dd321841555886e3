//! Drain and rebuild: proposes the steps of the evacuation plan, a limited number at a time.

use std::collections::{BTreeMap, BTreeSet};

use stor_catalogue::feature_version::REPLICA_REPAIR;
use stor_catalogue::pool::{self, PoolCondition, PoolFailure};
use stor_catalogue::volume::{self, Volume, VolumeFilter};
use stor_catalogue::{Action, class, cluster, node};
use stor_decisions::observed::Observations;
use stor_decisions::observed::failures::{failure, has_failed};
use stor_decisions::placement;
use stor_decisions::placement::evacuation::{self, EvacuationAction, Step};
use stor_decisions::placement::failed_pools::Failures;

use crate::cluster::{Cluster, ClusterError, ReadView};

/// Maximum number of replicas that are replaced at the same time. Each replacement is a full copy.
const MAX_CONCURRENT_REBUILDS: usize = 16;

/// The commands for the steps that may start now. At most [`MAX_CONCURRENT_REBUILDS`] replacements run at a
/// time.
pub(super) fn actions(steps: Vec<Step>) -> Vec<Action> {
    let in_progress = steps
        .iter()
        .filter(|step| matches!(step.action, EvacuationAction::InProgress(_)))
        .count();
    let mut left = MAX_CONCURRENT_REBUILDS.saturating_sub(in_progress);
    let due = |step: Step| match step.action {
        EvacuationAction::Abandon(action) => Some(*action),
        EvacuationAction::Replace(action, ..) if left > 0 => {
            left -= 1;
            Some(*action)
        }
        EvacuationAction::Replace(..)
        | EvacuationAction::InProgress(_)
        | EvacuationAction::PendingRemoval
        | EvacuationAction::Kept(_)
        | EvacuationAction::Blocked(_) => None,
    };
    steps.into_iter().filter_map(due).collect()
}

/// Plans the evacuation of every replica on these nodes and in failed pools that are due, ordered by volume.
pub async fn plan_evacuation(
    view: &mut ReadView,
    evacuated: &[evacuation::EvacuatedNode],
    failures: &Failures,
) -> Result<Vec<Step>, ClusterError> {
    let evacuated_names = evacuated.iter().map(|evacuated| evacuated.node.as_str());
    let affected: BTreeSet<&str> = evacuated_names.chain(failures.nodes()).collect();
    if affected.is_empty() {
        return Ok(Vec::new());
    }
    let mut volumes: BTreeMap<String, Volume> = BTreeMap::new();
    for node in affected {
        let on = volume::volumes_matching(view.rows(), VolumeFilter::Node(node)).await?;
        volumes.extend(on.into_iter().map(|volume| (volume.name.clone(), volume)));
    }
    let mut classes = BTreeMap::new();
    let names: BTreeSet<String> = volumes
        .values()
        .filter_map(|volume| volume.spec.class.clone())
        .collect();
    for class in names {
        if let Some(found) = class::class(view.rows(), &class).await? {
            classes.insert(class, found.spec);
        }
    }
    let nodes = node::nodes(view.rows()).await?;
    let pools = pool::pools(view.rows()).await?;
    let tenants = stor_catalogue::tenant::all(view.rows()).await?;
    let nodes = placement::nodes(&nodes, &pools, &tenants, &view.observations);
    let volumes: Vec<Volume> = volumes.into_values().collect();
    Ok(evacuation::steps(evacuated, failures, &volumes, &classes, nodes))
}

/// The failed pools and lost replicas, with the pools that are due for a rebuild now.
pub async fn failures(cluster: &Cluster, view: &mut ReadView) -> Result<Failures, ClusterError> {
    let conditions = pool::conditions(view.rows()).await?;
    let lost = pool::lost_replicas(view.rows()).await?;
    let mut failures = Failures::find(&conditions, lost, &view.observations);
    if cluster.policy.replace_after.is_some() {
        add_damaged(view, &mut failures).await?;
    }
    if !failures.failed.is_empty() && cluster.grace_period_over() {
        let nodes = node::nodes(view.rows()).await?;
        let pools = pool::pools(view.rows()).await?;
        let occupied = pools.into_iter().filter(|pool| pool.replicas > 0);
        let occupied = occupied.map(|pool| (pool.spec.node, pool.spec.name)).collect();
        let now = jiff::Timestamp::now();
        failures.schedule(
            &conditions,
            &occupied,
            &nodes,
            &view.observations,
            cluster.policy,
            now,
        );
    }
    Ok(failures)
}

/// Adds the replicas whose files are missing or unusable in a pool that works. Waiting does not bring them back.
async fn add_damaged(view: &mut ReadView, failures: &mut Failures) -> Result<(), ClusterError> {
    let observed = view.observations.clone();
    let reported = observed
        .nodes()
        .flat_map(|(_, report)| report.unrecoverable.iter());
    let ids: BTreeSet<String> = reported.map(|(volume, _)| volume.to_string()).collect();
    if ids.is_empty() || cluster::feature_version(view.rows()).await? < REPLICA_REPAIR {
        return Ok(());
    }
    for volume in volume::volumes(view.rows(), &Vec::from_iter(ids)).await? {
        for (id, member) in &volume.row.replicas {
            let is_damaged = observed
                .replica(&member.node, volume.row.volume, *id)
                .is_some_and(|one| one.unrecoverable);
            let pool_works = volume
                .locations
                .get(id)
                .is_some_and(|at| failure(&observed, &member.node, &at.pool).is_none());
            // The catalogue lets no in-sync replica be replaced while that would decide a mismatch (C2).
            let is_disputed =
                volume.describe_mismatches().is_some() && volume.row.in_sync().any(|one| one == *id);
            if is_damaged && pool_works && !is_disputed {
                failures
                    .lost
                    .insert((volume.row.volume, *id), member.node.clone());
            }
        }
    }
    Ok(())
}

/// Records when pools fail and recover, so that the delay before a rebuild survives a change of leader.
pub(super) fn record_failures(pools: &[PoolCondition], observed: &Observations) -> Vec<Action> {
    let changed = |pool: &PoolCondition| {
        let failed = has_failed(observed.node(&pool.node)?.pools.get(&pool.name)?);
        (pool.ready && failed != pool.failed_since.is_some()).then(|| {
            Action::PoolFailure(PoolFailure {
                name: pool.name.clone(),
                node: pool.node.clone(),
                failed,
            })
        })
    };
    pools.iter().filter_map(changed).collect()
}

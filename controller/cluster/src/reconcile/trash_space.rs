//! The early purge of the default trash in pools that need the space.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_catalogue::expendable::{self, ExpendableReplica, GiveUp, Item, Part};
use stor_catalogue::pool::{self, Pool};
use stor_catalogue::{Action, recovery, volume};
use stor_decisions::expendable::{MAX_PER_POOL, allocated, shortfall};
use stor_decisions::recovery::stale_reason;
use stor_replication::ids::VolumeId;

use super::{MAX_PROPOSALS_PER_PASS, Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError, ReadView};

/// How long it takes until a node's reports show the space that it has freed.
const SETTLING: Duration = Duration::from_secs(2);
/// How often the replicas in the trash are counted.
const COUNT_INTERVAL: Duration = Duration::from_secs(30);

/// The task that keeps the default trash out of the space that pools need.
#[derive(Default)]
pub(super) struct TrashSpace {
    /// When each pool was last seen to free space, by node and pool.
    freeing: BTreeMap<(String, String), Instant>,
    counted: Option<Instant>,
}

/// Whether the catalogue would accept the purge of a volume's data, and no node knows a newer state of that volume.
pub(super) async fn may_purge(
    view: &mut ReadView,
    id: VolumeId,
    purge: &Action,
) -> Result<bool, ClusterError> {
    let volume = volume::volume(view.rows(), id).await?;
    let is_current = volume.is_some_and(|volume| stale_reason(&volume, &view.observations).is_none());
    Ok(is_current && view.check(purge).await?.is_ok())
}

fn give_up(item: Item, reason: &str) -> Action {
    let reason = Some(reason.to_owned());
    Action::GiveUp(GiveUp { item, reason })
}

impl TrashSpace {
    async fn due(&mut self, cluster: &Cluster) -> Result<Vec<Action>, ClusterError> {
        let mut view = cluster.local_read_view().await?;
        if volume::trash_clock(view.rows()).await?.is_none() || recovery::must_retain(view.rows()).await? {
            return Ok(Vec::new());
        }
        self.freeing.retain(|_, seen| seen.elapsed() < SETTLING);
        let mut pools = pool::pools(view.rows()).await?;
        if self.counted.is_some_and(|at| at.elapsed() < COUNT_INTERVAL) {
            pools.retain(|pool| shortfall(pool, &view.observations, |_, _| false) > 0);
        } else {
            self.counted = Some(Instant::now());
        }
        if pools.is_empty() {
            return Ok(Vec::new());
        }
        let all = expendable::replicas(view.rows(), Part::All).await?;
        let mut due = BTreeMap::new();
        for pool in &pools {
            let (node, name) = (&pool.spec.node, &pool.spec.name);
            let here: Vec<_> = all
                .iter()
                .filter(|one| (&one.node, &one.pool) == (node, name))
                .collect();
            let reason = format!("pool {name} on {node} keeps at most {MAX_PER_POOL} deleted replicas");
            for one in here.iter().take(here.len().saturating_sub(MAX_PER_POOL)) {
                due.insert(one.item, give_up(one.item, &reason));
            }
            due.extend(self.for_space(&mut view, pool, &here).await?);
        }
        let mut actions = Vec::new();
        for (item, action) in due {
            if actions.len() < MAX_PROPOSALS_PER_PASS && may_purge(&mut view, item.volume, &action).await? {
                actions.push(action);
            }
        }
        Ok(actions)
    }

    /// What must go from a pool now. Nothing does until the space of the previous purge is known.
    async fn for_space(
        &mut self,
        view: &mut ReadView,
        pool: &Pool,
        trash: &[&ExpendableReplica],
    ) -> Result<Vec<(Item, Action)>, ClusterError> {
        let (node, name) = (&pool.spec.node, &pool.spec.name);
        let ids: BTreeSet<_> = trash.iter().map(|one| (one.item.volume, one.replica)).collect();
        let lacking = shortfall(pool, &view.observations, |volume, id| ids.contains(&(volume, id)));
        let key = (node.clone(), name.clone());
        if lacking == 0 || trash.is_empty() {
            return Ok(Vec::new());
        }
        if expendable::is_freeing_space(view.rows(), node, name).await? {
            self.freeing.insert(key, Instant::now());
            return Ok(Vec::new());
        }
        if self.freeing.contains_key(&key) {
            return Ok(Vec::new());
        }
        let reason = format!("pool {name} on {node} needs the space");
        let (mut due, mut freed) = (Vec::new(), 0_u64);
        // Shared blocks free less than their size, so a later pass may have to go on.
        for one in trash {
            let action = give_up(one.item, &reason);
            // One whose snapshot is being restored cannot go, and must not hold up the others.
            if freed < lacking && may_purge(view, one.item.volume, &action).await? {
                freed = freed.saturating_add(allocated(one, &view.observations));
                due.push((one.item, action));
            }
        }
        self.freeing.insert(key, Instant::now());
        Ok(due)
    }
}

impl Task for TrashSpace {
    fn name(&self) -> &'static str {
        "trash-space"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(Duration::from_secs(1))
    }

    /// The nodes may know that a volume is newer than its row.
    fn waits_for_nodes(&self) -> bool {
        true
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(self.due(cluster))
    }
}

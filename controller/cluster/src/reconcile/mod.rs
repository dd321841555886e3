//! The leader's tasks, which turn catalogue rows and satellite reports into commands.
//!
//! Each command has its own preconditions, so a deposed leader does no harm. No task keeps state that a new leader
//! cannot rebuild. To add a task, implement [`Task`] in a new file and list it in `lanes`.

mod backup_result;
mod backup_retention;
pub(crate) mod backups;
mod catalogue_upload;
pub(crate) mod checksums;
mod clones;
mod drain_and_rebuild;
#[cfg(test)]
mod drain_and_rebuild_tests;
mod driver;
pub(crate) mod engine_rollout;
#[cfg(test)]
mod failed_pool_tests;
mod fills;
mod index_reload;
mod locality;
mod mirrors;
mod multi_attach;
mod node_expiry;
mod node_reports;
mod offline_resync;
mod overwrites;
mod pacing;
mod pending_changes;
mod pool_disks;
mod primary_follows_use;
mod reachability;
mod rebalance;
mod recovery;
mod refusals;
mod removals;
mod repair_events;
mod restores;
mod scans;
pub(crate) mod schedules;
pub(crate) mod scrubs;
mod shares;
mod sites;
mod snapshots;
pub mod status;
mod targets;
mod task;
#[cfg(test)]
mod tests;
mod transfers;
mod trash;
mod trash_space;
mod unfinished;
mod usage;
mod waits;
mod webhooks;

use std::sync::Arc;

use futures_util::future::BoxFuture;

use crate::cluster::Cluster;
use crate::operations::nodes::evacuation_plan::{failures, plan_evacuation};
pub use driver::run_lane;
pub use rebalance::{plan_rebalance, show_rebalance};
pub use task::{Lane, Pass, Task, Trigger};

/// Maximum number of proposals in one pass. The rest follow in the next pass.
const MAX_PROPOSALS_PER_PASS: usize = 256;

/// Runs until the Raft node stops. Does work only while this controller is the leader.
pub fn run(cluster: Arc<Cluster>) -> BoxFuture<'static, ()> {
    Box::pin(driver::run(cluster, lanes))
}

/// The tasks for one term of leadership.
fn lanes(cluster: &Cluster) -> Vec<Lane> {
    vec![
        // Clients wait for these.
        vec![
            Box::new(unfinished::Operations::new(cluster.policy.timeouts)),
            Box::new(repair_events::RepairEvents::default()),
            Box::new(primary_follows_use::Switchovers::default()),
            Box::new(clones::Clones::default()),
            Box::new(backups::Dispatcher::default()),
            Box::new(rebalance::Rebalance),
            // In the lane of the other tasks that move replicas, so that no two choose the same failure domain.
            Box::new(locality::Locality::new(cluster.policy.timeouts.locality_delay)),
            Box::new(transfers::TransferExpiry),
            Box::new(schedules::Schedules),
        ],
        // These concern all volumes or all nodes.
        vec![
            Box::new(scans::VolumeScan::default()),
            Box::new(scrubs::DueScrubs),
            Box::new(node_expiry::NodeExpiry),
            Box::new(pool_disks::PoolDisks),
            Box::new(refusals::RefusedPeers::default()),
            Box::new(trash::TrashExpiry::new()),
            Box::new(index_reload::IndexReload::default()),
        ],
        // Clients fill a pool within seconds.
        vec![Box::new(trash_space::TrashSpace::default())],
        // A removal waits for disks, which may hang.
        vec![Box::new(removals::GuardedRemovals::default())],
        vec![Box::new(engine_rollout::EngineRollout::new())],
        vec![
            Box::new(mirrors::Mirrors::default()),
            Box::new(sites::Sites::default()),
        ],
        // A receiver may hang.
        vec![Box::new(webhooks::Webhooks::new(
            cluster.policy.timeouts.webhook_delay,
        ))],
        // Initiators wait for a failover.
        vec![Box::new(targets::Targets::default())],
        // The requests of clients wait for these.
        vec![Box::new(shares::LimitShares)],
        // A node may hang, and a remote takes minutes to list.
        vec![Box::new(usage::PoolUsage::new(cluster))],
        vec![Box::new(usage::BackupUsage::new(cluster))],
        // A follower may hang.
        vec![Box::new(reachability::Reachability::default())],
    ]
}

//! The leader's loop that turns what satellites report into commands: replicas that are there or gone, nodes that
//! came or went, engines whose node is lost, detached volumes that have something to heal.
//!
//! Decisions are pure functions over rows and observations ([`decide`], [`healing`]); each becomes a command
//! with its own preconditions, so that a leader that does not know it was replaced does no harm. Nothing
//! here is remembered that a new leader could not find out again.

mod clones;
mod drain_and_rebuild;
#[cfg(test)]
mod drain_and_rebuild_tests;
#[cfg(test)]
mod failed_pool_tests;
mod multi_attach;
mod node_reports;
mod offline_resync;
mod pending_changes;
mod rebalance;
mod recovery;
mod repair_events;
mod restores;
mod scrubs;
mod snapshots;
#[cfg(test)]
pub(crate) mod tests;
mod waits;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use stor_catalogue::Action;
use stor_catalogue::ca;
use stor_catalogue::feature_version::FAULT_RECOVERY;
use stor_catalogue::load::{self, Which};
use stor_catalogue::row::Node;
use stor_catalogue::snapshot;
use stor_raft::Leadership;
use tokio::sync::watch;

use crate::cluster::{Cluster, Look, Trouble};
use crate::observed::Observations;
use crate::placement::evacuation;
use crate::policy::Policy;
use clones::Clones;
pub use drain_and_rebuild::{failures, plan_emptying};
use offline_resync::Healing;
pub use rebalance::plan_rebalance;
use repair_events::Mended;
use snapshots::Batches;

/// Even when nothing moves, time does: nodes go offline by silence.
const TICK: Duration = Duration::from_secs(1);
/// Reports that arrive together are one pass. Short, because creating a volume waits for it.
const GATHER: Duration = Duration::from_millis(2);
/// After a pass in which all was refused: the entries of what was refused wake this loop, too.
const FUTILE: Duration = Duration::from_millis(100);
/// Proposals of one pass; the rest comes with the next.
const BATCH: usize = 256;
/// Between looks at which snapshots lack copies, and at the rebalance: each goes through all there are.
const EVEN_OUT: Duration = Duration::from_secs(1);

/// Runs as long as the Raft node does; works while it leads.
pub async fn run(cluster: Arc<Cluster>) {
    let mut leadership = cluster.raft.leadership();
    loop {
        if leadership.wait_for(|view| view.is_self).await.is_err() {
            return;
        }
        cluster.begin_leading();
        lead(&cluster, &mut leadership).await;
    }
}

async fn lead(cluster: &Cluster, leadership: &mut watch::Receiver<Leadership>) {
    let (mut applied, mut reports) = (cluster.raft.applied(), cluster.observed.changes());
    let (mut healing, mut batches, mut look_at) = (
        Healing::new(cluster.policy.timeouts),
        Batches::default(),
        scrubs::Pace::default(),
    );
    let mut mended = Mended::default();
    let mut evened: Option<Instant> = None;
    let mut clones = Clones::default();
    let mut waits = waits::Scanner::default();
    let mut tick = tokio::time::interval(TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        applied.borrow_and_update();
        reports.borrow_and_update();
        let settled = cluster.settled();
        let mut pause = GATHER;
        match actions(cluster, settled, &mut healing, &mut batches, &mut look_at).await {
            Ok(mut actions) => {
                actions.extend(mended.decide(&cluster.observed.look()));
                if !actions.is_empty() && !propose(cluster, actions).await {
                    pause = FUTILE;
                }
            }
            Err(error) => tracing::error!(error = %error, "looking for work failed"),
        }
        match clones.tend(cluster).await {
            Ok(()) | Err(Trouble::NotLeader) => {}
            Err(error) => tracing::error!(error = %error, "looking for clones failed"),
        }
        if let Err(error) = waits.tend(cluster).await {
            tracing::error!(error = %error, "the scan for overdue operations failed");
        }
        if evened.is_none_or(|at| at.elapsed() >= EVEN_OUT) {
            evened = Some(Instant::now());
            match even_out(cluster).await {
                Ok(actions) => drop(propose(cluster, actions).await),
                Err(error) => tracing::error!(error = %error, "looking for copies of snapshots failed"),
            }
            match rebalance::tend(cluster).await {
                Ok(actions) => drop(propose(cluster, actions).await),
                Err(error) => tracing::error!(error = %error, "planning the rebalance failed"),
            }
        }
        let ended = tokio::select! {
            lost = leadership.wait_for(|view| !view.is_self) => { drop(lost); true }
            changed = applied.changed() => changed.is_err(),
            changed = reports.changed() => changed.is_err(),
            _ = tick.tick() => false,
        };
        if ended {
            return;
        }
        tokio::time::sleep(pause).await;
    }
}

/// All there is to do now.
async fn actions(
    cluster: &Cluster,
    settled: bool,
    healing: &mut Healing,
    batches: &mut Batches,
    look_at: &mut scrubs::Pace,
) -> Result<Vec<Action>, Trouble> {
    let mut look = cluster.look_local().await?;
    let moving = load::moving(look.rows()).await?;
    let unready = load::pools_unready(look.rows()).await?;
    let nodes = load::nodes(look.rows()).await?;
    let mut detaching = load::volumes_which(look.rows(), Which::Detaching).await?;
    let leaving = load::volumes_which(look.rows(), Which::Leaving).await?;
    let replaced = load::volumes_which(look.rows(), Which::Replaced).await?;
    let growing = load::volumes_which(look.rows(), Which::Growing).await?;
    let bereft = load::volumes_which(look.rows(), Which::Bereft).await?;
    let mut unhealed = load::volumes_which(look.rows(), Which::Unhealed).await?;
    let moved = snapshot::snapshots(look.rows(), snapshot::Which::Moving).await?;
    for volume in load::volumes_which(look.rows(), Which::Snapping).await? {
        if !unhealed.iter().any(|known| known.row.volume == volume.row.volume) {
            unhealed.push(volume);
        }
    }
    for volume in load::volumes_which(look.rows(), Which::Scrubbing).await? {
        if !unhealed.iter().any(|known| known.row.volume == volume.row.volume) {
            unhealed.push(volume);
        }
    }
    let rolled_back = waits::rolled_back(&mut look).await?;
    healing.rolled_back = rolled_back.iter().map(|volume| volume.row.volume).collect();
    unhealed.retain(|volume| !healing.rolled_back.contains(&volume.row.volume));
    unhealed.extend(rolled_back);
    let attached = load::volumes_which(look.rows(), Which::Attached).await?;
    let mut being_healed = load::volumes_which(look.rows(), Which::Healing).await?;
    // By a row in doubt nothing is decided.
    detaching.retain(|volume| !volume.doubt);
    being_healed.retain(|volume| !volume.doubt);
    let seen = look.seen.clone();
    let mut actions = node_reports::replicas(&moving, &seen);
    actions.extend(node_reports::pools(&unready, &seen));
    actions.extend(restores::retry(&mut look, &moving).await?);
    actions.extend(node_reports::connections(&nodes, &seen, settled));
    let led = cluster.led_for();
    actions.extend(node_reports::lost_owners(&detaching, &seen, led));
    let shared = load::volumes_which(look.rows(), Which::Shared).await?;
    actions.extend(multi_attach::decide(&shared, &seen, led));
    let empty = evacuation::nodes(&nodes, &seen, cluster.policy, settled, jiff::Timestamp::now());
    let gone = empty
        .iter()
        .filter(|empty| empty.lost)
        .map(|empty| empty.node.clone());
    healing.gone = gone.collect();
    actions.extend(batches.decide(&moved, &attached, &seen, Instant::now()));
    let missing = snapshot::Which::Listed(&seen.missing_copies());
    let mut missing = snapshot::snapshots(look.rows(), missing).await?;
    missing.extend(
        moved
            .iter()
            .filter(|one| !missing.contains(one))
            .cloned()
            .collect::<Vec<_>>(),
    );
    actions.extend(snapshots::lost(&missing, &seen, led));
    healing.wait_for(snapshots::wanted(&moved));
    actions.extend(healing.decide(&unhealed, &being_healed, &seen, led, Instant::now()));
    actions.extend(pending_changes::leaving(&leaving, &seen));
    actions.extend(pending_changes::replaced(&replaced, &seen));
    actions.extend(pending_changes::growing(&growing, &seen));
    actions.extend(pending_changes::bereft(&bereft));
    if load::level(look.rows()).await? >= FAULT_RECOVERY {
        let conditions = load::pool_failure::conditions(look.rows()).await?;
        actions.extend(drain_and_rebuild::record_failures(&conditions, &seen));
    }
    let failures = failures(cluster, &mut look).await?;
    actions.extend(drain_and_rebuild::actions(
        plan_emptying(&mut look, &empty, &failures).await?,
    ));
    if settled && look_at.is_time(Instant::now()) {
        actions.extend(due_scrubs(&mut look, cluster.policy).await?);
    }
    actions.truncate(BATCH);
    actions.extend(doubts(&mut look, &nodes, &seen).await?);
    Ok(actions)
}

/// Copies of snapshots that are to be made anew, or to go.
async fn even_out(cluster: &Cluster) -> Result<Vec<Action>, Trouble> {
    let mut look = cluster.look_local().await?;
    let uneven = snapshot::snapshots(look.rows(), snapshot::Which::Uneven).await?;
    let ids: BTreeSet<String> = uneven.iter().map(|one| one.volume.to_string()).collect();
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let volumes = load::volumes(look.rows(), &ids.into_iter().collect::<Vec<_>>()).await?;
    let mut actions = Vec::new();
    for action in snapshots::even_out(&uneven, &volumes, &look.seen) {
        // A restore may still need the copy.
        if let Action::DropCopy { snapshot, .. } = &action
            && snapshot::users_of(look.rows(), *snapshot).await? > 0
        {
            continue;
        }
        actions.push(action);
    }
    actions.truncate(BATCH);
    Ok(actions)
}

/// Scrubs to begin and to give up.
async fn due_scrubs(look: &mut Look, policy: Policy) -> Result<Vec<Action>, Trouble> {
    let volumes = load::volumes_which(look.rows(), Which::All).await?;
    let mut classes = BTreeMap::new();
    for class in load::classes_page(look.rows(), "", u64::from(u32::MAX)).await? {
        classes.insert(class.wish.name.clone(), class);
    }
    let now = jiff::Timestamp::now();
    Ok(scrubs::decide(&volumes, &classes, &look.seen, policy, now))
}

/// Looked at only while something is in doubt: that goes through all that every node reports.
async fn doubts(look: &mut Look, nodes: &[Node], seen: &Observations) -> Result<Vec<Action>, Trouble> {
    if !load::keeps(look.rows()).await? {
        return Ok(Vec::new());
    }
    let Some(history) = load::history(look.rows()).await? else {
        return Ok(Vec::new());
    };
    let doubted = load::volumes_which(look.rows(), Which::Doubted).await?;
    let known = load::volume_ids(look.rows()).await?;
    if history.unsettled {
        let revoked = ca::revoked(look.rows()).await?;
        // Before it is settled: then nobody is asked any more.
        if let Some(action) = recovery::revoked(&revoked, seen) {
            return Ok(vec![action]);
        }
    }
    Ok(recovery::decide(&doubted, &known, nodes, &history, seen))
}

/// Proposes all at once, so that they share a round of Raft. Whether anything was done.
async fn propose(cluster: &Cluster, actions: Vec<Action>) -> bool {
    let proposals = actions.into_iter().map(|action| async move {
        let told = format!("{action:?}");
        match cluster.propose(action).await {
            // The row moved on since it was read; the next pass sees it as it is.
            Ok(Err(refused)) => {
                tracing::debug!(action = told, %refused, "work is out of date");
                return false;
            }
            Ok(Ok(_)) | Err(Trouble::NotLeader) => {}
            Err(trouble) => tracing::warn!(action = told, error = %trouble, "work has no outcome yet"),
        }
        true
    });
    join_all(proposals).await.contains(&true)
}

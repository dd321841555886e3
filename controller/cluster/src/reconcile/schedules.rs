//! Execution of snapshot schedules. Each pass starts the runs that are due, requests the next snapshots of
//! unfinished runs, and prunes after finished snapshots. All progress is in the catalogue.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use sqlx::SqliteConnection;
use stor_catalogue::schedule::{self, PruneSnapshots, RunBatch, Schedule, StartScheduleRun};
use stor_catalogue::snapshot::MAX_GROUP_SIZE;
use stor_catalogue::{Action, recovery};
use stor_decisions::schedule::{due_run, expired, rewind, yields_to_previous_run};
use stor_replication::ids::SnapshotId;
use uuid::Uuid;

use super::{Pass, Task, Trigger};
use crate::cluster::Cluster;

/// Maximum number of scheduled snapshots that are being taken at a time. LVM takes the snapshots of a volume
/// group one after another, and each must finish within the 5 s for which writes may pause.
const MAX_IN_FLIGHT: u64 = 16;
/// Maximum number of scheduled snapshots that are not ready yet. It limits the background copies in pools that
/// cannot share blocks.
const MAX_UNFINISHED: u64 = 64;
/// Maximum number of runs that one pass continues. Each may scan the volumes.
const MAX_BATCHES_PER_PASS: usize = 16;
/// Maximum number of volumes that one pass prunes. It exceeds [`MAX_IN_FLIGHT`], so that pruning keeps up.
const MAX_PRUNES_PER_PASS: u64 = 32;

/// The task that takes and prunes scheduled snapshots.
pub(super) struct Schedules;

impl Task for Schedules {
    fn name(&self) -> &'static str {
        "schedules"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(Duration::from_secs(1))
    }

    /// Snapshots would fail while the satellites still reconnect.
    fn waits_for_nodes(&self) -> bool {
        true
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(async {
            let mut view = cluster.local_read_view().await?;
            Ok(decide(view.rows(), Timestamp::now()).await?)
        })
    }
}

/// Returns the commands for one pass at the time `now`.
pub(crate) async fn decide(conn: &mut SqliteConnection, now: Timestamp) -> sqlx::Result<Vec<Action>> {
    let schedules = schedule::schedules(conn).await?;
    if schedules.is_empty() || recovery::must_retain(conn).await? {
        return Ok(Vec::new());
    }
    let mut actions = Vec::new();
    for one in &schedules {
        if let Some(rewind) = rewind(one, now)
            && !schedule::is_running(conn, one).await?
        {
            actions.push(Action::RewindSchedule(rewind));
        }
        if let Some(run) = due_run(one, now)
            && !(yields_to_previous_run(one, now) && schedule::is_running(conn, one).await?)
        {
            actions.push(Action::StartScheduleRun(StartScheduleRun {
                schedule: one.id,
                run,
            }));
        }
    }
    actions.extend(batches(conn, &schedules, now).await?);
    for (id, after) in schedule::prune_pending(conn, MAX_PRUNES_PER_PASS).await? {
        if let Some(owner) = schedules.iter().find(|one| one.id == id) {
            // With a remote, retention applies to the backups, and the end of each backup deletes snapshots.
            let expired = if owner.spec.remote.is_some() || owner.is_unconfirmed {
                Vec::new()
            } else {
                expired(&schedule::series_of(conn, after).await?, &owner.spec)
            };
            actions.push(Action::PruneSnapshots(PruneSnapshots {
                schedule: id,
                after,
                expired,
            }));
        }
    }
    Ok(actions)
}

/// Gives the free slots to the unfinished runs. They take turns to be first, so that a run with thousands of
/// volumes does not hold up the others.
async fn batches(
    conn: &mut SqliteConnection,
    schedules: &[Schedule],
    now: Timestamp,
) -> sqlx::Result<Vec<Action>> {
    let mut unfinished: Vec<_> = schedules
        .iter()
        .filter_map(|one| Some((one, one.run.as_ref()?, one.cursor.as_ref()?)))
        .collect();
    let Some(first) = usize::try_from(now.as_second())
        .unwrap_or(0)
        .checked_rem(unfinished.len())
    else {
        return Ok(Vec::new());
    };
    unfinished.rotate_left(first);
    // A group needs all its slots at once, and would never get them while other runs take each free one.
    unfinished.sort_by_key(|(one, ..)| !one.spec.group);
    let (not_taken, not_ready) = schedule::count_in_flight(conn).await?;
    let mut free = MAX_IN_FLIGHT
        .saturating_sub(not_taken)
        .min(MAX_UNFINISHED.saturating_sub(not_ready));
    let mut actions = Vec::new();
    for (one, run, after) in unfinished.into_iter().take(MAX_BATCHES_PER_PASS) {
        if free == 0 {
            break;
        }
        let limit = if one.spec.group {
            MAX_GROUP_SIZE as u64
        } else {
            free
        };
        let mut names =
            schedule::target_volumes(conn, (&one.name, &one.spec.target), after, limit + 1).await?;
        let fits = names.len() as u64 <= free;
        // A group that exceeds the free slots is taken alone.
        if one.spec.group && !fits && (not_taken > 0 || !actions.is_empty()) {
            break;
        }
        let is_last = fits || one.spec.group;
        if !is_last {
            names.pop();
        }
        free = free.saturating_sub(names.len() as u64);
        actions.push(Action::ContinueScheduleRun(RunBatch {
            schedule: one.id,
            planned: run.planned,
            after: after.clone(),
            volumes: names
                .into_iter()
                .map(|name| (name, SnapshotId(Uuid::now_v7())))
                .collect(),
            is_last,
        }));
    }
    Ok(actions)
}

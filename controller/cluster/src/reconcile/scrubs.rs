//! Scrub scheduling: starts scrubs that are due and aborts those that take too long.
//!
//! Each node takes part in one scheduled scrub at a time, so a scrub starts only when all nodes of its volume
//! are free. The volume that has waited longest goes first. A scrub that waits for a replica does not block
//! others. A scrub requested by a user starts immediately and counts towards the limit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use sqlx::SqliteConnection;
use stor_catalogue::checksums::ChecksumPhase;
use stor_catalogue::class::{self, Class};
use stor_catalogue::scrub::{EndScrub, Scrub, StartScrub};
use stor_catalogue::volume::{self, Volume, VolumeFilter};
use stor_catalogue::{Action, Time, node};
use stor_decisions::observed::Observations;
use stor_decisions::policy::Policy;
use stor_replication::volume_row::SyncState;

use super::{MAX_PROPOSALS_PER_PASS, Pass, Task, Trigger};
use crate::cluster::Cluster;

/// A scrub that runs longer than this is aborted. The next one starts when it is due.
const MAX_SCRUB_DURATION: Duration = Duration::from_hours(14 * 24);
/// Maximum number of scrubs started in one pass.
const MAX_SCRUBS_PER_PASS: usize = 16;

/// Number of due volumes that are loaded at a time.
const BATCH_SIZE: usize = 256;

/// The task that starts due scrubs and aborts overdue ones.
pub(super) struct DueScrubs;

impl Task for DueScrubs {
    fn name(&self) -> &'static str {
        "scrubs"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(Duration::from_mins(1))
    }

    /// A scrub starts only on nodes that have reported.
    fn waits_for_nodes(&self) -> bool {
        true
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(async {
            let mut view = cluster.local_read_view().await?;
            let observed = view.observations.clone();
            let mut actions = reconcile(view.rows(), &observed, cluster.policy, Timestamp::now()).await?;
            actions.truncate(MAX_PROPOSALS_PER_PASS);
            Ok(actions)
        })
    }
}

/// Returns what [`decide`] would for all volumes, but loads only those with a running scrub and the first that
/// are due.
pub(crate) async fn reconcile(
    conn: &mut SqliteConnection,
    observed: &Observations,
    policy: Policy,
    now: Timestamp,
) -> sqlx::Result<Vec<Action>> {
    let classes = class::classes_page(conn, "", u64::from(u32::MAX)).await?;
    let classes = classes
        .into_iter()
        .map(|class| (class.spec.name.clone(), class))
        .collect();
    let mut volumes = volume::volumes_matching(conn, VolumeFilter::ScrubRunning).await?;
    let all_nodes = node::nodes(conn).await?;
    let offline = all_nodes
        .iter()
        .map(|node| node.name.as_str())
        .filter(|node| observed.node(node).is_none());
    let busy = volumes
        .iter()
        .filter(|volume| can_scrub(volume, observed))
        .flat_map(nodes);
    let excluded: Vec<&str> = offline.chain(busy).collect();
    let due = volume::scrub_candidates(conn, &now.into(), policy.scrub_days, &excluded).await?;
    let mut actions = decide(&volumes, &classes, observed, policy, now);
    for ids in due.chunks(BATCH_SIZE) {
        if actions.len() >= MAX_SCRUBS_PER_PASS {
            break;
        }
        volumes.extend(volume::volumes(conn, ids).await?);
        actions = decide(&volumes, &classes, observed, policy, now);
        let starts = |name: &String| {
            actions.iter().any(
                |action| matches!(action, Action::StartScrub(StartScrub { volume, .. }) if volume == name),
            )
        };
        volumes.retain(|volume| is_running(volume) || starts(&volume.name));
    }
    Ok(actions)
}

/// Returns the commands that start and abort scrubs.
pub(crate) fn decide(
    volumes: &[Volume],
    classes: &BTreeMap<String, Class>,
    observed: &Observations,
    policy: Policy,
    now: Timestamp,
) -> Vec<Action> {
    let mut actions: Vec<Action> = volumes.iter().filter_map(|volume| overdue(volume, now)).collect();
    // A scrub that waits for an offline or out-of-sync replica does not occupy its nodes.
    let running = volumes
        .iter()
        .filter(|volume| is_running(volume) && can_scrub(volume, observed));
    let mut busy: BTreeSet<&str> = running.flat_map(nodes).collect();
    let mut due: Vec<(Timestamp, &Volume)> = volumes
        .iter()
        .filter(|volume| !is_running(volume) && can_scrub(volume, observed))
        .filter_map(|volume| Some((due_since(volume, classes, policy, now)?, volume)))
        .collect();
    due.sort_by_key(|(since, volume)| (*since, volume.name.as_str()));
    for (_, volume) in due {
        if actions.len() >= MAX_SCRUBS_PER_PASS {
            break;
        }
        if nodes(volume).any(|node| busy.contains(node)) {
            continue;
        }
        busy.extend(nodes(volume));
        actions.push(Action::StartScrub(StartScrub::automatic(
            &volume.name,
            policy.scrub_rate,
        )));
    }
    actions
}

fn is_running(volume: &Volume) -> bool {
    volume.scrub.as_ref().is_some_and(Scrub::is_running)
}

fn nodes(volume: &Volume) -> impl Iterator<Item = &str> {
    volume.row.replicas.values().map(|member| member.node.as_str())
}

fn overdue(volume: &Volume, now: Timestamp) -> Option<Action> {
    let scrub = volume.scrub.as_ref().filter(|scrub| scrub.is_running())?;
    (since(&scrub.started, now)? >= MAX_SCRUB_DURATION).then(|| {
        Action::EndScrub(EndScrub {
            volume: volume.name.clone(),
            run: Some(scrub.run),
            overdue: true,
        })
    })
}

fn since(time: &Time, now: Timestamp) -> Option<Duration> {
    Duration::try_from(now.duration_since(time.timestamp()?)).ok()
}

/// Whether the volume has checksums or several replicas, and all replicas are online and in sync.
fn can_scrub(volume: &Volume, observed: &Observations) -> bool {
    let is_online = |node: &str| observed.node(node).is_some();
    let in_sync = volume
        .row
        .replicas
        .values()
        .all(|member| member.state == SyncState::InSync && is_online(&member.node));
    let is_verifiable = volume.row.replicas.len() > 1 || volume.checksums == Some(ChecksumPhase::On);
    volume.is_steady() && is_verifiable && in_sync
}

/// If a scrub is due, returns when the last one started, or else when the volume was created.
fn due_since(
    volume: &Volume,
    classes: &BTreeMap<String, Class>,
    policy: Policy,
    now: Timestamp,
) -> Option<Timestamp> {
    let class = volume.spec.class.as_ref().and_then(|class| classes.get(class));
    let days = class.and_then(|class| class.spec.scrub_days);
    let days = days.unwrap_or(policy.scrub_days);
    let scrub = volume.scrub.as_ref();
    // A cancelled or aborted scrub also restarts the interval.
    let last = [Some(&volume.created), scrub.map(|scrub| &scrub.started)];
    let last = last.into_iter().flatten().filter_map(Time::timestamp).max()?;
    let age = Duration::try_from(now.duration_since(last)).ok()?;
    (days > 0 && age >= Duration::from_hours(24 * u64::from(days))).then_some(last)
}

#[cfg(test)]
#[path = "scrubs_tests.rs"]
#[allow(clippy::indexing_slicing, reason = "tests")]
mod tests;

//! Offline resync of detached volumes. An engine without a device starts on a storage node that holds an
//! in-sync replica. It resyncs the other replicas, repairs divergent regions after an unclean shutdown, and
//! is then stopped.
//!
//! The engine runs as a maintenance attachment, which a user's attachment preempts immediately. It starts
//! only when every in-sync replica is online, so that it never ejects a replica that is only temporarily
//! offline. It does not wait for a lost node, nor, during a rebuild, for a replica that its node reports as
//! unusable.
//!
//! Such an engine also fences the engine of a force-detached node, as a user's engine would. In that case it
//! starts immediately, with the replicas that are online. So does one for a standby or for a restore into the volume.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use stor_api::name::TransportKind;
use stor_catalogue::Action;
use stor_catalogue::attachment::{Attach, Detach, Purpose};
use stor_catalogue::scrub::Scrub;
use stor_catalogue::snapshot::MAX_GROUP_SIZE;
use stor_catalogue::volume::Volume;
use stor_decisions::observed::Observations;
use stor_decisions::observed::failures::is_unusable;
use stor_decisions::policy::Timeouts;
use stor_proto::MIN_POOL_FREE_BYTES;
use stor_proto::satellite::{EngineState, ReplicaState};
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::volume_row::{ReplicaEntry, SyncState};

use super::pending_changes::remaining_are_ready;

/// Delay before a resync starts, so that a user who moves a volume to another node can attach it first.
const START_DELAY: Duration = Duration::from_secs(2);
/// Upper limit of the backoff between attempts.
const MAX_BACKOFF: Duration = Duration::from_mins(10);
/// A serving engine that copies nothing for this long has finished.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of resync engines on one node.
const MAX_ENGINES_PER_NODE: usize = 4;

/// The offline resync state that the leader keeps between passes. Losing it only causes a delay of a few
/// seconds.
#[derive(Debug, Default)]
pub(super) struct OfflineResync {
    timeouts: Timeouts,
    pending: BTreeMap<VolumeId, PendingResync>,
    idle: BTreeMap<VolumeId, IdleEngine>,
    /// Nodes that are treated as lost. A resync does not wait for their replicas.
    pub(super) lost_nodes: BTreeSet<String>,
    /// Volumes with a rolled-back replica, which only an engine can remove from the in-sync set.
    pub(super) rolled_back: BTreeSet<VolumeId>,
    /// Volumes whose conversion to checksums needs an engine.
    pub(super) converting: BTreeSet<VolumeId>,
    /// Volumes with a pending snapshot, which needs an engine.
    snapshotting: BTreeSet<VolumeId>,
}

#[derive(Debug)]
struct PendingResync {
    /// Earliest time of the next attempt.
    start: Instant,
    /// Backoff to apply after the next attempt.
    backoff: Duration,
    attempted: bool,
}

/// The number of maintenance engines on a node, without those that fence.
#[derive(Debug, Default)]
struct Load {
    copying: usize,
    snapshotting: usize,
}

/// An engine that reports no progress.
#[derive(Debug, PartialEq, Eq)]
struct IdleEngine {
    since: Instant,
    /// The resynced bytes, repaired bytes, membership version and replica count at `since`.
    copied: (u64, u64, u64, usize),
}

impl OfflineResync {
    pub(super) fn new(timeouts: Timeouts) -> Self {
        Self {
            timeouts,
            ..Self::default()
        }
    }

    /// Sets the volumes with a pending snapshot. A detached one gets an engine immediately and keeps it until
    /// the snapshot is taken.
    pub(super) fn set_snapshotting(&mut self, snapshotting: BTreeSet<VolumeId>) {
        self.snapshotting = snapshotting;
    }

    /// Whether a snapshot, a scrub, a restore or a conversion needs an engine for the volume, even if no resync is needed.
    fn is_engine_requested(&self, volume: &Volume) -> bool {
        self.snapshotting.contains(&volume.row.volume)
            || self.converting.contains(&volume.row.volume)
            || volume.restore_job().is_some()
            || volume.scrub.as_ref().is_some_and(Scrub::is_running)
    }

    /// Counts a volume's engine against its node, and returns whether it is within the limit. Snapshot
    /// engines have a separate limit, because they finish in seconds and all engines of a snapshot group must
    /// run at the same time.
    fn fits(&self, volume: &Volume, node: &str, loads: &mut BTreeMap<String, Load>) -> bool {
        let load = loads.entry(node.to_owned()).or_default();
        let (count, max) = if self.snapshotting.contains(&volume.row.volume) {
            (&mut load.snapshotting, MAX_GROUP_SIZE)
        } else {
            (&mut load.copying, MAX_ENGINES_PER_NODE)
        };
        *count += 1;
        *count <= max
    }

    /// Returns the commands that start and stop engines.
    pub(super) fn decide(
        &mut self,
        needing_engine: &[Volume],
        resyncing: &[Volume],
        observed: &Observations,
        leader_uptime: Duration,
        now: Instant,
    ) -> Vec<Action> {
        let mut actions = self.stops(resyncing, observed, leader_uptime, now);
        actions.extend(self.starts(needing_engine, resyncing, observed, leader_uptime, now));
        actions
    }

    fn starts(
        &mut self,
        needing_engine: &[Volume],
        resyncing: &[Volume],
        observed: &Observations,
        leader_uptime: Duration,
        now: Instant,
    ) -> Vec<Action> {
        self.pending.retain(|id, _| {
            needing_engine
                .iter()
                .chain(resyncing)
                .any(|volume| volume.row.volume == *id)
        });
        let mut loads = BTreeMap::new();
        for volume in resyncing.iter().filter(|volume| volume.fenced.is_empty()) {
            if let Some(owner) = &volume.row.owner {
                self.fits(volume, owner, &mut loads);
            }
        }
        let mut actions = Vec::new();
        for volume in needing_engine {
            let requested = self.is_engine_requested(volume);
            let fences = needs_fencing(volume);
            let node = if fences {
                fencing_node(volume, observed)
            } else {
                let needed = requested || self.rolled_back.contains(&volume.row.volume);
                // The engine removes an offline replica from the in-sync set. A snapshot first lets a node restart.
                let is_settled = |node: &str| observed.online(node) || observed.is_lost(node, leader_uptime);
                let mut in_sync = volume.row.in_sync().filter_map(|id| volume.row.replicas.get(&id));
                let cannot_wait = volume.restore_job().is_some()
                    || self.snapshotting.contains(&volume.row.volume)
                        && (volume.standby || in_sync.all(|member| is_settled(&member.node)));
                resync_node(volume, observed, &self.lost_nodes, needed).or_else(|| {
                    fencing_node(volume, observed).filter(|_| cannot_wait && !observed.awaits_nodes())
                })
            };
            let Some(node) = node else {
                // An attempt that stopped at a full pool is not a failure. Reset the backoff, so that the
                // resync starts as soon as there is free space.
                let mut replicas = volume.row.replicas.iter();
                if replicas.any(|(id, member)| lacks_space(volume, *id, member, observed)) {
                    self.pending.remove(&volume.row.volume);
                }
                continue;
            };
            let pending = self.pending.entry(volume.row.volume).or_insert(PendingResync {
                start: if fences { now } else { now + START_DELAY },
                backoff: self.timeouts.resync_backoff,
                attempted: false,
            });
            if pending.attempted {
                // The last attempt ended without completing the resync.
                pending.attempted = false;
                pending.start = now + pending.backoff;
                if !fences {
                    pending.backoff = (pending.backoff * 2).min(MAX_BACKOFF);
                }
            }
            if now < pending.start && !requested {
                continue;
            }
            // Fencing ignores the limit: a detach waits for it, and a resync may take hours.
            if !fences && !self.fits(volume, &node, &mut loads) {
                continue;
            }
            actions.push(Action::Attach(Attach {
                volume: volume.row.volume,
                node,
                expect: volume.row.view.epoch,
                force: false,
                transport: TransportKind::None.to_string(),
                read_only: false,
                purpose: Purpose::Maintenance,
                formats: false,
                max_volumes: None,
                shared: false,
            }));
        }
        actions
    }

    fn stops(
        &mut self,
        resyncing: &[Volume],
        observed: &Observations,
        leader_uptime: Duration,
        now: Instant,
    ) -> Vec<Action> {
        self.idle
            .retain(|id, _| resyncing.iter().any(|volume| volume.row.volume == *id));
        let mut actions = Vec::new();
        let mut loads = BTreeMap::new();
        // Over the limit, stop the engines first that have taken their snapshot and have no other work.
        let mut busy_first: Vec<_> = resyncing.iter().collect();
        busy_first.sort_by_key(|volume| {
            let is_written = volume.restore.as_ref().is_some_and(|state| state.has_written);
            (
                is_fully_synced(volume, observed) && !self.is_engine_requested(volume),
                !is_written,
            )
        });
        for volume in busy_first {
            let id = volume.row.volume;
            if let Some(pending) = self.pending.get_mut(&id) {
                pending.attempted = true;
                // The resync has succeeded, so a later one starts with the initial backoff.
                if is_fully_synced(volume, observed) {
                    pending.backoff = self.timeouts.resync_backoff;
                }
            }
            let Some(owner) = &volume.row.owner else { continue };
            let detach = |force| {
                Action::Detach(Detach {
                    volume: id,
                    expect: volume.row.view.epoch,
                    force,
                })
            };
            let fences = !volume.fenced.is_empty();
            if !observed.online(owner) {
                if observed.is_lost(owner, leader_uptime)
                    || fences && fencing_node(volume, observed).is_some()
                {
                    actions.push(detach(true));
                }
                continue;
            }
            // After fencing, the engine continues as a resync engine if the node's limit allows.
            let too_many = !fences && !self.fits(volume, owner, &mut loads);
            let detaching = volume.attachment.as_ref().is_some_and(|a| a.detaching);
            if !detaching && (self.is_done(volume, owner, observed, now) || too_many) {
                actions.push(detach(false));
            }
        }
        actions
    }

    /// Whether the engine has failed, or is serving and has had nothing to copy for a while.
    fn is_done(&mut self, volume: &Volume, owner: &str, observed: &Observations, now: Instant) -> bool {
        let id = volume.row.volume;
        let Some(engine) = observed.engine(owner, id, volume.row.view.epoch.0) else {
            return false;
        };
        match engine.state() {
            EngineState::Failed | EngineState::Fenced => return true,
            EngineState::Serving => {}
            EngineState::Unspecified
            | EngineState::Starting
            | EngineState::Suspended
            | EngineState::Stopping => {
                self.idle.remove(&id);
                return false;
            }
        }
        let copies = !engine.syncing.is_empty()
            || has_resync_target(volume, observed)
            || has_removable_replica(volume, observed);
        // The list of lost sectors ends with the engine, so it is recorded first.
        if copies
            || self.is_engine_requested(volume)
            || super::checksums::lost_sectors(volume, observed).is_some()
        {
            self.idle.remove(&id);
            return false;
        }
        let counters = engine.counters.clone().unwrap_or_default();
        let copied = (
            counters.resynced_bytes,
            counters.repaired_bytes,
            volume.row.view.config.0,
            // A replica that is still being created needs the engine in a moment.
            volume.row.replicas.len(),
        );
        let idle = self.idle.entry(id).or_insert(IdleEngine { since: now, copied });
        if idle.copied != copied {
            *idle = IdleEngine { since: now, copied };
        }
        now.saturating_duration_since(idle.since) >= IDLE_TIMEOUT
    }
}

/// Whether the volume's engine is serving and every replica is in sync.
fn is_fully_synced(volume: &Volume, observed: &Observations) -> bool {
    let engine = |owner: &String| observed.engine(owner, volume.row.volume, volume.row.view.epoch.0);
    let engine = volume.row.owner.as_ref().and_then(engine);
    engine.is_some_and(|engine| engine.state() == EngineState::Serving)
        && volume.row.in_sync().count() == volume.row.replicas.len()
}

/// Whether an out-of-sync replica is online and can be resynced.
fn has_resync_target(volume: &Volume, observed: &Observations) -> bool {
    volume.row.replicas.iter().any(|(id, member)| {
        member.state != SyncState::InSync
            && !lacks_space(volume, *id, member, observed)
            && observed
                .replica(&member.node, volume.row.volume, *id)
                .is_some_and(|report| report.state() == ReplicaState::Ready)
    })
}

/// Whether the replica is out of sync and its pool is full. An engine would only wait for free space, and
/// occupy a slot that other volumes need.
fn lacks_space(volume: &Volume, id: ReplicaId, member: &ReplicaEntry, observed: &Observations) -> bool {
    let pool = || {
        observed
            .node(&member.node)?
            .pools
            .get(&volume.locations.get(&id)?.pool)
    };
    member.state != SyncState::InSync
        && pool().is_some_and(|pool| pool.capacity_bytes > 0 && pool.free_bytes < MIN_POOL_FREE_BYTES)
}

/// Whether an in-sync replica is pending removal and the remaining replicas are online.
fn has_removable_replica(volume: &Volume, observed: &Observations) -> bool {
    let mut members = volume.row.in_sync().filter_map(|id| volume.row.replicas.get(&id));
    members.any(|member| member.pending_removal) && remaining_are_ready(volume, &BTreeSet::new(), observed)
}

/// Whether an engine may be started: the volume is available, and its row is not older than its data.
fn is_row_current(volume: &Volume, observed: &Observations) -> bool {
    volume.is_steady() && observed.ahead_of(&volume.row).is_none()
}

/// Whether only a maintenance engine can fence the engine of a force-detached node.
fn needs_fencing(volume: &Volume) -> bool {
    let detached = volume.row.owner.is_none() && volume.secondaries.is_empty();
    detached && !volume.row.clean && !volume.fenced.is_empty()
}

/// Chooses the node that fences the previous engine. Prefers a node that is not itself fenced.
//= docs/dev/replication.md#H7
fn fencing_node(volume: &Volume, observed: &Observations) -> Option<String> {
    if !is_row_current(volume, observed) {
        return None;
    }
    let members = volume.row.in_sync().filter_map(|id| {
        let node = &volume.row.replicas.get(&id)?.node;
        let report = observed.replica(node, volume.row.volume, id)?;
        (report.state() == ReplicaState::Ready).then_some(node)
    });
    members
        .min_by_key(|node| volume.fenced.contains_key(*node))
        .cloned()
}

/// Chooses the node for the resync engine. Returns `None` if no engine is needed or none can start.
fn resync_node(
    volume: &Volume,
    observed: &Observations,
    lost_nodes: &BTreeSet<String>,
    requested: bool,
) -> Option<String> {
    let single_replica = volume.row.replicas.len() < 2 && !requested;
    // If the volume has secondary attachments, one of them is about to be promoted.
    let in_use = volume.row.owner.is_some() || !volume.secondaries.is_empty();
    if in_use || single_replica || !is_row_current(volume, observed) {
        return None;
    }
    let divergent = !volume.row.clean && volume.row.in_sync().count() > 1;
    if !divergent && !requested && !has_resync_target(volume, observed) {
        return None;
    }
    let rebuilding = volume.locations.values().any(|location| {
        location
            .replaces
            .is_some_and(|old| is_unusable(volume, old, observed))
    });
    // A lost node that has returned with the only current replica is better than none.
    let mut members = volume.row.in_sync().filter_map(|id| volume.row.replicas.get(&id));
    let skips_lost = members.any(|member| !lost_nodes.contains(&member.node));
    let mut first = None;
    for id in volume.row.in_sync() {
        let member = volume.row.replicas.get(&id)?;
        if skips_lost && lost_nodes.contains(&member.node) || rebuilding && is_unusable(volume, id, observed)
        {
            continue;
        }
        let report = observed.replica(&member.node, volume.row.volume, id)?;
        if report.state() != ReplicaState::Ready {
            return None;
        }
        first.get_or_insert_with(|| member.node.clone());
    }
    first
}

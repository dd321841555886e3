//! Detached volumes heal too: an engine without a device is started on a storage node that holds an in-sync
//! replica, brings the others up to date, makes the members equal after an unclean end, and is stopped.
//!
//! It is an attachment of its own purpose that gives way to a user's at once. It starts only when every in-sync
//! replica is there, so that healing never takes a member out of the set that was merely away. It does not wait for
//! a lost node, nor, during a rebuild, for a replica that its node reports as unusable.
//!
//! Such an engine also fences the one of a node that was cut off, as a user's would: at once, and with the replicas that are there.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use stor_catalogue::Action;
use stor_catalogue::command::{Attach, Purpose};
use stor_catalogue::row::{Volume, VolumePhase};
use stor_catalogue::scrub::Scrub;
use stor_catalogue::snapshot::MOST_AT_ONCE;
use stor_proto::FULL_BELOW;
use stor_proto::satellite::{EngineState, ReplicaState};
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::volume_row::{Member, MemberState};

use super::pending_changes::are_there;
use crate::observed::Observations;
use crate::placement::failed_pools::is_unusable;
use crate::policy::Timeouts;

/// A need must last this long: a user who detaches here and attaches there comes first.
const DELAY: Duration = Duration::from_secs(2);
/// The longest pause.
const LONGEST_PAUSE: Duration = Duration::from_mins(10);
/// An engine that has served this long and copies nothing has nothing to copy.
const QUIET: Duration = Duration::from_secs(3);
/// Engines that heal at the same time on one node.
const PER_NODE: usize = 4;

/// What the leader remembers between passes. Losing it costs some seconds.
#[derive(Debug, Default)]
pub(super) struct Healing {
    timeouts: Timeouts,
    needs: BTreeMap<VolumeId, Need>,
    quiet: BTreeMap<VolumeId, Quiet>,
    /// Nodes taken for lost: their replicas are not waited for.
    pub(super) gone: BTreeSet<String>,
    /// Volumes with a rolled-back replica, which only an engine can remove from the in-sync set.
    pub(super) rolled_back: BTreeSet<VolumeId>,
    /// Of these a snapshot is to be made, which needs an engine.
    snapping: BTreeSet<VolumeId>,
}

#[derive(Debug)]
struct Need {
    /// Not before then.
    start: Instant,
    /// After the next attempt.
    pause: Duration,
    attempted: bool,
}

/// Engines of a node, but for those that fence.
#[derive(Debug, Default)]
struct Load {
    copying: usize,
    snapping: usize,
}

/// An engine that reports no progress.
#[derive(Debug, PartialEq, Eq)]
struct Quiet {
    since: Instant,
    /// What it had copied by then.
    copied: (u64, u64, u64),
}

impl Healing {
    pub(super) fn new(timeouts: Timeouts) -> Self {
        Self {
            timeouts,
            ..Self::default()
        }
    }

    /// Volumes of which a snapshot is to be made: a detached one gets an engine for it at once, which stays until it
    /// is made.
    pub(super) fn wait_for(&mut self, snapping: BTreeSet<VolumeId>) {
        self.snapping = snapping;
    }

    /// Whether a volume needs an engine though nothing is to be healed.
    fn is_asked_for(&self, volume: &Volume) -> bool {
        self.snapping.contains(&volume.row.volume) || volume.scrub.as_ref().is_some_and(Scrub::is_running)
    }

    /// Counts a volume's engine among those of its node; whether there is a place for it. Those for snapshots have places of their
    /// own: they are over in seconds, and all of one moment are needed at once.
    fn fits(&self, volume: &Volume, node: &str, loads: &mut BTreeMap<String, Load>) -> bool {
        let load = loads.entry(node.to_owned()).or_default();
        let (count, most) = if self.snapping.contains(&volume.row.volume) {
            (&mut load.snapping, MOST_AT_ONCE)
        } else {
            (&mut load.copying, PER_NODE)
        };
        *count += 1;
        *count <= most
    }

    /// Which engines to start and which to stop.
    pub(super) fn decide(
        &mut self,
        unhealed: &[Volume],
        being_healed: &[Volume],
        seen: &Observations,
        led: Duration,
        now: Instant,
    ) -> Vec<Action> {
        let mut actions = self.stops(being_healed, seen, led, now);
        actions.extend(self.starts(unhealed, being_healed, seen, now));
        actions
    }

    fn starts(
        &mut self,
        unhealed: &[Volume],
        being_healed: &[Volume],
        seen: &Observations,
        now: Instant,
    ) -> Vec<Action> {
        self.needs.retain(|id, _| {
            unhealed
                .iter()
                .chain(being_healed)
                .any(|volume| volume.row.volume == *id)
        });
        let mut loads = BTreeMap::new();
        for volume in being_healed.iter().filter(|volume| volume.cut_off.is_empty()) {
            if let Some(owner) = &volume.row.owner {
                self.fits(volume, owner, &mut loads);
            }
        }
        let mut actions = Vec::new();
        for volume in unhealed {
            let asked = self.is_asked_for(volume);
            let fences = fences(volume);
            let node = if fences {
                fencer(volume, seen)
            } else {
                let needed = asked || self.rolled_back.contains(&volume.row.volume);
                healer(volume, seen, &self.gone, needed)
            };
            let Some(node) = node else {
                // Engines that were there meanwhile have failed at nothing: it is healed as soon as there is room.
                let mut replicas = volume.row.replicas.iter();
                if replicas.any(|(id, member)| lacks_room(volume, *id, member, seen)) {
                    self.needs.remove(&volume.row.volume);
                }
                continue;
            };
            let need = self.needs.entry(volume.row.volume).or_insert(Need {
                start: if fences { now } else { now + DELAY },
                pause: self.timeouts.resync_backoff,
                attempted: false,
            });
            if need.attempted {
                // An attempt ended and left it unhealed.
                need.attempted = false;
                need.start = now + need.pause;
                if !fences {
                    need.pause = (need.pause * 2).min(LONGEST_PAUSE);
                }
            }
            if now < need.start && !asked {
                continue;
            }
            // Somebody waits for the fence; who heals may take hours.
            if !fences && !self.fits(volume, &node, &mut loads) {
                continue;
            }
            actions.push(Action::Attach(Attach {
                volume: volume.row.volume,
                node,
                expect: volume.row.view.epoch,
                force: false,
                transport: "none".into(),
                read_only: false,
                purpose: Purpose::Healing,
                formats: false,
                most_volumes: None,
                shared: false,
            }));
        }
        actions
    }

    fn stops(
        &mut self,
        being_healed: &[Volume],
        seen: &Observations,
        led: Duration,
        now: Instant,
    ) -> Vec<Action> {
        self.quiet
            .retain(|id, _| being_healed.iter().any(|volume| volume.row.volume == *id));
        let mut actions = Vec::new();
        let mut loads = BTreeMap::new();
        // Where there are too many, those go that have made their snapshot and have nothing else to do.
        let mut busy_first: Vec<_> = being_healed.iter().collect();
        busy_first.sort_by_key(|volume| is_healed(volume, seen) && !self.is_asked_for(volume));
        for volume in busy_first {
            let id = volume.row.volume;
            if let Some(need) = self.needs.get_mut(&id) {
                need.attempted = true;
                // What there is to heal later is another thing.
                if is_healed(volume, seen) {
                    need.pause = self.timeouts.resync_backoff;
                }
            }
            let Some(owner) = &volume.row.owner else { continue };
            let detach = |force| Action::Detach {
                volume: id,
                expect: volume.row.view.epoch,
                force,
            };
            let fences = !volume.cut_off.is_empty();
            if !seen.online(owner) {
                if seen.lost(owner, led) || fences && fencer(volume, seen).is_some() {
                    actions.push(detach(true));
                }
                continue;
            }
            // One that has fenced goes on as one that heals, where there is a place for it.
            let too_many = !fences && !self.fits(volume, owner, &mut loads);
            let detaching = volume.attachment.as_ref().is_some_and(|a| a.detaching);
            if !detaching && (self.is_done(volume, owner, seen, now) || too_many) {
                actions.push(detach(false));
            }
        }
        actions
    }

    /// The engine has failed, or serves and has had nothing to copy for a while.
    fn is_done(&mut self, volume: &Volume, owner: &str, seen: &Observations, now: Instant) -> bool {
        let id = volume.row.volume;
        let Some(engine) = seen.engine(owner, id, volume.row.view.epoch.0) else {
            return false;
        };
        match engine.state() {
            EngineState::Failed | EngineState::Fenced => return true,
            EngineState::Serving => {}
            EngineState::Unspecified
            | EngineState::Starting
            | EngineState::Suspended
            | EngineState::Stopping => {
                self.quiet.remove(&id);
                return false;
            }
        }
        let copies = !engine.syncing.is_empty() || waiting(volume, seen) || lets_go(volume, seen);
        if copies || self.is_asked_for(volume) {
            self.quiet.remove(&id);
            return false;
        }
        let counters = engine.counters.unwrap_or_default();
        let copied = (
            counters.resynced_bytes,
            counters.repaired_bytes,
            volume.row.view.config.0,
        );
        let quiet = self.quiet.entry(id).or_insert(Quiet { since: now, copied });
        if quiet.copied != copied {
            *quiet = Quiet { since: now, copied };
        }
        now.saturating_duration_since(quiet.since) >= QUIET
    }
}

/// Its engine serves, and every replica is in sync.
fn is_healed(volume: &Volume, seen: &Observations) -> bool {
    let engine = |owner: &String| seen.engine(owner, volume.row.volume, volume.row.view.epoch.0);
    let engine = volume.row.owner.as_ref().and_then(engine);
    engine.is_some_and(|engine| engine.state() == EngineState::Serving)
        && volume.row.in_sync().count() == volume.row.replicas.len()
}

/// A replica that is there and not in sync, and could be brought up to date.
fn waiting(volume: &Volume, seen: &Observations) -> bool {
    volume.row.replicas.iter().any(|(id, member)| {
        member.state != MemberState::InSync
            && !lacks_room(volume, *id, member, seen)
            && seen
                .replica(&member.node, volume.row.volume, *id)
                .is_some_and(|report| report.state() == ReplicaState::Ready)
    })
}

/// It is not in sync, and its pool is full: an engine would only wait for room, in a place that others need.
fn lacks_room(volume: &Volume, id: ReplicaId, member: &Member, seen: &Observations) -> bool {
    let pool = || seen.node(&member.node)?.pools.get(&volume.places.get(&id)?.pool);
    member.state != MemberState::InSync
        && pool().is_some_and(|pool| pool.capacity_bytes > 0 && pool.free_bytes < FULL_BELOW)
}

/// A replica is to go, and those that stay are there.
fn lets_go(volume: &Volume, seen: &Observations) -> bool {
    let mut members = volume.row.in_sync().filter_map(|id| volume.row.replicas.get(&id));
    members.any(|member| member.leaving) && are_there(volume, &BTreeSet::new(), seen)
}

/// Whether an engine may be decided on: the volume is there, and its row not older than its data.
fn is_sure(volume: &Volume, seen: &Observations) -> bool {
    volume.phase == VolumePhase::Available && !volume.doubt && seen.ahead_of(&volume.row).is_none()
}

/// Whether nothing else will end the engine of a node that was cut off.
fn fences(volume: &Volume) -> bool {
    let nobody = volume.row.owner.is_none() && volume.guests.is_empty();
    nobody && !volume.row.clean && !volume.cut_off.is_empty()
}

/// The node that should fence the engine there was: another one than that was on, if there is one.
//= docs/replication.md#H7
fn fencer(volume: &Volume, seen: &Observations) -> Option<String> {
    if !is_sure(volume, seen) {
        return None;
    }
    let members = volume.row.in_sync().filter_map(|id| {
        let node = &volume.row.replicas.get(&id)?.node;
        let report = seen.replica(node, volume.row.volume, id)?;
        (report.state() == ReplicaState::Ready).then_some(node)
    });
    members
        .min_by_key(|node| volume.cut_off.contains_key(*node))
        .cloned()
}

/// The node that should heal a volume, when there is something to heal and it can be done.
fn healer(volume: &Volume, seen: &Observations, gone: &BTreeSet<String>, asked: bool) -> Option<String> {
    let alone = volume.row.replicas.len() < 2 && !asked;
    // One of its guests is about to have it.
    let taken = volume.row.owner.is_some() || !volume.guests.is_empty();
    if taken || alone || !is_sure(volume, seen) {
        return None;
    }
    let unequal = !volume.row.clean && volume.row.in_sync().count() > 1;
    if !unequal && !asked && !waiting(volume, seen) {
        return None;
    }
    let rebuilding = volume
        .places
        .values()
        .any(|place| place.replaces.is_some_and(|old| is_unusable(volume, old, seen)));
    let mut first = None;
    for id in volume.row.in_sync() {
        let member = volume.row.replicas.get(&id)?;
        if gone.contains(&member.node) || rebuilding && is_unusable(volume, id, seen) {
            continue;
        }
        let report = seen.replica(&member.node, volume.row.volume, id)?;
        if report.state() != ReplicaState::Ready {
            return None;
        }
        first.get_or_insert_with(|| member.node.clone());
    }
    first
}

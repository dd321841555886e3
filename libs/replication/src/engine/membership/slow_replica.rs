//! Exclusion of a replica that is persistently far slower than the others.
//!
//! | state | the replica | next state |
//! |---|---|---|
//! | normal | | slow, after six slow periods |
//! | slow | is read last | excluded, if the volume can spare it |
//! | excluded | is out of sync, and gets one flush per period | on trial, after a delay and three fast flushes |
//! | on trial | resyncs and gets client writes, but does not join | normal after three periods; excluded if slow |
//!
//! This module only chooses the time of a removal (R2) and of a resync, so no guarantee depends on it. Its state is
//! in memory: the next engine resyncs the replica and measures again.

use std::time::Duration;

use crate::body::Payload;
use crate::congestion::BUSY_RATE;
use crate::engine::faults::SLOW_LATENCY;
use crate::engine::message::{Message, Purpose};
use crate::engine::peer::Peer;
use crate::engine::resync::Resync;
use crate::engine::{Command, Engine, Phase, ReplicaFault, UNREACHABLE_AFTER};
use crate::ids::ReplicaId;
use crate::time::Time;
use crate::volume_row::{EjectReason, ReplicaEntry, VolumeRow};
use crate::wire::Kind;

/// Latencies are averaged and compared over this time.
const PERIOD: Duration = Duration::from_secs(5);
/// The score of a slow replica. A slow period adds one, and a fast one subtracts two.
const SLOW_SCORE: u8 = 6;
/// The score is dropped this long after the last slow period.
const SCORE_TTL: Duration = Duration::from_mins(1);
/// How many times slower than the others a replica must be. The health check warns at half of this.
const MIN_FACTOR: u32 = 8;
/// A latency below the request timeout over this value is never slow, so a class can allow for slow media.
const REQUEST_TIMEOUT_DIVISOR: u32 = 100;
/// A period is not slow unless the replica was active for this long. A nearly idle volume keeps its redundancy.
const MIN_ACTIVE_TIME: Duration = Duration::from_secs(1);
/// Speed never justifies a volume without redundancy.
const MIN_REMAINING: usize = 2;
/// The delay before the first trial. It doubles with each failed trial and each relapse.
const MIN_TRIAL_DELAY: Duration = Duration::from_secs(30);
const MAX_TRIAL_DELAY: Duration = Duration::from_mins(16);
/// The delay is reset once the replica has been in sync for this long.
const DELAY_RESET_AFTER: Duration = Duration::from_hours(1);
/// Slow flushes postpone a trial for at most this long, because they may be normal for the disk.
const MAX_POSTPONEMENT: Duration = Duration::from_hours(1);
/// The number of consecutive fast flushes before a trial, and the number of periods in it.
const REQUIRED_PASSES: u8 = 3;
/// A trial fails if one request is pending for this many times the latency limit.
const TRIAL_TIMEOUT_FACTOR: u32 = 10;

/// The client writes and flushes that a replica has completed in the current period.
#[derive(Clone, Copy, Debug, Default)]
struct Sample {
    requests: u32,
    bytes: u64,
    latency: Duration,
    /// The part of `latency` that is not due to the load of the replica's pool or node.
    service_time: Duration,
    /// The time during which at least one of them was pending.
    active: Duration,
}

impl Sample {
    fn mean(self) -> Option<Duration> {
        self.latency.checked_div(self.requests)
    }
}

/// The result of comparing a replica's sample with those of the others.
#[derive(Clone, Copy, Debug)]
enum Comparison {
    Slow(ReplicaFault),
    Fast,
    Unknown,
}

#[derive(Clone, Copy, Debug)]
struct Exclusion {
    trial_at: Time,
    fast_flushes: u8,
    trial_periods: u8,
}

/// What the engine knows about the speed of one replica.
#[derive(Debug, Default)]
pub(in crate::engine) struct Speed {
    sample: Sample,
    last_completion: Time,
    score: u8,
    /// Set from [`SLOW_SCORE`] until the score is zero or the exclusion ends.
    fault: Option<ReplicaFault>,
    last_slow_period: Time,
    exclusion: Option<Exclusion>,
    trial_delay: Duration,
}

impl Speed {
    pub(in crate::engine) fn record(
        &mut self,
        now: Time,
        latency: Duration,
        service_time: Duration,
        bytes: u32,
    ) {
        self.sample.requests = self.sample.requests.saturating_add(1);
        self.sample.bytes += u64::from(bytes);
        self.sample.latency += latency;
        self.sample.service_time += service_time;
        self.sample.active += latency.min(now.since(self.last_completion));
        self.last_completion = now;
    }

    pub(in crate::engine) fn fault(&self) -> Option<ReplicaFault> {
        self.fault
    }

    pub(in crate::engine) fn is_slow(&self) -> bool {
        self.fault.is_some()
    }

    /// Returns whether the replica must not join the in-sync set.
    pub(in crate::engine) fn is_excluded(&self) -> bool {
        self.exclusion.is_some()
    }

    /// Returns the earliest start of a resync, according to the flushes so far.
    pub(in crate::engine) fn resync_at(&self) -> Time {
        match self.exclusion {
            None => Time::default(),
            Some(exclusion) if exclusion.fast_flushes >= REQUIRED_PASSES => exclusion.trial_at,
            Some(exclusion) => exclusion.trial_at + MAX_POSTPONEMENT,
        }
    }

    /// Starts the wait for the next trial.
    pub(in crate::engine) fn exclude(&mut self, now: Time) {
        self.trial_delay = (self.trial_delay * 2).clamp(MIN_TRIAL_DELAY, MAX_TRIAL_DELAY);
        self.exclusion = Some(Exclusion {
            trial_at: now + self.trial_delay,
            fast_flushes: 0,
            trial_periods: 0,
        });
    }

    fn clear(&mut self) {
        (self.score, self.fault, self.exclusion) = (0, None, None);
    }

    /// Scores a period of an in-sync replica. Copies load the replicas unequally, so they excuse a slow period.
    fn score(&mut self, now: Time, comparison: Comparison, is_copying: bool) {
        match comparison {
            Comparison::Slow(fault) => {
                self.last_slow_period = now;
                self.score = (self.score + u8::from(!is_copying)).min(SLOW_SCORE);
                if self.score == SLOW_SCORE {
                    self.fault = Some(fault);
                }
            }
            Comparison::Fast => self.score = self.score.saturating_sub(2),
            Comparison::Unknown => {}
        }
        if self.score == 0 || now.since(self.last_slow_period) >= SCORE_TTL {
            self.clear();
        }
    }
}

impl<P> Peer<P> {
    /// Lets an excluded replica resync and join at once.
    pub(in crate::engine) fn end_exclusion(&mut self, now: Time) {
        if self.speed.is_excluded() {
            self.speed.clear();
            self.resync_at = self.resync_at.min(now);
        }
    }

    pub(in crate::engine) fn on_speed_test(&mut self, latency: Duration) {
        let is_fast = latency < self.slow_latency();
        if let Some(exclusion) = &mut self.speed.exclusion {
            exclusion.fast_flushes = if is_fast {
                exclusion.fast_flushes.saturating_add(1)
            } else {
                0
            };
        }
    }

    fn slow_latency(&self) -> Duration {
        SLOW_LATENCY.max(self.timeouts.request / REQUEST_TIMEOUT_DIVISOR)
    }
}

impl<P: Payload> Engine<P> {
    /// Compares the replicas, and advances the exclusions.
    //= docs/dev/replication.md#G6
    pub(in crate::engine) fn poll_speeds(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let period_ends = now.since(self.period_start) >= PERIOD;
        let due = |peer: &Peer<P>| self.phase == Phase::Active && (period_ends || peer.speed.is_excluded());
        let due: Vec<ReplicaId> = self
            .peers
            .iter()
            .filter(|(_, peer)| due(peer))
            .map(|(id, _)| *id)
            .collect();
        for replica in due {
            if !self.is_in_sync(replica) {
                self.poll_exclusion(now, replica, period_ends, out);
                continue;
            }
            let (comparison, is_copying) = (self.compare_speed(replica), !self.copies.is_empty());
            if let Some(peer) = self.peers.get_mut(&replica) {
                peer.speed.score(now, comparison, is_copying);
            }
        }
        if period_ends {
            self.begin_period(now);
        }
        if self.on_trial != self.trial_mask() {
            self.update_required();
            self.try_ack_all(now, out);
        }
    }

    /// Without back pressure, a trial would flood a slow disk, and a sound one would fail it by falling behind.
    pub(super) fn trial_mask(&self) -> u16 {
        let on_trial = self
            .peers
            .values()
            .find(|peer| peer.speed.is_excluded() && peer.resync.is_some());
        on_trial.map_or(0, |peer| peer.bit)
    }

    pub(super) fn begin_period(&mut self, now: Time) {
        self.period_start = now;
        for peer in self.peers.values_mut() {
            peer.speed.sample = Sample::default();
        }
    }

    fn min_remaining(&self) -> usize {
        let floor = if mutation!(SlowLeavesOne) {
            1
        } else {
            MIN_REMAINING
        };
        self.row.effective_min_in_sync().max(floor)
    }

    /// Iterates over the in-sync replicas, except `replica` and those that are marked for removal.
    fn peers_beside(&self, replica: ReplicaId) -> impl Iterator<Item = &Peer<P>> {
        let stays = |id| {
            self.row
                .replicas
                .get(&id)
                .is_some_and(|member| !member.pending_removal)
        };
        self.in_sync_peers()
            .filter(move |(id, _)| *id != replica && stays(*id))
            .map(|(_, peer)| peer)
    }

    /// Compares a replica with the slowest one that the volume would still need. One fast replica, such as a local
    /// one, therefore does not make two others slow. The others count with their waits, because those may be on a link
    /// that all share.
    fn compare_speed(&self, replica: ReplicaId) -> Comparison {
        let Some(peer) = self.peers.get(&replica) else {
            return Comparison::Unknown;
        };
        let others: Option<Vec<_>> = self
            .peers_beside(replica)
            .map(|other| other.speed.sample.mean())
            .collect();
        let mut others = others.unwrap_or_default();
        others.sort_unstable();
        others.truncate(self.min_remaining());
        let sample = peer.speed.sample;
        let own = sample.service_time.checked_div(sample.requests);
        let (Some(latency), Some(&fastest), Some(&needed)) = (own, others.first(), others.last()) else {
            return Comparison::Unknown;
        };
        // The lower limit for a return keeps a borderline replica from flapping.
        let limit = peer.slow_latency().max(needed * MIN_FACTOR);
        let limit = if peer.speed.is_excluded() {
            limit / 2
        } else {
            limit
        };
        let is_busy = u128::from(sample.bytes) * 1000 >= u128::from(BUSY_RATE) * sample.active.as_millis();
        if latency < limit || is_busy {
            Comparison::Fast
        } else if sample.active < MIN_ACTIVE_TIME {
            Comparison::Unknown
        } else {
            Comparison::Slow(ReplicaFault::Slow {
                latency,
                fastest,
                persistent: true,
            })
        }
    }

    /// Proposes the removal of a slow replica, if the last period confirmed that and the volume can spare it.
    pub(super) fn remove_slow_replica(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let is_confirmed =
            |speed: &Speed| speed.score == SLOW_SCORE && speed.last_slow_period == self.period_start;
        let Some((replica, _)) = self.in_sync_peers().find(|(_, peer)| is_confirmed(&peer.speed)) else {
            return;
        };
        let is_steady = self.phase == Phase::Active
            && self.proposal.is_none()
            && self.divergent.is_clear()
            && !self.snapshots.is_busy();
        let is_healthy = |peer: &Peer<P>| peer.is_ready() && peer.is_responsive() && peer.is_authoritative();
        if is_steady
            && !self.is_needed(now, replica)
            && self.peers_beside(replica).all(is_healthy)
            && self.confirm_healthy_disk(now, |other, _| other != replica, out)
        {
            // Controllers, satellites and engines of the previous release reject a row with an unknown reason.
            self.propose_removal(now, vec![(replica, EjectReason::TimedOut)], true, out);
        }
    }

    /// Returns whether too few usable replicas are in sync beside `replica`.
    fn is_needed(&self, now: Time, replica: ReplicaId) -> bool {
        let is_usable = |peer: &&Peer<P>| {
            peer.failure(now).is_none() && !peer.is_offline(now, UNREACHABLE_AFTER) && !peer.waits_for_space()
        };
        self.peers_beside(replica).filter(is_usable).count() < self.min_remaining()
    }

    /// Ends all exclusions if `next` has a new replica in sync, because a move ends only when all replicas are.
    pub(super) fn readmit_for_move(&mut self, now: Time, next: &VolumeRow) {
        let was_new = |replica| self.row.replicas.get(&replica).is_some_and(ReplicaEntry::is_new);
        if next.in_sync().any(was_new) {
            self.peers.values_mut().for_each(|peer| peer.end_exclusion(now));
        }
    }

    /// Excludes a replica that was slow when it left the in-sync set.
    pub(super) fn exclude_if_slow(&mut self, now: Time, replica: ReplicaId) {
        let is_needed = self.is_needed(now, replica);
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        if is_needed || !peer.speed.is_slow() {
            return peer.speed.clear();
        }
        if peer
            .joined
            .is_some_and(|joined| now.since(joined) > DELAY_RESET_AFTER)
        {
            peer.speed.trial_delay = Duration::ZERO;
        }
        peer.speed.exclude(now);
    }

    fn poll_exclusion(
        &mut self,
        now: Time,
        replica: ReplicaId,
        period_ends: bool,
        out: &mut Vec<Command<P>>,
    ) {
        let (is_needed, comparison) = (self.is_needed(now, replica), self.compare_speed(replica));
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        let oldest = peer
            .sent
            .values()
            .find(|sent| matches!(sent.purpose, Purpose::Io(_)));
        let is_late =
            oldest.is_some_and(|sent| now.since(sent.at) >= peer.slow_latency() * TRIAL_TIMEOUT_FACTOR);
        let Some(exclusion) = &mut peer.speed.exclusion else {
            return;
        };
        if is_needed && !mutation!(SlowStaysOut) {
            return peer.end_exclusion(now);
        }
        if !peer.resync.as_ref().is_some_and(Resync::mirrors) {
            if period_ends && peer.sent.values().all(|sent| sent.purpose != Purpose::SpeedTest) {
                self.send(now, replica, Message::plain(Kind::Flush), Purpose::SpeedTest, out);
            }
        } else if let Comparison::Slow(fault) = comparison {
            peer.speed.fault = Some(fault);
            self.disconnect(now, replica, out);
        } else if is_late {
            self.disconnect(now, replica, out);
        } else if period_ends {
            exclusion.trial_periods += 1;
            if exclusion.trial_periods >= REQUIRED_PASSES {
                peer.end_exclusion(now);
            }
        }
    }
}

//! Resync: returns a replica that missed writes to the in-sync set (R3, R9 to R13).
//!
//! ```text
//!  SendingView -> ReadingDirtyMap
//!    -> ReadingOutOfSyncMap -> TransferringMaps -> Copying    the target also receives client writes
//!    -> Draining -> Flushing -> Joining -> Proposed           its acknowledgement is also required
//! ```
//!
//! The target serves no reads until the catalogue has added it (R13). Any error aborts the attempt and closes
//! the connection, so that no request of the attempt can reach the disk later. The next attempt starts from
//! the maps, which no longer list the checkpointed blocks.

mod at_start;
pub(super) mod checkpoint;
pub(super) mod copy;
mod copy_read;
pub(super) mod full_source;
pub(super) mod out_of_sync_maps;
pub(super) mod recheck;
pub(super) mod repair;
pub(super) mod repair_compare;
pub(super) mod repair_source;
mod salvage;
mod slot;
pub(super) mod sparse_copy;
mod window;

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use super::message::{Message, Purpose, Sent};
use super::peer::Peer;
use super::{Command, Engine, Phase, Progress};
use crate::bitmap::Bitmap;
use crate::body::{Body, Payload};
use crate::ids::{ConfigSeq, Milestone, OpId, ReplicaId};
use crate::range::BLOCK;
use crate::time::Time;
use crate::volume_row::{Change, SyncState};
use crate::wire::{DIRTY_MAP, Kind, Status, flags};
use at_start::Original;
use out_of_sync_maps::MapTransfer;
use slot::Slot;
use window::Window;

/// Initial delay before the next resync of a flapping replica. It doubles with each further failure.
const MIN_RESYNC_BACKOFF: Duration = Duration::from_secs(10);
const MAX_RESYNC_BACKOFF: Duration = Duration::from_mins(10);
/// The backoff is reset once a replica has been in sync for this long.
const BACKOFF_RESET_AFTER: Duration = Duration::from_mins(5);
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// The target receives the view that the following requests carry.
    SendingView,
    /// Reads the target's dirty map, which covers unacknowledged writes that only the target may have.
    ReadingDirtyMap,
    /// Reads the target's out-of-sync map from an in-sync replica.
    ReadingOutOfSyncMap,
    /// Gives the target the out-of-sync maps of the other absent replicas, so that it can later be their
    /// resync source.
    TransferringMaps(MapTransfer),
    Copying,
    /// Waits until the target has acknowledged all requests that were sent before its acknowledgement became
    /// required.
    Draining {
        before: OpId,
    },
    Flushing,
    Joining,
    Proposed,
}

/// The state of a running resync.
#[derive(Debug)]
pub(super) struct Resync {
    pub(super) stage: Stage,
    /// Set if the engine is starting (R18).
    original: Option<Original>,
    /// The in-sync replica whose maps are read.
    pub(super) source: Option<ReplicaId>,
    pub(super) tried: u16,
    /// Blocks that still have to be copied.
    pub(super) remaining: Bitmap,
    pub(super) total: u64,
    /// Blocks copied since the last checkpoint. They move to `flushing` while a checkpoint's flush is in
    /// flight.
    pub(super) copied: Bitmap,
    pub(super) flushing: Option<Bitmap>,
    pub(super) since_checkpoint: u64,
    /// Blocks that clients wrote after they were copied. They stay set in the out-of-sync maps.
    pub(super) touched: Bitmap,
    /// Regions that are dirty on the target.
    pub(super) regions: Bitmap,
    pub(super) maps_to_transfer: VecDeque<(ReplicaId, ConfigSeq)>,
    /// Blocks that held data at the last extent query. They are copied without another query.
    pub(super) data: Range<u64>,
    /// No block before this one remains to be copied.
    lowest: u64,
    /// The maximum length of the next extent query in blocks.
    query_blocks: u64,
    /// The number of sectors that no source could read.
    unreadable: u32,
    window: Window,
    slot: Slot,
    /// The membership version and milestone that were sent to the target in the `Joining` stage.
    sent_join_state: (ConfigSeq, Milestone),
}

impl Resync {
    /// Returns whether the target's acknowledgement is required for writes to complete.
    pub(super) fn is_joint(&self) -> bool {
        matches!(
            self.stage,
            Stage::Draining { .. } | Stage::Flushing | Stage::Joining | Stage::Proposed
        )
    }

    /// Returns whether the target receives client writes.
    pub(super) fn mirrors(&self) -> bool {
        !matches!(self.stage, Stage::SendingView | Stage::ReadingDirtyMap)
    }
}

impl<P> Peer<P> {
    fn next_resync(&self) -> Time {
        self.resync_at.max(self.speed.resync_at())
    }

    /// Delays the next resync after a failure. The delay grows with each failure, unless the replica had been
    /// stable.
    pub(super) fn back_off_resync(&mut self, now: Time) {
        if self
            .joined
            .is_some_and(|joined| now.since(joined) > BACKOFF_RESET_AFTER)
        {
            self.resync_backoff = Duration::ZERO;
        }
        self.resync_at = now + self.resync_backoff;
        self.resync_backoff = if self.resync_backoff.is_zero() {
            MIN_RESYNC_BACKOFF
        } else {
            (self.resync_backoff * 2).min(MAX_RESYNC_BACKOFF)
        };
    }
}

impl<P: Payload> Engine<P> {
    /// Returns the replicas that wait only for the end of their backoff, with the remaining time.
    pub fn resync_delays(&self, now: Time) -> Vec<(ReplicaId, Duration)> {
        let delayed = self
            .peers
            .iter()
            .filter(|(replica, peer)| self.is_delayed(now, **replica, peer));
        delayed
            .map(|(replica, peer)| (*replica, peer.next_resync().since(now)))
            .collect()
    }

    pub(super) fn is_delayed(&self, now: Time, replica: ReplicaId, peer: &Peer<P>) -> bool {
        !self.is_in_sync(replica) && peer.is_open() && peer.next_resync() > now && self.can_resync(peer)
    }

    /// The backoff keeps its length, in case the replica still flaps.
    pub(super) fn end_resync_delays(&mut self, now: Time) {
        for peer in self.peers.values_mut() {
            peer.end_exclusion(now);
            peer.resync_at = peer.resync_at.min(now);
        }
        self.needs_advance = true;
    }

    /// Returns the progress of the running resyncs.
    pub fn progress(&self) -> Vec<Progress> {
        let of = |(replica, peer): (&ReplicaId, &Peer<P>)| {
            let resync = peer.resync.as_ref()?;
            let remaining = resync.remaining.count() * BLOCK;
            Some(Progress {
                replica: *replica,
                total: resync.total,
                done: resync.total.saturating_sub(remaining),
            })
        };
        self.peers.iter().filter_map(of).collect()
    }

    /// Advances the running resync, or starts one that is due.
    pub(super) fn poll_resyncs(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        if self.is_starting() {
            self.check_original(now, out);
        } else if self.phase != Phase::Active || !self.divergent.is_clear() {
            return;
        }
        let running = self
            .peers
            .iter()
            .find(|(_, peer)| peer.resync.is_some())
            .map(|(replica, _)| *replica);
        match running {
            Some(replica) => self.advance_resync(now, replica, out),
            None if self.in_sync_peers().any(|(_, peer)| peer.is_open()) => {
                let due = |replica: ReplicaId, peer: &Peer<P>| {
                    !self.is_in_sync(replica)
                        && peer.is_open()
                        && peer.next_resync() <= now
                        && self.can_resync(peer)
                };
                let Some((&replica, peer)) = self.peers.iter().find(|(replica, peer)| due(**replica, peer))
                else {
                    return;
                };
                if !self.is_starting() {
                    self.begin_resync(now, replica, None, out);
                } else if let Some(original) = self.choose_original(now, peer) {
                    self.begin_resync(now, replica, Some(original), out);
                }
            }
            None => {}
        }
    }

    /// Returns whether the replica can be resynced. The operator has to resolve a different lineage or an
    /// undersized replica.
    pub(super) fn can_resync(&self, peer: &Peer<P>) -> bool {
        let fits = |info: &crate::wire::payloads::Info| {
            info.lineage == self.row.lineage && (info.size >= self.row.size || mutation!(TooSmallJoins))
        };
        peer.info.as_ref().is_some_and(fits)
    }

    fn begin_resync(
        &mut self,
        now: Time,
        replica: ReplicaId,
        original: Option<Original>,
        out: &mut Vec<Command<P>>,
    ) {
        // Discard the pending requests of earlier attempts. A late response could contain the map of another
        // replica and be mistaken for a response to this attempt.
        //= docs/dev/replication.md#R11
        for peer in self.peers.values_mut() {
            let earlier = |sent: &Sent<P>| sent.purpose == Purpose::Resync(replica);
            peer.sent
                .retain(|sent| !earlier(sent) || mutation!(AttemptsMixed));
        }
        let (blocks, regions) = (self.blocks(), self.regions());
        let absent = |(id, member): (&ReplicaId, &crate::volume_row::ReplicaEntry)| match member.state {
            SyncState::Stale {
                since: Some(since), ..
            } if *id != replica => Some((*id, since)),
            SyncState::Stale { .. } | SyncState::InSync => None,
        };
        let transfer = self.row.replicas.iter().filter_map(absent).collect();
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        peer.resync = Some(Resync {
            stage: Stage::SendingView,
            original,
            source: None,
            tried: 0,
            remaining: Bitmap::new(blocks),
            total: 0,
            copied: Bitmap::new(blocks),
            flushing: None,
            since_checkpoint: 0,
            touched: Bitmap::new(blocks),
            regions: Bitmap::new(regions),
            maps_to_transfer: transfer,
            data: 0..0,
            lowest: 0,
            query_blocks: sparse_copy::DISCARD_BLOCKS,
            unreadable: 0,
            window: Window::default(),
            slot: Slot::default(),
            sent_join_state: Default::default(),
        });
        let message = Message {
            body: Body::Bytes(crate::wire::payloads::Roster::default().encode()),
            ..Message::plain(Kind::StoreView)
        };
        self.send(now, replica, message, Purpose::Resync(replica), out);
    }

    /// Handles the response to a resync step, from the target or from an in-sync replica.
    pub(super) fn on_resync_response(
        &mut self,
        now: Time,
        replica: ReplicaId,
        sent: &Sent<P>,
        status: Status,
        bytes: &[u8],
        out: &mut Vec<Command<P>>,
    ) {
        let Purpose::Resync(target) = sent.purpose else {
            return;
        };
        let Some(resync) = self.peers.get_mut(&target).and_then(|peer| peer.resync.as_mut()) else {
            return;
        };
        let words = (sent.offset, bytes, status == Status::Ok);
        match (resync.stage.clone(), sent.kind) {
            (Stage::SendingView, Kind::StoreView) => {
                resync.stage = Stage::ReadingDirtyMap;
                self.request_map(now, target, target, DIRTY_MAP, None, 0, out);
            }
            (Stage::ReadingDirtyMap, Kind::GetMap) if replica == target => {
                self.on_target_dirty_page(now, target, words, out);
            }
            (Stage::ReadingOutOfSyncMap, Kind::GetMap) => self.on_out_of_sync_page(now, target, words, out),
            (Stage::TransferringMaps(transfer), _) => {
                self.advance_map_transfer(now, target, &transfer, words, out);
            }
            (_, Kind::Flush) if resync.flushing.is_some() => self.finish_checkpoint(now, target, out),
            (Stage::Flushing, kind) if kind == Kind::Flush || mutation!(JoinUnflushed) => {
                self.send_join_view(now, target, out);
            }
            (Stage::Joining, Kind::StoreView) => {
                resync.stage = Stage::Proposed;
                self.needs_advance = true;
            }
            _ => {}
        }
    }

    fn advance_resync(&mut self, now: Time, target: ReplicaId, out: &mut Vec<Command<P>>) {
        let Some(peer) = self.peers.get(&target) else {
            return;
        };
        let Some(resync) = &peer.resync else { return };
        match resync.stage {
            Stage::Copying => self.schedule_resync_copies(now, target, out),
            Stage::Draining { before } => {
                let mut pending = peer
                    .sent
                    .iter()
                    .filter(|(op, sent)| **op < before && sent.purpose.survives_reconnect());
                if pending.next().is_none() || mutation!(JoinUndrained) {
                    if let Some(resync) = self.resync_mut(target) {
                        resync.stage = Stage::Flushing;
                    }
                    let kind = if mutation!(JoinUnflushed) {
                        Kind::Ping
                    } else {
                        Kind::Flush
                    };
                    self.send(now, target, Message::plain(kind), Purpose::Resync(target), out);
                }
            }
            Stage::Proposed
                if self.proposal.is_none()
                    && self.propose_after.is_none_or(|until| until <= now)
                    && !self.snapshots.holds_writes() =>
            {
                if resync.sent_join_state != self.join_state() && !mutation!(JoinWithStaleState) {
                    return self.send_join_view(now, target, out);
                }
                self.propose(
                    Change::Add {
                        expect: self.row.view,
                        member: target,
                        size: Some(self.row.size),
                    },
                    Some(target),
                    out,
                );
            }
            Stage::SendingView
            | Stage::ReadingDirtyMap
            | Stage::ReadingOutOfSyncMap
            | Stage::TransferringMaps(_)
            | Stage::Flushing
            | Stage::Joining
            | Stage::Proposed => {}
        }
    }

    /// Returns the state that a replica must store before it joins: the current membership version and
    /// milestone.
    fn join_state(&self) -> (ConfigSeq, Milestone) {
        let inherited = self.resync_at_start().map(|(_, original)| original.milestone);
        (self.row.view.config, inherited.unwrap_or(self.milestones.last))
    }

    /// Has the target store that it is in sync. This happens before the addition is proposed, and again if
    /// the join state has changed. After a crash the target may be the only replica with the latest writes,
    /// and it would be rejected if it had stored an older view.
    fn send_join_view(&mut self, now: Time, target: ReplicaId, out: &mut Vec<Command<P>>) {
        let state = self.join_state();
        let message = Message {
            flags: flags::IN_SYNC | flags::AUTHORITATIVE,
            offset: state.1.0,
            body: Body::Bytes(self.roster(Some(target)).encode()),
            ..Message::plain(Kind::StoreView)
        };
        let Some(resync) = self.resync_mut(target) else {
            return;
        };
        (resync.stage, resync.sent_join_state) = (Stage::Joining, state);
        // The others may lose their caches before the addition is confirmed. The target then has the only copy (R8).
        if let Some(peer) = self.peers.get_mut(&target) {
            peer.forget_loss();
        }
        self.send(now, target, message, Purpose::Resync(target), out);
    }

    /// Starts the joint phase after all blocks are copied. The target's acknowledgement is required from now
    /// on. Once it has acknowledged all earlier requests it is flushed, so that data flushed on the other
    /// replicas is durable on it too.
    //= docs/dev/replication.md#R3
    pub(super) fn begin_joint(&mut self, now: Time, target: ReplicaId, out: &mut Vec<Command<P>>) {
        if self.proposal.is_some()
            || self
                .peers
                .get(&target)
                .is_some_and(|peer| peer.speed.is_excluded())
        {
            return;
        }
        let before = OpId(self.next_op);
        let Some(resync) = self.resync_mut(target) else {
            return;
        };
        if resync.flushing.is_some() {
            return;
        }
        resync.stage = Stage::Draining { before };
        self.update_required();
        for io in self.pending_flushes() {
            self.send(now, target, Message::plain(Kind::Flush), Purpose::Io(io), out);
        }
        self.needs_advance = true;
    }

    /// Handles the addition of a replica to the in-sync set. Earlier flushes do not cover it, and its dirty
    /// regions are now tracked for the whole set.
    pub(super) fn on_joined(&mut self, now: Time, replica: ReplicaId, out: &mut Vec<Command<P>>) {
        if !mutation!(FlushesKept) {
            self.tracker.reset_flushes();
        }
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        peer.joined = Some(now);
        peer.timed_out = false;
        peer.absence = None;
        peer.dirty.get_or_insert_default();
        if let Some(resync) = peer.resync.take() {
            for region in resync.regions.iter() {
                self.tracker.mark(now, region);
            }
        }
        // The start needs its dirty map and its lost-write marker, which come with a promise.
        if self.is_starting() && !mutation!(JoinerNotReopened) {
            self.disconnect(now, replica, out);
        }
    }

    /// Aborts a resync attempt and closes the connection. A copy still in flight must not reach the disk
    /// after a later write that this replica does not receive.
    pub(super) fn abort_resync(&mut self, now: Time, replica: ReplicaId, out: &mut Vec<Command<P>>) {
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        if peer.resync.take().is_none() {
            return;
        }
        peer.back_off_resync(now);
        peer.resync_failed = true;
        if peer.speed.is_excluded() {
            peer.speed.exclude(now);
        }
        let fault = peer.fault;
        if let Some(fault) = fault
            .or(Some(crate::volume_row::EjectReason::Unreachable))
            .filter(|_| peer.is_open() && !mutation!(AttemptLeftOpen))
        {
            self.disconnect_faulty(now, replica, fault, out);
        }
        self.drop_copies_for(now, replica, out);
        self.update_required();
        self.try_ack_all(now, out);
        self.needs_advance = true;
    }

    /// Aborts the resyncs that were reading maps from the disconnected replica `source`.
    pub(super) fn abort_resyncs_from(&mut self, now: Time, source: ReplicaId, out: &mut Vec<Command<P>>) {
        let reads = |resync: &Resync| {
            resync.source == Some(source)
                && matches!(
                    resync.stage,
                    Stage::ReadingOutOfSyncMap | Stage::TransferringMaps(_)
                )
        };
        let targets: Vec<ReplicaId> = self
            .peers
            .iter()
            .filter(|(_, peer)| peer.resync.as_ref().is_some_and(reads))
            .map(|(replica, _)| *replica)
            .collect();
        for target in targets {
            self.abort_resync(now, target, out);
        }
    }

    pub(super) fn resync_mut(&mut self, target: ReplicaId) -> Option<&mut Resync> {
        self.peers.get_mut(&target).and_then(|peer| peer.resync.as_mut())
    }
}

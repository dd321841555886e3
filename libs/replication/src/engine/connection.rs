//! Replica connections: connects, detects timeouts, reconnects, and validates a replica's promise before
//! using it.

use std::time::Duration;

use super::message::{Message, Purpose};
use super::peer::{Link, Peer};
use super::resync::full_source::NoSpaceRetry;
use super::{Command, Engine, FailReason, IDLE_TICK, KEEPALIVE_TIMEOUT, LinkId};
use crate::bitmap::Bitmap;
use crate::body::Payload;
use crate::ids::{Loss, OpId, ReplicaId};
use crate::time::Time;
use crate::volume_row::EjectReason;
use crate::wire::payloads::Info;
use crate::wire::{Kind, flags};

pub(super) const MIN_RECONNECT_DELAY: Duration = Duration::from_millis(50);
pub(super) const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// Interval at which a replica that is smaller than the volume is reopened to learn its current size.
const SIZE_RECHECK_INTERVAL: Duration = Duration::from_secs(2);

impl<P: Payload> Engine<P> {
    /// Reconnects closed links, drops unresponsive or slow ones, and sends keepalives on idle ones.
    pub(super) fn poll_links(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let replicas: Vec<ReplicaId> = self.peers.keys().copied().collect();
        let being_added = self.proposal.as_ref().and_then(|proposal| proposal.adding);
        let being_added = being_added.filter(|replica| !self.is_in_sync(*replica));
        for replica in replicas {
            let undersized = self.is_undersized(replica);
            // Clients do not wait for such a resync target, so its backlog would grow without a limit.
            let is_behind =
                |peer: &Peer<P>| peer.has_fallen_behind(now) && !self.paces_writes(now, replica, peer);
            let is_behind = self.peers.get(&replica).is_some_and(is_behind);
            let Some(peer) = self.peers.get_mut(&replica) else {
                continue;
            };
            match peer.link {
                // The replica's addition is pending. Reconnect only when it is known whether it is in sync
                // (R3).
                Link::Down { .. } if being_added == Some(replica) => {}
                Link::Down { since, retry_at } if retry_at <= now => {
                    let link = LinkId(self.next_link);
                    self.next_link += 1;
                    peer.link = Link::Connecting { link, since };
                    peer.last_response = now;
                    out.push(Command::Connect { replica, link });
                }
                Link::Connecting { link, .. } if now.since(peer.last_response) >= KEEPALIVE_TIMEOUT => {
                    out.push(Command::Disconnect { replica, link });
                    self.link_down(now, replica, out);
                }
                Link::Opening {
                    link,
                    connected_at,
                    alive,
                    ..
                } => {
                    let late = now.since(connected_at.max(peer.progress)) > peer.timeouts.request;
                    let silent = peer.keepalive_deadline();
                    if late || silent.is_some_and(|at| at <= now) {
                        out.push(Command::Disconnect { replica, link });
                        self.link_down(now, replica, out);
                    } else if silent.is_none() && (!alive || now.since(peer.last_response) >= IDLE_TICK) {
                        self.send(now, replica, Message::plain(Kind::Ping), Purpose::Keepalive, out);
                    }
                }
                Link::Down { .. } | Link::Connecting { .. } => {}
                Link::Open { link } => {
                    let late = peer.is_late(now) || is_behind;
                    let silent = peer.keepalive_deadline();
                    if late || silent.is_some_and(|at| at <= now) {
                        peer.fault = late.then_some(EjectReason::TimedOut).or(peer.fault);
                        peer.record_timeout();
                        out.push(Command::Disconnect { replica, link });
                        self.link_down(now, replica, out);
                    } else if undersized && peer.resync_at <= now {
                        peer.resync_at = now + SIZE_RECHECK_INTERVAL;
                        out.push(Command::Disconnect { replica, link });
                        self.link_down(now, replica, out);
                    } else if silent.is_none() && now.since(peer.last_response) >= IDLE_TICK {
                        self.ping(now, replica, out);
                    }
                    self.retry_rejected_writes(now, replica, out);
                }
            }
        }
    }

    /// Returns whether `replica` is out of sync and was smaller than the volume when it was opened. A replica
    /// reports its size only on open, so it has to be reopened.
    //= docs/dev/replication.md#G3
    fn is_undersized(&self, replica: ReplicaId) -> bool {
        let info = self.peers.get(&replica).and_then(|peer| peer.info.as_ref());
        let small = info.is_some_and(|info| info.lineage == self.row.lineage && info.size < self.row.size);
        small && !self.is_in_sync(replica) && !mutation!(TooSmallJoins)
    }

    pub(super) fn connected(
        &mut self,
        now: Time,
        replica: ReplicaId,
        link: LinkId,
        out: &mut Vec<Command<P>>,
    ) {
        let member = self.is_in_sync(replica);
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        let Link::Connecting {
            link: expected,
            since,
        } = peer.link
        else {
            return;
        };
        if expected == link {
            peer.link = Link::Opening {
                link,
                since,
                connected_at: now,
                alive: false,
            };
            peer.last_response = now;
            let flags = if member { flags::IN_SYNC } else { 0 };
            self.send(
                now,
                replica,
                Message {
                    flags,
                    ..Message::plain(Kind::Open)
                },
                Purpose::Open,
                out,
            );
        }
    }

    /// Handles a replica's promise. Validates its state and cache identity before anything else is sent to
    /// it.
    pub(super) fn opened(&mut self, now: Time, replica: ReplicaId, info: &[u8], out: &mut Vec<Command<P>>) {
        let Some(mut info) = Info::decode(info) else {
            return self.disconnect_faulty(now, replica, EjectReason::Disagrees, out);
        };
        if info.stored.config > self.row.view.config && !mutation!(CatalogueTrusted) {
            return self.fail(FailReason::CatalogueBehind, out);
        }
        let member = self.is_in_sync(replica);
        if member && !self.matches_catalogue(replica, &info) && !mutation!(ReportedStateUnchecked) {
            return self.disconnect_faulty(now, replica, EjectReason::Disagrees, out);
        }
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        let changed = peer.cache.is_some_and(|known| known != info.cache);
        let cache_lost = member && changed && peer.has_unflushed() && !mutation!(CacheNotCompared);
        if cache_lost {
            peer.info = Some(info.clone());
            peer.lost_writes = true;
        }
        //= docs/dev/replication.md#R9
        if cache_lost
            && (self.can_remove(now, replica)
                || !self
                    .in_sync_peers()
                    .any(|(_, other)| self.has_acked_writes(other)))
        {
            return self.disconnect_faulty(now, replica, EjectReason::CacheLost, out);
        }
        if cache_lost {
            self.on_cache_lost(now, replica, out);
        }
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        let Some(link) = peer.link_id() else { return };
        peer.update_stall(now);
        peer.cache = Some(info.cache);
        peer.link = Link::Open { link };
        peer.retry = MIN_RECONNECT_DELAY;
        peer.fault = None;
        peer.token_rejection = None;
        let dirty = info.dirty;
        // The message that cleared the lost-write marker may have been lost with the previous connection. The
        // replica stays authoritative as long as its cache identity is unchanged.
        if !changed && peer.is_authoritative() {
            info.loss = Loss::NONE;
        }
        peer.info = Some(info);
        self.retry_unauthorized(now);
        if !member {
            self.needs_advance = true;
            return;
        }
        self.send_view(now, replica, out);
        self.resend(now, replica, link, out);
        self.try_ack_all(now, out);
        if dirty == 0 {
            self.set_dirty(now, replica, Bitmap::new(self.regions()), out);
        } else {
            self.request_dirty_map(now, replica, 0, out);
        }
        self.needs_advance = true;
    }

    /// Called when a replica has accepted the attach token, which may have been renewed. Restarts the grace
    /// period of the replicas that rejected a token and retries them immediately.
    fn retry_unauthorized(&mut self, now: Time) {
        for peer in self
            .peers
            .values_mut()
            .filter(|peer| peer.token_rejection.is_some())
        {
            match &mut peer.link {
                Link::Down { since, retry_at } => (*since, *retry_at) = (now, now),
                Link::Connecting { since, .. } | Link::Opening { since, .. } => *since = now,
                Link::Open { .. } => {}
            }
        }
    }

    /// Resends the unacknowledged requests of an in-sync replica in their original order. A replica without space gets the
    /// discards first, because the first write that it rejects ends the connection again. Their locks keep them apart.
    fn resend(&mut self, now: Time, replica: ReplicaId, link: LinkId, out: &mut Vec<Command<P>>) {
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        let mut pending: Vec<(OpId, Kind)> = peer
            .sent
            .iter()
            .filter(|(_, sent)| sent.purpose.survives_reconnect() && !mutation!(NotSentAgain))
            .map(|(op, sent)| (*op, sent.kind))
            .collect();
        pending.sort_by_key(|(_, kind)| peer.full && *kind != Kind::Zero);
        for (op, _) in pending {
            self.emit_again(now, replica, link, op, NoSpaceRetry::NotRejected, out);
        }
    }

    pub(super) fn link_lost(
        &mut self,
        now: Time,
        replica: ReplicaId,
        link: LinkId,
        out: &mut Vec<Command<P>>,
    ) {
        let peer = self.peers.get_mut(&replica);
        if let Some(peer) = peer.filter(|peer| peer.link_id() == Some(link)) {
            // The connection attempt failed, so the replica is now offline. An earlier token rejection no
            // longer extends its grace period.
            if matches!(peer.link, Link::Connecting { .. }) {
                peer.token_rejection = None;
            }
            self.link_down(now, replica, out);
            self.needs_advance = true;
        }
    }

    /// Handles a closed connection. The pending writes and flushes of an in-sync replica are kept until its
    /// next promise. Its reads are reissued to another replica.
    pub(super) fn link_down(&mut self, now: Time, replica: ReplicaId, out: &mut Vec<Command<P>>) {
        let member = self.is_in_sync(replica) || self.joining() == Some(replica);
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        peer.end_probe(replica, out);
        peer.update_stall(now);
        let since = peer.down_since().unwrap_or(now);
        peer.link = Link::Down {
            since,
            retry_at: now + peer.retry,
        };
        peer.retry = (peer.retry * 2).min(MAX_RECONNECT_DELAY);
        peer.dirty = None;
        peer.partial_dirty = None;
        let mut reads_to_reissue = Vec::new();
        peer.sent.retain(|sent| {
            if sent.purpose.survives_reconnect() && sent.kind.is_read() {
                reads_to_reissue.push(sent.purpose.clone());
            }
            member && sent.purpose.survives_reconnect() && !sent.kind.is_read()
        });
        if !self.is_in_sync(replica) {
            self.abort_resync(now, replica, out);
            // Forget the replica's pending requests, because its next resync covers them. Keep them if it may
            // already have been added to the in-sync set.
            if self.joining() != Some(replica) {
                self.drop_pending_requests(now, replica, out);
            }
        }
        for purpose in reads_to_reissue {
            match purpose {
                Purpose::Io(io) => self.issue_read(now, io, out),
                Purpose::Copy(copy) => self.restart_copy(now, copy, out),
                _ => {}
            }
        }
        self.cancel_repairs_on(now, replica, out);
        self.abort_resyncs_from(now, replica, out);
    }

    /// Closes the connection of a replica that cannot stay in the in-sync set, and records the reason.
    pub(super) fn disconnect_faulty(
        &mut self,
        now: Time,
        replica: ReplicaId,
        reason: EjectReason,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(peer) = self.peers.get_mut(&replica) else {
            return;
        };
        peer.fault = Some(reason);
        self.disconnect(now, replica, out);
    }

    /// Closes the connection of a replica. The engine reconnects later.
    pub(super) fn disconnect(&mut self, now: Time, replica: ReplicaId, out: &mut Vec<Command<P>>) {
        if let Some(link) = self.peers.get(&replica).and_then(Peer::link_id) {
            out.push(Command::Disconnect { replica, link });
        }
        self.link_down(now, replica, out);
        self.needs_advance = true;
    }
}

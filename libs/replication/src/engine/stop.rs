//! Engine termination: clean shutdown, fencing and failure.

use super::io::locks::Locks;
use super::message::{Message, Purpose};
use super::{Command, Engine, FailReason, IoError, Phase, STOP_DEADLINE};
use crate::body::Payload;
use crate::ids::{IoId, ReplicaId};
use crate::time::Time;
use crate::wire::Kind;

impl<P: Payload> Engine<P> {
    /// Starts a clean shutdown: reject new requests, flush, clear the dirty regions, and release the leases.
    pub(super) fn begin_stop(&mut self, now: Time) {
        match self.phase {
            Phase::Starting | Phase::Active => {
                self.phase = match self.phase {
                    // Nothing was written in this epoch, so the shutdown is as clean as that of the previous
                    // engine, unless a replica joins with dirty regions (R18).
                    Phase::Starting => Phase::Stopped {
                        clean: self.row.clean_before && self.tracker.is_empty() && self.joining().is_none(),
                    },
                    _ => Phase::Stopping {
                        since: now,
                        flush: None,
                    },
                };
                self.needs_advance = true;
            }
            Phase::Failed(_) => {
                self.phase = Phase::Stopped { clean: false };
                self.needs_advance = true;
            }
            Phase::Stopping { .. } | Phase::Stopped { .. } | Phase::Fenced => {}
        }
    }

    pub(super) fn poll_stop(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let Phase::Stopping { since, flush } = self.phase else {
            return;
        };
        let progress = self.in_sync_peers().map(|(_, peer)| peer.progress);
        if now.since(progress.fold(since, Time::max)) > STOP_DEADLINE {
            self.end(Phase::Stopped { clean: false }, IoError::Fenced, out);
            return;
        }
        match flush {
            // Also wait for a pending proposal. A replica that has just joined must be flushed and closed
            // with the others.
            //= docs/dev/replication.md#H2
            None if (self.has_client_io() && !mutation!(StopTooEarly))
                || self.has_repair_jobs()
                || self.proposal.is_some() => {}
            None => {
                let io = self.internal_flush(now, out);
                self.phase = Phase::Stopping {
                    since,
                    flush: Some(io),
                };
            }
            //= docs/dev/replication.md#H3
            Some(io) if self.is_pending(io) && !mutation!(StopUnflushed) => {}
            Some(_) => {
                let clean = self.divergent.is_clear();
                if clean && !self.store_final_milestones(now, out) {
                    return;
                }
                let members: Vec<ReplicaId> = self.in_sync_peers().map(|(replica, _)| replica).collect();
                for replica in members {
                    if clean {
                        self.send(now, replica, Message::plain(Kind::Clean), Purpose::Ping, out);
                    }
                    self.send(now, replica, Message::plain(Kind::Close), Purpose::Ping, out);
                }
                self.phase = Phase::Stopped { clean };
            }
        }
    }

    /// Fences the engine because a newer epoch exists or its attachment has ended. No request succeeds after
    /// this.
    pub(super) fn fence(&mut self, out: &mut Vec<Command<P>>) {
        self.end(Phase::Fenced, IoError::Fenced, out);
    }

    pub(super) fn fail(&mut self, reason: FailReason, out: &mut Vec<Command<P>>) {
        self.end(Phase::Failed(reason), IoError::Failed, out);
    }

    pub(super) fn end(&mut self, phase: Phase, error: IoError, out: &mut Vec<Command<P>>) {
        self.phase = phase;
        for (replica, peer) in &mut self.peers {
            peer.close(*replica, out);
        }
        self.copies.clear();
        self.locks = Locks::default();
        let incomplete: Vec<IoId> = self.incomplete_ios().collect();
        self.ios.clear();
        for io in incomplete {
            self.complete(io, Err(error), out);
        }
        self.backlog.fail(error, out);
        self.awaiting_repair.clear();
        self.awaiting_leases.clear();
        self.snapshots.end();
        self.scrubs.end();
        self.confirmation = super::Confirmation::default();
        self.needs_advance = true;
    }
}

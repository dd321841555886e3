//! Scrub comparison: requests digests of the same range from every in-sync replica under one lock, and
//! compares them.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::{MAX_RECHECKS, RETRY_BACKOFF, Stage};
use crate::body::{Body, Payload};
use crate::digest::{self, Digests, Unit};
use crate::engine::io::data_message;
use crate::engine::io::locks::Holder;
use crate::engine::message::Purpose;
use crate::engine::scrub::majority;
use crate::engine::{Command, Engine};
use crate::extents;
use crate::ids::ReplicaId;
use crate::range::{BLOCK, ByteRange};
use crate::scrub::Finding;
use crate::time::Time;
use crate::wire::Kind;

impl<P: Payload> Engine<P> {
    /// Requests the digests from every in-sync replica. The comparison holds its lock.
    pub(in crate::engine) fn scrub_locked(&mut self, now: Time, number: u64, out: &mut Vec<Command<P>>) {
        let Some(run) = &mut self.scrubs.run else { return };
        let Stage::Comparing(comparison) = &mut run.stage else {
            return;
        };
        if comparison.number != number {
            return;
        }
        comparison.sent_at = Some(now);
        let range = comparison.range;
        let kind = comparison.common_hole.map_or(Kind::Digest, |_| Kind::Extents);
        let members: Vec<ReplicaId> = self.in_sync_peers().map(|(replica, _)| replica).collect();
        for replica in members {
            let message = data_message(kind, range, false, Body::None);
            self.send(now, replica, message, Purpose::Digest(number), out);
        }
    }

    /// Records a replica's digest response.
    pub(in crate::engine) fn on_digest_response(&mut self, replica: ReplicaId, number: u64, response: &[u8]) {
        let Some(run) = &mut self.scrubs.run else { return };
        let Stage::Comparing(comparison) = &mut run.stage else {
            return;
        };
        //= docs/dev/replication.md#C1
        if comparison.number != number && !mutation!(ScrubStaleReply) {
            return;
        }
        if let Some(common) = &mut comparison.common_hole {
            *common = extents::leading_hole(response, comparison.range.len).min(*common);
            comparison.responses.insert(replica, None);
        } else {
            let digests = digest::decode(response, comparison.range);
            comparison.responses.insert(replica, digests);
        }
    }

    /// Handles a rejected digest request. The replica considers the range invalid, for example because it
    /// does not yet know that the volume has grown.
    pub(in crate::engine) fn on_digest_rejected(
        &mut self,
        now: Time,
        number: u64,
        out: &mut Vec<Command<P>>,
    ) {
        let stage = self.scrubs.run.as_ref().map(|run| &run.stage);
        if matches!(stage, Some(Stage::Comparing(comparison)) if comparison.number == number) {
            self.abort_comparison(now, true, out);
        }
    }

    /// Aborts the current comparison: releases its lock and ignores its responses. With `back_off`, also
    /// delays the next one.
    pub(super) fn abort_comparison(&mut self, now: Time, back_off: bool, out: &mut Vec<Command<P>>) {
        let Some(run) = &mut self.scrubs.run else { return };
        let Stage::Comparing(comparison) = &run.stage else {
            return;
        };
        let number = comparison.number;
        run.stage = Stage::Idle;
        if back_off {
            let (min, max) = RETRY_BACKOFF;
            run.backoff = (run.backoff * 2).clamp(min, max);
            run.next_at = now + run.backoff;
        }
        self.release_comparison(now, number, out);
    }

    /// Releases the lock of a comparison and drops its pending requests, so that a slow digest cannot cause a
    /// removal.
    fn release_comparison(&mut self, now: Time, number: u64, out: &mut Vec<Command<P>>) {
        for peer in self.peers.values_mut().filter(|_| !mutation!(ScrubStaleReply)) {
            peer.sent.retain(|sent| sent.purpose != Purpose::Digest(number));
        }
        self.unlock(now, Holder::Scrub(number), out);
    }

    /// Evaluates a comparison after every in-sync replica has responded.
    pub(super) fn finish_comparison(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        let busy = self.has_client_io();
        let local = self.local.filter(|local| self.is_in_sync(*local));
        let Some(run) = &mut self.scrubs.run else { return };
        let preferred = run.task.prefer.or(local);
        let Stage::Comparing(comparison) = &mut run.stage else {
            return;
        };
        let (range, number) = (comparison.range, comparison.number);
        if let Some(hole) = comparison.common_hole {
            run.stage = Stage::Idle;
            run.cursor += if hole == range.len {
                hole
            } else {
                hole - hole % BLOCK
            };
            run.is_in_hole = hole == range.len;
            return self.release_comparison(now, number, out);
        }
        let all: Option<BTreeMap<ReplicaId, Digests>> = std::mem::take(&mut comparison.responses)
            .into_iter()
            .map(|(replica, digests)| Some((replica, digests?)))
            .collect();
        let sectors = range.len <= BLOCK;
        let is_complete =
            |digests: &Digests| digests.units.len() as u64 == range.len.div_ceil(digest::unit(range));
        let Some(all) = all.filter(|all| !sectors || all.values().all(is_complete)) else {
            return self.abort_comparison(now, true, out);
        };
        let read = all.values().map(|digests| digests.read).max().unwrap_or(0);
        let by_replica = all
            .into_iter()
            .map(|(replica, digests)| (replica, digests.units))
            .collect();
        let found = if sectors {
            majority::findings(range, &by_replica, preferred, &run.majorities)
        } else {
            Vec::new()
        };
        //= docs/dev/replication.md#C2
        if run.rechecks < MAX_RECHECKS
            && found.iter().any(Finding::may_change_on_retry)
            && !mutation!(ScrubAfterTransientError)
        {
            run.rechecks += 1;
            return self.abort_comparison(now, true, out);
        }
        run.stage = Stage::Idle;
        run.backoff = Duration::ZERO;
        //= docs/dev/replication.md#C5
        run.throttle(now, u64::from(read), busy);
        if sectors {
            majority::record_majorities(&mut run.majorities, range, &by_replica, &found);
            self.on_sectors_compared(found);
        } else {
            run.next = compare(range, &by_replica, &mut run.suspects).min(self.row.size);
            if run.suspects.is_empty() {
                run.cursor = run.next;
                run.is_in_hole = read == 0 && run.next - range.offset == u64::from(digest::MAX_RANGE);
            }
        }
        self.release_comparison(now, number, out);
    }
}

/// Appends the blocks of `range` that differ or are unreadable to `suspects`. Returns the end offset of the
/// shortest response.
fn compare(
    range: ByteRange,
    by_replica: &BTreeMap<ReplicaId, Vec<Unit>>,
    suspects: &mut VecDeque<ByteRange>,
) -> u64 {
    let shortest = by_replica.values().map(Vec::len).min().unwrap_or(0);
    for index in 0..shortest {
        let mut units = by_replica.values().filter_map(|units| units.get(index));
        let first = units.next();
        let same = first != Some(&Unit::Unreadable) && units.all(|unit| Some(unit) == first);
        if !same {
            let offset = range.offset + index as u64 * BLOCK;
            suspects.push_back(ByteRange::new(offset, BLOCK.min(range.end() - offset)));
        }
    }
    (range.offset + shortest as u64 * BLOCK).min(range.end())
}

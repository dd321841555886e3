//! Extent queries: which parts of the volume are holes.
//!
//! A query goes to one in-sync replica, under the same lock and leases as a read. Replicas may differ in
//! allocation, but a hole on one reads as zeroes on all. Divergent blocks are always reported as data.

use super::locks::Holder;
use crate::body::{Body, Payload};
use crate::engine::{Command, Engine, Request};
use crate::extents::{Extent, decode};
use crate::ids::IoId;
use crate::range::{BLOCK, ByteRange};
use crate::time::Time;

impl<P: Payload> Engine<P> {
    /// Shortens the range to the prefix that is consistent on all in-sync replicas, and locks it. A range
    /// that starts in a divergent block is reported as data immediately.
    //= docs/dev/replication.md#R8
    pub(in crate::engine) fn begin_extents(
        &mut self,
        now: Time,
        io: IoId,
        range: ByteRange,
        out: &mut Vec<Command<P>>,
    ) {
        let blocks = range.blocks();
        let first_divergent = self
            .divergent
            .next_set(blocks.start)
            .filter(|block| blocks.contains(block) && !mutation!(HoleUnrepaired));
        let consistent_len =
            first_divergent.map_or(range.len, |block| (block * BLOCK).saturating_sub(range.offset));
        let Some(state) = self.ios.get_mut(&io) else {
            return;
        };
        if consistent_len == 0 {
            let end = blocks.clone().find(|block| !self.divergent.get(*block));
            let end = end.map_or(range.end(), |block| block * BLOCK);
            state.extents = Some(vec![Extent::data(end - range.offset)]);
            return self.finish(now, io, Ok(None), out);
        }
        let range = ByteRange::new(range.offset, consistent_len);
        state.request = Request::Extents(range);
        if mutation!(HoleUnlocked) || self.locks.acquire(Holder::Io(io), range, false) {
            self.issue(now, io, out);
        }
    }

    /// Handles a replica's response to an extent query. If the response is invalid, the whole range is
    /// reported as data.
    pub(in crate::engine) fn on_extents_response(
        &mut self,
        now: Time,
        io: IoId,
        body: &Body<P>,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(state) = self.ios.get_mut(&io) else {
            return;
        };
        let Some(range) = state.range() else { return };
        let extents = decode(body.bytes(), range.len);
        state.extents = Some(extents.unwrap_or_else(|| vec![Extent::data(range.len)]));
        self.release_read(now, io, out);
    }
}

//! Resync checkpoints. They make progress durable by flushing the target and then clearing the copied blocks
//! from the out-of-sync maps.

use super::Resync;
use crate::bitmap::Bitmap;
use crate::body::{Body, Payload};
use crate::engine::message::{Message, Purpose};
use crate::engine::{Command, Engine};
use crate::ids::ReplicaId;
use crate::range::{BLOCK, BLOCKS_PER_REGION, ByteRange};
use crate::time::Time;
use crate::wire::{Kind, MAX_CONTROL};

/// Bytes copied between two checkpoints, and so the work that an interrupted resync repeats. A small volume
/// uses an eighth of its size instead.
const CHECKPOINT_BYTES: u64 = 64 << 20;

impl Resync {
    /// Returns the regions that may be cleared in the target's dirty map, given the flushed blocks `done`. A
    /// region qualifies if none of its blocks is still to be copied or flushed, or was written after its
    /// copy. Later writes are recorded by the in-sync replicas, and by the target if they reach it.
    fn clean_regions(&self, done: &Bitmap) -> Vec<u32> {
        let unfinished = |region: u64| {
            let blocks = region * BLOCKS_PER_REGION..(region + 1) * BLOCKS_PER_REGION;
            let partial = self.remaining.any(blocks.clone()) || self.copied.any(blocks.clone());
            (partial && !mutation!(PartCalledClean))
                || (self.touched.any(blocks) && !mutation!(WrittenCleared))
        };
        let mut clean: Vec<u32> = Vec::new();
        let mut from = 0;
        while let Some(block) = done.next_set(from) {
            let region = block / BLOCKS_PER_REGION;
            from = (region + 1) * BLOCKS_PER_REGION;
            clean.extend(u32::try_from(region).ok().filter(|_| !unfinished(region)));
        }
        clean
    }
}

impl<P: Payload> Engine<P> {
    /// Records that `range` was copied to the resync target, and starts a checkpoint if one is due.
    pub(in crate::engine) fn on_resync_copied(
        &mut self,
        now: Time,
        target: ReplicaId,
        range: ByteRange,
        out: &mut Vec<Command<P>>,
    ) {
        self.counters.resynced_bytes += range.len;
        let Some(resync) = self.resync_mut(target) else {
            return;
        };
        resync.remaining.clear_range(range.blocks());
        resync.copied.set_range(range.blocks());
        resync.regions.set_range(range.regions());
        resync.since_checkpoint += range.len;
        self.begin_checkpoint_if_due(now, target, out);
    }

    fn begin_checkpoint_if_due(&mut self, now: Time, target: ReplicaId, out: &mut Vec<Command<P>>) {
        let checkpoint = CHECKPOINT_BYTES.min(self.row.size / 8);
        let Some(resync) = self.resync_mut(target) else {
            return;
        };
        if resync.since_checkpoint >= checkpoint && resync.flushing.is_none() {
            resync.since_checkpoint = 0;
            let blocks = resync.copied.len();
            resync.flushing = Some(std::mem::replace(&mut resync.copied, Bitmap::new(blocks)));
            if mutation!(MapClearedUnflushed) {
                return self.finish_checkpoint(now, target, out);
            }
            self.send(
                now,
                target,
                Message::plain(Kind::Flush),
                Purpose::Resync(target),
                out,
            );
        }
    }

    /// Records that `range` needs no copy, because it is a hole on the source and on the target.
    ///
    /// In a region that is dirty on the target, the hole may not be durable yet, so it counts as copied and
    /// awaits a flush. The other blocks stay in the out-of-sync maps: skipping them again is cheaper than
    /// clearing them.
    pub(in crate::engine) fn on_resync_skipped(
        &mut self,
        now: Time,
        target: ReplicaId,
        range: ByteRange,
        out: &mut Vec<Command<P>>,
    ) {
        self.counters.resynced_bytes += range.len;
        let Some(resync) = self.resync_mut(target) else {
            return;
        };
        let blocks = range.blocks();
        resync.remaining.clear_range(blocks.clone());
        for region in range.regions().filter(|region| resync.regions.get(*region)) {
            let first = region * BLOCKS_PER_REGION;
            let dirty = first.max(blocks.start)..(first + BLOCKS_PER_REGION).min(blocks.end);
            resync.since_checkpoint += (dirty.end - dirty.start) * BLOCK;
            resync.copied.set_range(dirty);
        }
        self.begin_checkpoint_if_due(now, target, out);
    }

    /// Finishes a checkpoint after the target's flush. Clears the copied blocks from the out-of-sync maps of
    /// the in-sync replicas and from the target's dirty map, except for blocks written since their copy.
    //= docs/dev/replication.md#R10
    pub(in crate::engine) fn finish_checkpoint(
        &mut self,
        now: Time,
        target: ReplicaId,
        out: &mut Vec<Command<P>>,
    ) {
        let Some(resync) = self.resync_mut(target) else {
            return;
        };
        let Some(done) = resync.flushing.take() else {
            return;
        };
        let clean = resync.clean_regions(&done);
        let mut runs: Vec<(u64, u64)> = Vec::new();
        for block in done
            .iter()
            .filter(|block| !resync.touched.get(*block) || mutation!(WrittenCleared))
        {
            match runs.last_mut().filter(|(first, count)| first + count == block) {
                Some((_, count)) => *count += 1,
                None => runs.push((block, 1)),
            }
        }
        let members: Vec<ReplicaId> = self
            .in_sync_peers()
            .filter(|(_, p)| p.is_open())
            .map(|(id, _)| id)
            .collect();
        // Split the runs into several messages. Holes are copied quickly, and a long list of runs can
        // accumulate during a slow flush.
        for runs in runs.chunks(MAX_CONTROL as usize / 16) {
            let body: Vec<u8> = runs
                .iter()
                .flat_map(|(first, count)| [first.to_le_bytes(), count.to_le_bytes()])
                .flatten()
                .collect();
            for replica in &members {
                let message = Message {
                    kind: Kind::ClearMap,
                    flags: 0,
                    offset: 0,
                    length: target.0,
                    body: Body::Bytes(body.clone()),
                };
                self.send(now, *replica, message, Purpose::Ping, out);
            }
        }
        //= docs/dev/replication.md#R11
        // An offline in-sync replica may lack a write in flight, so its region must stay dirty on every
        // replica that has the write.
        let clean: Vec<u32> = clean
            .into_iter()
            .filter(|region| !self.has_pending_write((*region).into()) || mutation!(StalledCalledClean))
            .filter(|region| !self.must_stay_dirty(u64::from(*region)..u64::from(*region) + 1))
            .collect();
        // The engine tracks the target's remaining dirty regions one by one after the join.
        if let Some(resync) = self.resync_mut(target) {
            for region in &clean {
                resync.regions.clear((*region).into());
            }
        }
        for regions in clean.chunks(MAX_CONTROL as usize / 4) {
            let message = Message {
                body: Body::Bytes(regions.iter().flat_map(|region| region.to_le_bytes()).collect()),
                ..Message::plain(Kind::Clean)
            };
            self.send(now, target, message, Purpose::Ping, out);
        }
        self.needs_advance = true;
    }

    /// Records the start of a client write. Checkpoints must not clear blocks that are written after their
    /// copy.
    pub(in crate::engine) fn note_live_write(&mut self, range: ByteRange) {
        for resync in self
            .peers
            .values_mut()
            .filter_map(|peer| peer.resync.as_mut())
            .filter(|resync| resync.mirrors())
        {
            for block in range.blocks().filter(|block| !resync.remaining.get(*block)) {
                resync.touched.set(block);
            }
            resync.regions.set_range(range.regions());
        }
    }
}

//! Map transfers of a resync: reads the maps that list what the target lacks, and gives the target the
//! out-of-sync maps of the other absent replicas.

use super::Stage;
use crate::bitmap::Bitmap;
use crate::body::{Body, Payload};
use crate::engine::message::{Message, Purpose};
use crate::engine::{Command, Engine};
use crate::ids::{ConfigSeq, ReplicaId};
use crate::range::BLOCK;
use crate::time::Time;
use crate::volume_row::SyncState;
use crate::wire::{DIRTY_MAP, Kind};

#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::engine) enum MapTransfer {
    Next,
    Probe(ReplicaId, ConfigSeq),
    Begin(ReplicaId, ConfigSeq),
    Read(ReplicaId, ConfigSeq, u64),
    Put(ReplicaId, ConfigSeq, u64),
}

/// A page of a map: the index of its first word, the words as bytes, and whether the map exists.
pub(in crate::engine) type MapPage<'a> = (u64, &'a [u8], bool);

/// Map words transferred per message: the maximum payload minus the membership version.
const MAP_WORDS_PER_MESSAGE: u64 = (crate::wire::MAX_CONTROL as u64 / 8) - 1;

impl<P: Payload> Engine<P> {
    #[expect(
        clippy::too_many_arguments,
        reason = "the arguments identify one page of one map on one replica"
    )]
    pub(in crate::engine) fn request_map(
        &mut self,
        now: Time,
        target: ReplicaId,
        at: ReplicaId,
        map: u32,
        since: Option<ConfigSeq>,
        from: u64,
        out: &mut Vec<Command<P>>,
    ) {
        let body = since.map_or(Body::None, |since| Body::Bytes(since.0.to_le_bytes().to_vec()));
        let message = Message {
            kind: Kind::GetMap,
            flags: 0,
            offset: from,
            length: map,
            body,
        };
        self.send(now, at, message, Purpose::Resync(target), out);
    }

    //= docs/dev/replication.md#R11
    pub(in crate::engine) fn on_target_dirty_page(
        &mut self,
        now: Time,
        target: ReplicaId,
        words: MapPage<'_>,
        out: &mut Vec<Command<P>>,
    ) {
        let total = self.regions().div_ceil(64);
        let Some(resync) = self.resync_mut(target) else {
            return;
        };
        let (from, bytes, _) = words;
        resync.regions.or_bytes(from, bytes);
        let next = from + bytes.len() as u64 / 8;
        if next < total && !bytes.is_empty() {
            return self.request_map(now, target, target, DIRTY_MAP, None, next, out);
        }
        if !mutation!(OwnMapIgnored) {
            resync.remaining = resync.regions.regions_to_blocks(resync.remaining.len());
        }
        if let Some(original) = &mut resync.original {
            original.add_dirty(&resync.regions);
        }
        resync.stage = Stage::ReadingOutOfSyncMap;
        self.mirror_pending_writes(now, target, out);
        self.request_out_of_sync_map(now, target, out);
    }

    /// Requests the target's out-of-sync map from an in-sync replica. If no replica has a valid map, the
    /// resync copies the whole volume.
    //= docs/dev/replication.md#R11
    fn request_out_of_sync_map(&mut self, now: Time, target: ReplicaId, out: &mut Vec<Command<P>>) {
        let since = self.removed_at_config(target);
        let tried = self.resync_mut(target).map_or(0, |resync| resync.tried);
        let source = self
            .in_sync_peers()
            .find(|(_, peer)| peer.is_open() && tried & peer.bit == 0);
        let source = source.map(|(replica, peer)| (replica, peer.bit));
        if !self.in_sync_peers().any(|(_, peer)| peer.is_open()) {
            return self.abort_resync(now, target, out);
        }
        let Some(resync) = self.resync_mut(target) else {
            return;
        };
        if let (Some(since), Some((source, bit))) = (since, source) {
            resync.source = Some(source);
            resync.tried |= bit;
            return self.request_map(now, target, source, target.0, Some(since), 0, out);
        }
        resync.remaining = Bitmap::full(resync.remaining.len());
        self.begin_map_transfer(now, target, out);
    }

    /// Returns the membership version that removed `target`, at which its out-of-sync map must start. Returns
    /// `None` if a full resync is needed, for example because its superblock is older than its last join or
    /// its removal.
    pub(super) fn removed_at_config(&self, target: ReplicaId) -> Option<ConfigSeq> {
        let member = self.row.replicas.get(&target)?;
        if self.is_rolled_back(target, member.milestone) {
            return None;
        }
        let info = self.peers.get(&target)?.info.as_ref()?;
        match member.state {
            SyncState::Stale { since, .. }
                if mutation!(RolledBackReplicaTrusted) || info.stored.config.next() >= member.joined? =>
            {
                since
            }
            SyncState::Stale { .. } | SyncState::InSync => None,
        }
    }

    pub(in crate::engine) fn on_out_of_sync_page(
        &mut self,
        now: Time,
        target: ReplicaId,
        words: MapPage<'_>,
        out: &mut Vec<Command<P>>,
    ) {
        let (from, bytes, map_exists) = words;
        if !map_exists {
            return self.request_out_of_sync_map(now, target, out);
        }
        let since = self.removed_at_config(target);
        let Some(resync) = self.resync_mut(target) else {
            return;
        };
        resync.remaining.or_bytes(from, bytes);
        let next = from + bytes.len() as u64 / 8;
        if next < resync.remaining.len().div_ceil(64) && !bytes.is_empty() {
            let Some(source) = resync.source else { return };
            return self.request_map(now, target, source, target.0, since, next, out);
        }
        self.begin_map_transfer(now, target, out);
    }

    fn begin_map_transfer(&mut self, now: Time, target: ReplicaId, out: &mut Vec<Command<P>>) {
        let source = self
            .in_sync_peers()
            .find(|(_, peer)| peer.is_open())
            .map(|(replica, _)| replica);
        let Some(resync) = self.resync_mut(target) else {
            return;
        };
        resync.total = resync.remaining.count() * BLOCK;
        resync.source = resync.source.or(source);
        if resync.source.is_none() {
            return self.abort_resync(now, target, out);
        }
        self.advance_map_transfer(now, target, &MapTransfer::Next, (0, &[], true), out);
    }

    /// Advances the transfer of the other absent replicas' maps to the target, so that it can later be their
    /// resync source. For each map, the target first starts recording new writes and then receives the
    /// existing bits.
    pub(in crate::engine) fn advance_map_transfer(
        &mut self,
        now: Time,
        target: ReplicaId,
        transfer: &MapTransfer,
        words: MapPage<'_>,
        out: &mut Vec<Command<P>>,
    ) {
        let (from, bytes, map_exists) = words;
        let Some(resync) = self.resync_mut(target) else {
            return;
        };
        let Some(source) = resync.source else { return };
        let blocks = resync.remaining.len();
        let next = match transfer {
            MapTransfer::Next => None,
            MapTransfer::Probe(absent, since) => map_exists.then_some(MapTransfer::Begin(*absent, *since)),
            MapTransfer::Begin(absent, since) => Some(MapTransfer::Read(*absent, *since, 0)),
            MapTransfer::Read(absent, since, _) => {
                map_exists.then_some(MapTransfer::Put(*absent, *since, from))
            }
            MapTransfer::Put(absent, since, page) => {
                let next = page + MAP_WORDS_PER_MESSAGE;
                (next < blocks.div_ceil(64)).then_some(MapTransfer::Read(*absent, *since, next))
            }
        };
        let next = next.or_else(|| {
            resync
                .maps_to_transfer
                .pop_front()
                .filter(|_| !mutation!(MapsNotTransferred))
                .map(|(absent, since)| MapTransfer::Probe(absent, since))
        });
        let Some(next) = next else {
            resync.stage = Stage::Copying;
            self.needs_advance = true;
            return;
        };
        resync.stage = Stage::TransferringMaps(next.clone());
        match next {
            MapTransfer::Next => {}
            MapTransfer::Probe(absent, since) => {
                self.request_map(now, target, source, absent.0, Some(since), 0, out);
            }
            MapTransfer::Read(absent, since, from) => {
                self.request_map(now, target, source, absent.0, Some(since), from, out);
            }
            MapTransfer::Begin(absent, since) => {
                self.put_map(now, target, absent, since, (0, &[], true), out);
            }
            MapTransfer::Put(absent, since, page) => {
                self.put_map(now, target, absent, since, (page, bytes, true), out);
            }
        }
    }

    fn put_map(
        &mut self,
        now: Time,
        target: ReplicaId,
        absent: ReplicaId,
        since: ConfigSeq,
        (from, words, _): MapPage<'_>,
        out: &mut Vec<Command<P>>,
    ) {
        let mut body = since.0.to_le_bytes().to_vec();
        body.extend(words.iter().take(crate::wire::MAX_CONTROL as usize - 8));
        let message = Message {
            kind: Kind::PutMap,
            flags: 0,
            offset: from,
            length: absent.0,
            body: Body::Bytes(body),
        };
        self.send(now, target, message, Purpose::Resync(target), out);
    }
}

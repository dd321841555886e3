//! [`Bench`] drives a replica directly. The sample values here are shared with [`Rig`], which drives an engine.

mod rig;

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::time::Duration;

use stor_replication::authorization::Authorised;
use stor_replication::body::Body;
use stor_replication::ids::{
    CacheId, ConfigSeq, ConnId, Epoch, Lineage, Loss, Milestone, OpId, ReplicaId, SnapshotId, View, VolumeId,
};
use stor_replication::metadata_format::{PAGE, PageId, Superblock, encode_page};
use stor_replication::range::ByteRange;
use stor_replication::replica::{self, DiskAction, DiskError, Replica};
use stor_replication::time::Time;
use stor_replication::volume_row::{EjectReason, ReplicaEntry, SyncState, VolumeRow};
use stor_replication::wire::payloads::Roster;
use stor_replication::wire::{DIRTY_MAP, Header, Kind, Status, flags};
use uuid::Uuid;

pub(crate) use rig::{Rig, Sent};

pub(crate) const VOLUME: VolumeId = VolumeId(Uuid::from_u128(1));
pub(crate) const LINEAGE: Lineage = Lineage(Uuid::from_u128(2));
pub(crate) const SIZE: u64 = 8 << 20;
pub(crate) const A: ReplicaId = ReplicaId(1);
pub(crate) const B: ReplicaId = ReplicaId(2);
pub(crate) const C: ReplicaId = ReplicaId(3);

/// A number that stands in for a data buffer.
pub(crate) type Data = u64;

pub(crate) fn cache(number: u128) -> CacheId {
    CacheId(Uuid::from_u128(number))
}

/// Returns the marker of a loss that the engine of epoch 2 detected with message `op`.
pub(crate) fn lost(op: u64) -> Loss {
    Loss {
        epoch: Epoch(2),
        op: OpId(op),
    }
}

pub(crate) fn snapshot(number: u128) -> SnapshotId {
    SnapshotId(Uuid::from_u128(number))
}

pub(crate) fn at(millis: u64) -> Time {
    Time(Duration::from_millis(millis))
}

pub(crate) fn view(epoch: u64, config: u64) -> View {
    View {
        epoch: Epoch(epoch),
        config: ConfigSeq(config),
    }
}

pub(crate) fn block(index: u64) -> ByteRange {
    ByteRange::new(index * 4096, 4096)
}

/// A replica state machine with an in-memory metadata file.
pub(crate) struct Bench {
    pub(crate) replica: Replica<Data>,
    pub(crate) meta: BTreeMap<u64, Vec<u8>>,
    pub(crate) now: Time,
    pub(crate) pending: VecDeque<Vec<replica::StoredPage>>,
    next_op: u64,
}

pub(crate) type ReplicaCommands = Vec<replica::Command<Data>>;

impl Bench {
    pub(crate) fn new() -> Self {
        Self::with_size(SIZE)
    }

    pub(crate) fn with_size(size: u64) -> Self {
        let mut meta = BTreeMap::new();
        let superblock = Superblock::fresh(size, LINEAGE, cache(1), Some(A));
        let page = encode_page(PageId::Superblock, VOLUME, A, 0, &superblock.encode());
        meta.insert(PageId::Superblock.offset(false), page.to_vec());
        Self::load(meta, cache(1), at(0))
    }

    pub(crate) fn load(meta: BTreeMap<u64, Vec<u8>>, cache: CacheId, now: Time) -> Self {
        let mut read = |offset: u64, len: usize| -> Result<Vec<u8>, Infallible> {
            let page = |at: u64| meta.get(&at).cloned().unwrap_or_else(|| vec![0; PAGE]);
            Ok((0..(len / PAGE) as u64)
                .flat_map(|n| page(offset + n * PAGE as u64))
                .collect())
        };
        let replica = Replica::load(VOLUME, A, cache, now, &mut read).expect("the replica loads");
        Self {
            replica,
            meta,
            now,
            pending: VecDeque::new(),
            next_op: 1,
        }
    }

    /// Simulates a process or machine restart. Only the stored metadata survives.
    pub(crate) fn restart(self, cache: CacheId) -> Self {
        Self::load(self.meta, cache, self.now)
    }

    pub(crate) fn step(&mut self, event: replica::Event<Data>) -> ReplicaCommands {
        let mut out = Vec::new();
        self.replica.step(self.now, event, &mut out);
        for command in &out {
            if let replica::Command::StorePages(pages) = command {
                self.pending.push_back(pages.clone());
            }
        }
        out
    }

    pub(crate) fn tick(&mut self, millis: u64) -> ReplicaCommands {
        self.now = self.now + Duration::from_millis(millis);
        self.step(replica::Event::Tick)
    }

    /// Completes the metadata batch in flight and all batches that follow from it.
    pub(crate) fn stored(&mut self) -> ReplicaCommands {
        let mut all = Vec::new();
        while let Some(pages) = self.pending.pop_front() {
            for page in pages {
                self.meta.insert(page.offset, page.page.to_vec());
            }
            all.extend(self.step(replica::Event::PagesStored { result: Ok(()) }));
        }
        all
    }

    pub(crate) fn header(&mut self, kind: Kind, view: View) -> Header {
        self.next_op += 1;
        Header {
            kind,
            flags: 0,
            volume: VOLUME,
            replica: A,
            view,
            op: OpId(self.next_op),
            offset: 0,
            length: 0,
            status: Status::Ok,
        }
    }

    /// Delivers a request as the driver does. An Open is delivered as already authorized.
    pub(crate) fn request(&mut self, conn: u64, header: Header, body: Body<Data>) -> ReplicaCommands {
        if header.kind == Kind::Open {
            return self.open_with(conn, header, authorised(header.volume, header.view.epoch));
        }
        self.step(replica::Event::Request {
            conn: ConnId(conn),
            header,
            body,
        })
    }

    pub(crate) fn open_with(&mut self, conn: u64, header: Header, authorised: Authorised) -> ReplicaCommands {
        self.step(replica::Event::Open {
            conn: ConnId(conn),
            header,
            authorised,
        })
    }

    /// Opens the replica as in sync and stores `view`. `absent` lists the removed replicas with the
    /// membership version of their removal.
    pub(crate) fn open(&mut self, conn: u64, view: View, absent: &[(ReplicaId, ConfigSeq)]) {
        let mut header = self.header(Kind::Open, view);
        header.flags = flags::IN_SYNC;
        let mut out = self.request(conn, header, Body::None);
        out.extend(self.stored());
        out.extend(self.tick(1000));
        assert_eq!(status(&out, header.op), Some(Status::Ok), "open failed: {out:?}");
        self.store_view(conn, view, absent);
    }

    pub(crate) fn store_view(&mut self, conn: u64, view: View, absent: &[(ReplicaId, ConfigSeq)]) {
        let mut in_sync = vec![A, B, C];
        in_sync.retain(|id| absent.iter().all(|(removed, _)| removed != id));
        let roster = Roster {
            in_sync,
            absent: absent.to_vec(),
        };
        let mut header = self.header(Kind::StoreView, view);
        header.flags = flags::IN_SYNC | flags::AUTHORITATIVE;
        let mut out = self.request(conn, header, Body::Bytes(roster.encode()));
        out.extend(self.stored());
        assert_eq!(
            status(&out, header.op),
            Some(Status::Ok),
            "view not stored: {out:?}"
        );
    }

    pub(crate) fn write(
        &mut self,
        conn: u64,
        view: View,
        range: ByteRange,
        data: Data,
    ) -> (OpId, ReplicaCommands) {
        let mut header = self.header(Kind::Write, view);
        header.offset = range.offset;
        header.length = u32::try_from(range.len).unwrap();
        (header.op, self.request(conn, header, Body::Data(data)))
    }

    pub(crate) fn disk_done(&mut self, op: u64, result: Result<Option<Data>, DiskError>) -> ReplicaCommands {
        self.step(replica::Event::DiskDone { op, result })
    }

    /// Returns the words of a map, or the error status.
    pub(crate) fn map(
        &mut self,
        conn: u64,
        view: View,
        of: Option<(ReplicaId, ConfigSeq)>,
    ) -> Result<Vec<u8>, Status> {
        let mut header = self.header(Kind::GetMap, view);
        header.length = of.map_or(DIRTY_MAP, |(replica, _)| replica.0);
        let body = of.map_or(Body::None, |(_, since)| {
            Body::Bytes(since.0.to_le_bytes().to_vec())
        });
        let out = self.request(conn, header, body);
        for command in out {
            if let replica::Command::Reply { header, body, .. } = command {
                return if header.status == Status::Ok {
                    Ok(body.bytes().to_vec())
                } else {
                    Err(header.status)
                };
            }
        }
        panic!("no response to the map request");
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the tests stand in for the driver that verifies the token"
)]
pub(crate) fn authorised(volume: VolumeId, epoch: Epoch) -> Authorised {
    Authorised::checked(volume, epoch)
}

/// Returns the status of the response to `op`, if there is one.
pub(crate) fn status(out: &ReplicaCommands, op: OpId) -> Option<Status> {
    out.iter().find_map(|command| match command {
        replica::Command::Reply { header, .. } if header.op == op => Some(header.status),
        _ => None,
    })
}

/// Returns the disk operations in `out`.
pub(crate) fn disk(out: &ReplicaCommands) -> Vec<(u64, DiskAction<Data>)> {
    out.iter()
        .filter_map(|command| match command {
            replica::Command::Disk { op, action } => Some((*op, action.clone())),
            _ => None,
        })
        .collect()
}

/// Returns the IDs of the pages that `out` stores.
pub(crate) fn pages(out: &ReplicaCommands) -> Vec<PageId> {
    out.iter()
        .filter_map(|command| match command {
            replica::Command::StorePages(pages) => Some(pages.iter().map(|page| page.id).collect::<Vec<_>>()),
            _ => None,
        })
        .flatten()
        .collect()
}

pub(crate) fn row(members: &[ReplicaId], stale: &[ReplicaId], min_in_sync: u8) -> VolumeRow {
    let member = |id: &ReplicaId, state| {
        let joined = (state == SyncState::InSync).then_some(ConfigSeq(0));
        (
            *id,
            ReplicaEntry {
                node: format!("n{id}"),
                joined: joined.or(Some(ConfigSeq(0))),
                state,
                pending_removal: false,
                milestone: Milestone(0),
            },
        )
    };
    let removed = SyncState::Stale {
        since: Some(ConfigSeq(1)),
        reason: EjectReason::Unreachable,
    };
    let replicas = members
        .iter()
        .map(|id| member(id, SyncState::InSync))
        .chain(stale.iter().map(|id| member(id, removed)))
        .collect();
    VolumeRow {
        volume: VOLUME,
        size: SIZE,
        revision: 5,
        view: view(3, 1),
        owner: Some("n1".into()),
        clean: false,
        clean_before: true,
        lineage: LINEAGE,
        min_in_sync,
        replicas,
    }
}

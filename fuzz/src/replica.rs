//! Fuzz entries for a replica's metadata file and for its handling of arbitrary requests.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use stor_replication::body::Body;
use stor_replication::digest::Digests;
use stor_replication::ids::{CacheId, ConnId, Lineage};
use stor_replication::metadata_format::{PAGE, PageId, Superblock, encode_page};
use stor_replication::range::{ByteRange, MAX_VOLUME};
use stor_replication::replica::{
    CacheBudget, Command, DiskAction, DiskError, Event, Replica, SnapshotError, SnapshotProgress,
};
use stor_replication::time::Time;
use stor_replication::wire::{Framed, Kind, SNAPSHOT_ID};
use uuid::Uuid;

use crate::bytes::Bytes;
use crate::wire::{REPLICA, VOLUME, with_valid_checksum};

pub(crate) const SIZE: u64 = 16 << 20;
const CACHE: CacheId = CacheId(Uuid::from_u128(9));
pub(crate) const LINEAGE: Lineage = Lineage(Uuid::from_u128(8));
/// Larger volume sizes are reduced to this limit, because their maps legitimately need up to a gigabyte of
/// memory.
const MAX_FUZZED_SIZE: u64 = 64 << 30;
/// Number of metadata pages for a volume of that size, with an out-of-sync map for every absent replica.
const MAX_READS: usize = 260;

/// Loads a metadata file that is either the raw input, or pages with valid checksums and arbitrary contents.
pub(crate) fn metadata(input: &[u8]) {
    let mut from = Bytes(input);
    let is_raw = from.byte().is_multiple_of(2);
    let mut reads = 0;
    let mut read = |offset: u64, len: usize| -> Result<Vec<u8>, Infallible> {
        reads += 1;
        assert!(reads <= MAX_READS, "too many metadata reads");
        assert!(len <= 2 * PAGE, "a metadata read is too large: {len} bytes");
        let mut bytes = Vec::with_capacity(len);
        if is_raw {
            bytes.extend_from_slice(from.take_up_to(len));
        } else if offset == 0 {
            let size = from.u64();
            let size = if size <= MAX_VOLUME {
                size % (MAX_FUZZED_SIZE + 1)
            } else {
                size
            };
            let body = [&size.to_le_bytes()[..], from.take_up_to(248)].concat();
            bytes.extend_from_slice(&encode_page(PageId::Superblock, VOLUME, REPLICA, 2, &body)[..]);
        } else if !from.is_empty() {
            let page = offset / PAGE as u64;
            let body = from.take_up_to(64);
            bytes
                .extend_from_slice(&encode_page(PageId::Dirty((page - 2) / 2), VOLUME, REPLICA, 2, body)[..]);
        }
        Ok(bytes)
    };
    let loaded = Replica::<u64>::load(VOLUME, REPLICA, CACHE, Time::default(), &mut read);
    if let Ok(replica) = loaded {
        let superblock = replica.superblock();
        let decoded = Superblock::decode(&superblock.encode());
        assert_eq!(
            decoded.as_ref(),
            Some(superblock),
            "a superblock does not round-trip"
        );
    }
}

/// Returns the state machine of a newly created replica.
fn fresh() -> Option<Replica<u64>> {
    let superblock = Superblock::fresh(SIZE, LINEAGE, CACHE, Some(REPLICA));
    let page = encode_page(PageId::Superblock, VOLUME, REPLICA, 0, &superblock.encode());
    let mut read = |offset: u64, _: usize| -> Result<Vec<u8>, Infallible> {
        Ok(if offset == 0 { page.to_vec() } else { Vec::new() })
    };
    Replica::load(VOLUME, REPLICA, CACHE, Time::default(), &mut read).ok()
}

/// Drives a replica with arbitrary requests on two engine connections, and with a disk that may fail.
pub(crate) fn requests(input: &[u8]) {
    let Some(mut replica) = fresh() else {
        panic!("cannot open a newly created replica");
    };
    let budget = CacheBudget::new(CacheBudget::DEFAULT_BYTES);
    budget.allow_log(true);
    replica.set_cache_budget(budget);
    let mut from = Bytes(input);
    let mut now = Time::default() + Duration::from_secs(10);
    // Disk operations in flight.
    let mut disk: VecDeque<(u64, DiskAction<u64>)> = VecDeque::new();
    let mut storing = 0;
    // The completions of other commands.
    let mut due = VecDeque::new();
    let mut pending_requests = 0;
    let mut out = Vec::new();
    while !from.is_empty() {
        let choice = from.byte();
        let event = match choice % 8 {
            0 if choice >= 192 => Event::Checksums(choice >= 208),
            0 => {
                now = now + Duration::from_millis(from.u16().into());
                Event::Tick
            }
            1 => Event::Disconnected {
                conn: ConnId(u64::from(from.byte() % 2)),
            },
            2 | 3 => match disk.pop_front() {
                Some((op, DiskAction::Extents { .. })) => Event::ExtentsFound {
                    op,
                    extents: Vec::new(),
                },
                Some((op, DiskAction::Digest { .. })) => Event::Digested {
                    op,
                    digests: from.byte().is_multiple_of(2).then(Digests::default),
                    checksums: Vec::new(),
                },
                Some((op, DiskAction::MaySnapshot(_) | DiskAction::Snapshot(_))) => Event::SnapshotDone {
                    op,
                    result: match from.byte() % 4 {
                        0 => Err(SnapshotError::Failed),
                        1 => Ok(SnapshotProgress::Started),
                        _ => Ok(SnapshotProgress::Complete),
                    },
                },
                Some((op, _)) => Event::DiskDone {
                    op,
                    result: outcome(from.byte()).map(|()| Some(0)),
                },
                None if let Some(event) = due.pop_front() => event,
                None if storing > 0 => {
                    storing -= 1;
                    Event::PagesStored {
                        result: outcome(from.byte()),
                    }
                }
                None => continue,
            },
            4 if storing > 0 => {
                storing -= 1;
                Event::PagesStored { result: Ok(()) }
            }
            _ => match request(&mut from) {
                Some(event) => {
                    pending_requests += 1;
                    event
                }
                None => continue,
            },
        };
        replica.step(now, event, &mut out);
        for command in out.drain(..) {
            match command {
                Command::Disk { op, action } => {
                    if let Some(range) = range(&action) {
                        assert!(range.valid_for(SIZE), "{range:?} is outside the volume");
                    }
                    disk.push_back((op, action));
                }
                Command::StorePages(pages) => {
                    assert_eq!(storing, 0, "two batches of pages are stored concurrently");
                    assert!(!pages.is_empty(), "a batch of pages is empty");
                    storing += 1;
                }
                Command::Reply { header, .. } => {
                    assert!(header.is_reply());
                    pending_requests -= 1;
                }
                Command::CheckFreeSpace => due.push_back(Event::SpaceAvailable),
                Command::ReadTable { index, .. } => due.push_back(Event::TableRead {
                    index,
                    bytes: Vec::new(),
                }),
                Command::StoreTable(_) => due.push_back(Event::TableStored {
                    result: outcome(from.byte()),
                }),
                Command::Drop { .. } | Command::Fetch(_) | Command::PieceDone { .. } => {}
            }
        }
        assert!(
            pending_requests >= 0,
            "the replica sent more responses than it received requests"
        );
    }
}

fn outcome(byte: u8) -> Result<(), DiskError> {
    match byte {
        0 => Err(DiskError::Failed),
        1 => Err(DiskError::NoSpace),
        2 => Err(DiskError::Transient),
        _ => Ok(()),
    }
}

fn range<P>(action: &DiskAction<P>) -> Option<ByteRange> {
    match action {
        DiskAction::Write { range, .. }
        | DiskAction::Zero { range, .. }
        | DiskAction::Read { range }
        | DiskAction::Extents { range }
        | DiskAction::Digest { range } => Some(*range),
        DiskAction::Flush | DiskAction::MaySnapshot(_) | DiskAction::Snapshot(_) => None,
    }
}

/// Builds a request for this replica with otherwise arbitrary fields. Returns `None` if the header is
/// invalid.
fn request(from: &mut Bytes<'_>) -> Option<Event<u64>> {
    let conn = ConnId(u64::from(from.byte() % 2));
    let mut bytes = [0; stor_replication::wire::HEADER];
    let mut put = |at: usize, part: &[u8]| {
        bytes
            .iter_mut()
            .skip(at)
            .zip(part)
            .for_each(|(to, from)| *to = *from);
    };
    let kind = from.byte();
    let kind = if kind >= 224 { 16 + kind % 3 } else { kind % 16 };
    put(5, &[kind, from.byte() & 0x1e, 0]);
    put(8, VOLUME.0.as_bytes());
    put(24, &u64::from(from.byte() % 4).to_le_bytes());
    put(32, &u64::from(from.byte() % 4).to_le_bytes());
    put(40, &from.u16().to_le_bytes());
    put(48, &from.number(SIZE).to_le_bytes());
    let length = u32::try_from(from.number(1 << 16) % (64 << 20)).unwrap_or(0);
    put(56, &length.to_le_bytes());
    put(64, &REPLICA.0.to_le_bytes());
    let max_len = if kind >= 14 { SNAPSHOT_ID as usize } else { 96 };
    let control = from.take_up_to(usize::from(kind >= 2) * max_len).to_vec();
    let payload = if kind == Kind::Write as u8 {
        length
    } else if [14, 15].contains(&kind) {
        SNAPSHOT_ID
    } else if [2, 8, 9, 10, 11, 18].contains(&kind) {
        u32::try_from(control.len()).unwrap_or(0)
    } else {
        0
    };
    put(60, &payload.to_le_bytes());
    let framed = Framed::try_from(&with_valid_checksum(bytes)).ok()?;
    let body = match framed.header.kind {
        _ if payload == 0 => Body::None,
        Kind::Write => Body::Data(0),
        _ => Body::Bytes(control),
    };
    Some(Event::Request {
        conn,
        header: framed.header,
        body,
    })
}

//! On-disk format of a replica's metadata file: superblock, dirty map, out-of-sync maps and checksums.
//!
//! The file consists of pages of [`PAGE`] bytes, each with a magic number, kind, index, sequence number and
//! CRC32C. Every page has two copies, A and B, which are written alternately so that a torn write leaves the
//! other intact. The valid copy with the higher sequence number is current. The file is sparse, and every
//! page has a fixed position:
//!
//! ```text
//! page 0, 1                         superblock A, B
//! page 2 ..                         dirty map: page i at 2 + 2 i (A) and the next (B)
//! page 2 + 2 D + 2 O s ..           out-of-sync map in slot s, likewise
//!                                   the fill map takes the last slot, while the replica fills
//! at 2 GiB - 192 MiB                checksum log, likewise
//! at 2 GiB                          unconfirmed map, likewise
//! at 2 GiB + 24 MiB                 occupied map, likewise
//! at 2 GiB + 32 MiB                 checksum table, with one copy of each page
//! ```
//!
//! `D` and `O` are the numbers of pages in the dirty map and in an out-of-sync map of the largest volume.
//! Page layout:
//!
//! ```text
//! 0 magic "StP1"  4 version u8  5 kind u8  6 zero u16  8 index u64  16 seq u64  24 replica u32  28 zero u32
//! 32 volume [16]  48 zero [12]  60 crc32c of the page without these four bytes  64 body [4032]
//! ```
//!
//! Unreadable metadata is never treated as clean (R11). A superblock without a valid copy makes the replica
//! unusable. A map page without a valid copy reads as all ones, and a page that was never written reads as
//! all zeroes.

use thiserror::Error;
use uuid::Uuid;

use crate::ids::{CacheId, ConfigSeq, Epoch, Lineage, Loss, Milestone, OpId, ReplicaId, View, VolumeId};
use crate::log_bounds::{LOG_SLOTS, LogBounds};
use crate::range::{BLOCK, MAX_VOLUME, REGION, SECTOR};
use crate::reader::Reader;
use crate::sector_runs::SectorRuns;

/// Size of a page in bytes. If a disk tears the write of a page, the other copy is still intact.
pub const PAGE: usize = 4096;
/// Size of a page's body in bytes.
pub const BODY: usize = PAGE - HEADER_SIZE;
/// Number of 64-bit map words per page.
pub const WORDS: u64 = (BODY / 8) as u64;
/// Number of map bits per page.
pub const BITS: u64 = WORDS * 64;
/// Number of entries in a table page.
pub const ENTRIES: usize = BODY / 4;
/// Bytes of data that one table page covers.
pub const PAGE_SPAN: u64 = ENTRIES as u64 * SECTOR;
/// Maximum number of out-of-sync maps per replica.
pub const SLOTS: usize = crate::volume_row::MAX_REPLICAS - 1;
/// The newest format version. Each page has the oldest version that can express it, so that an older satellite refuses
/// only the replicas that it cannot serve: 2 for checksums, 3 for a checksum log that is not empty, and 4 while it fills.
pub const VERSION: u8 = 4;

const HEADER_SIZE: usize = 64;
const MAGIC: u32 = u32::from_le_bytes(*b"StP1");
const DIRTY_PAGES: u64 = (MAX_VOLUME / REGION).div_ceil(BITS);
const SLOT_PAGES: u64 = (MAX_VOLUME / BLOCK).div_ceil(BITS);

const UNCONFIRMED_AT: u64 = (2 << 30) / PAGE as u64;
const LOG_AT: u64 = UNCONFIRMED_AT - 2 * LOG_SLOTS as u64;
const OCCUPIED_AT: u64 = UNCONFIRMED_AT + (24 << 20) / PAGE as u64;
const TABLE_AT: u64 = UNCONFIRMED_AT + (32 << 20) / PAGE as u64;
/// The position of the checksum mode in the body of the superblock, after all fields of variable length.
const MODE_AT: usize = 2048;
/// The position of the seal. It needs no version, because a satellite that ignores it drops it with its next write of
/// the superblock.
const SEAL_AT: usize = MODE_AT - 1;
/// The position of the source of a replica that fills.
const SOURCE_AT: usize = 2016;
/// The slot that the fill map takes.
pub(crate) const FILL_SLOT: u8 = 6;
/// The position of the log's bounds, after the damaged sectors.
const BOUNDS_AT: usize = 4000;

const _: () = assert!(
    2 + 2 * DIRTY_PAGES + 2 * SLOT_PAGES * SLOTS as u64 <= LOG_AT
        && UNCONFIRMED_AT + 2 * DIRTY_PAGES <= OCCUPIED_AT
        && OCCUPIED_AT + 2 * MAX_VOLUME.div_ceil(PAGE_SPAN * BITS) <= TABLE_AT
);
const _: () = assert!(BODY == 4032 && HEADER_SIZE + BODY == PAGE && FILL_SLOT as usize == SLOTS - 1);

/// Identifies a page and determines its position in the file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum PageId {
    /// The superblock.
    Superblock,
    /// The page of the dirty map with this index.
    Dirty(u64),
    /// A page of an out-of-sync map, by slot and page index.
    OutOfSync(u8, u64),
    /// A page of the unconfirmed map.
    Unconfirmed(u64),
    /// A page of the occupied map.
    Occupied(u64),
    /// A page of the checksum table. It has no copy B.
    Table(u64),
    /// The page of the checksum log in this slot of its ring.
    Log(u64),
    /// A page of the fill map. It is stored as a page of the last slot, so a later map there finds nothing corrupt.
    Fill(u64),
}

impl PageId {
    /// Returns the byte offset of copy A, or of copy B if `second` is true.
    pub fn offset(self, second: bool) -> u64 {
        let page = match self {
            Self::Superblock => 0,
            Self::Dirty(index) => 2 + 2 * index,
            Self::Unconfirmed(index) => UNCONFIRMED_AT + 2 * index,
            Self::Occupied(index) => OCCUPIED_AT + 2 * index,
            Self::Table(index) => TABLE_AT + index,
            Self::Log(slot) => LOG_AT + 2 * slot,
            Self::Fill(index) => return Self::OutOfSync(FILL_SLOT, index).offset(second),
            Self::OutOfSync(slot, index) => {
                2 + 2 * DIRTY_PAGES + 2 * SLOT_PAGES * u64::from(slot) + 2 * index
            }
        };
        (page + u64::from(second)) * PAGE as u64
    }

    pub(crate) fn is_for_checksums(self) -> bool {
        matches!(
            self,
            Self::Unconfirmed(_) | Self::Occupied(_) | Self::Table(_) | Self::Log(_)
        )
    }

    fn version(self, body: &[u8]) -> u8 {
        let has_field_at = |at| body.iter().skip(at).any(|byte| *byte != 0);
        match self {
            Self::Log(_) => 3,
            Self::Superblock if Source::decode(body).is_some() => 4,
            Self::Superblock if has_field_at(BOUNDS_AT) => 3,
            Self::Superblock if has_field_at(MODE_AT) => 2,
            _ if self.is_for_checksums() => 2,
            _ => 1,
        }
    }

    fn owner(self, volume: VolumeId, replica: ReplicaId) -> (VolumeId, ReplicaId) {
        if self.is_for_checksums() {
            Default::default()
        } else {
            (volume, replica)
        }
    }

    fn kind(self) -> u8 {
        match self {
            Self::Superblock => 1,
            Self::Dirty(_) => 2,
            Self::OutOfSync(..) | Self::Fill(_) => 3,
            Self::Unconfirmed(_) => 4,
            Self::Occupied(_) => 5,
            Self::Table(_) => 6,
            Self::Log(_) => 7,
        }
    }

    fn index(self) -> u64 {
        match self {
            Self::Superblock => 0,
            Self::Dirty(index)
            | Self::Unconfirmed(index)
            | Self::Occupied(index)
            | Self::Table(index)
            | Self::Log(index) => index,
            Self::OutOfSync(slot, index) => u64::from(slot) << 48 | index,
            Self::Fill(index) => Self::OutOfSync(FILL_SLOT, index).index(),
        }
    }
}

/// The bytes of one page.
pub type Page = Box<[u8; PAGE]>;

/// A metadata page to write, with its position.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StoredPage {
    /// The page ID, for tests and logs.
    pub id: PageId,
    /// Byte offset in the metadata file.
    pub offset: u64,
    /// The encoded page.
    pub page: Page,
}

/// Encodes a page. A body longer than [`BODY`] is a bug in the caller and is truncated.
pub fn encode_page(id: PageId, volume: VolumeId, replica: ReplicaId, seq: u64, body: &[u8]) -> Page {
    let (volume, replica) = id.owner(volume, replica);
    let mut page: Page = Box::new([0; PAGE]);
    let mut rest = page.as_mut_slice();
    for field in [
        &MAGIC.to_le_bytes()[..],
        &[id.version(body), id.kind(), 0, 0],
        &id.index().to_le_bytes(),
        &seq.to_le_bytes(),
        &replica.0.to_le_bytes(),
        &[0; 4],
        volume.0.as_bytes(),
        &[0; 16],
        body.get(..BODY).unwrap_or(body),
    ] {
        if let Some(space) = rest.split_off_mut(..field.len()) {
            space.copy_from_slice(field);
        }
    }
    let crc = page_crc(&page);
    page.iter_mut()
        .skip(60)
        .zip(crc.to_le_bytes())
        .for_each(|(to, from)| *to = from);
    page
}

/// The result of decoding one copy of a page.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PageCopy<'a> {
    /// The copy was never written: it is all zeroes or beyond the end of the file.
    Blank,
    /// The copy is valid.
    Valid {
        /// The sequence number.
        seq: u64,
        /// The page body.
        body: &'a [u8],
    },
    /// The copy is corrupt, or belongs to another replica or position.
    Corrupt,
    /// The copy has this newer format version.
    Newer(u8),
}

/// Decodes one copy of a page. A page of another replica or position is [`PageCopy::Corrupt`].
pub fn decode_copy(bytes: &[u8], id: PageId, volume: VolumeId, replica: ReplicaId) -> PageCopy<'_> {
    if bytes.iter().all(|byte| *byte == 0) {
        return PageCopy::Blank;
    }
    let Some(page) = bytes.first_chunk::<PAGE>() else {
        return PageCopy::Corrupt;
    };
    let mut from = Reader(page);
    let (Some(magic), Some(kind), Some(_), Some(index), Some(seq), Some(owner), Some(_), Some(owner_volume)) = (
        from.u32(),
        from.u16(),
        from.u16(),
        from.u64(),
        from.u64(),
        from.u32(),
        from.u32(),
        from.uuid(),
    ) else {
        return PageCopy::Corrupt;
    };
    let [version, kind] = kind.to_le_bytes();
    let mut stored = Reader(page.get(60..64).unwrap_or_default());
    if magic != MAGIC || (stored.u32() != Some(page_crc(page)) && !mutation!(PageNotChecked)) {
        return PageCopy::Corrupt;
    }
    if version > VERSION {
        return PageCopy::Newer(version);
    }
    let (volume, replica) = id.owner(volume, replica);
    if (kind, index, owner, owner_volume) != (id.kind(), id.index(), replica.0, volume.0) {
        return PageCopy::Corrupt;
    }
    PageCopy::Valid {
        seq,
        body: page.get(HEADER_SIZE..).unwrap_or_default(),
    }
}

/// Selects the current copy of a page. Its sequence number determines where the next write goes: even numbers
/// are stored in A and odd numbers in B.
pub fn newest<'a>(a: PageCopy<'a>, b: PageCopy<'a>) -> PageCopy<'a> {
    match (a, b) {
        (PageCopy::Newer(version), _) | (_, PageCopy::Newer(version)) => PageCopy::Newer(version),
        (PageCopy::Valid { seq: first, .. }, PageCopy::Valid { seq: second, .. }) => {
            if first >= second {
                a
            } else {
                b
            }
        }
        (PageCopy::Valid { .. }, PageCopy::Blank | PageCopy::Corrupt) => a,
        (PageCopy::Blank | PageCopy::Corrupt, PageCopy::Valid { .. }) => b,
        (PageCopy::Blank, PageCopy::Blank) => PageCopy::Blank,
        // A corrupt copy next to a blank one may be a torn first write, but may also be a page that was once
        // valid.
        (PageCopy::Corrupt, _) | (_, PageCopy::Corrupt) => PageCopy::Corrupt,
    }
}

fn page_crc(page: &[u8; PAGE]) -> u32 {
    let mut crc = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    for part in [&page[..60], &[0; 4], &page[64..]] {
        crc.update(part);
    }
    u32::try_from(crc.finalize()).unwrap_or_default()
}

/// The contents of a replica's superblock.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Superblock {
    /// The capacity of the replica in bytes. Written when the replica is created or grown.
    pub size: u64,
    /// The lineage of the data. Written when the replica is created.
    pub lineage: Lineage,
    /// Engines of an older epoch are rejected (R4). Durable before the promise is given.
    pub fence: Epoch,
    /// The view that an engine last stored. After a crash it shows how current this replica is.
    pub view: View,
    /// The in-sync set of `view`, in ascending order.
    pub in_sync: Vec<ReplicaId>,
    /// The cache identity when an engine last opened the replica. If the current one differs, writes
    /// acknowledged since then may be lost (R8, R9).
    pub cache: CacheId,
    /// The lost-write marker (R8). It is durable before the promise to the engine that detected the loss. It
    /// stays across engines until one of them declares the replica's data authoritative.
    pub loss: Loss,
    /// The disk has failed since the replica was opened (R15). The next opening treats the write cache as
    /// lost.
    pub failed: bool,
    /// Number of times that the replica was reopened after a failure. Part of the cache identity. It is
    /// persisted so that a restart without a failure does not look like a lost cache.
    pub failures: u64,
    /// For each out-of-sync map slot: the absent replica and the membership version at which its map starts.
    pub maps: Vec<Option<(ReplicaId, ConfigSeq)>>,
    /// The latest milestone that the replica received while in sync (R11).
    pub milestone: Milestone,
    /// A copy of the catalogue's record, for an adoption. Releases up to 0.2.0 drop it when they write the page.
    pub format: Option<DataFormat>,
    /// Whether the file has a valid checksum table.
    pub checksums: Mode,
    /// Sectors that were found damaged and have not been written since. A crash does not make their entries stale (K3).
    pub damaged: SectorRuns,
    /// The pages of the checksum log that count (K9).
    pub log: LogBounds,
    /// The data and its entries were durable when the replica was closed, and no engine has opened it since (K3).
    pub is_sealed: bool,
    /// Where the blocks that the replica lacks come from (F1).
    pub source: Option<Source>,
}

/// The read-only data from which a replica fills.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Source {
    /// Identifies the content.
    pub id: Uuid,
    /// Its size in bytes, which is not zero. The replica may have grown since.
    pub size: u64,
}

impl Source {
    /// The number of bits in the fill map.
    pub fn blocks(self) -> u64 {
        self.size.div_ceil(BLOCK)
    }

    /// The part of the metadata file that the fill map takes. It must be allocated and zero in a new replica.
    pub fn map_range(self) -> std::ops::Range<u64> {
        PageId::Fill(0).offset(false)..PageId::Fill(self.blocks().div_ceil(BITS)).offset(false)
    }

    fn decode(superblock: &[u8]) -> Option<Self> {
        let mut from = Reader(superblock.get(SOURCE_AT..)?);
        let (size, id) = (from.u64()?, from.uuid()?);
        (size > 0).then_some(Self { id, size })
    }
}

/// Whether a replica has checksums.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Mode {
    /// The replica has no table.
    #[default]
    Off = 0,
    /// Some data is older than the table and has not been confirmed yet.
    Converting = 1,
    /// All data has had a checksum.
    On = 2,
}

/// How clients interpret a replica's data. The protocol does not use it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DataFormat {
    sector_size: u32,
    wrapped_key: String,
}

impl DataFormat {
    /// Maximum length of a wrapped key in bytes, which leaves the superblock room to grow.
    pub const MAX_WRAPPED_KEY: usize = 1024;

    /// Returns `None` for values that a superblock cannot hold.
    pub fn new(sector_size: u32, wrapped_key: String) -> Option<Self> {
        (sector_size != 0 && wrapped_key.len() <= Self::MAX_WRAPPED_KEY).then_some(Self {
            sector_size,
            wrapped_key,
        })
    }

    /// The logical sector size in bytes.
    pub fn sector_size(&self) -> u32 {
        self.sector_size
    }

    /// The wrapped key; empty if the volume is not encrypted.
    pub fn wrapped_key(&self) -> &str {
        &self.wrapped_key
    }

    fn decode(from: &mut Reader<'_>) -> Option<Self> {
        let (sector_size, length) = (from.u32()?, from.u16()?);
        Self::new(
            sector_size,
            str::from_utf8(from.0.get(..length.into())?).ok()?.to_owned(),
        )
    }
}

/// The reason why a replica's metadata is unusable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum FormatError {
    /// Both copies of the superblock are corrupt or belong to another replica.
    #[error(
        "both copies of the superblock are corrupt or belong to another replica; the data cannot be \
         trusted, replace this replica"
    )]
    Superblock,
    /// The file contains no superblock.
    #[error("superblock not found; the metadata file was truncated or its creation did not finish")]
    Empty,
    /// Both copies of a page of the fill map are corrupt.
    #[error(
        "both copies of a page of the fill map are corrupt, so it is unknown which data is missing; replace this replica"
    )]
    FillMap,
    /// The metadata has this newer format version.
    #[error(
        "the replica has format version {0}, but this satellite supports only up to {VERSION}; upgrade \
         this satellite"
    )]
    Newer(u8),
}

impl Superblock {
    /// Encodes the superblock as a page body.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(256);
        out.extend(self.size.to_le_bytes());
        out.extend(self.lineage.0.as_bytes());
        out.extend(self.fence.0.to_le_bytes());
        out.extend(self.view.epoch.0.to_le_bytes());
        out.extend(self.view.config.0.to_le_bytes());
        out.extend(self.cache.0.as_bytes());
        out.push(u8::from(self.failed));
        out.extend(self.loss.epoch.0.to_le_bytes());
        out.extend(self.failures.to_le_bytes());
        out.push(u8::try_from(self.in_sync.len()).unwrap_or(u8::MAX));
        self.in_sync
            .iter()
            .for_each(|replica| out.extend(replica.0.to_le_bytes()));
        for slot in 0..SLOTS {
            let (replica, since) = self.maps.get(slot).copied().flatten().unwrap_or_default();
            out.push(u8::from(self.maps.get(slot).is_some_and(Option::is_some)));
            out.extend(replica.0.to_le_bytes());
            out.extend(since.0.to_le_bytes());
        }
        // Pages written without this field have zeroes here, which orders the loss before any other of its
        // epoch.
        out.extend(self.loss.op.0.to_le_bytes());
        // Pages written without this field have zeroes here, which means no milestone.
        out.extend(self.milestone.0.to_le_bytes());
        // A sector size of zero means that no format is recorded.
        if let Some(format) = &self.format {
            out.extend(format.sector_size.to_le_bytes());
            out.extend(
                u16::try_from(format.wrapped_key.len())
                    .unwrap_or(u16::MAX)
                    .to_le_bytes(),
            );
            out.extend(format.wrapped_key.as_bytes());
        }
        if let Some(source) = self.source {
            out.resize(SOURCE_AT, 0);
            out.extend(source.size.to_le_bytes());
            out.extend(source.id.as_bytes());
        }
        if self.checksums != Mode::Off {
            out.resize(SEAL_AT, 0);
            out.extend([u8::from(self.is_sealed), self.checksums as u8]);
            self.damaged.encode(&mut out);
            if self.log.len > 0 {
                out.resize(BOUNDS_AT, 0);
                self.log.encode(&mut out);
            }
        }
        out
    }

    /// Decodes a page body with a valid checksum. A size above the maximum volume size counts as corruption,
    /// because the maps are allocated from it.
    pub fn decode(body: &[u8]) -> Option<Self> {
        let mut from = Reader(body);
        let mut superblock = Self {
            size: from.u64().filter(|size| *size <= MAX_VOLUME)?,
            lineage: Lineage(from.uuid()?),
            fence: Epoch(from.u64()?),
            view: View {
                epoch: Epoch(from.u64()?),
                config: ConfigSeq(from.u64()?),
            },
            cache: CacheId(from.uuid()?),
            failed: from.flag()?,
            loss: Loss {
                epoch: Epoch(from.u64()?),
                op: OpId(0),
            },
            failures: from.u64()?,
            in_sync: Vec::new(),
            maps: Vec::new(),
            milestone: Milestone(0),
            format: None,
            source: Source::decode(body),
            is_sealed: body
                .get(SEAL_AT..=MODE_AT)
                .is_some_and(|bytes| matches!(bytes, [1, 1 | 2])),
            damaged: SectorRuns::decode(body.get(MODE_AT + 1..).unwrap_or_default()),
            log: LogBounds::decode(body.get(BOUNDS_AT..).unwrap_or_default())?,
            checksums: *[Mode::Off, Mode::Converting, Mode::On]
                .get(usize::from(body.get(MODE_AT).copied().unwrap_or(0)))?,
        };
        let (count, rest) = from.0.split_first()?;
        from.0 = rest;
        superblock.in_sync = (0..*count)
            .map(|_| from.u32().map(ReplicaId))
            .collect::<Option<Vec<_>>>()?;
        for _ in 0..SLOTS {
            let used = from.flag()?;
            let entry = (ReplicaId(from.u32()?), ConfigSeq(from.u64()?));
            superblock.maps.push(used.then_some(entry));
        }
        superblock.loss.op = OpId(from.u64()?);
        superblock.milestone = Milestone(from.u64()?);
        superblock.format = DataFormat::decode(&mut from);
        let needs_checksums = superblock.damaged != SectorRuns::default() || superblock.log.len > 0;
        let fits = superblock
            .source
            .is_none_or(|source| source.size <= superblock.size);
        (fits && (superblock.checksums != Mode::Off || !needs_checksums)).then_some(superblock)
    }

    /// Creates the superblock of a new replica. Pass its ID as `member` if the volume is new and all its
    /// replicas are empty, so that it starts in sync.
    pub fn fresh(size: u64, lineage: Lineage, cache: CacheId, member: Option<ReplicaId>) -> Self {
        Self {
            size,
            lineage,
            fence: Epoch(0),
            view: View::default(),
            in_sync: member.into_iter().collect(),
            cache,
            failed: false,
            loss: Loss::NONE,
            failures: 0,
            maps: vec![None; SLOTS],
            milestone: Milestone(1),
            format: None,
            checksums: Mode::Off,
            damaged: SectorRuns::default(),
            log: LogBounds::default(),
            is_sealed: false,
            source: None,
        }
    }
}

/// Decodes the superblock from its two copies. Also returns its sequence number.
pub fn decode_superblock(
    a: &[u8],
    b: &[u8],
    volume: VolumeId,
    replica: ReplicaId,
) -> Result<(u64, Superblock), FormatError> {
    let id = PageId::Superblock;
    match newest(
        decode_copy(a, id, volume, replica),
        decode_copy(b, id, volume, replica),
    ) {
        PageCopy::Valid { seq, body } => Superblock::decode(body)
            .map(|superblock| (seq, superblock))
            .ok_or(FormatError::Superblock),
        PageCopy::Blank => Err(FormatError::Empty),
        PageCopy::Corrupt => Err(FormatError::Superblock),
        PageCopy::Newer(version) => Err(FormatError::Newer(version)),
    }
}

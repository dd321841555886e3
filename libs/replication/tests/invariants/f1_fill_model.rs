//= docs/dev/replication.md#F1
//= docs/dev/replication.md#F2
//! A model of one replica that fills. The real state machine gets requests, pieces and completions in a seeded order,
//! and crashes with or without its write cache. Every read must return the source, overlaid by the client's writes.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::ops::Range;
use std::time::Duration;

use stor_replication::body::{Body, Payload};
use stor_replication::checksum::{Mode, TableMaps};
use stor_replication::extents::{self, Extent};
use stor_replication::ids::{ConnId, OpId};
use stor_replication::metadata_format::{FormatError, PAGE, PageId, Source, Superblock, encode_page};
use stor_replication::range::{BLOCK, ByteRange, SECTOR};
use stor_replication::replica::{Command, Content, DiskAction, Event, LoadError, Piece, Replica, StoredPage};
use stor_replication::time::Time;
use stor_replication::wire::{Header, Kind, Status, flags};
use uuid::Uuid;

use super::bench::{A, LINEAGE, VOLUME, at, authorised, cache, view};
use crate::simulation::blocks::Blocks;
use crate::simulation::rng::Rng;

/// Three regions, and a short last block.
const SIZE: u64 = 40 * BLOCK + 2 * SECTOR;
const SOURCE: Source = Source {
    id: Uuid::from_u128(7),
    size: SIZE,
};
const SEEDS: u64 = 150;

/// One number for each sector, which is also its checksum.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Sectors(Vec<u64>);

impl Payload for Sectors {
    fn slice(&self, range: ByteRange) -> Self {
        Self(self.0[sectors(range)].to_vec())
    }

    fn patched(&self, _: ByteRange, _: Option<&Self>) -> Self {
        panic!("only engines patch");
    }

    fn joined(&self, _: &Self) -> Self {
        panic!("only engines join");
    }

    fn checksums(&self) -> impl Iterator<Item = u32> {
        self.0.iter().map(|value| u32::try_from(*value).unwrap())
    }
}

fn sectors(range: ByteRange) -> Range<usize> {
    let index = |offset| usize::try_from(offset / SECTOR).unwrap();
    index(range.offset)..index(range.end())
}

fn is_hole(block: u64) -> bool {
    block % 5 == 3
}

fn original(sector: usize) -> u64 {
    if is_hole(sector as u64 * SECTOR / BLOCK) {
        0
    } else {
        1 + sector as u64
    }
}

/// What the client knows about a sector.
#[derive(Clone)]
struct Known {
    readable: BTreeSet<u64>,
    after_power_loss: BTreeSet<u64>,
}

struct World {
    rng: Rng,
    now: Time,
    replica: Replica<Sectors>,
    meta: BTreeMap<u64, Vec<u8>>,
    data: Blocks,
    /// Counts steps, and so orders writes and flushes, and numbers requests.
    clock: u64,
    boots: u128,
    /// What the driver has begun, with the time.
    running: Vec<(u64, Command<Sectors>)>,
    /// The pieces on their way.
    fetches: Vec<Range<u64>>,
    is_open: bool,
    requests: BTreeMap<OpId, (Header, u64)>,
    known: Vec<Known>,
}

fn read(meta: &BTreeMap<u64, Vec<u8>>, offset: u64, len: usize) -> Vec<u8> {
    let page = |at| meta.get(&at).cloned().unwrap_or_else(|| vec![0; PAGE]);
    (offset..offset + len as u64)
        .step_by(PAGE)
        .map(page)
        .collect::<Vec<_>>()
        .concat()
}

fn load(
    meta: &BTreeMap<u64, Vec<u8>>,
    boots: u128,
    now: Time,
) -> Result<Replica<Sectors>, LoadError<Infallible>> {
    Replica::load(VOLUME, A, cache(boots), now, &mut |offset, len| {
        Ok(read(meta, offset, len))
    })
}

impl World {
    fn new(seed: u64, checksums: Mode) -> Self {
        let superblock = Superblock {
            checksums,
            source: Some(SOURCE),
            ..Superblock::fresh(SIZE, LINEAGE, cache(1), Some(A))
        };
        let first = encode_page(PageId::Superblock, VOLUME, A, 0, &superblock.encode());
        let mut meta = BTreeMap::from([(0, first.to_vec())]);
        meta.extend(
            TableMaps::empty(SIZE)
                .pages()
                .map(|page| (page.offset, page.page.to_vec())),
        );
        let all = sectors(ByteRange::new(0, SIZE));
        let known = |sector| Known {
            readable: [original(sector)].into(),
            after_power_loss: [original(sector)].into(),
        };
        let mut world = Self {
            rng: Rng::new(seed),
            now: at(0),
            replica: load(&meta, 1, at(0)).unwrap(),
            meta,
            data: Blocks::new(all.end, 0),
            clock: 10_000,
            boots: 1,
            running: Vec::new(),
            fetches: Vec::new(),
            is_open: false,
            requests: BTreeMap::new(),
            known: all.map(known).collect(),
        };
        world.open();
        world
    }

    fn header(&mut self, kind: Kind, range: ByteRange) -> Header {
        self.clock += 1;
        let (volume, replica, view, op, status) = (VOLUME, A, view(1, 0), OpId(self.clock), Status::Ok);
        let (offset, length) = (range.offset, u32::try_from(range.len).unwrap());
        Header {
            kind,
            flags: 0,
            volume,
            replica,
            view,
            op,
            offset,
            length,
            status,
        }
    }

    fn open(&mut self) {
        let header = Header {
            flags: flags::IN_SYNC,
            ..self.header(Kind::Open, ByteRange::default())
        };
        let authorised = authorised(VOLUME, header.view.epoch);
        self.step(Event::Open {
            conn: ConnId(1),
            header,
            authorised,
        });
    }

    fn step(&mut self, event: Event<Sectors>) {
        let mut out = Vec::new();
        self.replica.step(self.now, event, &mut out);
        for command in out {
            self.clock += 1;
            match command {
                Command::Reply { header, body, .. } => self.reply(&header, &body),
                Command::Fetch(blocks) if !self.fetches.contains(&blocks) => self.fetches.push(blocks),
                Command::PieceDone { result, .. } => assert_eq!(result, Ok(())),
                Command::Fetch(_) => {}
                command => self.running.push((self.clock, command)),
            }
        }
    }

    fn request(&mut self, kind: Kind, range: ByteRange) {
        // A flush runs alone, so that it covers exactly what the client knows.
        let conflicts = |(other, _): &(Header, u64)| {
            other.range().overlaps(range) || [kind, other.kind].contains(&Kind::Flush)
        };
        if !self.is_open || self.requests.values().any(conflicts) {
            return;
        }
        let header = self.header(kind, range);
        let (value, mut body) = (if kind == Kind::Write { header.op.0 } else { 0 }, Body::None);
        if kind == Kind::Write {
            body = Body::Data(Sectors(vec![value; sectors(range).len()]));
        }
        if matches!(kind, Kind::Write | Kind::Zero) {
            for known in &mut self.known[sectors(range)] {
                known.readable.insert(value);
                known.after_power_loss.insert(value);
            }
        }
        self.requests.insert(header.op, (header, value));
        self.step(Event::Request {
            conn: ConnId(1),
            header,
            body,
        });
    }

    fn reply(&mut self, header: &Header, body: &Body<Sectors>) {
        assert_eq!(header.status, Status::Ok, "{header:?}");
        self.is_open |= header.kind == Kind::Open;
        let Some((request, value)) = self.requests.remove(&header.op) else {
            return;
        };
        let known = &mut self.known[sectors(request.range())];
        match (request.kind, body) {
            (Kind::Read, Body::Data(data)) => {
                for (known, value) in known.iter().zip(&data.0) {
                    assert!(
                        known.readable.contains(value),
                        "{request:?} read {value} instead of {:?}",
                        known.readable
                    );
                }
            }
            (Kind::Extents, _) => {
                let extents = extents::decode(body.bytes(), request.range().len).unwrap();
                let holes = extents
                    .iter()
                    .flat_map(|extent| (0..extent.length / 4096).map(|_| extent.hole));
                assert!(
                    known
                        .iter()
                        .zip(holes)
                        .all(|(known, hole)| !hole || known.readable.contains(&0)),
                    "data in a hole"
                );
            }
            (Kind::Write | Kind::Zero, _) => {
                for known in known {
                    known.readable = [value].into();
                }
            }
            // A write that a crash has interrupted is not covered.
            (Kind::Flush, _) => self
                .known
                .iter_mut()
                .for_each(|known| known.after_power_loss.clone_from(&known.readable)),
            _ => {}
        }
    }

    fn store(&mut self, pages: &[StoredPage]) {
        self.meta
            .extend(pages.iter().map(|page| (page.offset, page.page.to_vec())));
    }

    /// Carries out a command that was begun at `begun`.
    fn perform(&mut self, begun: u64, command: Command<Sectors>) -> Event<Sectors> {
        self.clock += 1;
        let (op, action) = match command {
            Command::Disk { op, action } => (op, action),
            Command::StorePages(pages) => {
                self.store(&pages);
                return Event::PagesStored { result: Ok(()) };
            }
            Command::StoreTable(pages) => {
                self.store(&pages);
                return Event::TableStored { result: Ok(()) };
            }
            Command::ReadTable { index, count } => {
                let bytes = read(&self.meta, PageId::Table(index).offset(false), count * PAGE);
                return Event::TableRead { index, bytes };
            }
            other => panic!("{other:?}"),
        };
        let mut result = None;
        match action {
            DiskAction::Write { range, data, .. } => {
                sectors(range)
                    .zip(data.0)
                    .for_each(|(sector, value)| _ = self.data.put(sector, value, self.clock));
            }
            DiskAction::Zero { range, .. } => {
                sectors(range).for_each(|sector| _ = self.data.put(sector, 0, self.clock));
            }
            DiskAction::Read { range } => result = Some(Sectors(self.data.all()[sectors(range)].to_vec())),
            DiskAction::Flush => self.data.flush(begun),
            DiskAction::Extents { range } => {
                let hole = self.data.all()[sectors(range)].iter().all(|value| *value == 0);
                return Event::ExtentsFound {
                    op,
                    extents: vec![Extent {
                        hole,
                        ..Extent::data(range.len)
                    }],
                };
            }
            other => panic!("{other:?}"),
        }
        Event::DiskDone {
            op,
            result: Ok(result),
        }
    }

    fn complete_any(&mut self) {
        if !self.running.is_empty() {
            let (begun, command) = self.running.swap_remove(self.rng.index(self.running.len()));
            let event = self.perform(begun, command);
            self.step(event);
        }
    }

    fn deliver(&mut self, blocks: Range<u64>) {
        for run in Vec::from_iter(blocks).chunk_by(|one, next| is_hole(*one) == is_hole(*next)) {
            let range = ByteRange::of_blocks(run[0]..run[0] + run.len() as u64, SIZE);
            let data = Content::Data(Sectors(sectors(range).map(original).collect()));
            let piece = Piece {
                range,
                content: if is_hole(run[0]) { Content::Hole } else { data },
            };
            self.clock += 1;
            self.step(Event::Fetched {
                id: self.clock,
                piece,
                is_background: false,
            });
        }
    }

    fn tick(&mut self, millis: u64) {
        self.now = self.now + Duration::from_millis(millis);
        self.step(Event::Tick);
    }

    fn crash(&mut self, loses_power: bool) {
        for (begun, command) in std::mem::take(&mut self.running) {
            match command {
                Command::StorePages(pages) | Command::StoreTable(pages) => {
                    for page in pages {
                        match self.rng.below(3) {
                            0 => self.store(&[page]),
                            // The rules for other torn pages have their own tests.
                            1 if loses_power && matches!(page.id, PageId::Fill(_)) => {
                                self.meta.insert(page.offset, vec![1; PAGE]);
                            }
                            _ => {}
                        }
                    }
                }
                command if self.rng.chance(50) => _ = self.perform(begun, command),
                _ => {}
            }
        }
        if loses_power {
            self.boots += 1;
            self.data.lose_cache(|versions| self.rng.index(versions));
            self.known
                .iter_mut()
                .for_each(|known| known.readable.clone_from(&known.after_power_loss));
        }
        (self.is_open, self.requests) = (false, BTreeMap::new());
        self.replica = load(&self.meta, self.boots, self.now).unwrap();
        self.open();
    }

    fn settle(&mut self) {
        while !self.running.is_empty() || !self.fetches.is_empty() {
            self.complete_any();
            self.fetches
                .pop()
                .into_iter()
                .for_each(|blocks| self.deliver(blocks));
        }
    }

    fn some_range(&mut self) -> ByteRange {
        // Most requests leave the last region clean, so that its checksums count after a crash.
        let end = if self.rng.chance(97) { 20 * BLOCK } else { SIZE };
        let unit = if self.rng.chance(50) { BLOCK } else { SECTOR };
        let offset = self.rng.below(end.div_ceil(unit)) * unit;
        ByteRange::new(offset, (self.rng.between(1, 3) * unit).min(SIZE - offset))
    }

    fn act(&mut self) {
        let (range, first) = (self.some_range(), self.rng.below(SOURCE.blocks()));
        match self.rng.below(100) {
            0..8 => self.request(Kind::Write, range),
            8..10 => self.request(Kind::Zero, range),
            10..14 => self.request(Kind::Read, range),
            14..16 => self.request(Kind::Extents, range),
            16..22 => self.request(Kind::Flush, ByteRange::default()),
            22..27 => self.fetches.push(first..SOURCE.blocks().min(first + 3)),
            27..40 if !self.fetches.is_empty() => {
                let blocks = self.fetches.swap_remove(self.rng.index(self.fetches.len()));
                self.deliver(blocks);
            }
            40..48 => self.tick(600),
            48..50 => self.crash(first % 2 == 0),
            _ => self.complete_any(),
        }
    }

    fn read_all(&mut self) {
        // A restarted replica lets a lease expire before it opens.
        self.tick(5000);
        self.settle();
        self.request(Kind::Read, ByteRange::new(0, SIZE));
        self.settle();
        assert!(self.is_open && self.requests.is_empty(), "a request hangs");
    }
}

fn run(checksums: Mode) {
    for seed in 0..SEEDS {
        let mut world = World::new(seed, checksums);
        (0..300).for_each(|_| world.act());
        world.read_all();
        world.tick(1000);
        world.settle();
        world.crash(true);
        assert_eq!(world.replica.superblock().source, None, "seed {seed}");
        world.read_all();
    }
}

#[test]
fn content_is_the_source_overlaid_by_the_writes() {
    run(Mode::Off);
}

#[test]
fn no_sector_is_called_damaged_after_a_crash() {
    run(Mode::On);
}

fn with_flushed_write() -> World {
    let mut world = World::new(1, Mode::Off);
    for (kind, range) in [
        (Kind::Write, ByteRange::new(BLOCK, SECTOR)),
        (Kind::Flush, ByteRange::default()),
    ] {
        world.settle();
        world.request(kind, range);
    }
    world.settle();
    world
}

#[test]
fn one_corrupt_copy_of_the_map_loses_no_write() {
    for second in [false, true] {
        let mut world = with_flushed_write();
        world.meta.insert(PageId::Fill(0).offset(second), vec![1; PAGE]);
        world.crash(true);
        world.read_all();
    }
}

#[test]
fn replica_without_a_readable_map_is_refused() {
    let mut world = with_flushed_write();
    world
        .meta
        .extend([false, true].map(|second| (PageId::Fill(0).offset(second), vec![1; PAGE])));
    assert_eq!(
        load(&world.meta, 1, world.now).err(),
        Some(LoadError::Format(FormatError::FillMap))
    );
}

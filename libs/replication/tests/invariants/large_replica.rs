//! [`LargeReplica`]: a replica with checksums whose data is a sparse map. Its disk counts requests, and a test decides
//! in which order they complete.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stor_replication::body::{Body, Payload};
use stor_replication::checksum::{ENTRIES, Mode};
use stor_replication::ids::ConnId;
use stor_replication::metadata_format::{PAGE, PageId, Superblock, encode_page};
use stor_replication::range::{REGION, SECTOR};
use stor_replication::replica::{
    CacheBudget, Command, DiskAction, DiskError, Event, FrozenTable, StoredPage,
};
use stor_replication::wire::{Header, Kind, Status, flags};

use super::bench::{A, Bench, Data, LINEAGE, VOLUME, at, authorised, cache, view};
use crate::simulation::rng::Rng;
use crate::simulation::table_copy::TableCopy;

#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Requests {
    pub(crate) table_reads: usize,
    /// Adjacent pages count as one.
    pub(crate) table_writes: usize,
}

pub(crate) struct LargeReplica {
    pub(crate) bench: Bench,
    pub(crate) budget: Arc<CacheBudget>,
    pub(crate) data: BTreeMap<u64, Data>,
    pub(crate) requests: Requests,
    pub(crate) rng: Rng,
    /// Batches with a log page fail.
    pub(crate) has_no_space_for_log: bool,
    /// [`Self::check_stored`] runs between the pages of each batch of the maps, which are written from last to first.
    pub(crate) checks_partial_batches: bool,
    /// The index of a table page that cannot be read.
    pub(crate) unreadable: Option<u64>,
    in_flight: Vec<Command<Data>>,
    last_response: Option<Header>,
}

impl LargeReplica {
    pub(crate) fn new(size: u64, cache_pages: usize) -> Self {
        let superblock = Superblock {
            checksums: Mode::On,
            ..Superblock::fresh(size, LINEAGE, cache(1), Some(A))
        };
        let page = encode_page(PageId::Superblock, VOLUME, A, 0, &superblock.encode());
        let mut replica = Self {
            bench: Bench::load(BTreeMap::from([(0, page.to_vec())]), cache(1), at(0)),
            budget: CacheBudget::new(cache_pages * PAGE),
            data: BTreeMap::new(),
            requests: Requests::default(),
            rng: Rng::new(1),
            has_no_space_for_log: false,
            checks_partial_batches: false,
            unreadable: None,
            in_flight: Vec::new(),
            last_response: None,
        };
        replica.budget.allow_log(true);
        replica.crash();
        replica
    }

    /// Restarts the replica. Any pages of the batches in flight may have been written.
    pub(crate) fn crash(&mut self) {
        for command in std::mem::take(&mut self.in_flight) {
            if let Command::StorePages(pages) | Command::StoreTable(pages) = command {
                self.store_some(pages);
            }
        }
        self.bench = Bench::load(std::mem::take(&mut self.bench.meta), cache(1), self.bench.now);
        self.bench.replica.set_cache_budget(Arc::clone(&self.budget));
        let header = Header {
            flags: flags::IN_SYNC,
            ..self.bench.header(Kind::Open, view(1, 0))
        };
        self.step(Event::Open {
            conn: ConnId(1),
            header,
            authorised: authorised(VOLUME, header.view.epoch),
        });
        // The lease of the previous process.
        self.wait(1);
    }

    pub(crate) fn step(&mut self, event: Event<Data>) {
        self.bench
            .replica
            .step(self.bench.now, event, &mut self.in_flight);
        let is_reply = |command: &mut Command<Data>| matches!(command, Command::Reply { .. });
        for reply in self.in_flight.extract_if(.., is_reply) {
            if let Command::Reply { header, .. } = reply {
                self.last_response = Some(header);
            }
        }
    }

    fn request(&mut self, kind: Kind, flags: u16, sector: u64, body: Body<Data>) {
        let header = Header {
            flags,
            offset: sector * SECTOR,
            length: 4096,
            ..self.bench.header(kind, view(1, 0))
        };
        let conn = ConnId(1);
        self.step(Event::Request { conn, header, body });
    }

    /// Writes new data to a sector. Other requests may complete meanwhile.
    pub(crate) fn write(&mut self, sector: u64) {
        let data = self.rng.below(1 << 32);
        self.respond_to(Kind::Write, 0, sector, Body::Data(data));
    }

    pub(crate) fn discard(&mut self, sector: u64) {
        self.respond_to(Kind::Zero, flags::DISCARD, sector, Body::None);
    }

    /// Returns whether a read of the sector is verified.
    pub(crate) fn read(&mut self, sector: u64) -> bool {
        self.respond_to(Kind::Read, 0, sector, Body::None).flags & flags::VERIFIED != 0
    }

    fn respond_to(&mut self, kind: Kind, flags: u16, sector: u64, body: Body<Data>) -> Header {
        self.last_response = None;
        self.request(kind, flags, sector, body);
        while self.last_response.is_none() {
            assert!(
                self.complete_one(),
                "{kind:?} of sector {sector} gets no response"
            );
        }
        let response = self.last_response.unwrap();
        assert_eq!(response.status, Status::Ok, "{kind:?} of sector {sector}");
        response
    }

    /// Declares all regions clean, and releases the held extents.
    pub(crate) fn clean(&mut self) {
        self.request(Kind::Clean, 0, 0, Body::None);
    }

    /// Cleans, and waits until the dirty bits are cleared.
    pub(crate) fn settle(&mut self) {
        self.clean();
        self.wait(2);
    }

    pub(crate) fn tick(&mut self, millis: u64) {
        self.bench.now = self.bench.now + Duration::from_millis(millis);
        self.step(Event::Tick);
    }

    pub(crate) fn wait(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.tick(1000);
            self.finish();
        }
    }

    pub(crate) fn finish(&mut self) {
        while self.complete_one() {}
    }

    /// Completes any of the requests in flight. Returns false if there is none.
    pub(crate) fn complete_one(&mut self) -> bool {
        if self.in_flight.is_empty() {
            return false;
        }
        let command = self.in_flight.swap_remove(self.rng.index(self.in_flight.len()));
        let event = self.execute(command);
        self.step(event);
        true
    }

    fn execute(&mut self, command: Command<Data>) -> Event<Data> {
        match command {
            Command::Disk { op, action } => {
                let data = match action {
                    DiskAction::Write { range, data, .. } => self.put(range.offset, data),
                    DiskAction::Zero { range, .. } => self.put(range.offset, 0),
                    DiskAction::Read { range } => {
                        self.data.get(&(range.offset / SECTOR)).copied().or(Some(0))
                    }
                    other => panic!("{other:?}"),
                };
                Event::DiskDone { op, result: Ok(data) }
            }
            Command::ReadTable { index, count } => {
                self.requests.table_reads += 1;
                let pages = index..index + count as u64;
                let is_readable = self.unreadable.is_none_or(|bad| !pages.contains(&bad));
                let pages = pages
                    .filter(|_| is_readable)
                    .map(|index| self.page(PageId::Table(index).offset(false)));
                let bytes = pages.collect::<Vec<_>>().concat();
                Event::TableRead { index, bytes }
            }
            Command::StoreTable(pages)
                if self.has_no_space_for_log && matches!(pages[0].id, PageId::Log(_)) =>
            {
                self.store_some(pages);
                let result = Err(DiskError::NoSpace);
                Event::TableStored { result }
            }
            Command::StoreTable(pages) => {
                let is_adjacent =
                    |one: &StoredPage, next: &StoredPage| one.offset + PAGE as u64 == next.offset;
                self.requests.table_writes += pages.chunk_by(is_adjacent).count();
                self.store(pages);
                Event::TableStored { result: Ok(()) }
            }
            Command::StorePages(pages) => {
                for page in pages.into_iter().rev() {
                    self.store(vec![page]);
                    if self.checks_partial_batches {
                        self.check_stored();
                    }
                }
                Event::PagesStored { result: Ok(()) }
            }
            other => panic!("{other:?}"),
        }
    }

    fn put(&mut self, offset: u64, data: Data) -> Option<Data> {
        self.data.insert(offset / SECTOR, data);
        None
    }

    fn store(&mut self, pages: Vec<StoredPage>) {
        self.bench
            .meta
            .extend(pages.into_iter().map(|one| (one.offset, one.page.to_vec())));
    }

    fn store_some(&mut self, mut pages: Vec<StoredPage>) {
        pages.retain(|_| self.rng.chance(50));
        self.store(pages);
    }

    fn page(&self, offset: u64) -> Vec<u8> {
        self.bench.meta.get(&offset).cloned().unwrap_or(vec![0; PAGE])
    }

    /// Returns the replica as a crash at this moment would leave it.
    pub(crate) fn stored(&self) -> Bench {
        Bench::load(self.bench.meta.clone(), cache(1), self.bench.now)
    }

    /// Checks that the entries of `table` match `data` in all confirmed regions. Returns how many sectors those have.
    pub(crate) fn check(&self, table: FrozenTable, data: &BTreeMap<u64, Data>) -> usize {
        let copy = TableCopy::new(table, |offset| self.page(offset));
        let confirmed = data
            .iter()
            .filter(|(sector, _)| !copy.maps.unconfirmed.get(*sector * SECTOR / REGION));
        let confirmed: Vec<_> = confirmed.collect();
        let page_of = |sector: &u64| sector / ENTRIES as u64;
        for sectors in confirmed.chunk_by(|one, next| page_of(one.0) == page_of(next.0)) {
            let entries = copy.entries(page_of(sectors[0].0)).unwrap();
            for (sector, data) in sectors {
                let entry = entries[usize::try_from(**sector).unwrap() % ENTRIES];
                assert_eq!(
                    Some(entry),
                    data.checksums().next(),
                    "the entry of sector {sector} is stale"
                );
            }
        }
        confirmed.len()
    }

    /// Like [`Self::check`], for what a crash at this moment would leave.
    pub(crate) fn check_stored(&self) -> usize {
        self.check(self.stored().replica.freeze_table().unwrap(), &self.data)
    }
}

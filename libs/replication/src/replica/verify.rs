//! Joins the results of disk operations with the checksum table: writes update it, and reads are checked (K1, K4).
//!
//! The table pages that an operation needs are read beside its data. The operation stays in flight until it has both.

use super::data::is_extents_range;
use super::{Command, DiskError, Replica, reply};
use crate::body::{Body, Payload};
use crate::checksum::survey::Survey;
use crate::checksum::{Mode, Verdict, damaged};
use crate::digest::{self, Digests, Unit};
use crate::extents::Extent;
use crate::ids::ConnId;
use crate::range::{BLOCK, ByteRange, REGION, SECTOR};
use crate::reader::Reader;
use crate::time::Time;
use crate::wire::{Header, Kind, Status, flags};

/// The result of an operation, before the table is consulted.
#[derive(Debug)]
pub(super) enum Outcome<P> {
    Io(Result<Option<P>, DiskError>),
    Extents(Vec<Extent>),
    Digests(Option<Digests>, Vec<u32>),
    Confirm(Vec<u32>),
}

/// A sector that was checked against its entry.
#[derive(Clone, Copy)]
struct Checked {
    offset: u64,
    checksum: u32,
    entry: u32,
    verdict: Verdict,
}

impl<P: Payload> Replica<P> {
    /// Finishes an operation, or queues it until its table pages are loaded. Overlapping operations keep their order.
    pub(super) fn completed(&mut self, now: Time, op: u64, outcome: Outcome<P>, out: &mut Vec<Command<P>>) {
        let Some(header) = self.disk.get(&op).map(|request| request.header) else {
            return;
        };
        let range = header.range();
        if let Some(table) = self
            .checksums
            .table
            .as_mut()
            .filter(|_| header.kind != Kind::Flush)
        {
            let waiting = &mut self.checksums.waiting;
            if !table.load(&header, &self.maps, out)
                || waiting.iter().any(|(_, other, _)| other.overlaps(range))
            {
                return waiting.push_back((op, range, outcome));
            }
        }
        match outcome {
            Outcome::Io(result) if self.checksums.table.is_none() || header.kind == Kind::Flush => {
                self.disk_done(op, result, out);
            }
            Outcome::Io(result) if header.kind == Kind::Read => self.verify_read(op, header, result, out),
            Outcome::Io(result) => {
                self.record_write(now, op, &header, result.is_ok());
                self.disk_done(op, result, out);
            }
            Outcome::Extents(extents) => self.extents_found(op, self.verify_holes(range, extents), out),
            Outcome::Digests(digests, checksums) => {
                self.verify_digests(op, &header, digests, &checksums, out);
            }
            Outcome::Confirm(entries) => {
                if let Some(table) = &mut self.checksums.table {
                    table.confirm(now, (range, self.superblock.size), &entries, &self.maps);
                }
                self.respond(op, Body::None, out);
            }
        }
        self.checksums.rereads.remove(&op);
    }

    /// Finishes a request for digests, once the stored table pages for the digested data are checked too.
    pub(super) fn digested(
        &mut self,
        now: Time,
        op: u64,
        digests: Option<Digests>,
        checksums: Vec<u32>,
        out: &mut Vec<Command<P>>,
    ) {
        if let (Some(table), Some(request), Some(digests)) =
            (&mut self.checksums.table, self.disk.get(&op), &digests)
            && request.header.kind == Kind::Digest
            && !mutation!(CachedTableUnchecked)
        {
            let range = request.header.range();
            let len = range.len.min(digests.units.len() as u64 * digest::unit(range));
            table.reread(ByteRange::new(range.offset, len), &self.maps, out);
        }
        self.completed(now, op, Outcome::Digests(digests, checksums), out);
    }

    pub(super) fn resume_waiting(&mut self, now: Time, out: &mut Vec<Command<P>>) {
        for (op, _, outcome) in std::mem::take(&mut self.checksums.waiting) {
            self.completed(now, op, outcome, out);
        }
    }

    pub(super) fn confirm(
        &mut self,
        now: Time,
        conn: ConnId,
        header: Header,
        payload: &[u8],
        out: &mut Vec<Command<P>>,
    ) {
        let range = header.range();
        let is_valid = match payload.len() as u64 {
            0 => is_extents_range(range, self.superblock.size),
            length => range.valid_for(self.superblock.size) && length == range.len / SECTOR * 4,
        };
        if !is_valid {
            return reply(out, conn, &header, Status::Invalid);
        }
        let mut from = Reader(payload);
        let op = self.track(now, conn, header, None);
        self.completed(
            now,
            op,
            Outcome::Confirm(std::iter::from_fn(|| from.u32()).collect()),
            out,
        );
    }

    //= docs/dev/replication.md#K1
    fn record_write(&mut self, now: Time, op: u64, header: &Header, succeeded: bool) {
        let (Some(table), Some(request)) = (&mut self.checksums.table, self.disk.get(&op)) else {
            return;
        };
        let range = header.range();
        if !succeeded {
            // Any part of the data may have reached the disk.
            if !mutation!(FailedWriteStaysConfirmed) {
                table.unconfirm(range, &mut self.maps);
            }
            return;
        }
        //= docs/dev/replication.md#K8
        let is_damaged = header.flags & flags::DAMAGED != 0;
        let entry = |checksum| if is_damaged { damaged(checksum) } else { checksum };
        match &request.data {
            Some(data) => table.update(now, range, data.checksums().map(entry), &self.maps),
            None if mutation!(ZeroKeepsEntries) => {}
            None => table.update(now, range, std::iter::repeat(entry(0)), &self.maps),
        }
        if is_damaged {
            table.write_back_now(now);
        } else {
            self.checksums.count_repairs(range);
        }
    }

    fn is_confirmed(&self, offset: u64) -> bool {
        self.maps
            .table_maps()
            .is_some_and(|maps| !maps.unconfirmed.get(offset / REGION))
    }

    fn check(
        &self,
        op: u64,
        range: ByteRange,
        checksums: impl Iterator<Item = u32>,
    ) -> impl Iterator<Item = Checked> {
        // An engine may give up a read and write to its range at once.
        let raced = self.checksums.rereads.get(&op).map_or(&[][..], |writes| writes);
        let entries = self
            .checksums
            .table
            .iter()
            .flat_map(move |table| table.entries(range));
        range
            .units(SECTOR)
            .zip(checksums.zip(entries))
            .map(move |(sector, (checksum, entry))| {
                let offset = sector * SECTOR;
                let is_stable = !raced.iter().any(|write| write.units(SECTOR).contains(&sector));
                let is_current = self.is_confirmed(offset)
                    || (checksum != entry && self.superblock.damaged.contains(sector));
                let verdict = Verdict::of(checksum, entry, is_stable && is_current);
                Checked {
                    offset,
                    checksum,
                    entry,
                    verdict,
                }
            })
    }

    /// Repeats an operation that has found a new mismatch, because some are transient, and returns true. After the
    /// second attempt it counts the errors.
    //= docs/dev/replication.md#K4
    fn reread(&mut self, op: u64, sectors: &[Checked], out: &mut Vec<Command<P>>) -> bool {
        // A failed flush may have dropped cached writes, which is no damage on the disk (R15). The read still fails.
        if self.superblock.failed {
            return false;
        }
        let is_error = |sector: &&Checked| {
            sector.verdict == Verdict::Damaged && sector.entry != damaged(sector.checksum)
        };
        let mut errors = sectors.iter().filter(is_error).peekable();
        if errors.peek().is_none() || self.checksums.rereads.contains_key(&op) || mutation!(MismatchNotReread)
        {
            errors.for_each(|sector| self.record_error(sector.offset));
            return false;
        }
        if let Some(request) = self.take_in_flight(op) {
            let headers = self.disk.values().map(|other| &other.header);
            let writes = headers.filter(|header| matches!(header.kind, Kind::Write | Kind::Zero));
            self.checksums
                .rereads
                .insert(self.next_disk, writes.map(Header::range).collect());
            self.read(request.arrived, request.conn, request.header, out);
        }
        true
    }

    //= docs/dev/replication.md#K4
    fn verify_read(
        &mut self,
        op: u64,
        mut header: Header,
        mut result: Result<Option<P>, DiskError>,
        out: &mut Vec<Command<P>>,
    ) {
        let range = header.range();
        if let Ok(Some(data)) = &result {
            let sectors = self.check(op, range, data.checksums());
            let suspects: Vec<Checked> = sectors
                .filter(|sector| sector.verdict != Verdict::Verified)
                .collect();
            if self.reread(op, &suspects, out) {
                return;
            }
            let intact = header.flags & !flags::DAMAGED;
            match suspects.iter().map(|sector| sector.verdict).max() {
                Some(Verdict::Damaged) if header.flags != intact || mutation!(DamageReturned) => {}
                Some(Verdict::Damaged) => result = Err(DiskError::Failed),
                // The other replicas are being converted too, so asking them would only double the reads.
                Some(_) if self.superblock.checksums != Mode::On => header.flags = intact,
                Some(_) => header.flags = intact | flags::UNVERIFIED,
                None => header.flags = intact | flags::VERIFIED,
            }
        }
        if result.is_err()
            && range.len == SECTOR
            && (self.is_confirmed(range.offset) || mutation!(StaleEntryExpected))
            && let Some(entry) = self
                .checksums
                .table
                .as_ref()
                .and_then(|table| table.entries(range).next())
        {
            header.flags |= flags::VERIFIED;
            header.offset = entry.into();
        }
        if let Some(request) = self.disk.get_mut(&op) {
            request.header = header;
        }
        self.disk_done(op, result, out);
    }

    /// Ends the list at the first hole whose entries are not zero, and reports a block of data there. Its read
    /// then finds the damage.
    //= docs/dev/replication.md#K4
    fn verify_holes(&self, range: ByteRange, extents: Vec<Extent>) -> Vec<Extent> {
        let Some(table) = self
            .checksums
            .table
            .as_ref()
            .filter(|_| !mutation!(HoleNotChecked))
        else {
            return extents;
        };
        let (mut at, mut verified) = (range.offset, Vec::new());
        for extent in extents {
            let span = ByteRange::new(at, extent.length.into());
            if extent.hole
                && let Some(data) = table.first_data(span, &self.maps)
            {
                let data = data.max(at);
                verified.extend((data > at).then(|| Extent {
                    hole: true,
                    ..Extent::data(data - at)
                }));
                verified.push(Extent::data(BLOCK.min(span.end() - data)));
                break;
            }
            verified.push(extent);
            at = span.end();
        }
        verified
    }

    /// Responds to a request for digests or for a survey. The payload is empty if they are unavailable, and the
    /// engine retries later.
    fn verify_digests(
        &mut self,
        op: u64,
        header: &Header,
        digests: Option<Digests>,
        checksums: &[u32],
        out: &mut Vec<Command<P>>,
    ) {
        let Some(mut digests) = digests else {
            return self.respond(op, Body::None, out);
        };
        let range = header.range();
        let unit_of = |sector: &Checked| {
            usize::try_from((sector.offset - range.offset) / digest::unit(range)).unwrap_or(usize::MAX)
        };
        let was_read = |sector: &Checked| {
            digests
                .units
                .get(unit_of(sector))
                .is_some_and(|unit| *unit != Unit::Unreadable)
        };
        let sectors = || self.check(op, range, checksums.iter().copied());
        let damaged: Vec<Checked> = sectors()
            .filter(|sector| sector.verdict == Verdict::Damaged && was_read(sector))
            .collect();
        let payload = if header.kind == Kind::Survey {
            let next = self
                .maps
                .table_maps()
                .and_then(|maps| maps.unconfirmed.next_set(range.offset / REGION));
            let sectors =
                sectors().map(|sector| was_read(&sector).then_some((sector.verdict, sector.checksum)));
            Survey {
                read: digests.read,
                next: next.map_or(u64::MAX, |region| region * REGION),
                sectors: sectors.collect(),
            }
            .encode()
        } else {
            for sector in damaged.iter().filter(|_| !mutation!(DamageVotes)) {
                if let Some(unit) = digests.units.get_mut(unit_of(sector)) {
                    *unit = Unit::Unreadable;
                }
            }
            digest::encode(&digests)
        };
        if !self.reread(op, &damaged, out) {
            self.respond(op, Body::Bytes(payload), out);
        }
    }
}

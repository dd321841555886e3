//! One check of a snapshot replica. It compares the replica with what the reader of snapshots returns, and makes its
//! data and its table equal to that.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use stor_proto::satellite::SnapshotVerification;
use stor_replication::checksum::Verdict;
use stor_replication::metadata_format::PAGE;
use stor_replication::range::{ByteRange, REGION, SECTOR};
use stor_satellite_control::failpoint;
use stor_satellite_storage::pool::checked::Sectors;
use stor_satellite_storage::pool::data::{ReplicaData, is_zero};
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;
use stor_satellite_storage::pool::staged::Base;
use stor_satellite_storage::pool::store::ReplicaStore;

use super::evidence::Unshared;
use crate::desired::snapshots::DesiredSnapshotReplica;
use crate::job::Signals;
use crate::snapshot_reader::{Content, Gap, Others, SnapshotReader};

/// How long a repair waits for the leader to record the damage. A busy leader looks for damage only every 10 s.
const RECORD_TIMEOUT: Duration = Duration::from_secs(30);
const RECORD_POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct Checker {
    store: ReplicaStore,
    key: SnapshotReplicaKey,
    size: u64,
    /// Whether the replica should have a table, and there are others to fill it from.
    wants_table: bool,
    reader: SnapshotReader,
    signals: Arc<Signals>,
    is_damage_recorded: Arc<AtomicBool>,
    has_waited: bool,
}

impl Checker {
    pub(super) fn new(
        store: &ReplicaStore,
        key: SnapshotReplicaKey,
        wanted: &DesiredSnapshotReplica,
        others: Others,
        (signals, is_damage_recorded): (Arc<Signals>, Arc<AtomicBool>),
    ) -> Self {
        let has_others = wanted
            .repair
            .as_ref()
            .is_some_and(|spec| !spec.sources.is_empty());
        Self {
            store: store.clone(),
            key,
            size: wanted.size,
            wants_table: wanted.checksums && has_others,
            reader: SnapshotReader::new(key, None, others, true),
            signals,
            is_damage_recorded,
            has_waited: false,
        }
    }

    pub(super) fn path(&self) -> PathBuf {
        self.store.snapshot_path(self.key)
    }

    fn is_stopped(&self) -> bool {
        self.signals.is_stopped()
    }

    /// Waits once for the record of the damage: the leader reads only the latest report, and would miss a quick repair.
    /// Returns whether the check continues.
    fn await_record(&mut self) -> bool {
        let deadline = Instant::now() + RECORD_TIMEOUT;
        while !self.has_waited && !self.is_stopped() {
            if self.is_damage_recorded.load(Ordering::Relaxed) || Instant::now() >= deadline {
                self.has_waited = true;
            } else {
                thread::park_timeout(RECORD_POLL_INTERVAL);
            }
        }
        !self.is_stopped()
    }

    fn own(&mut self) -> io::Result<&mut ReplicaData> {
        match &mut self.reader.own {
            Some(own) => Ok(own),
            closed @ None => {
                let mut own = self.store.open_snapshot(self.key)?;
                if !own.is_checked() && self.wants_table {
                    // In a full pool, the comparison still finds the damage.
                    match self.store.add_table(self.key, self.size) {
                        Ok(()) => own = self.store.open_snapshot(self.key)?,
                        Err(error) => {
                            tracing::warn!(%error, "cannot give a snapshot replica a checksum table");
                        }
                    }
                }
                Ok(closed.insert(own))
            }
        }
    }

    /// Reads all data that it does not share with `base`, confirms what had no checksums, and repairs what it can. A new
    /// replica may start afterwards.
    pub(super) fn verify(&mut self, scrub: SnapshotVerification, base: Option<Base>) -> io::Result<()> {
        failpoint::point("snapshot-to-verify");
        let is_checkable = self.own()?.is_checked() || self.wants_table;
        // Known damage does not wait for the scrub to reach it.
        self.repair_in(ByteRange::new(0, self.size))?;
        let (mut at, mut has_confirmed, mut unconfirmed) = (0, false, !is_checkable);
        let mut unshared = base.and_then(|base| Unshared::open(&self.store, self.key, base));
        while is_checkable && at < self.size && !self.is_stopped() {
            let data = self.reader.skip_hole(at);
            if data >= self.size {
                break;
            }
            let (started, start) = (Instant::now(), data / REGION * REGION);
            let region = ByteRange::new(start, REGION.min(self.size - start));
            let (own, mut sectors) = (self.own()?, 0);
            let was_confirmed = own.is_confirmed(region);
            let parts = unshared
                .as_mut()
                .filter(|_| was_confirmed)
                .map(|unshared| unshared.of(own, region));
            for part in parts.and_then(Result::ok).unwrap_or_else(|| vec![region]) {
                let found = self.own()?.inspect(part)?;
                if !was_confirmed {
                    let best = self.reader.read(region)?;
                    self.note_differences(region, &found, &best);
                    let is_confirmed = best.gaps.is_empty() && self.own()?.confirm(region, &best.data)?;
                    has_confirmed |= is_confirmed;
                    unconfirmed |= !is_confirmed;
                }
                // Holes cost the disk nothing, and a thin volume shows them only as zeroes.
                sectors += found.data.chunks(PAGE).filter(|sector| !is_zero(sector)).count();
            }
            self.repair_in(region)?;
            pace(started, sectors as u64 * SECTOR, scrub.rate);
            at = region.end();
        }
        if has_confirmed {
            self.own()?.store_confirmed()?;
        }
        if !self.is_stopped() {
            self.store.findings(self.key, |found| {
                (found.verified_run, found.unconfirmed) = (scrub.run, unconfirmed);
            });
        }
        Ok(())
    }

    /// Records the damage that only the other replicas have revealed.
    fn note_differences(&self, region: ByteRange, found: &Sectors, best: &Content) {
        let sectors = found
            .data
            .chunks(PAGE)
            .zip(best.data.chunks(PAGE))
            .zip(&found.verdicts);
        for (offset, ((own, right), verdict)) in (region.offset..).step_by(PAGE).zip(sectors) {
            match best.gaps.get(&offset) {
                _ if *verdict != Verdict::Unverified => {}
                // Nothing shows that this disk is at fault.
                Some(Gap::Disputed | Gap::Lost) => self.store.note_damage(self.key, offset, true),
                None if own != right => self.store.note_damage(self.key, offset, false),
                Some(Gap::Unverified) | None => {}
            }
        }
    }

    /// Repairs all known damage, or fails.
    pub(super) fn repair(&mut self) -> io::Result<()> {
        match self.repair_in(ByteRange::new(0, self.size))? {
            None => Ok(()),
            Some(reason) => Err(io::Error::other(reason)),
        }
    }

    /// Repairs the known damage in a range. Returns why some of it remains.
    fn repair_in(&mut self, range: ByteRange) -> io::Result<Option<String>> {
        let (mut next, mut remaining, mut failure) = (range.offset / SECTOR, 0, None);
        while let Some(sector) = self
            .store
            .findings(self.key, |found| found.damaged.next_set(next))
            && sector * SECTOR < range.end()
            && self.await_record()
        {
            self.own()?;
            let best = self.reader.read(ByteRange::new(sector * SECTOR, SECTOR))?;
            if best.gaps.is_empty() && self.own()?.repair(sector * SECTOR, &best.data)? {
                tracing::debug!(path = %self.path().display(), sector, "a sector of a snapshot replica was repaired");
            } else {
                (remaining, failure) = (remaining + 1, failure.or(best.failure));
            }
            next = sector + 1;
        }
        let reason = failure.unwrap_or_else(|| "no other node has them".to_owned());
        Ok((remaining > 0).then(|| format!("{remaining} sectors stay damaged: {reason}")))
    }
}

/// Waits until reading `bytes` has taken as long as `rate` demands, or until the check is stopped.
fn pace(started: Instant, bytes: u64, rate: u64) {
    let micros = (bytes * 1_000_000).checked_div(rate).unwrap_or(0);
    thread::park_timeout(Duration::from_micros(micros).saturating_sub(started.elapsed()));
}

//! Checksums at rest: damages data throughout a run, and checks that no damage is used and no alarm is false.
//!
//! A disk keeps what was written apart from what it returns, so the other checks see the written data. They fail as
//! soon as damage reaches a client or another replica. A block is exempt from them once it has been damaged on a replica
//! with unconfirmed regions, or was lost on all replicas.
//!
//! In a *strict* world only the first storage node crashes and is damaged. Nothing is exempt there, and no read may fail.

use std::collections::BTreeSet;

use stor_replication::checksum::{ENTRIES, Mode, Verdict};
use stor_replication::metadata_format::{PAGE, PageId};
use stor_replication::range::{ByteRange, REGION};
use stor_replication::replica::{CacheBudget, ChecksumStatus, DiskError, Event, FrozenTable};

use super::disk::{BLOCK, checksum};
use super::faults::{Fault, Plan};
use super::rng::Rng;
use super::table_copy::TableCopy;
use super::world::{MS, SECOND, SIZE, SimEvent, World};

/// Marks content that no client wrote.
const GARBAGE: u64 = 1 << 60;

/// The use of checksums in a world.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Usage {
    None,
    Always,
    /// The operator turns them off and on.
    Toggled,
    Strict,
}

#[derive(Default)]
pub(crate) struct Checksums {
    turned_off: bool,
    /// The blocks that have been damaged on any replica.
    damaged: BTreeSet<u64>,
    /// A table that is being copied for a snapshot, with its node and the data of that instant.
    frozen: Option<(usize, FrozenTable, Vec<u64>)>,
    pub(crate) repaired: u64,
}

impl Plan {
    pub(crate) fn enable_checksums(&mut self, seed: u64) {
        self.checksums =
            [Usage::Always, Usage::Always, Usage::Toggled, Usage::Strict][Rng::new(!seed).index(4)];
        if self.checksums == Usage::Strict {
            self.faults = vec![Fault::EngineCrash, Fault::Stop];
            self.triggers.clear();
            (self.slow_net, self.misrouted) = (0, 0);
            (self.begin_stale, self.latency_spikes) = (false, false);
        }
    }
}

impl World {
    /// Configures the replica of a satellite that has just started.
    pub(crate) fn start_checksums(&mut self, node: usize) {
        if self.plan.checksums == Usage::None {
            return;
        }
        self.check_stored_table(node);
        // The table has three pages.
        let budget = CacheBudget::new([0, 1, 2, 64, 64, 64][self.rng.index(6)] * PAGE);
        budget.allow_log(self.rng.chance(85));
        self.nodes[node]
            .satellite
            .as_mut()
            .unwrap()
            .replica
            .set_cache_budget(budget);
        self.replica_event(node, Event::Checksums(!self.checksums.turned_off));
    }

    pub(crate) fn inject_damage(&mut self) {
        self.check_frozen_table();
        if self.faults_ended {
            return;
        }
        let next = self.rng.log_uniform(200 * MS, 8 * SECOND);
        self.after(next, SimEvent::Damage);
        let is_strict = self.plan.checksums == Usage::Strict;
        if is_strict && self.rng.chance(25) {
            let downtime = self.rng.log_uniform(20 * MS, 2 * SECOND);
            return self.kill_satellite(0, downtime);
        }
        if self.plan.checksums == Usage::Toggled && self.rng.chance(70) {
            return self.turn_checksums(self.checksums.turned_off);
        }
        let node = if is_strict {
            0
        } else {
            self.rng.index(self.plan.replicas)
        };
        let block =
            (self.plan.hot[self.rng.index(self.plan.hot.len())] + self.rng.below(24)).min(SIZE / BLOCK - 1);
        let Some((replica, disk)) = &mut self.nodes[node].store else {
            return;
        };
        let content = match self.rng.below(if is_strict { 1 } else { 4 }) {
            0 => GARBAGE | self.seq,
            1 => 0,
            2 => disk.block(block as usize ^ 1),
            _ => disk.blocks.versions(block as usize).next().unwrap(),
        };
        if content == disk.block(block as usize) {
            return;
        }
        disk.damage.insert(block, content);
        self.checksums.damaged.insert(block);
        if !is_strict {
            self.ever_bad.entry(block).or_default().insert(*replica);
            self.rewritten.remove(&block);
        }
        self.log(|| format!("DAMAGE block {block} of n{node} reads as {content}"));
        self.exempt_unchecked_damage(node);
    }

    fn turn_checksums(&mut self, on: bool) {
        self.checksums.turned_off = !on;
        for node in 0..self.nodes.len() {
            self.replica_event(node, Event::Checksums(on));
        }
    }

    pub(crate) fn checksum_status(&self, node: usize) -> Option<ChecksumStatus> {
        Some(self.nodes[node].satellite.as_ref()?.replica.checksum_status())
    }

    fn is_unchecked(&self, node: usize) -> bool {
        self.checksum_status(node)
            .is_some_and(|status| status.mode != Mode::On || status.unconfirmed_bytes > 0)
    }

    fn exempt_unchecked_damage(&mut self, node: usize) {
        if self.plan.checksums != Usage::Strict && self.is_unchecked(node) {
            self.oracle
                .exempt
                .extend(self.nodes[node].store.as_ref().unwrap().1.damage.keys());
        }
    }

    /// Checks a step of a replica whose status was `before`.
    pub(crate) fn check_checksum_step(&mut self, node: usize, before: ChecksumStatus) {
        self.exempt_unchecked_damage(node);
        let after = self.checksum_status(node).unwrap();
        self.checksums.repaired += after.repaired - before.repaired;
        let block = after.last_error_offset / BLOCK;
        if after.errors > before.errors && !self.was_damaged(block) {
            self.violate(format!(
                "n{node} reports a checksum error for block {block}, which was never damaged"
            ));
        }
    }

    pub(crate) fn was_damaged(&self, block: u64) -> bool {
        self.checksums.damaged.contains(&block) || self.oracle.exempt.contains(&block)
    }

    pub(crate) fn may_be_unreadable(&self, block: u64) -> bool {
        self.ever_bad.contains_key(&block) || self.oracle.exempt.contains(&block)
    }

    /// Records that an engine copies `range` as damaged.
    pub(crate) fn record_lost(&mut self, range: ByteRange) {
        let block = range.offset / BLOCK;
        if range.len != BLOCK || !self.may_be_unreadable(block) {
            self.violate(format!(
                "{range} is marked as damaged although a good copy exists"
            ));
        }
        self.oracle.exempt.insert(block);
    }

    /// Completes the read of table pages, given by the first and their number, or the batch of pages for `None`.
    pub(crate) fn table_io_done(&mut self, node: usize, process: u64, pages: Option<(u64, usize)>) {
        if !self.disk_responds(node, process, SimEvent::TableIoDone(node, process, pages)) {
            return;
        }
        if let Some((index, count)) = pages {
            let (_, disk) = self.nodes[node].store.as_ref().unwrap();
            let bytes = disk.read_meta(PageId::Table(index).offset(false), count * PAGE);
            return self.replica_event(node, Event::TableRead { index, bytes });
        }
        // Unlike the maps, the table is not preallocated.
        let result = self.page_write_result(node);
        let (_, disk) = self.nodes[node].store.as_mut().unwrap();
        let result = result.and(if disk.full {
            Err(DiskError::NoSpace)
        } else {
            Ok(())
        });
        for page in std::mem::take(&mut disk.table_batch) {
            if result.is_ok() || self.rng.chance(50) {
                disk.put_page(page.offset, page.page.to_vec());
            }
        }
        self.replica_event(node, Event::TableStored { result });
    }

    /// Checks that a crash at this moment would cause no false alarm.
    pub(crate) fn check_stored_table(&mut self, node: usize) {
        let (_, disk) = self.nodes[node].store.as_ref().unwrap();
        if let Some(frozen) = disk.table_after_restart()
            && let Some(block) = self.wrong_entry(&disk.copy_of_table(frozen), disk.blocks.all())
        {
            self.violate(format!(
                "n{node}: the stored checksum of block {block} is stale in a confirmed region"
            ));
        }
    }

    pub(crate) fn freeze_table(&mut self, node: usize) {
        if self.checksums.frozen.is_none() && !self.faults_ended {
            let host = &mut self.nodes[node];
            let frozen = host.satellite.as_mut().unwrap().replica.freeze_table();
            self.checksums.frozen =
                frozen.map(|frozen| (node, frozen, host.store.as_ref().unwrap().1.blocks.all().to_vec()));
        }
    }

    /// Copies the frozen table, which must still describe the data of its instant.
    fn check_frozen_table(&mut self) {
        let Some((node, frozen, data)) = self.checksums.frozen.take() else {
            return;
        };
        if frozen.is_intact() && !self.is_failed(node) {
            let copy = self.nodes[node].store.as_ref().unwrap().1.copy_of_table(frozen);
            if let Some(block) = self.wrong_entry(&copy, &data) {
                self.violate(format!(
                    "n{node}: the table of a snapshot is wrong for block {block}"
                ));
            }
        } else {
            drop(frozen);
        }
        self.replica_event(node, Event::Tick);
    }

    /// Returns a block of `data` that `table` calls damaged.
    fn wrong_entry(&self, table: &TableCopy, data: &[u64]) -> Option<u64> {
        (0..).zip(data.chunks(ENTRIES)).find_map(|(index, data)| {
            let entries = table.entries(index)?;
            let blocks = (index * ENTRIES as u64..).zip(data.iter().zip(entries));
            let differing = blocks.filter(|(_, (content, entry))| {
                Verdict::of(checksum(**content), *entry, true) == Verdict::Damaged
            });
            differing.map(|(block, _)| block).find(|block| {
                let region = block * BLOCK / REGION;
                !table.maps.unconfirmed.get(region) && !self.oracle.exempt.contains(block)
            })
        })
    }

    /// Checks that a scrub repairs all damage for which a good copy exists, and that all regions get confirmed.
    pub(crate) fn scrub_and_confirm(&mut self) -> bool {
        self.turn_checksums(true);
        if !self.scrubs.is_enabled() {
            self.after(0, SimEvent::Scrub);
        }
        let members: Vec<usize> = self.row.in_sync().filter_map(|id| self.node_of(id)).collect();
        let damage = |world: &Self, node: usize| -> BTreeSet<u64> {
            world.nodes[node]
                .store
                .as_ref()
                .unwrap()
                .1
                .damage
                .keys()
                .copied()
                .collect()
        };
        // The scrub accepts the content of these.
        let lost = members
            .iter()
            .map(|node| damage(self, *node))
            .reduce(|a, b| &a & &b);
        self.oracle.exempt.extend(lost.unwrap_or_default());
        if !self.scrub_with_preferred_replica() {
            return false;
        }
        if !super::run_until(self, 60 * SECOND, |world| {
            !members.iter().any(|node| world.is_unchecked(*node))
        }) {
            self.violate("regions stay unconfirmed after a scrub".into());
        }
        for node in members {
            if let Some(block) = (&damage(self, node) - &self.oracle.exempt).first() {
                self.violate(format!("block {block} of n{node} is still damaged after a scrub"));
            }
        }
        self.violation.is_none()
    }
}

//! Simulated snapshot rebuilds (S6) for in-sync replicas that lack a snapshot. They advance step by step
//! during crashes, partitions, full disks and disk replacements. `snapshots.rs` checks the result like any
//! other snapshot replica.
//!
//! This module has its own random number generator, so that a seed gives the same world with and without
//! rebuilds.

use std::collections::BTreeMap;

use stor_replication::ids::{ReplicaId, SnapshotId};
use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::{Digest, SnapshotRebuild, Source, Target, UNIT};
use stor_replication::volume_row::SyncState;

use super::blocks::Blocks;
use super::disk::{BLOCK, RebuildTarget};
use super::rng::Rng;
use super::world::{SIZE, World};

/// Bytes compared in one rebuild step.
const STEP_BYTES: u64 = 512 << 10;

/// The rebuilds in progress, keyed by target replica and snapshot.
#[derive(Default)]
pub(crate) struct Rebuilds {
    rng: Option<Rng>,
    in_progress: BTreeMap<(ReplicaId, SnapshotId), (u64, SnapshotRebuild)>,
}

impl Rebuilds {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            rng: Some(Rng::new(seed ^ 0x5eed_0c09)),
            in_progress: BTreeMap::new(),
        }
    }
}

fn units(range: ByteRange) -> std::ops::Range<usize> {
    let at = range.units(BLOCK);
    usize::try_from(at.start).unwrap()..usize::try_from(at.end).unwrap()
}

fn digests(range: ByteRange, block: impl Fn(usize) -> u64) -> Vec<Digest> {
    let of = |unit: u64| {
        let mut mixed = [0_u64; 4];
        let mut zero = true;
        for index in units(ByteRange::new(unit * UNIT, UNIT.min(range.end() - unit * UNIT))) {
            let content = block(index);
            zero &= content == 0;
            for (lane, sum) in (1..).zip(&mut mixed) {
                *sum = Rng::new(sum.wrapping_add(content).wrapping_mul(lane)).next();
            }
        }
        let mut bytes = [0; 32];
        for (to, from) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(mixed) {
            to.copy_from_slice(&from.to_le_bytes());
        }
        if zero { Digest::Zero } else { Digest::Hash(bytes) }
    };
    range.units(UNIT).map(of).collect()
}

fn skip_hole(blocks: &[u64], offset: u64) -> u64 {
    let rest = &blocks[usize::try_from(offset / BLOCK).unwrap()..];
    offset + rest.iter().take_while(|block| **block == 0).count() as u64 * BLOCK
}

/// The source of a rebuild: the snapshot replica of another node.
struct SimSource(Vec<u64>);

impl Source for SimSource {
    type Data = Vec<u64>;
    type Error = ();

    fn digests(&mut self, range: ByteRange) -> Result<Vec<Digest>, ()> {
        Ok(digests(range, |block| self.0[block]))
    }

    fn skip_hole(&mut self, offset: u64) -> Result<u64, ()> {
        Ok(skip_hole(&self.0, offset))
    }

    fn read(&mut self, range: ByteRange) -> Result<Vec<u64>, ()> {
        Ok(self.0[units(range)].to_vec())
    }
}

/// The target of a rebuild, with the faults of the current step.
struct SimTarget<'a> {
    state: &'a mut RebuildTarget,
    /// The volume's blocks, from which a new target is cloned.
    shared: &'a Blocks,
    published: bool,
    full: bool,
    /// The next flush fails.
    fail_flush: bool,
}

impl Target<Vec<u64>> for SimTarget<'_> {
    type Error = ();

    fn digests(&mut self, range: ByteRange) -> Result<Vec<Digest>, ()> {
        Ok(digests(range, |block| self.state.blocks.all()[block]))
    }

    fn skip_hole(&mut self, offset: u64) -> Result<u64, ()> {
        Ok(skip_hole(self.state.blocks.all(), offset))
    }

    fn write(&mut self, range: ByteRange, data: Vec<u64>) -> Result<(), ()> {
        for (block, content) in units(range).zip(data) {
            self.state.blocks.put(block, content, 0);
        }
        // On a full disk, the write is applied but still reports an error.
        if self.full { Err(()) } else { Ok(()) }
    }

    fn free(&mut self, range: ByteRange) -> Result<(), ()> {
        for block in units(range) {
            self.state.blocks.put(block, 0, 0);
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), ()> {
        self.state.flush_failed |= self.fail_flush;
        if self.fail_flush {
            return Err(());
        }
        if !self.state.flush_failed {
            self.state.blocks.flush_all();
        }
        Ok(())
    }

    fn discard(&mut self) -> Result<(), ()> {
        self.state.blocks = self.shared.durable_copy();
        self.state.flush_failed = false;
        Ok(())
    }

    fn publish(&mut self) -> Result<(), ()> {
        self.published = true;
        Ok(())
    }
}

impl World {
    /// Returns the node of `replica` if its satellite is running and not paused.
    fn responsive_node(&self, replica: ReplicaId) -> Option<usize> {
        let node = self.node_of(replica)?;
        let satellite = self.nodes[node].satellite.as_ref()?;
        (self.nodes[node].up && !satellite.paused).then_some(node)
    }

    /// Advances a random subset of the rebuilds by one step.
    pub(crate) fn poll_rebuilds(&mut self) {
        let Some(mut rng) = self.snapshots.rebuilds.rng.take() else {
            return;
        };
        for (replica, snapshot) in self.pending_rebuilds() {
            if rng.chance(50) {
                self.step_rebuild(replica, snapshot, &mut rng);
            }
        }
        self.snapshots.rebuilds.rng = Some(rng);
    }

    /// Returns each in-sync replica that lacks a ready snapshot, with the oldest snapshot that it lacks.
    fn pending_rebuilds(&self) -> Vec<(ReplicaId, SnapshotId)> {
        let mut due = Vec::new();
        for (replica, member) in &self.row.replicas {
            let ready = self.snapshots.ready.iter();
            let mut missing = ready.filter(|(_, ready)| !ready.replicas.contains(replica));
            if member.state == SyncState::InSync
                && let Some((snapshot, _)) = missing.next()
            {
                due.push((*replica, *snapshot));
            }
        }
        due
    }

    fn step_rebuild(&mut self, replica: ReplicaId, snapshot: SnapshotId, rng: &mut Rng) {
        let Some(node) = self.responsive_node(replica) else {
            return;
        };
        let mut members = self.snapshots.ready[&snapshot].replicas.clone();
        members.retain(|member| self.is_snapshot_trusted(snapshot, *member));
        let sources = members.iter().filter_map(|member| {
            let from = self.responsive_node(*member)?;
            let copy = self.nodes[from].store.as_ref()?.1.snapshot(snapshot)?;
            (!self.partitioned[node][from] && !self.partitioned[from][node]).then_some(copy)
        });
        let sources: Vec<&[u64]> = sources.collect();
        if sources.is_empty() {
            return;
        }
        let mut source = SimSource(sources[rng.index(sources.len())].to_vec());
        let boot = self.nodes[node].boot;
        let process = self.nodes[node]
            .satellite
            .as_ref()
            .map_or(0, |satellite| satellite.process);
        let key = (replica, snapshot);
        let previous = self.snapshots.rebuilds.in_progress.remove(&key);
        // If the satellite has restarted, start a new rebuild on top of the existing target data.
        let mut rebuild = match previous {
            Some((owner_process, rebuild)) if owner_process == process => rebuild,
            _ => SnapshotRebuild::new(SIZE, STEP_BYTES),
        };
        let disk = &mut self.nodes[node].store.as_mut().unwrap().1;
        if disk.failed_since.is_some() || disk.hangs_until > self.now {
            self.snapshots
                .rebuilds
                .in_progress
                .insert(key, (process, rebuild));
            return;
        }
        let full = disk.full;
        let (shared, copy) = disk.rebuild_target(snapshot, boot);
        if copy.boot != boot {
            // The machine has rebooted, so each unflushed block may have any of its versions.
            copy.blocks.lose_cache(|versions| rng.index(versions));
            (copy.boot, copy.flush_failed) = (boot, false);
            rebuild = SnapshotRebuild::new(SIZE, STEP_BYTES);
        }
        let mut target = SimTarget {
            state: copy,
            shared,
            published: false,
            full,
            fail_flush: rng.chance(10),
        };
        let stepped = rebuild.step(&mut source, &mut target);
        if target.published {
            disk.publish_rebuild(snapshot);
            self.snapshots.rebuilt += 1;
            self.log(|| format!("snapshot {snapshot}: rebuilt on replica {replica}"));
            let ready = self.snapshots.ready.get_mut(&snapshot).unwrap();
            ready.replicas.push(replica);
            self.check_snapshot(snapshot);
        } else {
            self.log(|| {
                format!(
                    "snapshot {snapshot} at replica {replica}: {} {stepped:?}",
                    rebuild.compared()
                )
            });
            self.snapshots
                .rebuilds
                .in_progress
                .insert(key, (process, rebuild));
        }
    }

    /// Checks that every rebuild with an available source finishes after the faults have ended.
    pub(crate) fn check_rebuilds_finish(&mut self) {
        if self.plan.snapshots == 0 {
            return;
        }
        // Each round advances one rebuild by one step on each replica that lacks a snapshot.
        for _ in 0..50_000 {
            let all = self.pending_rebuilds();
            let has_source = |world: &Self, snapshot: SnapshotId| {
                let members = &world.snapshots.ready[&snapshot].replicas;
                members.iter().any(|member| {
                    world.responsive_node(*member).is_some() && world.is_snapshot_trusted(snapshot, *member)
                })
            };
            let due: Vec<_> = all
                .into_iter()
                // One machine may be offline permanently.
                .filter(|(replica, snapshot)| self.responsive_node(*replica).is_some() && has_source(self, *snapshot))
                .collect();
            if due.is_empty() || self.violation.is_some() {
                return;
            }
            let Some(mut rng) = self.snapshots.rebuilds.rng.take() else {
                return;
            };
            for (replica, snapshot) in due {
                self.step_rebuild(replica, snapshot, &mut rng);
            }
            self.snapshots.rebuilds.rng = Some(rng);
        }
        let due = self.pending_rebuilds();
        self.violate(format!("snapshot rebuilds do not finish: {due:?}"));
    }
}

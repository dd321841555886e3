//= docs/dev/replication.md#S6
//! Snapshot rebuild: the target ends up identical to the source regardless of its previous content, and is
//! published only once it is durable.

use std::collections::BTreeSet;

use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::{Digest, RebuildError, SnapshotRebuild, Source, Target, UNIT};

const SIZE: u64 = 10 * UNIT + 4096;

/// A mock snapshot replica that stores one number per block.
#[derive(Clone, Default)]
struct MockSnapshot {
    blocks: Vec<u8>,
    /// The operations that have succeeded, in order.
    operations: Vec<&'static str>,
    written: Vec<u8>,
    failing: Option<&'static str>,
    /// The content on disk, which survives a power loss.
    durable: Vec<u8>,
    /// Blocks whose writes were lost by a failed flush. They still read back as written, but no later flush
    /// persists them.
    lost: BTreeSet<usize>,
    /// Number of discard calls that will fail.
    discard_failures: u32,
    reports_holes: bool,
}

fn mock(blocks: [u8; 11]) -> MockSnapshot {
    MockSnapshot {
        blocks: blocks.to_vec(),
        durable: blocks.to_vec(),
        ..MockSnapshot::default()
    }
}

impl MockSnapshot {
    fn at(range: ByteRange) -> std::ops::Range<usize> {
        let units = range.units(UNIT);
        usize::try_from(units.start).unwrap()..usize::try_from(units.end).unwrap()
    }

    fn record(&mut self, operation: &'static str) -> Result<(), &'static str> {
        if self.failing == Some(operation) {
            self.failing = None;
            return Err(operation);
        }
        self.operations.push(operation);
        Ok(())
    }

    fn hole_end(&self, offset: u64) -> u64 {
        let rest = &self.blocks[usize::try_from(offset / UNIT).unwrap()..];
        let hole = rest.iter().take_while(|block| **block == 0 && self.reports_holes);
        offset + hole.count() as u64 * UNIT
    }

    fn block_digests(&self, range: ByteRange) -> Vec<Digest> {
        let of = |block: &u8| match *block {
            0 => Digest::Zero,
            number => Digest::Hash([number; 32]),
        };
        self.blocks[Self::at(range)].iter().map(of).collect()
    }
}

impl Source for MockSnapshot {
    type Data = Vec<u8>;
    type Error = &'static str;

    fn digests(&mut self, range: ByteRange) -> Result<Vec<Digest>, &'static str> {
        self.record("digests")?;
        Ok(self.block_digests(range))
    }

    fn skip_hole(&mut self, offset: u64) -> Result<u64, &'static str> {
        Ok(self.hole_end(offset))
    }

    fn read(&mut self, range: ByteRange) -> Result<Vec<u8>, &'static str> {
        self.record("read")?;
        assert!(range.end() <= SIZE);
        Ok(self.blocks[Self::at(range)].to_vec())
    }
}

impl Target<Vec<u8>> for MockSnapshot {
    type Error = &'static str;

    fn digests(&mut self, range: ByteRange) -> Result<Vec<Digest>, &'static str> {
        Ok(self.block_digests(range))
    }

    fn skip_hole(&mut self, offset: u64) -> Result<u64, &'static str> {
        Ok(self.hole_end(offset))
    }

    fn write(&mut self, range: ByteRange, data: Vec<u8>) -> Result<(), &'static str> {
        self.record("write")?;
        self.written.extend(&data);
        self.blocks[Self::at(range)].copy_from_slice(&data);
        self.lost.retain(|block| !Self::at(range).contains(block));
        Ok(())
    }

    fn free(&mut self, range: ByteRange) -> Result<(), &'static str> {
        self.record("free")?;
        self.blocks[Self::at(range)].fill(0);
        self.lost.retain(|block| !Self::at(range).contains(block));
        Ok(())
    }

    fn flush(&mut self) -> Result<(), &'static str> {
        let unflushed = |block: &usize| self.blocks[*block] != self.durable[*block];
        if self.failing == Some("flush") {
            self.lost = (0..self.blocks.len()).filter(unflushed).collect();
        }
        self.record("flush")?;
        for block in (0..self.blocks.len()).filter(|block| !self.lost.contains(block)) {
            self.durable[block] = self.blocks[block];
        }
        Ok(())
    }

    fn discard(&mut self) -> Result<(), &'static str> {
        if self.discard_failures > 0 {
            self.discard_failures -= 1;
            return Err("discard");
        }
        self.record("discard")?;
        self.blocks.fill(0);
        self.durable.fill(0);
        self.lost.clear();
        Ok(())
    }

    fn publish(&mut self) -> Result<(), &'static str> {
        self.record("name")
    }
}

fn run_rebuild(source: &mut MockSnapshot, target: &mut MockSnapshot) -> (SnapshotRebuild, u32) {
    let (mut rebuild, mut failed) = (SnapshotRebuild::new(SIZE, 3 * UNIT), 0);
    while !rebuild.is_done() {
        failed += u32::from(rebuild.step(source, target).is_err());
        assert!(failed < 10);
    }
    (rebuild, failed)
}

const SOURCE_BLOCKS: [u8; 11] = [1, 0, 3, 4, 0, 0, 7, 8, 9, 0, 11];

#[test]
fn target_matches_source_regardless_of_previous_content() {
    for before in [
        [0; 11],
        [5; 11],
        SOURCE_BLOCKS,
        [1, 2, 3, 0, 0, 6, 7, 9, 9, 9, 12],
    ] {
        let (mut source, mut target) = (mock(SOURCE_BLOCKS), mock(before));
        let (rebuild, failed) = run_rebuild(&mut source, &mut target);
        assert_eq!((&target.blocks, failed), (&source.blocks, 0));
        let differed = before.iter().zip(&SOURCE_BLOCKS).filter(|(a, b)| a != b).count() as u64;
        let last = u64::from(before[10] != SOURCE_BLOCKS[10]) * (UNIT - 4096);
        assert_eq!(
            rebuild.copied(),
            differed * UNIT - last,
            "only differing blocks may be copied"
        );
        assert_eq!(rebuild.compared(), SIZE);
    }
}

#[test]
fn matching_and_zero_blocks_are_not_transferred() {
    let (mut source, mut target) = (mock(SOURCE_BLOCKS), mock([1, 2, 3, 0, 0, 6, 7, 9, 9, 9, 12]));
    run_rebuild(&mut source, &mut target);
    assert_eq!(target.written, [4, 8, 11]);
}

#[test]
fn target_is_published_only_after_its_flush() {
    let (mut source, mut target) = (mock(SOURCE_BLOCKS), mock([0; 11]));
    run_rebuild(&mut source, &mut target);
    let last_two: Vec<_> = target.operations.iter().rev().take(2).collect();
    assert_eq!(last_two, [&"name", &"flush"]);
    assert_eq!(
        target
            .operations
            .iter()
            .filter(|operation| **operation == "name")
            .count(),
        1
    );
    assert_eq!(target.durable, SOURCE_BLOCKS);
}

#[test]
fn failed_flush_restarts_with_an_empty_target() {
    for before in [[0; 11], [5; 11], SOURCE_BLOCKS] {
        let (mut source, mut target) = (mock(SOURCE_BLOCKS), mock(before));
        target.failing = Some("flush");
        let (_, failed) = run_rebuild(&mut source, &mut target);
        assert_eq!((&target.blocks, failed), (&source.blocks, 1));
        assert_eq!(
            target.durable, SOURCE_BLOCKS,
            "the published target must survive a power loss"
        );
    }
}

#[test]
fn failed_discard_is_retried_before_the_rebuild_continues() {
    let (mut source, mut target) = (mock(SOURCE_BLOCKS), mock([0; 11]));
    let mut rebuild = SnapshotRebuild::new(SIZE, SIZE);
    while rebuild.compared() < SIZE {
        rebuild.step(&mut source, &mut target).unwrap();
    }
    target.failing = Some("flush");
    target.discard_failures = 2;
    for _ in 0..2 {
        assert_eq!(
            rebuild.step(&mut source, &mut target),
            Err(RebuildError::Target("discard"))
        );
        assert_eq!(rebuild.compared(), 0);
    }
    while !rebuild.is_done() {
        rebuild.step(&mut source, &mut target).unwrap();
    }
    assert_eq!(target.durable, SOURCE_BLOCKS);
}

#[test]
fn failed_step_is_retried() {
    for failing in ["write", "free", "name"] {
        let (mut source, mut target) = (mock(SOURCE_BLOCKS), mock([5; 11]));
        target.failing = Some(failing);
        let (_, failed) = run_rebuild(&mut source, &mut target);
        assert_eq!((&target.blocks, failed), (&source.blocks, 1), "{failing}");
    }
    for failing in ["digests", "read"] {
        let (mut source, mut target) = (mock(SOURCE_BLOCKS), mock([5; 11]));
        source.failing = Some(failing);
        let (_, failed) = run_rebuild(&mut source, &mut target);
        assert_eq!((&target.blocks, failed), (&source.blocks, 1), "{failing}");
    }
}

#[test]
fn too_few_digests_are_an_error() {
    struct Short(MockSnapshot);
    impl Source for Short {
        type Data = Vec<u8>;
        type Error = &'static str;
        fn digests(&mut self, range: ByteRange) -> Result<Vec<Digest>, &'static str> {
            let mut all = self.0.block_digests(range);
            all.pop();
            Ok(all)
        }
        fn read(&mut self, range: ByteRange) -> Result<Vec<u8>, &'static str> {
            self.0.read(range)
        }
    }
    let mut rebuild = SnapshotRebuild::new(SIZE, 3 * UNIT);
    let result = rebuild.step(&mut Short(mock(SOURCE_BLOCKS)), &mut mock([0; 11]));
    assert_eq!(result, Err(RebuildError::Digests { found: 2, blocks: 3 }));
    assert_eq!(rebuild.compared(), 0);
}

#[test]
fn only_holes_of_both_sides_are_skipped() {
    let expected = [0, 0, 0, 0, 0, 0, 0, 0, 0, 5, 0];
    for (old, comparisons) in [([0; 11], 2), ([0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0], 3)] {
        let (mut source, mut target) = (mock(expected), mock(old));
        (source.reports_holes, target.reports_holes) = (true, true);
        run_rebuild(&mut source, &mut target);
        assert_eq!(target.durable, expected);
        let digests = source
            .operations
            .iter()
            .filter(|operation| **operation == "digests");
        assert_eq!(digests.count(), comparisons);
    }
}

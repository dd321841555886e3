//! Snapshot rebuild: re-creates a snapshot replica from another one. This is needed for a replica that was
//! offline when the snapshot was created, or that was added later (S6).
//!
//! ```text
//! Comparing, range by range ---------> Durable -----> Published
//!    ^      all equal and flushed
//!    |                  |
//!    +-- FlushFailed <--+ the target is discarded
//! ```
//!
//! The content of a snapshot never changes, so a rebuild needs no ordering, epoch or engine. The target may
//! already hold data, from an interrupted attempt or shared with other data of the volume to save space. That
//! data is never trusted and is compared like the rest. A failed flush is the exception: lost data may still
//! read back correctly, and the next flush reports no error. The rebuild then restarts with an empty target.
//!
//! After a range of zeroes, the rebuild skips what is a hole on both sides, so its cost follows the data. A driver that
//! knows what has changed since the target's base can also copy that itself, and [skip](SnapshotRebuild::skip_to) the rest.
//!
//! This module does no I/O. It accesses the two snapshot replicas through [`Source`] and [`Target`].

use std::fmt;

use thiserror::Error;

use crate::range::ByteRange;
use crate::wire::DIGEST;

/// The unit of comparison and copying, in bytes. Equal to the block size of out-of-sync maps.
pub const UNIT: u64 = 64 << 10;

/// The digest of one block.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Digest {
    /// The block is all zeroes or a hole.
    Zero,
    /// The cryptographic hash of any other content.
    Hash([u8; DIGEST]),
}

/// The complete snapshot replica that a rebuild reads from.
pub trait Source {
    /// A buffer of snapshot data.
    type Data;
    /// The error type of reads.
    type Error: fmt::Debug;
    /// Returns one digest per [`UNIT`] of the range. The last unit may be shorter.
    fn digests(&mut self, range: ByteRange) -> Result<Vec<Digest>, Self::Error>;
    /// Returns an offset up to which everything from `offset` on reads as zeroes: at best the end of the
    /// hole.
    fn skip_hole(&mut self, offset: u64) -> Result<u64, Self::Error> {
        Ok(offset)
    }
    /// Reads a range.
    fn read(&mut self, range: ByteRange) -> Result<Self::Data, Self::Error>;
}

/// The snapshot replica that is being rebuilt.
pub trait Target<D> {
    /// The error type of all operations on the target.
    type Error: fmt::Debug;
    /// Returns one digest per [`UNIT`] of the range. The last unit may be shorter.
    fn digests(&mut self, range: ByteRange) -> Result<Vec<Digest>, Self::Error>;
    /// See [`Source::skip_hole`].
    fn skip_hole(&mut self, offset: u64) -> Result<u64, Self::Error> {
        Ok(offset)
    }
    /// Writes a range.
    fn write(&mut self, range: ByteRange, data: D) -> Result<(), Self::Error>;
    /// Makes the range read as zeroes, and deallocates it if possible.
    fn free(&mut self, range: ByteRange) -> Result<(), Self::Error>;
    /// Makes all writes durable, and durably truncates the target to the size of the snapshot.
    fn flush(&mut self) -> Result<(), Self::Error>;
    /// Replaces the target with an empty one after a failed flush. Until this has succeeded, no rebuild may
    /// read or publish the old data.
    fn discard(&mut self) -> Result<(), Self::Error>;
    /// Gives the target its final name, which makes it a valid snapshot replica. Durable on return.
    fn publish(&mut self) -> Result<(), Self::Error>;
}

/// The reason why a rebuild step failed. The step can be retried.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum RebuildError<S, T> {
    /// The source failed.
    #[error("cannot read the source snapshot replica: {0}")]
    Source(S),
    /// The target failed.
    #[error("cannot write the new snapshot replica: {0}")]
    Target(T),
    /// The number of digests does not match the number of blocks.
    #[error("received {found} digests for {blocks} blocks")]
    Digests {
        /// Number of digests received.
        found: usize,
        /// Number of blocks requested.
        blocks: u64,
    },
}

/// Returns whether a snapshot replica may be deleted from a pool that its volume replica has left. `staying`
/// has one entry per remaining replica, which is true if that replica has its own snapshot replica.
//= docs/dev/replication.md#S7
pub fn all_replicas_have_snapshot(staying: impl IntoIterator<Item = bool>) -> bool {
    let mut staying = staying.into_iter().peekable();
    mutation!(LastSnapshotReplicaRemoved) || (staying.peek().is_some() && staying.all(|holds| holds))
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Comparing {
        at: u64,
    },
    /// A flush failed, so data that compares equal may not be on disk.
    FlushFailed,
    Durable,
    Published,
}

/// The state machine of one snapshot rebuild.
#[derive(Debug)]
pub struct SnapshotRebuild {
    size: u64,
    range: u64,
    stage: Stage,
    copied: u64,
}

/// The action to take for a run of blocks.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum BlockAction {
    Equal,
    Copy,
    Free,
}

impl SnapshotRebuild {
    /// Creates a rebuild for a snapshot of `size` bytes that compares `range` bytes per step.
    pub fn new(size: u64, range: u64) -> Self {
        Self {
            size,
            range: range.max(UNIT) / UNIT * UNIT,
            stage: Stage::Comparing { at: 0 },
            copied: 0,
        }
    }

    /// Returns the number of bytes that are known to match the source.
    pub fn compared(&self) -> u64 {
        match self.stage {
            Stage::Comparing { at } => at,
            Stage::FlushFailed => 0,
            Stage::Durable | Stage::Published => self.size,
        }
    }

    /// Returns the number of bytes that differed and were written or zeroed.
    pub fn copied(&self) -> u64 {
        self.copied
    }

    /// Returns whether the new snapshot replica is complete and published.
    pub fn is_done(&self) -> bool {
        self.stage == Stage::Published
    }

    /// Records that the target matches the source up to `end`, a multiple of [`UNIT`] or the size.
    pub fn skip_to(&mut self, end: u64, copied: u64) {
        if let Stage::Comparing { at } = &mut self.stage {
            *at = end.clamp(*at, self.size);
            self.copied += copied;
        }
    }

    /// Performs the next step. After an error, the next call repeats the step. After a failed flush, it
    /// restarts the whole rebuild.
    //= docs/dev/replication.md#S6
    pub fn step<S, T>(
        &mut self,
        source: &mut S,
        target: &mut T,
    ) -> Result<(), RebuildError<S::Error, T::Error>>
    where
        S: Source,
        T: Target<S::Data>,
    {
        match self.stage {
            Stage::Comparing { at } if at < self.size => {
                let range = ByteRange::new(at, self.range.min(self.size - at));
                let mut at = range.end();
                if self.compare(range, source, target)? && at < self.size {
                    let on_source = source.skip_hole(at).map_err(RebuildError::Source)?;
                    let on_target = target.skip_hole(at).map_err(RebuildError::Target)?;
                    at = (on_source.min(on_target) / UNIT * UNIT).clamp(at, self.size);
                }
                self.stage = Stage::Comparing { at };
            }
            Stage::Comparing { .. } => {
                if !mutation!(RebuildUnflushed)
                    && let Err(error) = target.flush()
                {
                    if !mutation!(RebuildFlushRetried) {
                        self.stage = Stage::FlushFailed;
                        self.restart(target)?;
                    }
                    return Err(RebuildError::Target(error));
                }
                self.stage = Stage::Durable;
            }
            Stage::FlushFailed => self.restart(target)?,
            Stage::Durable => {
                target.publish().map_err(RebuildError::Target)?;
                self.stage = Stage::Published;
            }
            Stage::Published => {}
        }
        Ok(())
    }

    fn restart<D, S, T: Target<D>>(&mut self, target: &mut T) -> Result<(), RebuildError<S, T::Error>> {
        target.discard().map_err(RebuildError::Target)?;
        self.stage = Stage::Comparing { at: 0 };
        Ok(())
    }

    /// Makes a range of the target match the source. Returns whether the range ends with zeroes.
    fn compare<S, T>(
        &mut self,
        range: ByteRange,
        source: &mut S,
        target: &mut T,
    ) -> Result<bool, RebuildError<S::Error, T::Error>>
    where
        S: Source,
        T: Target<S::Data>,
    {
        let blocks = range.len.div_ceil(UNIT);
        let expected = source.digests(range).map_err(RebuildError::Source)?;
        let actual = target.digests(range).map_err(RebuildError::Target)?;
        for found in [expected.len(), actual.len()] {
            if found as u64 != blocks {
                return Err(RebuildError::Digests { found, blocks });
            }
        }
        let actions = expected
            .iter()
            .zip(&actual)
            .map(|(expected, actual)| block_action(*expected, *actual));
        let mut run: Option<(BlockAction, ByteRange)> = None;
        let mut at = range.offset;
        for action in actions.map(Some).chain([None]) {
            let next = (at + UNIT).min(range.end());
            match (&mut run, action) {
                (Some((same, run)), Some(action)) if *same == action => run.len = next - run.offset,
                (ended, action) => {
                    let next_run = action.map(|action| (action, ByteRange::new(at, next - at)));
                    if let Some((action, run)) = std::mem::replace(ended, next_run) {
                        self.apply(action, run, source, target)?;
                    }
                }
            }
            at = next;
        }
        Ok(expected.last() == Some(&Digest::Zero))
    }

    fn apply<S, T>(
        &mut self,
        action: BlockAction,
        run: ByteRange,
        source: &mut S,
        target: &mut T,
    ) -> Result<(), RebuildError<S::Error, T::Error>>
    where
        S: Source,
        T: Target<S::Data>,
    {
        match action {
            BlockAction::Equal => return Ok(()),
            BlockAction::Copy => {
                let data = source.read(run).map_err(RebuildError::Source)?;
                target.write(run, data).map_err(RebuildError::Target)?;
            }
            BlockAction::Free => target.free(run).map_err(RebuildError::Target)?,
        }
        self.copied += run.len;
        Ok(())
    }
}

fn block_action(expected: Digest, actual: Digest) -> BlockAction {
    let assumed_equal = (mutation!(RebuildUnverified) && actual != Digest::Zero)
        || (mutation!(RebuildHoles) && expected == Digest::Zero);
    if expected == actual || assumed_equal {
        BlockAction::Equal
    } else if expected == Digest::Zero {
        BlockAction::Free
    } else {
        BlockAction::Copy
    }
}

//! Recorded history of the operations on a volume's blocks and their results.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Write as _;
use std::path::Path;

use anyhow::{Context as _, bail};

use super::check::{Violation, ZEROED, check};

/// The type of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The operation writes its value.
    Write,
    /// The operation read its value.
    Read,
}

/// One operation on one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// Whether it is a read or a write.
    pub kind: Kind,
    /// The value written or read.
    pub value: u64,
    /// Time just before the request was sent, in nanoseconds since the workload started. Never 0.
    pub begun: u64,
    /// Time just after the response arrived; `None` if there was no response, or a failure left the outcome
    /// unknown.
    pub ended: Option<u64>,
    /// For a write through an attachment that another node took over: the time of the new engine's first
    /// response. The write takes effect by then or never; see [`super::check()`].
    pub fenced_at: Option<u64>,
    /// The client that sent the request.
    pub client: u16,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = |nanoseconds: u64| {
            format!(
                "{}.{:06}",
                nanoseconds / 1_000_000_000,
                nanoseconds / 1000 % 1_000_000
            )
        };
        let kind = match self.kind {
            Kind::Write => "writes",
            Kind::Read => "reads",
        };
        let ended = self.ended.map_or("no response".to_owned(), time);
        write!(
            f,
            "{:>12} to {ended:>14}  client {:>3} {kind} {}",
            time(self.begun),
            self.client,
            Stamp(self.value)
        )?;
        match self.fenced_at {
            Some(fenced_at) => write!(f, "; a newer engine first responded at {}", time(fenced_at)),
            None => Ok(()),
        }
    }
}

/// A value that identifies one write: volume, client and the client's sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp(pub u64);

impl Stamp {
    /// Creates the stamp of a write. Sequence numbers start at 1.
    pub fn new(volume: u16, client: u16, sequence: u32) -> Self {
        Self(u64::from(volume) << 48 | u64::from(client) << 32 | u64::from(sequence))
    }

    /// The volume it was written to.
    pub fn volume(self) -> u64 {
        self.0 >> 48
    }
}

impl fmt::Display for Stamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            0 => write!(f, "zeroes"),
            ZEROED => write!(f, "zeroes (explicitly zeroed)"),
            value => write!(
                f,
                "write {} of client {} to volume {}",
                value & 0xffff_ffff,
                value >> 32 & 0xffff,
                value >> 48
            ),
        }
    }
}

/// The history of all operations on a volume, by block.
#[derive(Debug, Default)]
pub struct Record {
    blocks: BTreeMap<u64, Vec<Operation>>,
}

impl Record {
    /// Adds an operation on a block.
    pub fn add(&mut self, block: u64, operation: Operation) {
        self.blocks.entry(block).or_default().push(operation);
    }

    /// Adds all operations of `other`.
    pub fn join(&mut self, other: Self) {
        for (block, operations) in other.blocks {
            self.blocks.entry(block).or_default().extend(operations);
        }
    }

    /// Records that a newer engine responded at `time`, so no write in this record may take effect after it.
    pub fn fence(&mut self, time: u64) {
        let operations = self.blocks.values_mut().flatten();
        for write in operations.filter(|operation| operation.kind == Kind::Write) {
            write.fenced_at = Some(write.fenced_at.map_or(time, |fenced_at| fenced_at.min(time)));
        }
    }

    /// The blocks that have at least one operation.
    pub fn blocks(&self) -> impl Iterator<Item = u64> + '_ {
        self.blocks.keys().copied()
    }

    /// Returns the total number of operations, the number with an unknown outcome, and the maximum on any one
    /// block.
    pub fn counts(&self) -> (usize, usize, usize) {
        let all = || self.blocks.values().flatten();
        let unknown = all().filter(|operation| operation.ended.is_none()).count();
        let max_per_block = self.blocks.values().map(Vec::len).max().unwrap_or(0);
        (all().count(), unknown, max_per_block)
    }

    /// Checks every block. The error describes the first violation with its conflicting operations, and the
    /// full history of every failing block is written to `file`.
    pub fn check(&self, file: &Path) -> anyhow::Result<()> {
        let violations: Vec<(u64, Violation)> = self
            .blocks
            .iter()
            .filter_map(|(block, operations)| Some((*block, check(operations).err()?)))
            .collect();
        let Some((block, first)) = violations.first() else {
            return Ok(());
        };
        let mut out = std::fs::File::create(file).with_context(|| format!("creating {}", file.display()))?;
        for (block, violations) in &violations {
            writeln!(out, "block {block}: {}", violations.message)?;
            let mut operations = self.blocks.get(block).cloned().unwrap_or_default();
            operations.sort_by_key(|operation| operation.begun);
            for operation in operations {
                writeln!(out, "{operation}")?;
            }
        }
        let proof: Vec<String> = first.proof.iter().map(ToString::to_string).collect();
        bail!(
            "{} of {} blocks have histories that are not linearizable; block {block}: {}\n{}\nfull \
             histories are in {}",
            violations.len(),
            self.blocks.len(),
            first.message,
            proof.join("\n"),
            file.display()
        )
    }
}

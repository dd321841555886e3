//! Oracle for a volume's expected content, kept outside the volume. For each slot it records the last
//! acknowledged write and the later writes whose outcome is unknown.

use anyhow::{Context as _, ensure};

use crate::block::{self, BLOCK};

/// The write history of one slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Slot {
    /// The number of the last write that was sent.
    last: u64,
    /// The last write that was acknowledged or returned by a read.
    known: u64,
    /// Later writes that were never acknowledged. Each may or may not have been applied.
    unknown: Vec<u64>,
}

/// The expected content of a range of slots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History {
    first: u64,
    slots: Vec<Slot>,
}

impl History {
    /// Creates the history of a range of unwritten slots.
    pub fn new(first: u64, slots: usize) -> Self {
        Self {
            first,
            slots: vec![Slot::default(); slots],
        }
    }

    /// Returns the range of slot numbers.
    pub fn slots(&self) -> std::ops::Range<u64> {
        self.first..self.first + self.slots.len() as u64
    }

    /// Splits the history into `parts` ranges of slots.
    pub fn split(self, parts: usize) -> Vec<Self> {
        let each = self.slots.len().div_ceil(parts.max(1)).max(1);
        let mut first = self.first;
        let mut ranges = Vec::new();
        for slots in self.slots.chunks(each) {
            ranges.push(Self {
                first,
                slots: slots.to_vec(),
            });
            first += slots.len() as u64;
        }
        ranges
    }

    /// The inverse of [`History::split`].
    pub fn join(parts: Vec<Self>) -> Self {
        let mut joined = Self::new(parts.first().map_or(0, |part| part.first), 0);
        for part in parts {
            joined.slots.extend(part.slots);
        }
        joined
    }

    fn slot(&mut self, slot: u64) -> anyhow::Result<&mut Slot> {
        let index = usize::try_from(slot - self.first)?;
        self.slots
            .get_mut(index)
            .with_context(|| format!("slot {slot} is outside the range of this history"))
    }

    /// Records a new write to a slot as sent, and returns its number.
    pub fn send(&mut self, slot: u64) -> anyhow::Result<u64> {
        let state = self.slot(slot)?;
        state.last += 1;
        state.unknown.push(state.last);
        Ok(state.last)
    }

    /// Records that a write was acknowledged.
    pub fn acknowledged(&mut self, slot: u64, number: u64) -> anyhow::Result<()> {
        let state = self.slot(slot)?;
        state.known = number;
        state.unknown.clear();
        Ok(())
    }

    /// Checks and records a block returned by a read that started after all recorded operations on the slot.
    /// Later reads must not return an older write.
    pub fn check_read(&mut self, slot: u64, bytes: &[u8]) -> anyhow::Result<()> {
        let number = block::number(slot, bytes)?;
        let state = self.slot(slot)?;
        ensure!(
            number == state.known || state.unknown.contains(&number),
            "slot {slot} contains write {number}, but write {} was acknowledged or read earlier{}",
            state.known,
            match state.unknown.as_slice() {
                [] => String::new(),
                some => format!(" (writes with unknown outcome: {some:?})"),
            }
        );
        state.known = number;
        state.unknown.clear();
        Ok(())
    }

    /// Reads and checks every slot. Returns the number of slots that have been written.
    pub fn check(
        &mut self,
        mut read: impl FnMut(u64, &mut [u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<usize> {
        // Read several blocks at once, because thousands of round trips would dominate the test's run time.
        const BLOCKS_PER_READ: u64 = 64;
        let range = self.slots();
        let mut mismatches = Vec::new();
        let mut first = range.start;
        while first < range.end {
            let count = BLOCKS_PER_READ.min(range.end - first);
            let mut bytes = vec![0; usize::try_from(count)? * BLOCK];
            read(first * BLOCK as u64, &mut bytes).with_context(|| format!("cannot read slot {first}"))?;
            for (slot, bytes) in (first..).zip(bytes.chunks(BLOCK)) {
                if let Err(error) = self.check_read(slot, bytes) {
                    mismatches.push(error.to_string());
                }
            }
            first += count;
        }
        ensure!(
            mismatches.is_empty(),
            "{} of {} slots have wrong content:\n{}",
            mismatches.len(),
            self.slots.len(),
            mismatches.into_iter().take(20).collect::<Vec<_>>().join("\n")
        );
        Ok(self.slots.iter().filter(|slot| slot.known > 0).count())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn acknowledged_writes_are_required_and_unacknowledged_ones_are_optional() {
        let mut history = History::new(4, 2);
        let one = history.send(5).unwrap();
        history.acknowledged(5, one).unwrap();
        let two = history.send(5).unwrap();
        let mut other = history.clone();

        other.check_read(5, &block::fill(5, one)).unwrap();
        assert!(
            other.check_read(5, &block::fill(5, two)).is_err(),
            "a write that a read did not return must not appear later"
        );
        history.check_read(5, &block::fill(5, two)).unwrap();
        assert!(
            history.check_read(5, &block::fill(5, one)).is_err(),
            "a write that a read has returned must not disappear"
        );
        assert!(history.check_read(5, &[0; BLOCK]).is_err());
        history.check_read(4, &[0; BLOCK]).unwrap();
        assert!(
            history.check_read(4, &block::fill(4, 1)).is_err(),
            "this write was never sent"
        );
    }

    #[test]
    fn join_is_inverse_of_split() {
        let mut history = History::new(3, 10);
        for slot in [3, 7, 7, 12] {
            history.send(slot).unwrap();
        }
        let parts = history.clone().split(4);
        assert_eq!(parts.len(), 4);
        assert_eq!(History::join(parts), history);
    }
}

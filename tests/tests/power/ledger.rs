//! Oracle for the values that each block of a volume may hold, in normal operation and after a total power
//! loss.
//!
//! For each block, the ledger keeps the last durable value and all values written after it, in write order.
//! In normal operation, a read returns the last acknowledged value or a later unacknowledged one, and a value
//! that has been read must not change back. After a power cut of all machines, a block may hold the durable
//! value or any later one, but never an older one.

use anyhow::{Context as _, ensure};
use stor_tests::block::{self, BLOCK};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The write was acknowledged, or a read returned its value.
    Applied,
    /// The write was sent but not acknowledged. It may or may not have been applied.
    Unknown,
    /// A read showed that the write is not in effect. The disk of a replica that no longer serves reads may
    /// still hold it.
    Refuted,
}

#[derive(Clone, Copy, Debug)]
struct Value {
    /// Sequence number of the write, or 0 for zeroes.
    number: u64,
    outcome: Outcome,
}

#[derive(Clone, Debug)]
struct Slot {
    /// The possible values in write order. The first one is durable.
    values: Vec<Value>,
    /// Index of the value that a read must return, unless a write with unknown outcome has replaced it.
    current: usize,
    /// The sequence number of the most recent write.
    last: u64,
}

impl Default for Slot {
    fn default() -> Self {
        let value = Value {
            number: 0,
            outcome: Outcome::Applied,
        };
        Self {
            values: vec![value],
            current: 0,
            last: 0,
        }
    }
}

impl Slot {
    fn send(&mut self, zeroes: bool) -> u64 {
        self.last += 1;
        let number = if zeroes { 0 } else { self.last };
        self.values.push(Value {
            number,
            outcome: Outcome::Unknown,
        });
        number
    }

    /// Records that the most recent write was acknowledged.
    fn acknowledge(&mut self, durable: bool) {
        self.current = self.values.len() - 1;
        if let Some(value) = self.values.last_mut() {
            value.outcome = Outcome::Applied;
        }
        if durable {
            self.values.drain(..self.current);
            self.current = 0;
        }
    }

    /// Records a completed flush, which makes the current value durable.
    fn flushed(&mut self) {
        self.values.drain(..self.current);
        self.current = 0;
        self.values.retain(|value| value.outcome != Outcome::Refuted);
    }

    /// Checks and records the value that a read returned. `after_cut` is true after a power cut of all
    /// machines.
    fn observe(&mut self, number: u64, after_cut: bool) -> Result<(), String> {
        let from = if after_cut { 0 } else { self.current };
        let allowed = |(at, value): (usize, &Value)| {
            let permitted = after_cut || at == self.current || value.outcome == Outcome::Unknown;
            (at >= from && permitted && value.number == number).then_some(at)
        };
        // Use the last matching value, because zeroes may have been written more than once.
        let Some(found) = self.values.iter().enumerate().rev().find_map(allowed) else {
            return Err(format!(
                "found write {number}, {}of {:?}{}",
                if after_cut {
                    "but after a power cut expected one "
                } else {
                    "but expected the current or a later one "
                },
                self.values,
                format_args!(" (the current value has index {})", self.current),
            ));
        };
        self.current = found;
        for (at, value) in self.values.iter_mut().enumerate() {
            match value.outcome {
                Outcome::Unknown if at == found => value.outcome = Outcome::Applied,
                // The power cut has lost any later acknowledged writes. Like unacknowledged writes, they may
                // still exist on some disk.
                Outcome::Unknown | Outcome::Applied if at > found => value.outcome = Outcome::Refuted,
                _ => {}
            }
        }
        Ok(())
    }
}

/// The allowed values of a range of blocks.
#[derive(Clone, Debug)]
pub(crate) struct Ledger {
    first: u64,
    slots: Vec<Slot>,
}

impl Ledger {
    /// Creates a ledger for blocks that have never been written.
    pub(crate) fn new(first: u64, slots: usize) -> Self {
        Self {
            first,
            slots: vec![Slot::default(); slots],
        }
    }

    /// The range of block numbers that this ledger covers.
    pub(crate) fn slots(&self) -> std::ops::Range<u64> {
        self.first..self.first + self.slots.len() as u64
    }

    fn slots_mut(&mut self, first: u64, count: usize) -> anyhow::Result<&mut [Slot]> {
        let at = usize::try_from(first - self.first)?;
        self.slots
            .get_mut(at..at + count)
            .with_context(|| format!("blocks {first}+{count} are outside the range of this ledger"))
    }

    /// Records a write of `count` blocks as sent, and returns its payload.
    pub(crate) fn send(&mut self, first: u64, count: usize) -> anyhow::Result<Vec<u8>> {
        let slots = (first..).zip(self.slots_mut(first, count)?);
        Ok(slots
            .flat_map(|(slot, state)| block::fill(slot, state.send(false)))
            .collect())
    }

    /// Records a write of zeroes to `count` blocks as sent.
    pub(crate) fn send_zeroes(&mut self, first: u64, count: usize) -> anyhow::Result<()> {
        for slot in self.slots_mut(first, count)? {
            slot.send(true);
        }
        Ok(())
    }

    /// Records that the most recent write to these blocks was acknowledged. `durable` means that the
    /// acknowledgement guarantees stable storage (FUA).
    pub(crate) fn acknowledge(&mut self, first: u64, count: usize, durable: bool) -> anyhow::Result<()> {
        for slot in self.slots_mut(first, count)? {
            slot.acknowledge(durable);
        }
        Ok(())
    }

    /// Records the completion of a flush that was sent after the last acknowledgement.
    pub(crate) fn flushed(&mut self) {
        self.slots.iter_mut().for_each(Slot::flushed);
    }

    /// Checks and records the data that a read of these blocks returned.
    pub(crate) fn observe(&mut self, first: u64, bytes: &[u8], after_cut: bool) -> anyhow::Result<()> {
        let slots = self.slots_mut(first, bytes.len() / BLOCK)?;
        let mut violations = Vec::new();
        for ((slot, state), bytes) in (first..).zip(slots).zip(bytes.chunks(BLOCK)) {
            let decoded = block::number(slot, bytes).map_err(|error| error.to_string());
            if let Err(error) = decoded.and_then(|number| state.observe(number, after_cut)) {
                violations.push(format!("block {slot}: {error}"));
            }
        }
        ensure!(violations.is_empty(), "{}", violations.join("\n"));
        Ok(())
    }

    /// Reads all blocks and checks that each holds an allowed value.
    pub(crate) fn check(
        &mut self,
        after_cut: bool,
        mut read: impl FnMut(u64, &mut [u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        const BLOCKS_PER_READ: u64 = 64;
        let mut violations = Vec::new();
        let range = self.slots();
        for first in range.clone().step_by(64) {
            let count = BLOCKS_PER_READ.min(range.end - first);
            let mut bytes = vec![0; usize::try_from(count)? * BLOCK];
            read(first * BLOCK as u64, &mut bytes).with_context(|| format!("reading block {first}"))?;
            if let Err(error) = self.observe(first, &bytes, after_cut) {
                violations.push(error.to_string());
            }
        }
        ensure!(
            violations.is_empty(),
            "violation of the durability guarantees:\n{}",
            violations.join("\n")
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The write numbers from 0 to 5 that the ledger would accept as the result of a read.
    fn accepted(ledger: &Ledger, after_cut: bool) -> Vec<u64> {
        let accepts = |number: &u64| {
            let bytes = if *number == 0 {
                vec![0; BLOCK]
            } else {
                block::fill(3, *number)
            };
            ledger.clone().observe(3, &bytes, after_cut).is_ok()
        };
        (0..=5).filter(accepts).collect()
    }

    fn write(ledger: &mut Ledger, acknowledged: bool) {
        ledger.send(3, 1).unwrap();
        if acknowledged {
            ledger.acknowledge(3, 1, false).unwrap();
        }
    }

    #[test]
    fn only_power_cut_may_lose_unflushed_acknowledged_writes() {
        let mut ledger = Ledger::new(3, 1);
        write(&mut ledger, true);
        write(&mut ledger, true);
        assert_eq!(accepted(&ledger, false), [2]);
        assert_eq!(accepted(&ledger, true), [0, 1, 2]);
        ledger.flushed();
        assert_eq!(accepted(&ledger, true), [2]);
        write(&mut ledger, true);
        write(&mut ledger, false);
        assert_eq!(accepted(&ledger, false), [3, 4]);
        assert_eq!(accepted(&ledger, true), [2, 3, 4]);
    }

    #[test]
    fn observed_value_is_stable_until_power_cut() {
        let mut ledger = Ledger::new(3, 1);
        write(&mut ledger, true);
        write(&mut ledger, false);
        ledger.observe(3, &block::fill(3, 1), false).unwrap();
        assert_eq!(
            accepted(&ledger, false),
            [1],
            "the read showed that write 2 was not applied"
        );
        assert_eq!(accepted(&ledger, true), [0, 1, 2]);
        ledger.flushed();
        assert_eq!(accepted(&ledger, true), [1]);
        write(&mut ledger, true);
        write(&mut ledger, true);
        ledger.observe(3, &block::fill(3, 3), true).unwrap();
        assert_eq!(
            accepted(&ledger, false),
            [3],
            "the value that was read after the power cut must not change"
        );
        ledger.flushed();
        assert_eq!(accepted(&ledger, true), [3]);
    }

    #[test]
    fn fua_writes_and_zero_writes_are_tracked() {
        let mut ledger = Ledger::new(3, 1);
        write(&mut ledger, true);
        ledger.send(3, 1).unwrap();
        ledger.acknowledge(3, 1, true).unwrap();
        assert_eq!(accepted(&ledger, true), [2]);
        ledger.send_zeroes(3, 1).unwrap();
        ledger.acknowledge(3, 1, false).unwrap();
        assert_eq!(accepted(&ledger, false), [0]);
        assert_eq!(accepted(&ledger, true), [0, 2]);
        ledger.flushed();
        assert_eq!(accepted(&ledger, true), [0]);
    }
}

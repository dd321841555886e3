//! Pacing of discards and zeroing.
//!
//! Such a request costs a client a few bytes and may keep a pool busy for seconds. Passed on as they arrive,
//! gigabytes of them would be in flight, and every other request would wait behind them.
//!
//! They therefore wait in a FIFO queue. Other requests overtake them unless they overlap: overlapping
//! requests start in arrival order. When the engine stops, it rejects the queued requests like any others.

use std::collections::{BTreeMap, VecDeque};

use stor_replication::engine::Request;
use stor_replication::ids::IoId;
use stor_satellite_network::payload::Data;

use super::request::MAX_BYTES;

/// A request part with its ID, as submitted to the engine.
type Part = (IoId, Request<Data>);

/// Bytes of zeroes in flight that a pool has to write. One more part starts while the sum is below it.
const BUDGET: u64 = MAX_BYTES as u64;
/// Discarded bytes that count as one written byte.
const DISCARD_DISCOUNT: u64 = 8;
/// Discards in flight. Even a small one updates a pool's metadata and may go down to the disk.
const MAX_DISCARDS: u64 = 64;

/// The queue of discards and zeroing. Its parts count among the requests in flight, which bounds it.
#[derive(Debug, Default)]
pub(super) struct Zeroing {
    /// The [`cost`] of each part that was started.
    started: BTreeMap<IoId, u64>,
    waiting: VecDeque<Part>,
}

impl Zeroing {
    /// Returns the part if it may start now. Otherwise queues it, and [`Zeroing::next`] returns it later.
    pub(super) fn admit(&mut self, part: Part) -> Option<Part> {
        let overlaps = |(_, earlier): &Part| {
            let both = earlier.range().zip(part.1.range());
            both.is_some_and(|(earlier, range)| earlier.overlaps(range))
        };
        if cost(&part).is_none() && !self.waiting.iter().any(overlaps) {
            return Some(part);
        }
        self.waiting.push_back(part);
        None
    }

    /// Returns the next queued part that may start now.
    pub(super) fn next(&mut self) -> Option<Part> {
        let first = self.waiting.front()?;
        if let Some(bytes) = cost(first) {
            if self.started.values().sum::<u64>() >= BUDGET {
                return None;
            }
            self.started.insert(first.0, bytes);
        }
        self.waiting.pop_front()
    }

    /// Removes the waiting parts that match and returns their ids.
    pub(super) fn withdraw(&mut self, matches: impl Fn(IoId) -> bool) -> Vec<IoId> {
        let mut withdrawn = Vec::new();
        self.waiting.retain(|(io, _)| {
            let remove = matches(*io);
            withdrawn.extend(remove.then_some(*io));
            !remove
        });
        withdrawn
    }

    /// Records the completion of a part, whether or not it was paced.
    pub(super) fn complete(&mut self, io: IoId) {
        self.started.remove(&io);
    }
}

/// The share of [`BUDGET`] that a part takes; `None` if it is not paced.
fn cost((_, request): &Part) -> Option<u64> {
    match request {
        Request::Zero {
            range, discard: true, ..
        } => Some((range.len / DISCARD_DISCOUNT).max(BUDGET / MAX_DISCARDS)),
        Request::Zero { range, .. } => Some(range.len),
        Request::Read(_) | Request::Write { .. } | Request::Flush | Request::Extents(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use stor_replication::range::ByteRange;

    use super::*;

    fn half(nth: u64) -> ByteRange {
        let len = MAX_BYTES as u64 / 2;
        ByteRange::new(nth * len, len)
    }

    fn zero(nth: u64, discard: bool) -> Request<Data> {
        Request::Zero {
            range: half(nth),
            discard,
            fua: false,
        }
    }

    fn due(zeroing: &mut Zeroing) -> Vec<u64> {
        std::iter::from_fn(|| zeroing.next())
            .map(|(io, _)| io.0)
            .collect()
    }

    #[test]
    fn zeroing_is_paced_and_overtaken_only_by_disjoint_requests() {
        let mut zeroing = Zeroing::default();
        for nth in 0..4 {
            assert!(zeroing.admit((IoId(nth), zero(nth, false))).is_none());
        }
        assert_eq!(due(&mut zeroing), [0, 1]);
        for other in [Request::Flush, Request::Read(half(1)), Request::Read(half(4))] {
            assert!(zeroing.admit((IoId(8), other)).is_some());
        }
        assert!(zeroing.admit((IoId(9), Request::Read(half(3)))).is_none());
        zeroing.complete(IoId(8));
        assert_eq!(due(&mut zeroing).first(), None);
        zeroing.complete(IoId(1));
        assert_eq!(due(&mut zeroing), [2]);
        zeroing.complete(IoId(0));
        assert_eq!(due(&mut zeroing), [3, 9]);
    }

    #[test]
    fn discards_are_limited_by_size_and_by_number() {
        for (len, at_once) in [(32 << 20, 8), (4096, 64)] {
            let mut zeroing = Zeroing::default();
            for nth in 0..1000 {
                let discard = Request::Zero {
                    range: ByteRange::new(nth * len, len),
                    discard: true,
                    fua: false,
                };
                assert!(zeroing.admit((IoId(nth), discard)).is_none());
            }
            assert_eq!(due(&mut zeroing), (0..at_once).collect::<Vec<_>>());
            zeroing.complete(IoId(3));
            assert_eq!(due(&mut zeroing), [at_once]);
        }
    }
}

//! Zeroes that keep their space cost a client a few bytes to ask for, and a thin pool as much as any data to write. Sent to the
//! replicas as they come, gigabytes of them would be under way, and healthy replicas taken out for answering late.
//!
//! So they take turns here. Other requests pass them, unless they overlap: what overlaps is begun in the order in which it came.
//! What still waits when the engine stops is refused by it, like all that comes then.

use std::collections::{BTreeMap, VecDeque};

use stor_replication::engine::Request;
use stor_replication::ids::IoId;

use super::request::MAX_BYTES;
use crate::payload::Data;

/// A request as the engine takes it.
type Part = (IoId, Request<Data>);

/// See the module. What waits here counts among the requests under way, which bounds it.
#[derive(Debug, Default)]
pub(super) struct Zeroing {
    /// Bytes of each that was begun.
    begun: BTreeMap<IoId, u64>,
    waiting: VecDeque<Part>,
}

impl Zeroing {
    /// Gives the part back if it is to be begun now; otherwise it comes of [`Zeroing::next`].
    pub(super) fn admit(&mut self, part: Part) -> Option<Part> {
        let overlaps = |(_, earlier): &Part| {
            let both = earlier.range().zip(part.1.range());
            both.is_some_and(|(earlier, range)| earlier.overlaps(range))
        };
        if zeroes(&part).is_none() && !self.waiting.iter().any(overlaps) {
            return Some(part);
        }
        self.waiting.push_back(part);
        None
    }

    /// What is to be begun now.
    pub(super) fn next(&mut self) -> Option<Part> {
        let first = self.waiting.front()?;
        if let Some(bytes) = zeroes(first) {
            if self.begun.values().sum::<u64>() >= MAX_BYTES as u64 {
                return None;
            }
            self.begun.insert(first.0, bytes);
        }
        self.waiting.pop_front()
    }

    /// A part has ended, of whatever kind.
    pub(super) fn ended(&mut self, io: IoId) {
        self.begun.remove(&io);
    }
}

/// Bytes of zeroes that it has written.
fn zeroes((_, request): &Part) -> Option<u64> {
    if let Request::Zero {
        range,
        discard: false,
        ..
    } = request
    {
        Some(range.len)
    } else {
        None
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
    fn zeroes_take_turns_and_are_passed_by_what_does_not_overlap() {
        let mut zeroing = Zeroing::default();
        for nth in 0..4 {
            assert!(zeroing.admit((IoId(nth), zero(nth, false))).is_none());
        }
        assert_eq!(due(&mut zeroing), [0, 1]);
        for other in [Request::Flush, Request::Read(half(1)), zero(4, true)] {
            assert!(zeroing.admit((IoId(8), other)).is_some());
        }
        assert!(zeroing.admit((IoId(9), Request::Read(half(3)))).is_none());
        zeroing.ended(IoId(8));
        assert!(due(&mut zeroing).is_empty());
        zeroing.ended(IoId(1));
        assert_eq!(due(&mut zeroing), [2]);
        zeroing.ended(IoId(0));
        assert_eq!(due(&mut zeroing), [3, 9]);
    }
}

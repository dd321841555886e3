//! Scatter-gather segments: separate pieces of memory that are sent as one message.

use std::fmt;
use std::io::IoSlice;
use std::ops::Range;

use crate::buffer::Shared;

/// Maximum length of the data stored inline in a [`Segment`]. A frame header fits, and a segment occupies at
/// most two cache lines.
pub const INLINE_MAX: usize = 119;

/// Maximum number of segments passed to the kernel in one call. The rest follow after these have been sent.
pub(super) const MAX_SEGMENTS_PER_CALL: usize = 64;

/// One segment of a message.
#[derive(Clone)]
pub enum Segment {
    /// A few bytes stored inline. Created by [`Segment::copy`].
    Inline(Inline),
    /// Bytes owned by the segment.
    Bytes(Box<[u8]>),
    /// A range of a shared buffer, which other operations may be sending at the same time.
    Shared(Shared, Range<usize>),
}

impl Segment {
    /// Creates a segment with a copy of `bytes`. Up to [`INLINE_MAX`] bytes need no allocation.
    pub fn copy(bytes: &[u8]) -> Self {
        let mut data = [0; INLINE_MAX];
        match (data.get_mut(..bytes.len()), u8::try_from(bytes.len())) {
            (Some(target), Ok(len)) => {
                target.copy_from_slice(bytes);
                Self::Inline(Inline { len, data })
            }
            _ => Self::Bytes(bytes.into()),
        }
    }

    /// Appends a copy of `bytes` to a message, within its last segment if they fit there.
    pub fn append(message: &mut Vec<Self>, bytes: &[u8]) {
        if let Some(Self::Inline(last)) = message.last_mut()
            && let Ok(len) = u8::try_from(usize::from(last.len) + bytes.len())
            && let Some(space) = last.data.get_mut(usize::from(last.len)..usize::from(len))
        {
            space.copy_from_slice(bytes);
            last.len = len;
        } else {
            message.push(Self::copy(bytes));
        }
    }

    /// Creates a segment that covers an entire shared buffer.
    pub fn whole(shared: Shared) -> Self {
        let end = shared.len();
        Self::Shared(shared, 0..end)
    }

    /// Returns the segment's bytes, or an empty slice if its range is outside its buffer. A send rejects such
    /// a segment.
    pub fn as_slice(&self) -> &[u8] {
        match self {
            Self::Inline(inline) => inline.data.get(..usize::from(inline.len)).unwrap_or_default(),
            Self::Bytes(bytes) => bytes,
            Self::Shared(shared, range) => shared.get(range.clone()).unwrap_or_default(),
        }
    }

    pub(super) fn is_valid(&self) -> bool {
        match self {
            Self::Inline(_) | Self::Bytes(_) => true,
            Self::Shared(shared, range) => shared.get(range.clone()).is_some(),
        }
    }
}

impl fmt::Debug for Segment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Inline(inline) => write!(f, "Inline({} bytes)", inline.len),
            Self::Bytes(bytes) => write!(f, "Bytes({} bytes)", bytes.len()),
            Self::Shared(_, range) => write!(f, "Shared({range:?})"),
        }
    }
}

/// Bytes stored inline in a [`Segment`].
#[derive(Clone, Copy)]
pub struct Inline {
    len: u8,
    data: [u8; INLINE_MAX],
}

impl fmt::Debug for Inline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Inline({} bytes)", self.len)
    }
}

/// The segments of a send, and its progress.
#[derive(Debug)]
pub(super) struct Outgoing {
    segments: Vec<Segment>,
    /// The index of the first segment with unsent bytes. The next field counts the bytes already sent from
    /// it.
    current: usize,
    offset: usize,
    left: usize,
    total: usize,
}

impl Outgoing {
    /// Returns `None` if a segment's range is outside its buffer.
    pub(super) fn new(segments: Vec<Segment>) -> Option<Self> {
        let total = segments.iter().map(|segment| segment.as_slice().len()).sum();
        segments.iter().all(Segment::is_valid).then_some(Self {
            segments,
            current: 0,
            offset: 0,
            left: total,
            total,
        })
    }

    pub(super) fn total(&self) -> usize {
        self.total
    }

    pub(super) fn left(&self) -> usize {
        self.left
    }

    /// Returns the number of segments that have not been sent completely.
    pub(super) fn parts(&self) -> usize {
        self.segments.len() - self.current
    }

    pub(super) fn advance(&mut self, mut sent: usize) {
        self.left = self.left.saturating_sub(sent);
        while let Some(segment) = self.segments.get(self.current) {
            let rest = segment.as_slice().len() - self.offset;
            if sent < rest {
                self.offset += sent;
                return;
            }
            sent -= rest;
            self.current += 1;
            self.offset = 0;
        }
    }

    /// Iterates over the unsent bytes, one slice per segment.
    pub(super) fn remaining(&self) -> impl Iterator<Item = &[u8]> {
        let first = self.offset;
        self.segments
            .iter()
            .skip(self.current)
            .enumerate()
            .map(move |(nth, segment)| {
                let skip = if nth == 0 { first } else { 0 };
                segment.as_slice().get(skip..).unwrap_or_default()
            })
    }

    /// Fills `into` with the next unsent slices and returns their number.
    pub(super) fn slices<'a>(&'a self, into: &mut [IoSlice<'a>; MAX_SEGMENTS_PER_CALL]) -> usize {
        let mut count = 0;
        for (slice, part) in into.iter_mut().zip(self.remaining()) {
            *slice = IoSlice::new(part);
            count += 1;
        }
        count
    }

    /// Returns the emptied vector for reuse by another send.
    pub(super) fn recycle(self) -> Vec<Segment> {
        let mut segments = self.segments;
        segments.clear();
        segments
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_tracked_across_segments() {
        let segments = vec![
            Segment::copy(b"abc"),
            Segment::copy(b""),
            Segment::Bytes((*b"defg").into()),
            Segment::copy(b"h"),
        ];
        let mut out = Outgoing::new(segments).unwrap();
        for sent in [1, 3, 0, 2, 2] {
            out.advance(sent);
        }
        assert_eq!((out.left(), out.parts(), out.total()), (0, 0, 8));
        let mut out = Outgoing::new(vec![Segment::copy(b"abc"), Segment::copy(b"defg")]).unwrap();
        out.advance(4);
        assert_eq!(out.remaining().collect::<Vec<_>>(), [b"efg"]);
    }

    #[test]
    fn range_outside_the_buffer_is_rejected() {
        let shared = Shared::from(crate::Buf::new(10));
        assert!(Outgoing::new(vec![Segment::Shared(shared.clone(), 5..11)]).is_none());
        assert!(Outgoing::new(vec![Segment::whole(shared)]).is_some());
    }

    #[test]
    fn short_copies_stay_inline() {
        std::assert_matches!(Segment::copy(&[1; INLINE_MAX]), Segment::Inline(_));
        std::assert_matches!(Segment::copy(&[1; INLINE_MAX + 1]), Segment::Bytes(_));
        assert!(size_of::<Segment>() <= 128);
    }
}

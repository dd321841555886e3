//! Message headers and `iovec` arrays for vectored writes, kept at stable addresses while the kernel may read
//! them.

use nix::libc;

use super::op::OpId;
use super::segment::{MAX_SEGMENTS_PER_CALL, Outgoing};

/// Maximum number of message headers cached for later sends.
const MAX_SPARE_GATHERS: usize = 16;

/// A message header and its `iovec` array. It is boxed so that its address is stable.
pub(super) struct Gather {
    pub(super) message: libc::msghdr,
    pub(super) parts: [libc::iovec; MAX_SEGMENTS_PER_CALL],
}

impl Gather {
    fn empty() -> Box<Self> {
        // SAFETY: both are plain C structs of integers and pointers, for which all zeroes is a valid value.
        Box::new(unsafe { std::mem::zeroed() })
    }

    /// Points the `iovec` array at the next segments to send and returns their number.
    pub(super) fn fill(&mut self, out: &Outgoing) -> usize {
        let mut count = 0;
        for (iovec, part) in self.parts.iter_mut().zip(out.remaining()) {
            *iovec = libc::iovec {
                iov_base: part.as_ptr().cast_mut().cast(),
                iov_len: part.len(),
            };
            count += 1;
        }
        self.message.msg_iov = self.parts.as_mut_ptr();
        self.message.msg_iovlen = count;
        count
    }
}

/// The [`Gather`] of each operation in flight, kept until the operation's completion is reaped.
#[derive(Default)]
pub(super) struct Gathers {
    /// Indexed by operation index.
    used: Vec<Option<Box<Gather>>>,
    #[expect(clippy::vec_box, reason = "boxes move to `used` without copying a kilobyte")]
    spare: Vec<Box<Gather>>,
}

impl Gathers {
    /// Returns the gather of an operation, and allocates it if needed. Never returns `None`; the `Option`
    /// only avoids an indexing panic.
    pub(super) fn of(&mut self, id: OpId) -> Option<&mut Gather> {
        let index = id.index as usize;
        if self.used.len() <= index {
            self.used.resize_with(index + 1, || None);
        }
        let spare = &mut self.spare;
        let entry = self.used.get_mut(index)?;
        Some(entry.get_or_insert_with(|| spare.pop().unwrap_or_else(Gather::empty)))
    }

    /// Releases the gather of an operation, if it has one.
    pub(super) fn release(&mut self, id: OpId) {
        if let Some(gather) = self.used.get_mut(id.index as usize).and_then(Option::take)
            && self.spare.len() < MAX_SPARE_GATHERS
        {
            self.spare.push(gather);
        }
    }
}

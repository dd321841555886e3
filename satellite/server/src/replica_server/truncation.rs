//! Detection of a truncated data file between two periodic checks.
//!
//! A write extends such a file again, and the lost range then reads as a hole. The file stays too short unless the
//! write reaches its very end. Its length is therefore checked before that write, and before zeroes or holes are
//! believed. It is also checked with each write of the metadata, which an engine demands before it gives up another
//! replica. Other requests cost no system call.

use stor_device::Reactor;
use stor_replication::metadata_format::PAGE;

use super::replica::Served;

/// Whether data that was read may include a lost range. Such a range always covers the end of a sector.
pub(super) fn may_be_lost(data: &[u8]) -> bool {
    data.chunks(PAGE).any(|sector| sector.last() == Some(&0))
}

impl Served {
    /// Whether the data file is shorter than the replica. Uses only cached attributes, so it waits for no disk.
    pub(super) fn is_truncated(&self, reactor: &mut Reactor) -> bool {
        self.data.is_shorter_than(reactor, self.core().size())
    }
}

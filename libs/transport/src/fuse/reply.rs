//! Encoding of FUSE replies and notifications.
//!
//! Each must be written to `/dev/fuse` with a single `write` or `writev`. The write can fail with `ENOENT`,
//! which is harmless: the kernel no longer waits for the reply, because the calling process was killed or the
//! mount was aborted. `ENODEV` means that the file system was unmounted.

use zerocopy::{Immutable, IntoBytes};

use super::request::Unique;
use super::wire::{self, InvalInode, OutHeader, WriteOut};

/// The Linux error number of a failed request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Errno(i32);

impl Errno {
    /// Operation not permitted.
    pub const PERM: Self = Self(1);
    /// No such file.
    pub const NOENT: Self = Self(2);
    /// I/O error on the volume.
    pub const IO: Self = Self(5);
    /// No such device: the volume was detached.
    pub const NODEV: Self = Self(19);
    /// Invalid argument.
    pub const INVAL: Self = Self(22);
    /// The range is beyond the end of the volume, or the pool has no free space.
    pub const NOSPC: Self = Self(28);
    /// A write to a read-only volume.
    pub const ROFS: Self = Self(30);
    /// Operation not implemented. The kernel does not send it again.
    pub const NOSYS: Self = Self(38);
    /// Protocol error.
    pub const PROTO: Self = Self(71);
    /// This mode of the operation is not supported.
    pub const OPNOTSUPP: Self = Self(95);

    /// Converts the error number of a system call. The kernel rejects replies with numbers outside 1 to 511,
    /// so those become [`Errno::IO`].
    pub fn from_raw(number: i32) -> Self {
        if (1..512).contains(&number) {
            Self(number)
        } else {
            Self::IO
        }
    }

    /// The raw error number.
    pub fn raw(self) -> i32 {
        self.0
    }
}

fn header(unique: Unique, error: i32, body: usize) -> OutHeader {
    // A body has at most MAX_IO bytes, so the length fits.
    let len = u32::try_from(size_of::<OutHeader>() + body).unwrap_or(u32::MAX);
    OutHeader {
        len,
        error,
        unique: unique.0,
    }
}

/// Encodes a success reply to FSYNC or FALLOCATE.
pub fn done(unique: Unique) -> [u8; 16] {
    zerocopy::transmute!(header(unique, 0, 0))
}

/// Encodes an error reply.
pub fn error(unique: Unique, error: Errno) -> [u8; 16] {
    zerocopy::transmute!(header(unique, -error.0, 0))
}

/// Encodes the reply to a WRITE that wrote all `len` bytes.
pub fn written(unique: Unique, len: u32) -> [u8; 24] {
    #[derive(IntoBytes, Immutable)]
    #[repr(C)]
    struct Reply(OutHeader, WriteOut);
    let body = WriteOut {
        size: len,
        padding: 0,
    };
    zerocopy::transmute!(Reply(header(unique, 0, size_of::<WriteOut>()), body))
}

/// Encodes the header of a reply to READ. The `len` bytes of data must follow in the same `writev`.
pub fn read_header(unique: Unique, len: u32) -> [u8; 16] {
    zerocopy::transmute!(header(unique, 0, usize::try_from(len).unwrap_or(usize::MAX - 16)))
}

/// Encodes a success reply with a body.
pub(super) fn with_body(unique: Unique, body: &[u8]) -> Vec<u8> {
    let mut reply = header(unique, 0, body.len()).as_bytes().to_vec();
    reply.extend_from_slice(body);
    reply
}

/// Encodes the notification that makes the kernel resend all requests that were read but have no reply. Linux
/// before 6.9 rejects the write with `EINVAL`.
pub fn notify_resend() -> [u8; 16] {
    zerocopy::transmute!(header(Unique(0), wire::NOTIFY_RESEND, 0))
}

/// Encodes the notification that invalidates the file's cached attributes. Write it after
/// [`Connection::set_size`](super::Connection::set_size).
///
/// The kernel requests the attributes at the next `stat` of the file, but discards a reply that races with a
/// completing write. The size must therefore be set with `truncate` before `LOOP_SET_CAPACITY`. Writing the
/// notification fails with `ENOENT` if the kernel has not looked up the file yet, which is harmless.
pub fn notify_attributes() -> [u8; 40] {
    #[derive(IntoBytes, Immutable)]
    #[repr(C)]
    struct Notification(OutHeader, InvalInode);
    // A negative offset does not invalidate cached data.
    let body = InvalInode {
        ino: super::FILE_NODE,
        off: -1,
        len: 0,
    };
    let header = header(Unique(0), wire::NOTIFY_INVAL_INODE, size_of::<InvalInode>());
    zerocopy::transmute!(Notification(header, body))
}

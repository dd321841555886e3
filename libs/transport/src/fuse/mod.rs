//! FUSE protocol server for a file system with one regular file, `volume`, in its root directory. The file
//! exposes the volume as the backing file of a loop device.
//!
//! Sources in Linux: `include/uapi/linux/fuse.h` (structures), `fs/fuse/dev.c` and `fs/fuse/file.c` (which
//! requests are sent when), and `drivers/block/loop.c`. Protocol versions 7.23 (Linux 3.15) to 7.45.
//!
//! ```text
//!  read(/dev/fuse, READ_BUFFER) ──► parse ──► Request ──► Connection::handle ──► Action::Reply(bytes) ──► write
//!                                                                          ├──► Action::NoReply
//!                                                                          └──► Action::Data(…) ──► the volume
//!                                                            written / read_header / done / error ◄──┘
//! ```
//!
//! The loop driver translates block requests into these operations, which must be fast:
//!
//! * READ and WRITE. If the loop device uses direct I/O, they are direct, asynchronous and concurrent.
//! * FSYNC for a flush.
//! * FALLOCATE with `PUNCH_HOLE` for discard and write zeroes, or with `ZERO_RANGE` for write zeroes that
//!   keep the space allocated.
//!
//! During setup, the driver stats the file (LOOKUP, OPEN, GETATTR, sometimes STATX) and the file system
//! (STATFS, whose block size becomes the discard granularity). The remaining operations exist so that the
//! directory can be listed.
//!
//! Guarantees: node IDs are fixed and there are no file handles, so no state is lost when the serving process
//! exits. Every request that expects a reply gets one. File data passes only through the caller's buffers.
//!
//! Non-goals: the page cache ([`Connection`] opens the file for direct I/O, and the loop device has its own
//! cache), write-back caching, splice, FUSE over io_uring, and multiple files.
//!
//! Resizing with `truncate` is rejected. A volume's size is changed in the catalogue, and then
//! [`Connection::set_size`] and [`notify_attributes`] inform the kernel. A `truncate` to the volume's current
//! size is accepted; it makes the kernel use the new size immediately.
//!
//! # Reading and writing the descriptor
//!
//! Each `read` returns one request. It fails with `ENOENT` if the request was cancelled (retry the read), and
//! with `EAGAIN` or `EINTR` as usual. `ENODEV` is final: the file system was unmounted or the connection was
//! aborted. When a reply such as [`written`] is sent, `write` can fail with `ENOENT`, which is harmless.
//!
//! # Mounting
//!
//! Call `mount("stor", DIR, "fuse", MS_NOSUID | MS_NODEV, OPTIONS)`, where `OPTIONS` is
//! `fd=N,rootmode=40000,user_id=0,group_id=0,max_read=1048576` and `N` is a descriptor of `/dev/fuse`.
//! [`mount_options`] builds the string. The first request is INIT.
//!
//! # Taking over a connection
//!
//! A connection exists as long as any process has a descriptor of it open. If the serving process crashes
//! while another process holds the descriptor, the requests that it had read but not replied to remain
//! pending in the kernel.
//!
//! The new process calls [`Connection::resumed`] with the [`Session`] from INIT, which the caller stores with
//! the descriptor. It then writes [`notify_resend`] and starts to read. The kernel resends the pending
//! requests with [`RESENT`] set in their unique ID, and the replies must repeat that ID unchanged.
//!
//! Resending requires Linux 6.9 or newer; see [`Session::can_resend`]. On older kernels, the pending requests
//! never complete and the mount must be aborted. A resent write or discard may be executed twice. That is
//! safe for a block device, because the request was not acknowledged in between.

mod connection;
mod directory;
mod reply;
mod request;
mod wire;

pub use connection::{
    Action, Connection, Data, FILE_NAME, FILE_NODE, Session, UnsupportedVersion, mount_options,
};
pub use reply::{Errno, done, error, notify_attributes, notify_resend, read_header, written};
pub use request::{Operation, Request, Unique, parse};
pub use wire::{MAX_IO, READ_BUFFER, RESENT};

/// The data read from `/dev/fuse` is not a valid request. The kernel never sends this; close the connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum FuseError {
    /// The data is shorter than a request header.
    #[error("truncated FUSE request: read {0} bytes, less than the request header")]
    Short(usize),
    /// The length in the header differs from the number of bytes read.
    #[error("FUSE request length mismatch: the header specifies {announced} bytes, but {read} were read")]
    Length {
        /// The length in the header.
        announced: u32,
        /// The number of bytes read.
        read: usize,
    },
    /// The arguments of the operation are truncated.
    #[error("the arguments of FUSE operation {opcode} are truncated")]
    Arguments {
        /// The opcode of the request.
        opcode: u32,
    },
}

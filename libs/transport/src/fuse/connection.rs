//! FUSE request handling. Metadata requests get their reply here. Data requests are returned to the caller,
//! with their ranges validated and clamped to the end of the volume.
//!
//! The only state is the volume's size and the session negotiated by INIT. This is deliberate: a process that
//! takes over a connection needs nothing else ([`Connection::resumed`]).

use std::ops::Range;

use serde::{Deserialize, Serialize};
use zerocopy::IntoBytes;

use super::directory::{self, CACHE_TIMEOUT_SECS};
use super::reply::{self, Errno};
use super::request::{Operation, Request, Unique};
use super::wire::{
    self, AttrOut, InitOut, MAJOR, MAX_IO, MINOR, OLDEST_MINOR, OPEN_DIRECT_IO, OPEN_PARALLEL_DIRECT_WRITES,
    OpenOut, ROOT, init_flag,
};

/// Name of the only file in the file system.
pub const FILE_NAME: &str = "volume";

/// Node ID and inode number of the file.
pub const FILE_NODE: u64 = 2;

/// Maximum number of background (asynchronous) requests in flight. All requests of a loop device with direct
/// I/O are background requests, so the kernel's default of 12 would limit the device's queue depth.
const MAX_BACKGROUND: u16 = 256;

/// Number of background requests at which the kernel starts to throttle writers.
const CONGESTION_THRESHOLD: u16 = 192;

/// `O_ACCMODE`.
const ACCESS_MODE: u32 = 3;

/// The parameters negotiated by INIT. Store them with the connection's file descriptor, because the kernel
/// sends INIT only once.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// The negotiated minor protocol version.
    pub minor: u32,
    /// The `FUSE_*` capability flags that both sides support.
    pub flags: u64,
}

impl Session {
    /// Whether the kernel supports [`notify_resend`](super::notify_resend).
    pub fn can_resend(self) -> bool {
        self.flags & init_flag::HAS_RESEND != 0
    }
}

/// The kernel's FUSE version is too old.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error(
    "the kernel supports FUSE {major}.{minor}, but at least {MAJOR}.{OLDEST_MINOR} is required: use a \
     newer kernel or another transport"
)]
pub struct UnsupportedVersion {
    /// The kernel's major protocol version.
    pub major: u32,
    /// The kernel's minor protocol version.
    pub minor: u32,
}

/// What the caller must do to complete a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Send this reply with a single write.
    Reply(Vec<u8>),
    /// INIT succeeded: send this reply with a single write and store the session.
    Started(Vec<u8>, Session),
    /// INIT was rejected: send this reply with a single write. The mount is unusable.
    Rejected(Vec<u8>, UnsupportedVersion),
    /// The kernel expects no reply.
    NoReply,
    /// Perform this I/O on the volume, then reply.
    Data(Data),
}

/// An I/O request for the volume. Its range is not empty and lies within the volume. It can have any
/// alignment, although a loop device aligns to its logical block size.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Data {
    /// Read a range. Reply with [`read_header`](super::read_header) and the data.
    Read {
        /// Request ID for the reply.
        unique: Unique,
        /// Start offset in bytes.
        offset: u64,
        /// Length in bytes, at most [`MAX_IO`].
        len: u32,
    },
    /// Write a range. Reply with [`written`](super::written).
    Write {
        /// Request ID for the reply.
        unique: Unique,
        /// Start offset in bytes.
        offset: u64,
        /// Position of the data in the parsed buffer; at most [`MAX_IO`] bytes.
        payload: Range<usize>,
    },
    /// Make all acknowledged writes durable. Reply with [`done`](super::done).
    Flush {
        /// Request ID for the reply.
        unique: Unique,
    },
    /// Zero the range and free its space; `fallocate` guarantees both. Reply with [`done`](super::done).
    Discard {
        /// Request ID for the reply.
        unique: Unique,
        /// Start offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
    /// Zero the range and keep its space allocated. Reply with [`done`](super::done).
    Zero {
        /// Request ID for the reply.
        unique: Unique,
        /// Start offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
}

/// The protocol state of one mounted volume.
#[derive(Clone, Debug)]
pub struct Connection {
    size: u64,
    read_only: bool,
    session: Option<Session>,
}

/// Returns the `mount` options for a connection on this file descriptor.
pub fn mount_options(descriptor: i32) -> String {
    format!("fd={descriptor},rootmode=40000,user_id=0,group_id=0,max_read={MAX_IO}")
}

impl Connection {
    /// Creates the state for a new mount that has not received INIT yet.
    pub fn new(size: u64, read_only: bool) -> Self {
        Self {
            size,
            read_only,
            session: None,
        }
    }

    /// Creates the state for a mount that another process served before; see "Taking over a connection" in
    /// [`fuse`](super). `size` and `read_only` are the volume's current values.
    pub fn resumed(size: u64, read_only: bool, session: Session) -> Self {
        Self {
            size,
            read_only,
            session: Some(session),
        }
    }

    /// The negotiated session, or `None` before INIT.
    pub fn session(&self) -> Option<Session> {
        self.session
    }

    /// Sets the size after the volume has grown. The caller must then write
    /// [`notify_attributes`](super::notify_attributes).
    pub fn set_size(&mut self, size: u64) {
        self.size = size;
    }

    /// Handles a request. Returns either the reply or the I/O that the caller must perform before it replies.
    pub fn handle(&mut self, request: &Request<'_>) -> Action {
        let unique = request.unique;
        match self.dispatch(request) {
            Ok(action) => action,
            Err(errno) => Action::Reply(reply::error(unique, errno).to_vec()),
        }
    }

    fn dispatch(&mut self, request: &Request<'_>) -> Result<Action, Errno> {
        let unique = request.unique;
        let node = request.node;
        let body = |body: &[u8]| Ok(Action::Reply(reply::with_body(unique, body)));
        match request.operation {
            Operation::Init {
                major,
                minor,
                max_readahead,
                flags,
            } => Ok(self.start(unique, major, minor, max_readahead, flags)),
            Operation::Lookup { name } => {
                if node != ROOT || name != FILE_NAME.as_bytes() {
                    return Err(Errno::NOENT);
                }
                body(directory::entry(self.attributes(FILE_NODE)?).as_bytes())
            }
            Operation::Forget => Ok(Action::NoReply),
            Operation::GetAttr => body(self.attr_out(node)?.as_bytes()),
            Operation::SetAttr { ownership, size } => {
                // Timestamp changes are accepted but not stored, because nothing reads them.
                if ownership || size.is_some_and(|size| node != FILE_NODE || size != self.size) {
                    return Err(Errno::PERM);
                }
                body(self.attr_out(node)?.as_bytes())
            }
            Operation::Open { flags } => {
                self.attributes(node)?;
                if self.read_only && flags & ACCESS_MODE != 0 {
                    return Err(Errno::ROFS);
                }
                body(open_out(OPEN_DIRECT_IO | OPEN_PARALLEL_DIRECT_WRITES).as_bytes())
            }
            Operation::OpenDir => body(open_out(0).as_bytes()),
            Operation::ReadDir { offset, size } => body(&directory::list(offset, size)),
            Operation::StatFs => body(directory::statfs(self.size).as_bytes()),
            Operation::Release | Operation::FsyncDir | Operation::Destroy => body(&[]),
            Operation::ChangeName => Err(Errno::PERM),
            // Flush: close gives no durability guarantee, and acknowledged writes are already on every
            // replica. Interrupt: block device requests cannot be interrupted. Access and all others: the
            // kernel has a fallback. After ENOSYS, the kernel does not send these operations again.
            Operation::Flush | Operation::Interrupt | Operation::Access | Operation::Other(_) => {
                Err(Errno::NOSYS)
            }
            Operation::Read { offset, size } => self.read(unique, node, offset, size),
            Operation::Write { offset, ref payload } => self.write(unique, node, offset, payload),
            Operation::Fsync => {
                require_file(node)?;
                Ok(Action::Data(Data::Flush { unique }))
            }
            Operation::Fallocate { offset, length, mode } => {
                require_file(node)?;
                self.fallocate(unique, offset, length, mode)
            }
        }
    }

    fn start(&mut self, unique: Unique, major: u32, minor: u32, max_readahead: u32, flags: u64) -> Action {
        let mut out = InitOut {
            major: MAJOR,
            minor: MINOR,
            max_readahead,
            flags: 0,
            max_background: MAX_BACKGROUND,
            congestion_threshold: CONGESTION_THRESHOLD,
            max_write: MAX_IO,
            // Timestamps are not stored, so their granularity is irrelevant.
            time_gran: 1,
            // Assumes 4 KiB pages. With larger pages, max_write and the mount's max_read limit the request
            // size.
            max_pages: u16::try_from(MAX_IO / 4096).unwrap_or(256),
            map_alignment: 0,
            flags2: 0,
            unused: [0; 7],
        };
        if major > MAJOR {
            // The kernel then repeats INIT with our major version.
            return Action::Reply(reply::with_body(unique, out.as_bytes()));
        }
        if major < MAJOR || minor < OLDEST_MINOR {
            let unsupported = UnsupportedVersion { major, minor };
            return Action::Rejected(reply::error(unique, Errno::PROTO).to_vec(), unsupported);
        }
        let flags = flags
            & (init_flag::ASYNC_READ
                | init_flag::BIG_WRITES
                | init_flag::ASYNC_DIO
                | init_flag::PARALLEL_DIROPS
                | init_flag::MAX_PAGES
                | init_flag::INIT_EXT
                | init_flag::HAS_RESEND);
        let [low, high] = [flags, flags >> 32].map(|half| u32::try_from(half & 0xFFFF_FFFF).unwrap_or(0));
        out.flags = low;
        out.flags2 = high;
        let session = Session {
            minor: minor.min(MINOR),
            flags,
        };
        self.session = Some(session);
        Action::Started(reply::with_body(unique, out.as_bytes()), session)
    }

    fn attributes(&self, node: u64) -> Result<wire::Attr, Errno> {
        directory::attributes(node, self.size, self.read_only).ok_or(Errno::NOENT)
    }

    fn attr_out(&self, node: u64) -> Result<AttrOut, Errno> {
        Ok(AttrOut {
            attr_valid: CACHE_TIMEOUT_SECS,
            attr_valid_nsec: 0,
            padding: 0,
            attr: self.attributes(node)?,
        })
    }

    fn read(&self, unique: Unique, node: u64, offset: u64, size: u32) -> Result<Action, Errno> {
        require_file(node)?;
        if size > MAX_IO {
            return Err(Errno::INVAL);
        }
        let remaining = self.size.saturating_sub(offset);
        let len = u32::try_from(remaining).unwrap_or(u32::MAX).min(size);
        if len == 0 {
            return Ok(Action::Reply(reply::read_header(unique, 0).to_vec()));
        }
        Ok(Action::Data(Data::Read { unique, offset, len }))
    }

    fn write(&self, unique: Unique, node: u64, offset: u64, payload: &Range<usize>) -> Result<Action, Errno> {
        require_file(node)?;
        self.check_writable()?;
        let len = u32::try_from(payload.len())
            .ok()
            .filter(|len| *len <= MAX_IO)
            .ok_or(Errno::INVAL)?;
        if offset
            .checked_add(u64::from(len))
            .is_none_or(|end| end > self.size)
        {
            return Err(Errno::NOSPC);
        }
        if len == 0 {
            return Ok(Action::Reply(reply::written(unique, 0).to_vec()));
        }
        Ok(Action::Data(Data::Write {
            unique,
            offset,
            payload: payload.clone(),
        }))
    }

    fn fallocate(&self, unique: Unique, offset: u64, length: u64, mode: u32) -> Result<Action, Errno> {
        const DISCARD: u32 = wire::FALLOC_PUNCH_HOLE | wire::FALLOC_KEEP_SIZE;
        const ZERO_KEEPING_SIZE: u32 = wire::FALLOC_ZERO_RANGE | wire::FALLOC_KEEP_SIZE;

        self.check_writable()?;
        // With KEEP_SIZE, the part beyond the end is ignored. Without it, the file would have to grow.
        let len = length.min(self.size.saturating_sub(offset));
        let data = match mode {
            DISCARD => Data::Discard { unique, offset, len },
            ZERO_KEEPING_SIZE => Data::Zero { unique, offset, len },
            wire::FALLOC_ZERO_RANGE if len == length => Data::Zero { unique, offset, len },
            wire::FALLOC_ZERO_RANGE => return Err(Errno::NOSPC),
            _ => return Err(Errno::OPNOTSUPP),
        };
        if len == 0 {
            return Ok(Action::Reply(reply::done(unique).to_vec()));
        }
        Ok(Action::Data(data))
    }

    fn check_writable(&self) -> Result<(), Errno> {
        if self.read_only { Err(Errno::ROFS) } else { Ok(()) }
    }
}

fn open_out(open_flags: u32) -> OpenOut {
    OpenOut {
        handle: 0,
        open_flags,
        padding: 0,
    }
}

/// Rejects data operations on any node other than the volume file.
fn require_file(node: u64) -> Result<(), Errno> {
    if node == FILE_NODE {
        Ok(())
    } else {
        Err(Errno::INVAL)
    }
}

//! Operations in flight: their parameters and memory, and how each kernel result advances them.

use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;

use rustix::io::Errno;
use socket2::SockAddr;

use super::segment::{Outgoing, Segment};
use crate::buffer::{Buf, Shared};

/// Whether a write is on stable storage when it completes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sync {
    /// The data may still be in a volatile cache.
    No,
    /// The data, and the metadata needed to read it, is on stable storage (`RWF_DSYNC`).
    Dsync,
}

/// A device driver command (`IORING_OP_URING_CMD`) that references no memory. Only the driver modules of this
/// crate can create one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DriverCommand {
    pub(super) code: u32,
    pub(super) bytes: [u8; 16],
}

impl DriverCommand {
    pub(crate) fn new(code: u32, bytes: [u8; 16]) -> Self {
        Self { code, bytes }
    }
}

/// The type and parameters of an operation. It owns all memory passed to the kernel, so that the memory
/// cannot be freed while the operation is in flight.
#[derive(Debug)]
pub(super) enum Kind {
    Accept,
    /// Only the epoll backend uses `started`, which records that `connect` has already been called.
    Connect {
        addr: Box<SockAddr>,
        started: bool,
    },
    Recv {
        buf: Buf,
        from: usize,
    },
    Send {
        out: Outgoing,
    },
    ReadAt {
        buf: Buf,
        offset: u64,
        len: usize,
        done: usize,
    },
    WriteAt {
        data: Shared,
        range: Range<usize>,
        offset: u64,
        done: usize,
        sync: Sync,
    },
    Datasync,
    PunchHole {
        offset: u64,
        len: u64,
    },
    ZeroRange {
        offset: u64,
        len: u64,
    },
    /// A discard on a block device, which does not support hole punching; see [`crate::blockdev`].
    Discard {
        offset: u64,
        len: u64,
        chunk: u64,
    },
    ReadStream {
        buf: Buf,
    },
    WriteStream {
        out: Outgoing,
    },
    PollIn,
    Driver(DriverCommand),
}

/// The queueing class of a disk operation. Zeroing has its own class because one request may take as long as
/// thousands of writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DiskClass {
    /// Reads, writes and flushes.
    Transfer,
    /// Discards, hole punches and zeroed ranges. They run on threads with both backends.
    Zeroing,
}

impl Kind {
    /// The class of a disk operation; `None` for one on a socket or stream.
    pub(super) fn disk_class(&self) -> Option<DiskClass> {
        match self {
            Self::ReadAt { .. } | Self::WriteAt { .. } | Self::Datasync => Some(DiskClass::Transfer),
            Self::PunchHole { .. } | Self::ZeroRange { .. } | Self::Discard { .. } => {
                Some(DiskClass::Zeroing)
            }
            Self::Accept
            | Self::Connect { .. }
            | Self::Recv { .. }
            | Self::Send { .. }
            | Self::ReadStream { .. }
            | Self::WriteStream { .. }
            | Self::PollIn
            | Self::Driver(_) => None,
        }
    }

    /// Extracts the reusable memory: the caller's buffer, or an emptied segment vector for the reactor.
    pub(super) fn into_parts(self) -> (Option<Buf>, Option<Vec<Segment>>) {
        match self {
            Self::Recv { buf, .. } | Self::ReadAt { buf, .. } | Self::ReadStream { buf } => (Some(buf), None),
            Self::Send { out } | Self::WriteStream { out } => (None, Some(out.recycle())),
            _ => (None, None),
        }
    }
}

/// Identifies an operation during its lifetime. A later operation with the same `index` has a different
/// `seq`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct OpId {
    pub(super) index: u32,
    pub(super) seq: u32,
}

impl OpId {
    pub(super) fn to_bits(self) -> u64 {
        u64::from(self.seq) << 32 | u64::from(self.index)
    }

    #[expect(
        clippy::cast_possible_truncation,
        reason = "splits the value into its two 32-bit halves"
    )]
    pub(super) fn from_bits(bits: u64) -> Self {
        Self {
            index: bits as u32,
            seq: (bits >> 32) as u32,
        }
    }
}

/// An operation and its progress.
#[derive(Debug)]
pub(super) struct Op {
    pub(super) token: u64,
    /// The slot index of the operation's descriptor.
    pub(super) slot: u32,
    /// The operation was passed to the backend. Otherwise it is still in the reactor's queue.
    pub(super) started: bool,
    /// The operation runs on a worker thread, even with io_uring.
    pub(super) needs_thread: bool,
    pub(super) kind: Kind,
}

/// The return value of a successful system call.
#[derive(Debug)]
pub(super) enum Return {
    Count(usize),
    Socket(OwnedFd),
}

/// The next step for an operation after a system call has returned.
#[derive(Debug)]
pub(super) enum Next {
    /// Resubmit the operation for the remaining data.
    Again,
    Finished(io::Result<Return>),
}

impl Op {
    /// Applies the kernel's result to the operation and returns the next step.
    pub(super) fn advance(&mut self, result: io::Result<Return>) -> Next {
        let count = match result {
            Ok(Return::Count(count)) => count,
            Ok(socket) => return Next::Finished(Ok(socket)),
            Err(error) => return self.failed(error),
        };
        match &mut self.kind {
            Kind::Send { out } => {
                out.advance(count);
                match (out.left(), count) {
                    (0, _) => finished(out.total()),
                    (_, 0) => Next::Finished(Err(io::ErrorKind::WriteZero.into())),
                    _ => Next::Again,
                }
            }
            Kind::ReadAt { len, done, .. } => {
                *done += count;
                if count == 0 || *done >= *len {
                    finished(*done)
                } else {
                    Next::Again
                }
            }
            Kind::WriteAt { range, done, .. } => {
                *done += count;
                match (*done >= range.len(), count) {
                    (true, _) => finished(*done),
                    (false, 0) => Next::Finished(Err(io::ErrorKind::WriteZero.into())),
                    _ => Next::Again,
                }
            }
            _ => finished(count),
        }
    }

    fn failed(&self, error: io::Error) -> Next {
        let errno = Errno::from_io_error(&error);
        match (&self.kind, errno) {
            (Kind::Connect { .. }, _) => Next::Finished(Err(error)),
            (_, Some(Errno::INTR)) => Next::Again,
            // The file's size is not a multiple of the sector size. Direct I/O cannot continue from that
            // offset, so this is the end of the file.
            (Kind::ReadAt { done, .. }, Some(Errno::INVAL)) if *done % 512 != 0 => finished(*done),
            _ => Next::Finished(Err(error)),
        }
    }
}

fn finished(count: usize) -> Next {
    Next::Finished(Ok(Return::Count(count)))
}

/// A slab of all operations. Its entries are reused.
#[derive(Debug, Default)]
pub(super) struct Ops {
    entries: Vec<SlabEntry>,
    free: Vec<u32>,
}

#[derive(Debug)]
struct SlabEntry {
    seq: u32,
    op: Option<Op>,
}

impl Ops {
    pub(super) fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    pub(super) fn insert(&mut self, op: Op) -> OpId {
        if let Some(index) = self.free.pop()
            && let Some(entry) = usize::try_from(index)
                .ok()
                .and_then(|at| self.entries.get_mut(at))
        {
            entry.seq = entry.seq.wrapping_add(1) & SEQ_MASK;
            entry.op = Some(op);
            return OpId {
                index,
                seq: entry.seq,
            };
        }
        let index = u32::try_from(self.entries.len()).unwrap_or(u32::MAX);
        self.entries.push(SlabEntry { seq: 0, op: Some(op) });
        OpId { index, seq: 0 }
    }

    pub(super) fn get(&self, id: OpId) -> Option<&Op> {
        let entry = self.entries.get(id.index as usize)?;
        if entry.seq == id.seq {
            entry.op.as_ref()
        } else {
            None
        }
    }

    pub(super) fn get_mut(&mut self, id: OpId) -> Option<&mut Op> {
        let entry = self.entries.get_mut(id.index as usize)?;
        if entry.seq == id.seq {
            entry.op.as_mut()
        } else {
            None
        }
    }

    pub(super) fn remove(&mut self, id: OpId) -> Option<Op> {
        let entry = self
            .entries
            .get_mut(id.index as usize)
            .filter(|entry| entry.seq == id.seq)?;
        let op = entry.op.take()?;
        self.free.push(id.index);
        Some(op)
    }

    /// Iterates over the operations on one descriptor.
    pub(super) fn on_slot(&self, slot: u32) -> impl Iterator<Item = (OpId, &Op)> {
        self.iter().filter(move |(_, op)| op.slot == slot)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (OpId, &Op)> {
        self.entries.iter().zip(0_u32..).filter_map(|(entry, index)| {
            entry.op.as_ref().map(|op| {
                (
                    OpId {
                        index,
                        seq: entry.seq,
                    },
                    op,
                )
            })
        })
    }
}

/// Keeps the top bit of a packed ID free for the backends' own markers.
const SEQ_MASK: u32 = 0x7fff_ffff;

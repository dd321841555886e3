//! A single-threaded, completion-based reactor for sockets and disk files.
//!
//! A [`Reactor`] accepts operations, each with a token chosen by the caller, and returns exactly one
//! [`Completion`] for each, whether it succeeds or fails. Nothing is submitted until [`Reactor::wait`], which
//! submits and waits in one system call. There are two backends with the same behaviour: io_uring, and epoll
//! with a few disk threads for systems that forbid io_uring (container seccomp profiles, RHEL 9).
//!
//! An operation owns its memory until it completes, so that memory cannot be freed while the kernel uses it.
//! Timeouts are the caller's responsibility: closing a descriptor cancels its operations. Operations are not
//! ordered. A caller that needs an order must wait for one operation to complete before it starts the next.
//!
//! Disk operations are queued per pool ([`Reactor::register_in_pool`]), and the files of a pool are served
//! round-robin. Operations on sockets and streams never wait for disk operations.

mod core;
mod disk;
mod epoll;
mod fair_queue;
mod gather;
mod hashed_writes;
mod held;
mod op;
mod polling;
mod ring;
mod segment;
mod slot;
mod socket_options;
mod uring;
mod wait;
mod waker;

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::path::Path;

use rustix::net::{AddressFamily, RecvFlags, SocketAddrUnix, SocketFlags, SocketType, recv, socket_with};
use thiserror::Error;

use self::core::Core;
use self::epoll::Epoll;
use self::op::Kind;
use self::polling::Polling;
use self::slot::{FileKind, Slots, set_nonblocking};
use self::uring::Uring;
use crate::buffer::{Buf, Shared};
use segment::Outgoing;

pub use self::held::Held;
pub use self::op::{DriverCommand, Sync};
pub use self::slot::Fd;
pub use self::waker::Waker;
pub use segment::{INLINE_MAX, Inline, Segment};

/// Maximum number of queued and running operations for each pool, and for all sockets and streams together.
/// Any further operation completes with `ENOBUFS`.
pub const MAX_OPS: usize = 65_536;

/// Selects the reactor's backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum BackendChoice {
    /// Use io_uring if the kernel has the required features, and epoll otherwise.
    #[default]
    Auto,
    /// Use io_uring, and fail if it is not available.
    IoUring,
    /// Use epoll, with a few threads for disk files.
    Epoll,
}

/// An error from creating a reactor.
#[derive(Debug, Error)]
pub enum ReactorError {
    /// The kernel rejected the creation of a ring.
    #[error(
        "cannot set up io_uring: {0}; enable it (sysctl kernel.io_uring_disabled=0, and the container's \
         seccomp profile) or use the epoll backend"
    )]
    SetUpRing(#[source] io::Error),
    /// The kernel is too old.
    #[error("this kernel's io_uring does not support {0}; use the epoll backend or Linux 5.15 or later")]
    MissingRingFeature(&'static str),
    /// The epoll instance could not be set up.
    #[error("cannot set up epoll: {0}")]
    SetUpEpoll(#[source] io::Error),
    /// The eventfd for wake-ups could not be created.
    #[error("cannot create the reactor's wake-up eventfd: {0}")]
    CreateWaker(#[source] io::Error),
}

/// Checks whether io_uring is usable. [`BackendChoice::Auto`] makes the same check.
pub fn io_uring_available() -> Result<(), ReactorError> {
    let waker = Waker::new().map_err(ReactorError::CreateWaker)?;
    Uring::new(waker).map(drop)
}

/// The result of a successful operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The number of bytes received, sent, read or written.
    Count(usize),
    /// A connection was accepted and registered under this handle.
    Accepted(Fd),
    /// The connection is established.
    Connected(Fd),
    /// The operation succeeded and has no byte count.
    Done,
}

/// The completion of one operation.
#[derive(Debug)]
pub struct Completion {
    /// The token that the caller passed with the operation.
    pub token: u64,
    /// The operation's result. It is `ECANCELED` if the descriptor was closed during the operation, and
    /// `EBADF` if it was already closed.
    pub result: io::Result<Outcome>,
    /// The buffer of a receive or read. It is returned on both success and failure.
    pub buf: Option<Buf>,
}

enum Backend {
    Uring(Box<Uring>),
    Epoll(Box<Epoll>),
}

/// A completion-based event loop for sockets and disk files. It is bound to the thread that created it.
pub struct Reactor {
    core: Core,
    backend: Backend,
    polling: Polling,
    waker: Waker,
    fallback: Option<ReactorError>,
}

impl std::fmt::Debug for Reactor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reactor")
            .field("backend", &self.backend())
            .field("operations", &self.core.ops.len())
            .finish_non_exhaustive()
    }
}

impl Reactor {
    /// Sets up the backend. Call this on the thread that will use the reactor, because the ring is bound to
    /// that thread.
    pub fn new(choice: BackendChoice) -> Result<Self, ReactorError> {
        let waker = Waker::new().map_err(ReactorError::CreateWaker)?;
        let mut fallback = None;
        let ring = match choice {
            BackendChoice::Epoll => None,
            BackendChoice::IoUring => Some(Uring::new(waker.clone())?),
            BackendChoice::Auto => match Uring::new(waker.clone()) {
                Ok(ring) => Some(ring),
                Err(error) => {
                    tracing::info!(%error, "using epoll instead of io_uring");
                    fallback = Some(error);
                    None
                }
            },
        };
        let backend = match ring {
            Some(ring) => Backend::Uring(Box::new(ring)),
            None => Backend::Epoll(Box::new(Epoll::new(waker.clone())?)),
        };
        Ok(Self {
            core: Core::new(),
            backend,
            polling: Polling::default(),
            waker,
            fallback,
        })
    }

    /// Returns the backend's name: `io_uring` or `epoll`.
    pub fn backend(&self) -> &'static str {
        match self.backend {
            Backend::Uring(_) => "io_uring",
            Backend::Epoll(_) => "epoll",
        }
    }

    /// Returns the io_uring error that made [`BackendChoice::Auto`] fall back to epoll, if any.
    pub fn fallback(&self) -> Option<&ReactorError> {
        self.fallback.as_ref()
    }

    /// Returns the number of accepted operations whose completion has not been returned yet.
    pub fn in_flight(&self) -> usize {
        self.core.ops.len() + self.core.early.len()
    }

    /// Returns a handle with which other threads can interrupt [`Reactor::wait`].
    pub fn waker(&self) -> Waker {
        self.waker.clone()
    }

    /// Takes ownership of a descriptor and sets the blocking mode that the backend needs. The mode also
    /// applies to every other descriptor of the same open file.
    pub fn register(&mut self, fd: OwnedFd) -> io::Result<Fd> {
        let kind = FileKind::of(&fd)?;
        match (kind, &self.backend) {
            (FileKind::Disk, _) => {}
            // Older kernels return `EAGAIN` for an accept on a non-blocking listener instead of waiting.
            (FileKind::Socket, Backend::Uring(_)) => set_nonblocking(&fd, false)?,
            // For a blocking descriptor, io_uring would pass the read to a worker thread and block that
            // thread.
            _ => set_nonblocking(&fd, true)?,
        }
        Ok(self.core.slots.insert(fd))
    }

    /// Like [`Reactor::register`], for a file or block device in the named pool. Each pool has its own queue,
    /// limits and threads, so a pool that is slow or hangs does not delay the others.
    pub fn register_in_pool(&mut self, fd: OwnedFd, pool: &Path) -> io::Result<Fd> {
        let is_hashed = matches!(self.backend, Backend::Uring(_)) && hashed_writes::are_hashed(fd.as_fd())?;
        let fd = self.register(fd)?;
        let known = self.core.named_pools();
        let pool = self.core.pool_named(pool);
        let pools = self.core.named_pools();
        let mut avoids_workers = false;
        if let Backend::Uring(ring) = &mut self.backend {
            // A single pool does not share the kernel's workers, so the default limit is enough.
            if pools > known.max(1) {
                ring.allow_workers_for(pools);
            }
            avoids_workers = is_hashed && !ring.claim_hashed_writes(pool);
        }
        if let Some(slot) = self.core.slots.get_mut(fd) {
            (slot.pool, slot.avoids_workers) = (pool, avoids_workers);
        }
        Ok(fd)
    }

    /// Returns the descriptor behind a handle, to get or set properties such as addresses and buffer sizes.
    /// The caller must not read from it or change its blocking mode.
    pub fn descriptor(&mut self, fd: Fd) -> Option<BorrowedFd<'_>> {
        self.core.slots.get_mut(fd).and_then(|slot| slot.fd())
    }

    /// Closes a descriptor. The handle becomes stale immediately. Operations in flight are cancelled and
    /// complete with `ECANCELED`, unless they had already finished. The descriptor is closed after that. A
    /// stale handle is ignored.
    pub fn close(&mut self, fd: Fd) {
        if !self.core.slots.retire(fd) {
            return;
        }
        let pending: Vec<_> = self
            .core
            .ops
            .on_slot(fd.index)
            // A driver command references no memory, and may not complete until its descriptor is closed.
            .map(|(id, op)| (id, op.started && !matches!(op.kind, Kind::Driver(_))))
            .collect();
        for (id, started) in pending {
            let is_running = started
                && match &mut self.backend {
                    Backend::Uring(ring) => ring.cancel(id),
                    Backend::Epoll(_) => Epoll::is_running(&self.core, id),
                };
            if !is_running {
                self.core.complete_cancelled(id);
            }
        }
        if let Backend::Epoll(epoll) = &mut self.backend {
            epoll.deregister(&mut self.core, fd.index);
        }
        self.core.slots.release(fd.index);
    }

    /// Cancels the receives and stream reads on a descriptor, and leaves its other operations alone. Each completes
    /// with `ECANCELED` and has consumed nothing, unless it had already finished.
    pub fn cancel_reads(&mut self, fd: Fd) {
        if self.core.slots.get_mut(fd).is_none() {
            return;
        }
        let reads: Vec<_> = self
            .core
            .ops
            .on_slot(fd.index)
            .filter(|(_, op)| matches!(op.kind, Kind::Recv { .. } | Kind::ReadStream { .. }))
            .map(|(id, op)| (id, op.started))
            .collect();
        for (id, started) in reads {
            if let (Backend::Uring(ring), true) = (&mut self.backend, started) {
                ring.cancel(id);
                continue;
            }
            if let Some(slot) = self.core.slots.get_mut(fd) {
                slot.readiness.readers.retain(|waiting| *waiting != id);
            }
            self.core.complete_cancelled(id);
        }
    }

    /// Accepts one connection on a listening socket. TCP connections get `TCP_NODELAY`.
    pub fn accept(&mut self, fd: Fd, token: u64) {
        self.core.admit(fd, token, Kind::Accept);
    }

    /// Connects over TCP, with `TCP_NODELAY`. Closing the returned handle aborts the attempt. The handle is
    /// usable after a successful completion, and becomes stale after a failed one.
    pub fn connect(&mut self, addr: SocketAddr, token: u64) -> Fd {
        match self.tcp_socket(addr) {
            Ok(fd) => {
                self.core.admit(
                    fd,
                    token,
                    Kind::Connect {
                        addr: Box::new(addr.into()),
                        started: false,
                    },
                );
                fd
            }
            Err(error) => {
                self.core.reject(token, Kind::PollIn, error);
                Slots::INVALID
            }
        }
    }

    /// Like [`Reactor::connect`], for a unix socket. It never waits for the listener, so a failure is returned
    /// at once and has no completion.
    pub fn connect_unix(&mut self, path: &Path, token: u64) -> io::Result<Fd> {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        socket_options::tune(&socket)?;
        rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?;
        let fd = self.register(socket)?;
        self.core.early(token, Ok(Outcome::Connected(fd)), None);
        Ok(fd)
    }

    fn tcp_socket(&mut self, addr: SocketAddr) -> io::Result<Fd> {
        let family = if addr.is_ipv4() {
            AddressFamily::INET
        } else {
            AddressFamily::INET6
        };
        let mut flags = SocketFlags::CLOEXEC;
        if matches!(self.backend, Backend::Epoll(_)) {
            flags |= SocketFlags::NONBLOCK;
        }
        let socket = socket_with(family, SocketType::STREAM, flags, None)?;
        socket_options::tune(&socket)?;
        Ok(self.core.slots.insert(socket))
    }

    /// Receives the available data into `buf[from..]`, waiting for at least one byte. A count of 0 means the
    /// end of the stream.
    pub fn recv(&mut self, fd: Fd, buf: Buf, from: usize, token: u64) {
        let kind = Kind::Recv { buf, from };
        match &kind {
            Kind::Recv { buf, .. } if from < buf.len() => self.core.admit(fd, token, kind),
            _ => self.core.reject(token, kind, invalid()),
        }
    }

    /// Receives into `buf` what has already arrived, without waiting, and returns its length. No receive may be
    /// in flight on the socket. Returns 0 after an error too; the next [`Reactor::recv`] then ends the stream.
    ///
    /// Emptying a socket before the next [`Reactor::wait`] puts more work in one batch, and a batch shares its
    /// sends, its wake-ups and its notification of the disk.
    pub fn recv_now(&mut self, fd: Fd, buf: &mut [u8]) -> usize {
        let Some(slot) = self.core.slots.get_mut(fd) else {
            return 0;
        };
        let capacity = buf.len();
        let received = slot.fd().map(|socket| recv(socket, buf, RecvFlags::DONTWAIT));
        let count = received.and_then(Result::ok).map_or(0, |(count, _)| count);
        slot.more_to_read = count == capacity;
        count
    }

    /// Sends all segments in order, and completes with their total length once the last byte is in the socket
    /// buffer. A descriptor allows one send at a time; a second one is rejected with `EBUSY`.
    pub fn send(&mut self, fd: Fd, segments: Vec<Segment>, token: u64) {
        match Outgoing::new(segments) {
            Some(out) if out.left() == 0 => self.core.early(token, Ok(Outcome::Count(0)), None),
            Some(out) => self.core.admit_send(fd, token, out),
            None => self.core.reject(token, Kind::PollIn, invalid()),
        }
    }

    /// Returns an empty segment vector for a send, reused from an earlier send if possible.
    pub fn segment_vec(&mut self) -> Vec<Segment> {
        self.core.spare.pop().unwrap_or_default()
    }

    /// Reads `len` bytes of a file into the start of `buf`. The read is short only at the end of the file.
    pub fn read_at(&mut self, fd: Fd, buf: Buf, offset: u64, len: usize, token: u64) {
        let fits = len <= buf.len() && fits_in_file(offset, len);
        let kind = Kind::ReadAt {
            buf,
            offset,
            len,
            done: 0,
        };
        if fits {
            self.core.admit(fd, token, kind);
        } else {
            self.core.reject(token, kind, invalid());
        }
    }

    /// Writes the entire `range` of a buffer to a file.
    pub fn write_at(
        &mut self,
        fd: Fd,
        data: Shared,
        range: Range<usize>,
        offset: u64,
        sync: Sync,
        token: u64,
    ) {
        let fits = data.get(range.clone()).is_some() && fits_in_file(offset, range.len());
        let kind = Kind::WriteAt {
            data,
            range,
            offset,
            done: 0,
            sync,
        };
        if fits {
            self.core.admit(fd, token, kind);
        } else {
            self.core.reject(token, kind, invalid());
        }
    }

    /// Flushes all completed writes of a file to stable storage.
    pub fn datasync(&mut self, fd: Fd, token: u64) {
        self.core.admit(fd, token, Kind::Datasync);
    }

    /// Frees a range of a file; it reads as zeroes afterwards and the size stays. Where the file system
    /// cannot punch holes, the data in the range is overwritten with zeroes.
    pub fn punch_hole(&mut self, fd: Fd, offset: u64, len: u64, token: u64) {
        self.core.admit(fd, token, Kind::PunchHole { offset, len });
    }

    /// Frees a range of a thin volume; it reads as zeroes afterwards. See [`crate::blockdev::free`].
    pub fn discard(&mut self, fd: Fd, offset: u64, len: u64, chunk: u64, token: u64) {
        self.core.admit(fd, token, Kind::Discard { offset, len, chunk });
    }

    /// Makes a range of a file read as zeroes and keeps it allocated. The size does not change. Completes
    /// with `EOPNOTSUPP` if the file system does not support this; block devices always do, and
    /// [`Reactor::punch_hole`] always works.
    pub fn zero_range(&mut self, fd: Fd, offset: u64, len: u64, token: u64) {
        self.core.admit(fd, token, Kind::ZeroRange { offset, len });
    }

    /// Performs one `read` into `buf`, for /dev/fuse, eventfds and pipes. Waits until data is available.
    pub fn read_stream(&mut self, fd: Fd, buf: Buf, token: u64) {
        self.core.admit(fd, token, Kind::ReadStream { buf });
    }

    /// Like [`Reactor::recv_now`], for a stream.
    pub fn read_now(&mut self, fd: Fd, buf: &mut [u8]) -> usize {
        let read = self.descriptor(fd).map(|stream| rustix::io::read(stream, buf));
        read.and_then(Result::ok).unwrap_or(0)
    }

    /// Writes all segments with a single `writev`, as /dev/fuse requires, and completes with the result of
    /// that call. More than 64 segments are rejected with `EINVAL`.
    pub fn write_stream(&mut self, fd: Fd, segments: Vec<Segment>, token: u64) {
        match Outgoing::new(segments) {
            Some(out) if (1..=segment::MAX_SEGMENTS_PER_CALL).contains(&out.parts()) => {
                self.core.admit(fd, token, Kind::WriteStream { out });
            }
            _ => self.core.reject(token, Kind::PollIn, invalid()),
        }
    }

    /// Completes when the descriptor is readable or the peer has hung up.
    pub fn poll_in(&mut self, fd: Fd, token: u64) {
        self.core.admit(fd, token, Kind::PollIn);
    }

    /// Sends a command to a device driver. It completes with the driver's result, possibly much later.
    /// Rejected with `EOPNOTSUPP` unless the backend is io_uring.
    pub fn driver(&mut self, fd: Fd, command: DriverCommand, token: u64) {
        let kind = Kind::Driver(command);
        match self.backend {
            Backend::Uring(_) => self.core.admit(fd, token, kind),
            Backend::Epoll(_) => self.core.reject(token, kind, rustix::io::Errno::OPNOTSUPP.into()),
        }
    }
}

impl Drop for Reactor {
    fn drop(&mut self) {
        match &mut self.backend {
            Backend::Uring(ring) => ring.shut_down(&mut self.core),
            Backend::Epoll(epoll) => epoll.shut_down(&mut self.core),
        }
    }
}

fn invalid() -> io::Error {
    rustix::io::Errno::INVAL.into()
}

fn fits_in_file(offset: u64, len: usize) -> bool {
    u64::try_from(len).is_ok_and(|len| {
        u32::try_from(len).is_ok()
            && offset
                .checked_add(len)
                .is_some_and(|end| i64::try_from(end).is_ok())
    })
}

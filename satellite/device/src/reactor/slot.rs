//! The table of descriptors that a reactor owns. Handles have a generation, so they become stale when the
//! descriptor is closed.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use rustix::fs::{FileType, OFlags, fcntl_getfl, fcntl_setfl, fstat};

use super::op::OpId;

/// A handle to a descriptor registered with a reactor. Using it after a close is an error; it never refers to
/// another file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Fd {
    pub(super) index: u32,
    generation: u32,
}

/// The file types that the backends treat differently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FileKind {
    Socket,
    /// A regular file or block device. It always polls as ready, but I/O blocks until the disk completes it.
    Disk,
    /// Any other pollable file: /dev/fuse, eventfds, pipes.
    Stream,
}

impl FileKind {
    pub(super) fn of(fd: impl AsFd) -> io::Result<Self> {
        Ok(match FileType::from_raw_mode(fstat(fd)?.st_mode) {
            FileType::Socket => Self::Socket,
            FileType::RegularFile | FileType::BlockDevice => Self::Disk,
            _ => Self::Stream,
        })
    }
}

/// Sets or clears `O_NONBLOCK`, unless it already has the requested value.
pub(super) fn set_nonblocking(fd: impl AsFd, enabled: bool) -> io::Result<()> {
    let flags = fcntl_getfl(fd.as_fd())?;
    if flags.contains(OFlags::NONBLOCK) != enabled {
        fcntl_setfl(fd, flags ^ OFlags::NONBLOCK)?;
    }
    Ok(())
}

#[derive(Debug, Default)]
pub(super) struct Slot {
    generation: u32,
    fd: Option<OwnedFd>,
    /// The number of operations that need the descriptor to stay open.
    pub(super) ops: u32,
    pub(super) closing: bool,
    /// The index of the pool that queues this descriptor's disk operations.
    pub(super) pool: usize,
    /// Writes to this descriptor must not go to io_uring's workers; see [`super::hashed_writes`].
    pub(super) avoids_workers: bool,
    /// A send is in flight. A second send would interleave its bytes with the first.
    pub(super) sending: bool,
    /// The last receive left data in the socket, so the next one need not poll first (io_uring only).
    pub(super) more_to_read: bool,
    pub(super) readiness: Readiness,
}

impl Slot {
    pub(super) fn raw(&self) -> Option<RawFd> {
        self.fd.as_ref().map(AsRawFd::as_raw_fd)
    }

    pub(super) fn fd(&self) -> Option<BorrowedFd<'_>> {
        self.fd.as_ref().map(AsFd::as_fd)
    }
}

/// The epoll backend's readiness state for one descriptor.
#[derive(Debug)]
pub(super) struct Readiness {
    pub(super) watched: bool,
    pub(super) readable: bool,
    pub(super) writable: bool,
    /// The peer closed its side. No further edge will arrive, so reads must continue until they report the
    /// end of the stream.
    pub(super) hung_up: bool,
    pub(super) readers: VecDeque<OpId>,
    pub(super) writers: VecDeque<OpId>,
}

impl Default for Readiness {
    fn default() -> Self {
        Self {
            watched: false,
            readable: true,
            writable: true,
            hung_up: false,
            readers: VecDeque::new(),
            writers: VecDeque::new(),
        }
    }
}

impl Readiness {
    pub(super) fn queue(&mut self, reading: bool) -> &mut VecDeque<OpId> {
        if reading {
            &mut self.readers
        } else {
            &mut self.writers
        }
    }

    pub(super) fn first(&self, reading: bool) -> Option<OpId> {
        if reading {
            self.readers.front().copied()
        } else {
            self.writers.front().copied()
        }
    }

    pub(super) fn may_try(&self, reading: bool) -> bool {
        if reading {
            self.readable || self.hung_up
        } else {
            self.writable
        }
    }

    /// Records that I/O in this direction would block until the next edge.
    pub(super) fn exhausted(&mut self, reading: bool) {
        if reading {
            self.readable = false;
        } else {
            self.writable = false;
        }
    }
}

/// All descriptors of a reactor.
#[derive(Debug, Default)]
pub(super) struct Slots {
    slots: Vec<Slot>,
    free: Vec<u32>,
}

impl Slots {
    pub(super) fn insert(&mut self, fd: OwnedFd) -> Fd {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(Slot::default());
            u32::try_from(self.slots.len() - 1).unwrap_or(u32::MAX)
        });
        let mut generation = 0;
        if let Some(slot) = self.slots.get_mut(index as usize) {
            generation = slot.generation;
            *slot = Slot {
                generation,
                fd: Some(fd),
                ..Slot::default()
            };
        }
        Fd { index, generation }
    }

    /// A handle that is never valid.
    pub(super) const INVALID: Fd = Fd {
        index: u32::MAX,
        generation: u32::MAX,
    };

    /// Returns the slot if the handle is still valid.
    pub(super) fn get_mut(&mut self, fd: Fd) -> Option<&mut Slot> {
        self.slots
            .get_mut(fd.index as usize)
            .filter(|slot| slot.generation == fd.generation && slot.fd.is_some() && !slot.closing)
    }

    pub(super) fn at(&mut self, index: u32) -> Option<&mut Slot> {
        self.slots.get_mut(index as usize)
    }

    /// Returns the current handle of a slot.
    pub(super) fn handle(&self, index: u32) -> Fd {
        Fd {
            index,
            generation: self
                .slots
                .get(index as usize)
                .map_or(u32::MAX, |slot| slot.generation),
        }
    }

    /// Makes the handle stale. The descriptor stays open until [`Slots::release`].
    pub(super) fn retire(&mut self, fd: Fd) -> bool {
        match self.get_mut(fd) {
            Some(slot) => {
                slot.closing = true;
                slot.generation = slot.generation.wrapping_add(1);
                true
            }
            None => false,
        }
    }

    /// Closes the descriptor of a retired slot if no operation uses it.
    pub(super) fn release(&mut self, index: u32) {
        if let Some(slot) = self.slots.get_mut(index as usize)
            && slot.closing
            && slot.ops == 0
            && slot.fd.take().is_some()
        {
            self.free.push(index);
        }
    }
}

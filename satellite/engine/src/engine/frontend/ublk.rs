//! The engine's ublk transport: fetches the kernel's requests and commits their results.
//!
//! The kernel holds a request's data until the engine reads it, so waiting requests use no memory here. If
//! the engine crashes, the kernel resends all unanswered requests to the next engine once the agent has
//! completed the recovery. The old process has exited by then, so it cannot start any of them.

use std::collections::VecDeque;
use std::path::Path;
use std::time::Duration;

use stor_device::ublk::{self, INVALID, IO_ERROR, Operation, Queue, UblkError};
use stor_device::{BufPool, Completion, Fd, Reactor};
use stor_replication::engine::Request;
use stor_replication::range::ByteRange;
use stor_replication::time::Time;
use stor_satellite_control::inherited_client::ClientMarker;
use stor_satellite_network::payload::Data;

use super::{Context, Frontend};
use crate::engine::EngineError;
use crate::engine::event_loop::{FRONTEND, now};
use crate::engine::request::{Outcome as Done, ReplyKind, Requester};

/// If the ublk device was stopped and no stop request arrives within this time, the removal was unintended
/// and the engine exits with an error.
const DEVICE_LOST_TIMEOUT: Duration = Duration::from_mins(1);

/// The queue of a ublk device.
#[derive(Debug)]
pub(super) struct Ublk {
    fd: Fd,
    queue: Queue,
    sector_size: u32,
    marker: ClientMarker,
    /// Tags of the requests that are waiting for admission.
    waiting: VecDeque<u16>,
    /// Number of tags that the kernel has aborted because the device is stopped or stopping.
    aborted: u16,
    /// When the last tag was aborted.
    stopped_at: Option<Time>,
}

/// The result of handling a tag's completion.
enum Incoming {
    /// An I/O request for the volume.
    Request(Requester, Request<Data>),
    /// Nothing to do.
    Nothing,
}

impl Ublk {
    /// Opens the device's queue and submits a fetch for each tag.
    pub(super) fn open(
        index: u32,
        mark: u64,
        sector_size: u32,
        control: &Path,
        reactor: &mut Reactor,
    ) -> Result<Self, UblkError> {
        let queue = Queue::open(index, mark)?;
        let system = |source| UblkError::System {
            action: "use",
            path: format!("/dev/ublkc{index}").into(),
            source,
        };
        let fd = queue.descriptor().and_then(|fd| reactor.register(fd));
        let fd = fd.map_err(system)?;
        // The next wait submits all fetches in one system call, because no other operation is in flight yet.
        for tag in 0..queue.depth() {
            reactor.driver(fd, ublk::fetch(tag), FRONTEND | u64::from(tag));
        }
        Ok(Self {
            fd,
            queue,
            sector_size,
            marker: ClientMarker::new(control),
            waiting: VecDeque::new(),
            aborted: 0,
            stopped_at: None,
        })
    }

    fn deliver(&mut self, tag: u16, context: &mut Context<'_>) {
        if let Incoming::Request(requester, request) = self.request(tag, context.reactor, context.pool) {
            self.marker.record();
            context.arrivals.requests.push((requester, request));
        }
    }

    fn request(&mut self, tag: u16, reactor: &mut Reactor, pool: &BufPool) -> Incoming {
        let Some(fetched) = self.queue.request(tag) else {
            tracing::error!(tag, "received a ublk request with an invalid tag");
            return Incoming::Nothing;
        };
        let range = ByteRange::new(fetched.offset, fetched.len);
        let done = |request, reply_kind| Incoming::Request(Requester::Ublk { tag, reply_kind }, request);
        // A flush has no byte range.
        let has_range = fetched.operation != Operation::Flush;
        if has_range && !range.is_aligned_to(self.sector_size.into()) {
            self.commit(tag, INVALID, reactor);
            return Incoming::Nothing;
        }
        match fetched.operation {
            Operation::Read => done(
                Request::Read(range),
                ReplyKind::Read {
                    offset: fetched.offset,
                },
            ),
            Operation::Write { fua } => {
                let len = u32::try_from(fetched.len).unwrap_or(u32::MAX);
                let mut buf = pool.take(len as usize);
                if let Err(error) = self.queue.read_data(tag, &mut buf) {
                    tracing::error!(tag, %error, "cannot read the payload of a ublk write");
                    self.commit(tag, IO_ERROR, reactor);
                    return Incoming::Nothing;
                }
                let data = Data::unchecked(buf.into(), 0..len as usize);
                done(Request::Write { range, data, fua }, ReplyKind::Written { len })
            }
            Operation::Flush => done(Request::Flush, ReplyKind::Done),
            Operation::Discard => {
                let (discard, fua) = (true, false);
                done(Request::Zero { range, discard, fua }, ReplyKind::Done)
            }
            Operation::Zero {
                keep_allocated: keep,
                fua,
            } => {
                let discard = !keep;
                done(Request::Zero { range, discard, fua }, ReplyKind::Done)
            }
            Operation::Unknown(code) => {
                tracing::error!(code, "unknown ublk operation");
                self.commit(tag, INVALID, reactor);
                Incoming::Nothing
            }
        }
    }

    fn copy_read_data(&self, tag: u16, data: &Data) -> i32 {
        let bytes = data.bytes();
        match self.queue.write_data(tag, bytes) {
            Ok(()) => i32::try_from(bytes.len()).unwrap_or(IO_ERROR),
            Err(error) => {
                // The device was forcibly stopped in the meantime.
                tracing::debug!(tag, %error, "cannot pass the data of a ublk read to the kernel");
                IO_ERROR
            }
        }
    }

    fn commit(&self, tag: u16, result: i32, reactor: &mut Reactor) {
        reactor.driver(self.fd, ublk::commit(tag, result), FRONTEND | u64::from(tag));
    }
}

impl Frontend for Ublk {
    fn completed(&mut self, completion: Completion, context: &mut Context<'_>) {
        let full = context.in_flight.is_full();
        context.arrivals.paused |= full;
        let tag = u16::try_from(completion.token & !FRONTEND).unwrap_or(u16::MAX);
        match &completion.result {
            Ok(_) if full || !self.waiting.is_empty() => self.waiting.push_back(tag),
            Ok(_) => self.deliver(tag, context),
            Err(error) => {
                if error.raw_os_error() != Some(NO_DEVICE) {
                    tracing::error!(tag, %error, "the kernel rejected a ublk fetch or commit");
                }
                self.aborted += 1;
                if self.aborted >= self.queue.depth() {
                    tracing::info!("the ublk device was stopped");
                    self.stopped_at.get_or_insert_with(now);
                }
            }
        }
    }

    fn reply(&mut self, requester: Requester, outcome: Done, reactor: &mut Reactor) {
        let Requester::Ublk { tag, reply_kind } = requester else {
            return;
        };
        let result = match (outcome, reply_kind) {
            (Ok(Some(data)), ReplyKind::Read { .. }) => self.copy_read_data(tag, &data),
            (Ok(_), ReplyKind::Written { len }) => i32::try_from(len).unwrap_or(IO_ERROR),
            (Ok(_), _) => 0,
            (Err(_), _) => IO_ERROR,
        };
        self.commit(tag, result, reactor);
    }

    /// Fetches stay in flight, because the kernel resends the waiting requests to the next engine.
    fn pause(&mut self, _: &mut Reactor) {}

    /// Delivers one request per call, so that the limits are checked before the next payload is read.
    fn resume(&mut self, context: &mut Context<'_>) -> bool {
        if context.in_flight.is_full() {
            context.arrivals.paused = true;
            return false;
        }
        let Some(tag) = self.waiting.pop_front() else {
            return false;
        };
        self.deliver(tag, context);
        true
    }

    fn is_at_rest(&self) -> bool {
        true
    }

    fn tick(&mut self, _: &mut Reactor) -> Result<(), EngineError> {
        match self.stopped_at {
            Some(since) if now().since(since) >= DEVICE_LOST_TIMEOUT => Err(EngineError::DeviceRemoved),
            Some(_) | None => Ok(()),
        }
    }
}

/// ENODEV.
const NO_DEVICE: i32 = 19;

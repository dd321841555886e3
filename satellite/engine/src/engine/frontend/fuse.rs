//! The engine's FUSE transport: reads the kernel's requests and writes the replies.
//!
//! The connection outlives this process. The agent keeps its descriptor open, and the session parameters
//! negotiated with the kernel are stored in a file next to the control socket. A new engine asks the kernel
//! to resend all unanswered requests.

use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use stor_device::{Buf, BufPool, Completion, Fd, Outcome, Reactor, Segment, Shared};
use stor_replication::engine::{IoError, Request};
use stor_replication::range::ByteRange;
use stor_satellite_control::engine_control::Config;
use stor_satellite_control::fuse_session;
use stor_satellite_network::payload::Data;
use stor_satellite_network::receive_batch::ReceiveBatch;
use stor_transport::fuse::{self as proto, Action as Decision, Connection, Errno, READ_BUFFER, Session};

use super::{Context, Frontend, is_interrupted};
use crate::engine::event_loop::FRONTEND;
use crate::engine::request::{Outcome as Done, ReplyKind, Requester};

/// A write smaller than this is copied out of the read buffer, which is larger than 1 MiB.
const COPY_THRESHOLD: usize = 512 << 10;

const READ: u64 = FRONTEND | 1;
const WRITE: u64 = FRONTEND | 2;

/// The state of the FUSE connection.
#[derive(Debug)]
pub(super) struct Fuse {
    fd: Fd,
    connection: Connection,
    sector_size: u32,
    /// The control socket, next to which the session is saved.
    control: PathBuf,
    /// The read buffer, while reading is paused by the request limits or for a handover.
    paused: Option<Buf>,
    closed: bool,
    /// Number of writes that have not completed.
    writing: usize,
}

/// An I/O request for the volume.
type Incoming = (Requester, Request<Data>);

impl Fuse {
    /// Takes ownership of the connection and resumes the saved session, if there is one. If that session
    /// cannot resend requests, reading starts paused.
    pub(super) fn new(
        fd: OwnedFd,
        config: &Config,
        control: &Path,
        reactor: &mut Reactor,
        pool: &BufPool,
    ) -> io::Result<Self> {
        let fd = reactor.register(fd)?;
        let session = fuse_session::load(control);
        let (size, read_only) = (config.row.size, config.read_only);
        let connection = match session {
            Some(session) => Connection::resumed(size, read_only, session),
            None => Connection::new(size, read_only),
        };
        let mut fuse = Self {
            fd,
            connection,
            sector_size: config.sector_size,
            control: control.to_owned(),
            paused: Some(pool.take(READ_BUFFER)),
            closed: false,
            writing: 0,
        };
        match session.map(Session::can_resend) {
            Some(true) => fuse.write(vec![Segment::copy(&proto::notify_resend())], reactor),
            Some(false) => {
                tracing::warn!(
                    "this kernel cannot resend FUSE requests (needs Linux 6.9 or later): if the previous engine \
                     crashed, its requests in flight will hang"
                );
                return Ok(fuse);
            }
            None => {}
        }
        fuse.resume_reading(reactor);
        Ok(fuse)
    }

    /// Handles a completed read, and the requests that wait behind it: the kernel returns one for each read.
    fn read(&mut self, completion: Completion, context: &mut Context<'_>) {
        let pause = context.in_flight.is_full();
        context.arrivals.paused |= pause || completion.result.is_err();
        let mut buf = completion.buf.unwrap_or_else(|| context.pool.take(READ_BUFFER));
        let mut count = match completion.result {
            Ok(Outcome::Count(count)) => count,
            Ok(_) => 0,
            Err(error) if is_interrupted(&error) => {
                self.paused = Some(buf);
                return;
            }
            Err(error) => return self.failed(&error, buf, context.reactor),
        };
        let mut batch = ReceiveBatch::default();
        while count > 0 {
            let incoming;
            (incoming, buf) = self.request(buf, count, context.reactor, context.pool);
            context.arrivals.requests.extend(incoming);
            if pause || !batch.continues(count, context.arrivals.requests.len()) {
                break;
            }
            count = context.reactor.read_now(self.fd, &mut buf);
        }
        if pause {
            self.paused = Some(buf);
        } else {
            context.reactor.read_stream(self.fd, buf, READ);
        }
    }

    /// Handles a read error. ENODEV and similar errors mean that the mount has closed. Other errors concern a
    /// single request that the kernel cancelled.
    fn failed(&mut self, error: &io::Error, buf: Buf, reactor: &mut Reactor) {
        let closed_errors = [19, 9, 103, 107];
        if error
            .raw_os_error()
            .is_some_and(|code| closed_errors.contains(&code))
        {
            tracing::info!(%error, "the FUSE mount was closed");
            self.closed = true;
        } else {
            tracing::debug!(%error, "the kernel cancelled a FUSE request");
            reactor.read_stream(self.fd, buf, READ);
        }
    }

    fn request(
        &mut self,
        buf: Buf,
        count: usize,
        reactor: &mut Reactor,
        pool: &BufPool,
    ) -> (Option<Incoming>, Buf) {
        let parsed = buf.get(..count).map(proto::parse);
        let decision = match parsed {
            Some(Ok(request)) => self.connection.handle(&request),
            Some(Err(error)) => {
                tracing::error!(%error, "cannot parse a FUSE request");
                return (None, buf);
            }
            None => return (None, buf),
        };
        match decision {
            Decision::Reply(bytes) => self.write(vec![Segment::Bytes(bytes.into())], reactor),
            Decision::Started(bytes, session) => {
                fuse_session::save(&self.control, session);
                self.write(vec![Segment::Bytes(bytes.into())], reactor);
            }
            Decision::Rejected(bytes, rejection) => {
                tracing::error!(error = %rejection, "cannot negotiate a FUSE session with the kernel");
                self.write(vec![Segment::Bytes(bytes.into())], reactor);
            }
            Decision::NoReply => {}
            Decision::Data(data) => return self.data(data, buf, reactor, pool),
        }
        (None, buf)
    }

    /// Converts a FUSE data request into a volume request. The loop device aligns its I/O to the logical
    /// sector size. Unaligned requests from other users are rejected here.
    fn data(
        &mut self,
        data: proto::Data,
        buf: Buf,
        reactor: &mut Reactor,
        pool: &BufPool,
    ) -> (Option<Incoming>, Buf) {
        let (unique, offset, len) = match &data {
            proto::Data::Read { unique, offset, len } => (*unique, *offset, u64::from(*len)),
            proto::Data::Write {
                unique,
                offset,
                payload,
            } => (*unique, *offset, payload.len() as u64),
            proto::Data::Discard { unique, offset, len } | proto::Data::Zero { unique, offset, len } => {
                (*unique, *offset, *len)
            }
            proto::Data::Flush { unique } => (*unique, 0, 0),
        };
        let range = ByteRange::new(offset, len);
        if !range.is_aligned_to(self.sector_size.into()) {
            self.write(vec![Segment::copy(&proto::error(unique, Errno::INVAL))], reactor);
            return (None, buf);
        }
        let fua = false;
        let zero = |discard| Request::Zero { range, discard, fua };
        let (reply_kind, request, buf) = match data {
            proto::Data::Read { .. } => (ReplyKind::Read { offset }, Request::Read(range), buf),
            proto::Data::Flush { .. } => (ReplyKind::Done, Request::Flush, buf),
            proto::Data::Discard { .. } => (ReplyKind::Done, zero(true), buf),
            proto::Data::Zero { .. } => (ReplyKind::Done, zero(false), buf),
            proto::Data::Write { payload, .. } => {
                let len = u32::try_from(payload.len()).unwrap_or(u32::MAX);
                let (data, buf) = take_payload(buf, payload, pool);
                (
                    ReplyKind::Written { len },
                    Request::Write { range, data, fua },
                    buf,
                )
            }
        };
        (Some((Requester::Fuse { unique, reply_kind }, request)), buf)
    }

    fn resume_reading(&mut self, reactor: &mut Reactor) {
        if let Some(buf) = self.paused.take().filter(|_| !self.closed) {
            reactor.read_stream(self.fd, buf, READ);
        }
    }

    /// Handles a completed write.
    fn written(&mut self, completion: &Completion) {
        self.writing = self.writing.saturating_sub(1);
        if let Err(error) = &completion.result {
            tracing::debug!(%error, "the kernel no longer expects this FUSE reply");
        }
    }

    fn write(&mut self, pieces: Vec<Segment>, reactor: &mut Reactor) {
        self.writing += 1;
        reactor.write_stream(self.fd, pieces, WRITE);
    }
}

impl Frontend for Fuse {
    fn completed(&mut self, completion: Completion, context: &mut Context<'_>) {
        if completion.token == WRITE {
            self.written(&completion);
        } else {
            self.read(completion, context);
        }
    }

    fn reply(&mut self, requester: Requester, outcome: Done, reactor: &mut Reactor) {
        let Requester::Fuse { unique, reply_kind } = requester else {
            return;
        };
        let mut pieces = reactor.segment_vec();
        match (outcome, reply_kind) {
            (Ok(Some(data)), ReplyKind::Read { .. }) => {
                let len = u32::try_from(data.len()).unwrap_or(u32::MAX);
                pieces.push(Segment::copy(&proto::read_header(unique, len)));
                pieces.push(Segment::Shared(data.buffer, data.range));
            }
            (Ok(_), ReplyKind::Written { len }) => pieces.push(Segment::copy(&proto::written(unique, len))),
            (Ok(_), _) => pieces.push(Segment::copy(&proto::done(unique))),
            (Err(IoError::Fenced | IoError::Media | IoError::Failed), _) => {
                pieces.push(Segment::copy(&proto::error(unique, Errno::IO)));
            }
        }
        self.write(pieces, reactor);
    }

    fn pause(&mut self, reactor: &mut Reactor) {
        reactor.cancel_reads(self.fd);
    }

    fn resume(&mut self, context: &mut Context<'_>) -> bool {
        self.resume_reading(context.reactor);
        false
    }

    fn is_at_rest(&self) -> bool {
        (self.paused.is_some() || self.closed) && self.writing == 0
    }

    fn set_size(&mut self, size: u64, reactor: &mut Reactor) {
        self.connection.set_size(size);
        self.write(vec![Segment::copy(&proto::notify_attributes())], reactor);
    }

    fn starts_paused(&self) -> bool {
        self.paused.is_some()
    }
}

/// Returns the payload of a write and a buffer for the next read.
fn take_payload(buf: Buf, payload: std::ops::Range<usize>, pool: &BufPool) -> (Data, Buf) {
    if payload.len() < COPY_THRESHOLD {
        let copy = pool.copy_of(buf.get(payload.clone()).unwrap_or_default());
        (Data::unchecked(Shared::from(copy), 0..payload.len()), buf)
    } else {
        (
            Data::unchecked(Shared::from(buf), payload),
            pool.take(READ_BUFFER),
        )
    }
}

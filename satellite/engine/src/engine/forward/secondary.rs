//! The secondary engine. It may not write to the replicas and forwards all I/O to the primary
//! ([`stor_satellite_network::multi_attach`]).
//!
//! Like the primary, it is a state machine without I/O or clock, and it uses the same events, commands and
//! message kinds. When its node becomes the primary, a real engine replaces it in the same process and takes
//! over its unanswered requests. Clients and devices do not notice.
//!
//! ```text
//! Down --(pick a relay node)--> Dialling --(accepted)--> Open    unanswered requests are resent
//!  ^                               |                      |      in their original order
//!  `-------------------------------+----------------------'
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use stor_replication::authorization::AttachTokenRejection;
use stor_replication::body::Body;
use stor_replication::engine::{
    Command, Counters, Event, FIRST_INTERNAL_IO, IoError, LinkId, Request, State,
};
use stor_replication::extents::{self, Extent};
use stor_replication::ids::{ConfigSeq, IoId, OpId, ReplicaId, View};
use stor_replication::time::Time;
use stor_replication::volume_row::VolumeRow;
use stor_replication::wire::{Header, Kind, Status, flags};
use stor_satellite_network::multi_attach::{
    KEEPALIVE_INTERVAL, MAX_FORWARDED_BYTES, MAX_FORWARDED_REQUESTS, RESPONSE_TIMEOUT, keepalive_timeout,
};
use stor_satellite_network::payload::Data;

/// The first link ID. It is above the IDs of a primary engine, which may run later in the same process.
const FIRST_LINK: u64 = 1 << 48;
/// Initial and maximum backoff after all relay nodes have been tried. A switchover takes some tens of
/// milliseconds.
const RECONNECT_BACKOFF: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));
/// How long a stop may go without a reply. Requests that are still unanswered then fail, and the client must retry
/// them.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the connection to a superseded primary stays open, so that its last replies can arrive.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between timer checks.
const TICK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Link {
    Down {
        retry_at: Time,
    },
    Dialling {
        replica: ReplicaId,
        link: LinkId,
        since: Time,
    },
    Open {
        replica: ReplicaId,
        link: LinkId,
        /// When the catalogue first reported that a newer engine serves the volume.
        superseded_at: Option<Time>,
    },
}

#[derive(Debug)]
struct PendingRequest {
    io: IoId,
    request: Request<Data>,
}

/// The state machine that forwards a secondary attachment's I/O to the primary.
#[derive(Debug)]
pub(in crate::engine) struct Forwarder {
    row: VolumeRow,
    /// Identifies this process to the primary.
    session: u64,
    link: Link,
    /// Total number of connection attempts.
    attempts: u64,
    /// Failed attempts since the last successful connection.
    failures: u32,
    /// Unanswered requests, by ID.
    pending: BTreeMap<OpId, PendingRequest>,
    next: OpId,
    /// The first request not yet sent on the current connection.
    unsent: OpId,
    last_activity: Time,
    /// When the outstanding keepalive was sent.
    pinged: Option<Time>,
    /// The primary has reported that its I/O is suspended.
    primary_suspended: bool,
    served: bool,
    last_error: String,
    /// The time of the request to stop, or of the latest reply since then.
    stopping: Option<Time>,
    stopped: Option<bool>,
    /// This node is being promoted to primary, so no new connection is opened.
    promoting: bool,
    /// Time of the next timer check, unless an event arrives first.
    tick_at: Time,
    counters: Counters,
    reported_state: Option<State>,
}

impl Forwarder {
    /// Creates a forwarder. `session` must be higher than that of every earlier process of this attachment.
    pub(in crate::engine) fn new(now: Time, row: VolumeRow, session: u64) -> Self {
        Self {
            row,
            session,
            link: Link::Down { retry_at: now },
            attempts: 0,
            failures: 0,
            pending: BTreeMap::new(),
            next: OpId(1),
            unsent: OpId(1),
            last_activity: now,
            pinged: None,
            primary_suspended: false,
            served: false,
            last_error: String::new(),
            stopping: None,
            stopped: None,
            promoting: false,
            tick_at: now,
            counters: Counters::default(),
            reported_state: None,
        }
    }

    pub(in crate::engine) fn row(&self) -> &VolumeRow {
        &self.row
    }

    pub(in crate::engine) fn counters(&self) -> Counters {
        self.counters
    }

    pub(in crate::engine) fn state(&self) -> State {
        match (self.stopped, self.stopping, self.link) {
            (Some(clean), ..) => State::Stopped { clean },
            (None, Some(_), _) => State::Stopping,
            (None, None, Link::Open { .. }) if !self.primary_suspended => State::Serving,
            _ if self.served => State::Suspended(self.wait_reason()),
            _ => State::Starting,
        }
    }

    /// Returns a human-readable reason why I/O is waiting.
    pub(in crate::engine) fn wait_reason(&self) -> String {
        let Some(node) = &self.row.owner else {
            return "waiting for another node to take over as the volume's primary".to_owned();
        };
        match self.link {
            Link::Open { .. } => format!("the volume's engine on node {node} is waiting for replicas"),
            _ if self.last_error.is_empty() => format!("waiting for the volume's engine on node {node}"),
            _ => format!(
                "waiting for the volume's engine on node {node}: {}",
                self.last_error
            ),
        }
    }

    /// When [`Event::Tick`] is due.
    pub(in crate::engine) fn deadline(&self) -> Time {
        match self.link {
            Link::Down { retry_at } if !self.promoting && self.stopped.is_none() => {
                retry_at.min(self.tick_at)
            }
            _ => self.tick_at,
        }
    }

    /// Stops sending requests because this node is being promoted to primary.
    pub(in crate::engine) fn stop_forwarding(&mut self) {
        self.promoting = true;
    }

    /// Whether the connection is closed, so that no more replies can arrive from the previous primary.
    pub(in crate::engine) fn is_down(&self) -> bool {
        matches!(self.link, Link::Down { .. })
    }

    /// Returns the unanswered client requests in their original order.
    pub(in crate::engine) fn into_requests(self) -> impl Iterator<Item = (IoId, Request<Data>)> {
        let clients = self
            .pending
            .into_values()
            .filter(|pending| pending.io.0 < FIRST_INTERNAL_IO);
        clients.map(|pending| (pending.io, pending.request))
    }

    pub(in crate::engine) fn step(&mut self, now: Time, event: Event<Data>, out: &mut Vec<Command<Data>>) {
        match event {
            Event::Submit { io, request } => self.submit(io, request, out),
            Event::Connected { replica, link } => self.connected(now, replica, link, out),
            Event::Lost { link, .. } if self.link_id() == Some(link) => self.lost(now),
            Event::Response {
                link, header, body, ..
            } if self.link_id() == Some(link) => self.on_message(now, &header, body, out),
            Event::Row(row) => {
                if let Link::Open {
                    superseded_at: old, ..
                } = &mut self.link
                    && row.view.epoch > self.row.view.epoch
                {
                    old.get_or_insert(now);
                }
                self.row = row;
            }
            Event::Stop if self.stopping.is_none() => {
                self.stopping = Some(now);
                // Flush, so that all acknowledged writes are durable when the engine exits.
                self.enqueue(IoId(FIRST_INTERNAL_IO), Request::Flush);
            }
            Event::Tick
            | Event::Stop
            | Event::Lost { .. }
            | Event::Response { .. }
            | Event::Outcome { .. }
            | Event::Snapshot(_)
            | Event::Scrub(_)
            | Event::ResyncNow
            | Event::Timeouts(_) => {}
        }
        self.tick_at = now + TICK_INTERVAL;
        self.poll_timers(now, out);
        self.send(out);
        let state = self.state();
        if self.reported_state.as_ref() != Some(&state) {
            self.reported_state = Some(state);
            out.push(Command::StateChanged);
        }
    }

    fn link_id(&self) -> Option<LinkId> {
        match self.link {
            Link::Down { .. } => None,
            Link::Dialling { link, .. } | Link::Open { link, .. } => Some(link),
        }
    }

    fn submit(&mut self, io: IoId, request: Request<Data>, out: &mut Vec<Command<Data>>) {
        match &request {
            Request::Read(range) => {
                self.counters.reads += 1;
                self.counters.read_bytes += range.len;
            }
            Request::Write { range, .. } | Request::Zero { range, .. } => {
                self.counters.writes += 1;
                self.counters.written_bytes += range.len;
            }
            Request::Flush => self.counters.flushes += 1,
            Request::Extents(_) => {}
        }
        if self.stopping.is_some() {
            let result = Err(IoError::Fenced);
            return out.push(Command::Complete { io, result });
        }
        self.enqueue(io, request);
    }

    fn enqueue(&mut self, io: IoId, request: Request<Data>) {
        self.pending.insert(self.next, PendingRequest { io, request });
        self.next.0 += 1;
    }

    fn poll_timers(&mut self, now: Time, out: &mut Vec<Command<Data>>) {
        if let Some(since) = self.stopping
            && self.stopped.is_none()
        {
            if self.pending.is_empty() {
                self.stopped = Some(true);
                // Confirm all replies now, so that the primary does not wait for a secondary that has exited.
                if let Link::Open { replica, link, .. } = self.link {
                    self.ping(replica, link, out);
                }
            } else if now.since(since) >= STOP_TIMEOUT {
                self.stopped = Some(false);
                for pending in std::mem::take(&mut self.pending).into_values() {
                    let (io, result) = (pending.io, Err(IoError::Fenced));
                    out.push(Command::Complete { io, result });
                }
            }
        }
        match self.link {
            Link::Down { retry_at } if now >= retry_at && !self.promoting && self.stopped.is_none() => {
                self.dial(now, out);
            }
            Link::Dialling { since, .. } if now.since(since) >= RESPONSE_TIMEOUT => {
                self.disconnect(now, "connection timed out", out);
            }
            Link::Open {
                superseded_at: Some(at),
                ..
            } if now.since(at) >= DRAIN_TIMEOUT => {
                self.disconnect(now, "a newer engine serves the volume", out);
            }
            Link::Open { replica, link, .. } => match self.pinged {
                Some(at) if now.since(at) >= keepalive_timeout(self.in_flight().1) => {
                    self.disconnect(now, "the engine is not responding", out);
                }
                None if now.since(self.last_activity) >= KEEPALIVE_INTERVAL => {
                    self.pinged = Some(now);
                    self.ping(replica, link, out);
                }
                _ => {}
            },
            Link::Down { .. } | Link::Dialling { .. } => {}
        }
    }

    /// Sends a keepalive, which also confirms the replies received so far.
    fn ping(&self, replica: ReplicaId, link: LinkId, out: &mut Vec<Command<Data>>) {
        out.push(Command::Send {
            replica,
            link,
            header: self.header(Kind::Ping, OpId(0)),
            body: Body::None,
        });
    }

    /// Connects to the next relay node.
    fn dial(&mut self, now: Time, out: &mut Vec<Command<Data>>) {
        let count = self.row.replicas.len().max(1) as u64;
        let nth = usize::try_from(self.attempts % count).unwrap_or_default();
        let Some(replica) = self.row.replicas.keys().nth(nth).copied() else {
            return self.lost(now);
        };
        self.attempts += 1;
        let link = LinkId(FIRST_LINK + self.attempts);
        self.link = Link::Dialling {
            replica,
            link,
            since: now,
        };
        out.push(Command::Connect { replica, link });
    }

    fn connected(&mut self, now: Time, replica: ReplicaId, link: LinkId, out: &mut Vec<Command<Data>>) {
        if self.link_id() != Some(link) {
            return;
        }
        self.last_activity = now;
        let header = Header {
            offset: self.session,
            ..self.header(Kind::Secondary, OpId(self.attempts))
        };
        // The event loop adds the attach token as the body.
        out.push(Command::Send {
            replica,
            link,
            header,
            body: Body::None,
        });
    }

    fn lost(&mut self, now: Time) {
        self.failures = self.failures.saturating_add(1);
        let nodes = u32::try_from(self.row.replicas.len().max(1)).unwrap_or(1);
        let (first, max) = RECONNECT_BACKOFF;
        let delay = match self.failures / nodes {
            0 => Duration::ZERO,
            rounds => first.saturating_mul(1 << (rounds - 1).min(10)).min(max),
        };
        self.link = Link::Down {
            retry_at: now + delay,
        };
        self.pinged = None;
        self.unsent = self.pending.keys().next().copied().unwrap_or(self.next);
    }

    fn disconnect(&mut self, now: Time, reason: &str, out: &mut Vec<Command<Data>>) {
        reason.clone_into(&mut self.last_error);
        if let Link::Dialling { replica, link, .. } | Link::Open { replica, link, .. } = self.link {
            out.push(Command::Disconnect { replica, link });
        }
        self.lost(now);
    }

    fn on_message(&mut self, now: Time, header: &Header, body: Body<Data>, out: &mut Vec<Command<Data>>) {
        if header.volume != self.row.volume {
            return;
        }
        if !header.is_reply() {
            // A stopping primary asks for confirmation that all of its replies have arrived.
            //= docs/dev/replication.md#H2
            if let (Kind::Ping, Link::Open { replica, link, .. }) = (header.kind, self.link) {
                self.ping(replica, link, out);
            }
            return;
        }
        self.last_activity = now;
        self.pinged = None;
        match (header.kind, header.status) {
            (Kind::Secondary, Status::Ok) => {
                if let Link::Dialling { replica, link, .. } = self.link {
                    self.link = Link::Open {
                        replica,
                        link,
                        superseded_at: None,
                    };
                    self.failures = 0;
                    self.served = true;
                    self.primary_suspended = header.length != 0;
                    self.last_error.clear();
                }
            }
            (Kind::Secondary, Status::NotAuthorised) => {
                let reason = AttachTokenRejection::from_code(header.length).to_string();
                self.disconnect(now, &format!("this node is not authorized: {reason}"), out);
            }
            (Kind::Secondary, _) => self.disconnect(now, "the engine is not ready", out),
            (Kind::Ping, _) => self.primary_suspended = header.length != 0,
            (_, Status::Ok | Status::MediaError | Status::DiskFailed | Status::Invalid) => {
                // A busy connection carries no keepalives, so a normal reply also clears the flag.
                self.primary_suspended = false;
                self.stopping = self.stopping.map(|_| now);
                let pending = self.pending.remove(&header.op);
                out.extend(pending.map(|pending| complete(&pending, header.status, body)));
            }
            // The request was not executed. The client sees no error: it is resent after the reconnect.
            _ => self.disconnect(now, "the engine temporarily rejected a request", out),
        }
    }

    /// Sends queued requests up to the in-flight limits.
    //= docs/dev/replication.md#H5
    fn send(&mut self, out: &mut Vec<Command<Data>>) {
        let Link::Open { replica, link, .. } = self.link else {
            return;
        };
        if self.unsent == self.next || self.promoting {
            return;
        }
        let (mut count, mut bytes) = self.in_flight();
        let mut unsent = self.next;
        for (op, pending) in self.pending.range(self.unsent..) {
            if count >= MAX_FORWARDED_REQUESTS || bytes >= MAX_FORWARDED_BYTES {
                unsent = *op;
                break;
            }
            count += 1;
            bytes += size(&pending.request);
            let (header, body) = message(self.header(Kind::Flush, *op), &pending.request);
            out.push(Command::Send {
                replica,
                link,
                header,
                body,
            });
        }
        self.unsent = unsent;
    }

    /// Returns the number of requests in flight and the bytes that they transfer.
    fn in_flight(&self) -> (usize, usize) {
        let sent = self.pending.range(..self.unsent);
        sent.fold((0, 0), |(count, bytes), (_, pending)| {
            (count + 1, bytes + size(&pending.request))
        })
    }

    fn header(&self, kind: Kind, op: OpId) -> Header {
        let oldest = self.pending.keys().next().copied().unwrap_or(self.next);
        Header {
            kind,
            flags: 0,
            volume: self.row.volume,
            replica: ReplicaId(0),
            view: View {
                epoch: self.row.view.epoch,
                config: ConfigSeq(oldest.0),
            },
            op,
            offset: 0,
            length: 0,
            status: Status::Ok,
        }
    }
}

/// Returns the number of payload bytes that a request transfers.
fn size(request: &Request<Data>) -> usize {
    match request {
        Request::Read(range) | Request::Write { range, .. } => {
            usize::try_from(range.len).unwrap_or(usize::MAX)
        }
        Request::Zero { .. } | Request::Flush | Request::Extents(_) => 0,
    }
}

fn message(header: Header, request: &Request<Data>) -> (Header, Body<Data>) {
    let fua = |fua: bool| if fua { flags::FUA } else { 0 };
    let (kind, range, flags, body) = match request {
        Request::Read(range) => (Kind::Read, Some(range), 0, Body::None),
        Request::Write {
            range,
            data,
            fua: durable,
        } => (Kind::Write, Some(range), fua(*durable), Body::Data(data.clone())),
        Request::Zero {
            range,
            discard,
            fua: durable,
        } => {
            let discard = if *discard { flags::DISCARD } else { 0 };
            (Kind::Zero, Some(range), fua(*durable) | discard, Body::None)
        }
        Request::Flush => (Kind::Flush, None, 0, Body::None),
        Request::Extents(range) => (Kind::Extents, Some(range), 0, Body::None),
    };
    let header = Header {
        kind,
        flags,
        offset: range.map_or(0, |range| range.offset),
        length: range.map_or(0, |range| u32::try_from(range.len).unwrap_or(u32::MAX)),
        ..header
    };
    (header, body)
}

fn complete(pending: &PendingRequest, status: Status, body: Body<Data>) -> Command<Data> {
    let io = pending.io;
    match (&pending.request, status) {
        (Request::Extents(range), _) => {
            let extents = extents::decode(body.bytes(), range.len);
            let extents = extents.unwrap_or_else(|| vec![Extent::data(range.len)]);
            Command::CompleteExtents { io, extents }
        }
        (_, Status::Ok) => {
            let data = match body {
                Body::Data(data) => Some(data),
                Body::None | Body::Bytes(_) => None,
            };
            Command::Complete { io, result: Ok(data) }
        }
        (_, Status::DiskFailed) => Command::Complete {
            io,
            result: Err(IoError::Failed),
        },
        _ => Command::Complete {
            io,
            result: Err(IoError::Media),
        },
    }
}

#[cfg(test)]
mod tests;

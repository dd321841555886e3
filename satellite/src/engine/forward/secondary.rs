//! The engine of a guest: it has no right to write, and has everything done by the volume's engine ([`crate::multi_attach`]).
//!
//! To the shell it looks like that one: the same events, the same commands, the same kinds of messages, without I/O or clock. When
//! its node gets the volume's right, what it has not been answered goes to a real engine in its place, in this very
//! process: clients and devices do not notice.
//!
//! ```text
//! Down --(a node with a replica)--> Dialling --(let in)--> Open      what is not answered is sent again,
//!  ^                                   |                     |       in the order in which it came
//!  `-----------------------------------+---------------------'
//! ```

use std::collections::BTreeMap;
use std::time::Duration;

use stor_replication::authorization::RightRefusal;
use stor_replication::body::Body;
use stor_replication::engine::{Command, Counters, Event, IoError, LinkId, OWN_IO, Request, State};
use stor_replication::extents::{self, Extent};
use stor_replication::ids::{ConfigSeq, IoId, OpId, ReplicaId, View};
use stor_replication::time::Time;
use stor_replication::volume_row::VolumeRow;
use stor_replication::wire::{Header, Kind, Status, flags};

use crate::multi_attach::{MOST_BYTES, MOST_REQUESTS, QUIET, SILENCE, patience};
use crate::payload::Data;

/// Numbers of links are above those of a real engine, which may follow in the same process.
const FIRST_LINK: u64 = 1 << 48;
/// After all nodes with a replica were tried: the first pause and the longest. A hand-over takes some tens of milliseconds.
const PAUSE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(500));
/// How long the end may take. After that what was not answered is the writer's to repeat.
const STOP_WITHIN: Duration = Duration::from_secs(20);
/// An engine that has a successor is left after this time: what it has answered before it ended should arrive.
const LAST_ANSWERS: Duration = Duration::from_secs(2);
/// Looks at the timers.
const TICK: Duration = Duration::from_millis(250);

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
        /// Since when the catalogue says that another engine has the volume.
        old: Option<Time>,
    },
}

#[derive(Debug)]
struct Asked {
    io: IoId,
    request: Request<Data>,
}

/// See the module.
#[derive(Debug)]
pub(in crate::engine) struct Forwarder {
    row: VolumeRow,
    /// Names this process to the engine.
    session: u64,
    link: Link,
    /// Connections tried.
    attempts: u64,
    /// Of these, since the last one that worked.
    failures: u32,
    /// What is not answered, by number.
    asked: BTreeMap<OpId, Asked>,
    next: OpId,
    /// The first that was not sent on the present connection.
    unsent: OpId,
    heard: Time,
    /// A sign of life was asked for.
    pinged: Option<Time>,
    /// The volume's engine said that it waits itself.
    waits: bool,
    served: bool,
    why: String,
    stopping: Option<Time>,
    stopped: Option<bool>,
    /// Connects no more: its node has the volume's right.
    leaving: bool,
    /// The timers are looked at then, if nothing happens before.
    tick_at: Time,
    counters: Counters,
    told: Option<State>,
}

impl Forwarder {
    /// `session`: higher than those of all processes of this attachment before.
    pub(in crate::engine) fn new(now: Time, row: VolumeRow, session: u64) -> Self {
        Self {
            row,
            session,
            link: Link::Down { retry_at: now },
            attempts: 0,
            failures: 0,
            asked: BTreeMap::new(),
            next: OpId(1),
            unsent: OpId(1),
            heard: now,
            pinged: None,
            waits: false,
            served: false,
            why: String::new(),
            stopping: None,
            stopped: None,
            leaving: false,
            tick_at: now,
            counters: Counters::default(),
            told: None,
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
            (None, None, Link::Open { .. }) if !self.waits => State::Serving,
            _ if self.served => State::Suspended(self.waits_for()),
            _ => State::Starting,
        }
    }

    /// In words.
    pub(in crate::engine) fn waits_for(&self) -> String {
        let Some(node) = &self.row.owner else {
            return "waits for a node that takes over from the one that served the volume".to_owned();
        };
        match self.link {
            Link::Open { .. } => format!("the volume's engine on node {node} waits for replicas"),
            _ if self.why.is_empty() => format!("waits for the volume's engine on node {node}"),
            _ => format!("waits for the volume's engine on node {node}: {}", self.why),
        }
    }

    /// When [`Event::Tick`] is due.
    pub(in crate::engine) fn deadline(&self) -> Time {
        match self.link {
            Link::Down { retry_at } if !self.leaving && self.stopped.is_none() => retry_at.min(self.tick_at),
            _ => self.tick_at,
        }
    }

    /// Its node has the volume's right from now on: nothing is sent any more.
    pub(in crate::engine) fn leave(&mut self) {
        self.leaving = true;
    }

    /// Whether nothing more can come from the engine before.
    pub(in crate::engine) fn is_down(&self) -> bool {
        matches!(self.link, Link::Down { .. })
    }

    /// What was not answered, in the order in which it came.
    pub(in crate::engine) fn into_requests(self) -> impl Iterator<Item = (IoId, Request<Data>)> {
        let clients = self.asked.into_values().filter(|asked| asked.io.0 < OWN_IO);
        clients.map(|asked| (asked.io, asked.request))
    }

    pub(in crate::engine) fn step(&mut self, now: Time, event: Event<Data>, out: &mut Vec<Command<Data>>) {
        match event {
            Event::Submit { io, request } => self.submit(io, request, out),
            Event::Connected { replica, link } => self.connected(now, replica, link, out),
            Event::Lost { link, .. } if self.link_id() == Some(link) => self.lost(now),
            Event::Answer {
                link, header, body, ..
            } if self.link_id() == Some(link) => self.answer(now, &header, body, out),
            Event::Row(row) => {
                if let Link::Open { old, .. } = &mut self.link
                    && row.view.epoch > self.row.view.epoch
                {
                    old.get_or_insert(now);
                }
                self.row = row;
            }
            Event::Stop if self.stopping.is_none() => {
                self.stopping = Some(now);
                // What its clients were answered is durable when it ends.
                self.ask(IoId(OWN_IO), Request::Flush);
            }
            Event::Tick
            | Event::Stop
            | Event::Lost { .. }
            | Event::Answer { .. }
            | Event::Outcome { .. }
            | Event::Snapshot(_)
            | Event::Scrub(_) => {}
        }
        self.tick_at = now + TICK;
        self.tend(now, out);
        self.send(out);
        let state = self.state();
        if self.told.as_ref() != Some(&state) {
            self.told = Some(state);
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
        self.ask(io, request);
    }

    fn ask(&mut self, io: IoId, request: Request<Data>) {
        self.asked.insert(self.next, Asked { io, request });
        self.next.0 += 1;
    }

    fn tend(&mut self, now: Time, out: &mut Vec<Command<Data>>) {
        if let Some(since) = self.stopping
            && self.stopped.is_none()
        {
            if self.asked.is_empty() {
                self.stopped = Some(true);
                // The engine need not wait for somebody who is gone to hear what was done.
                if let Link::Open { replica, link, .. } = self.link {
                    self.ping(replica, link, out);
                }
            } else if now.since(since) >= STOP_WITHIN {
                self.stopped = Some(false);
                for asked in std::mem::take(&mut self.asked).into_values() {
                    let (io, result) = (asked.io, Err(IoError::Fenced));
                    out.push(Command::Complete { io, result });
                }
            }
        }
        match self.link {
            Link::Down { retry_at } if now >= retry_at && !self.leaving && self.stopped.is_none() => {
                self.dial(now, out);
            }
            Link::Dialling { since, .. } if now.since(since) >= SILENCE => {
                self.give_up(now, "nobody answers", out);
            }
            Link::Open { old: Some(at), .. } if now.since(at) >= LAST_ANSWERS => {
                self.give_up(now, "another engine has it", out);
            }
            Link::Open { replica, link, .. } => match self.pinged {
                Some(at) if now.since(at) >= patience(self.on_its_way().1) => {
                    self.give_up(now, "it does not answer", out);
                }
                None if now.since(self.heard) >= QUIET => {
                    self.pinged = Some(now);
                    self.ping(replica, link, out);
                }
                _ => {}
            },
            Link::Down { .. } | Link::Dialling { .. } => {}
        }
    }

    /// Asks for a sign of life, and says up to where it has answers.
    fn ping(&self, replica: ReplicaId, link: LinkId, out: &mut Vec<Command<Data>>) {
        out.push(Command::Send {
            replica,
            link,
            header: self.header(Kind::Ping, OpId(0)),
            body: Body::None,
        });
    }

    /// Tries the next node with a replica.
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
        self.heard = now;
        let header = Header {
            offset: self.session,
            ..self.header(Kind::Guest, OpId(self.attempts))
        };
        // The shell puts the right in.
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
        let (first, longest) = PAUSE;
        let pause = match self.failures / nodes {
            0 => Duration::ZERO,
            rounds => first.saturating_mul(1 << (rounds - 1).min(10)).min(longest),
        };
        self.link = Link::Down {
            retry_at: now + pause,
        };
        self.pinged = None;
        self.unsent = self.asked.keys().next().copied().unwrap_or(self.next);
    }

    fn give_up(&mut self, now: Time, why: &str, out: &mut Vec<Command<Data>>) {
        why.clone_into(&mut self.why);
        if let Link::Dialling { replica, link, .. } | Link::Open { replica, link, .. } = self.link {
            out.push(Command::Disconnect { replica, link });
        }
        self.lost(now);
    }

    fn answer(&mut self, now: Time, header: &Header, body: Body<Data>, out: &mut Vec<Command<Data>>) {
        if header.volume != self.row.volume {
            return;
        }
        if !header.is_reply() {
            // An engine that ends asks whether all that it has done is known here.
            //= docs/replication.md#H2
            if let (Kind::Ping, Link::Open { replica, link, .. }) = (header.kind, self.link) {
                self.ping(replica, link, out);
            }
            return;
        }
        self.heard = now;
        self.pinged = None;
        match (header.kind, header.status) {
            (Kind::Guest, Status::Ok) => {
                if let Link::Dialling { replica, link, .. } = self.link {
                    self.link = Link::Open {
                        replica,
                        link,
                        old: None,
                    };
                    self.failures = 0;
                    self.served = true;
                    self.waits = header.length != 0;
                    self.why.clear();
                }
            }
            (Kind::Guest, Status::NotAuthorised) => {
                let why = RightRefusal::from_code(header.length).to_string();
                self.give_up(now, &format!("this node is not let in: {why}"), out);
            }
            (Kind::Guest, _) => self.give_up(now, "it is not ready", out),
            (Kind::Ping, _) => self.waits = header.length != 0,
            (_, Status::Ok | Status::MediaError | Status::DiskFailed | Status::Invalid) => {
                // Who is asked all the time is asked for no sign of life.
                self.waits = false;
                let asked = self.asked.remove(&header.op);
                out.extend(asked.map(|asked| complete(&asked, header.status, body)));
            }
            // Not done, and nothing follows for the client.
            _ => self.give_up(now, "it refuses a request for now", out),
        }
    }

    /// Sends what may be on its way.
    //= docs/replication.md#H5
    fn send(&mut self, out: &mut Vec<Command<Data>>) {
        let Link::Open { replica, link, .. } = self.link else {
            return;
        };
        if self.unsent == self.next || self.leaving {
            return;
        }
        let (mut count, mut bytes) = self.on_its_way();
        let mut unsent = self.next;
        for (op, asked) in self.asked.range(self.unsent..) {
            if count >= MOST_REQUESTS || bytes >= MOST_BYTES {
                unsent = *op;
                break;
            }
            count += 1;
            bytes += size(&asked.request);
            let (header, body) = message(self.header(Kind::Flush, *op), &asked.request);
            out.push(Command::Send {
                replica,
                link,
                header,
                body,
            });
        }
        self.unsent = unsent;
    }

    /// Requests that were sent and not answered, and the bytes they move.
    fn on_its_way(&self) -> (usize, usize) {
        let sent = self.asked.range(..self.unsent);
        sent.fold((0, 0), |(count, bytes), (_, asked)| {
            (count + 1, bytes + size(&asked.request))
        })
    }

    fn header(&self, kind: Kind, op: OpId) -> Header {
        let oldest = self.asked.keys().next().copied().unwrap_or(self.next);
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

/// What a request moves.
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

fn complete(asked: &Asked, status: Status, body: Body<Data>) -> Command<Data> {
    let io = asked.io;
    match (&asked.request, status) {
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

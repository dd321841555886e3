//! The guests of a volume at the engine that serves it ([`crate::multi_attach`]): other nodes whose requests it does like those of its
//! own clients.
//!
//! The engine keeps a connection to each node with a replica, on which guests come by number. A guest has one of them at a time, the last
//! that it came by. What it was answered is kept until it has it, so that a request that is asked again, because its
//! answer was lost on the way, is not done again ([`guest`]). An engine that ends begins nothing new, but tells all that was done.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::time::Duration;

use stor_device::{Completion, Fd};
use stor_replication::body::Body;
use stor_replication::engine::{IoError, Request, State};
use stor_replication::extents::{self, Extent, MAX_RANGE};
use stor_replication::ids::{OpId, ReplicaId, View};
use stor_replication::range::{ByteRange, SECTOR};
use stor_replication::time::Time;
use stor_replication::wire::{Header, Kind, Status, flags};

use super::reply_cache::{Asked, At, Guest};
use crate::channel::Channel;
use crate::engine::event_loop::{HOST_CONNECT, HOST_RECV, HOST_SEND, Shell, now};
use crate::engine::request::{Answer, Asker, Outcome};
use crate::engine_control;
use crate::multi_attach::{QUIET, SILENCE};
use crate::payload::Data;

/// Before a node is dialled again.
const AGAIN: Duration = Duration::from_millis(200);
/// Without a word for so long, a node is given up. Guests find another way sooner, and a sign of life may have to wait here behind
/// all that they read.
const GONE: Duration = Duration::from_secs(10);

/// A connection to a node with a replica, or the attempt at one.
#[derive(Debug)]
struct Way {
    node: String,
    fd: Fd,
    channel: Option<Channel>,
    heard: Time,
    pinged: bool,
}

/// See the module.
#[derive(Debug, Default)]
pub(in crate::engine) struct Host {
    ways: HashMap<u64, Way>,
    next: u64,
    /// By the number of their attachment.
    guests: BTreeMap<u64, Guest>,
    /// Nodes not to be dialled before.
    not_before: HashMap<String, Time>,
    /// The engine ends in order: nothing new is begun, and asked again of the next one.
    closed: bool,
}

impl Host {
    /// Takes no more requests.
    //= docs/replication.md#H1
    pub(in crate::engine) fn close(&mut self) {
        self.closed = true;
    }

    /// Whether the engine was told to end.
    pub(in crate::engine) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Whether something for guests has not left yet.
    pub(in crate::engine) fn is_sending(&self) -> bool {
        let mut channels = self.ways.values().filter_map(|way| way.channel.as_ref());
        channels.any(Channel::is_sending)
    }

    /// Whether something was done of which a guest may not know: the next engine would do it again.
    pub(in crate::engine) fn owes(&self) -> bool {
        self.guests.values().any(Guest::is_owed)
    }

    /// Whether this attachment is a guest's.
    pub(in crate::engine) fn knows(&self, attachment: u64) -> bool {
        self.guests.contains_key(&attachment)
    }

    /// The guest that comes by this number.
    fn at(&mut self, at: At) -> Option<(u64, &mut Guest)> {
        let mut guests = self.guests.iter_mut();
        let found = guests.find(|(_, guest)| guest.at() == Some(at));
        found.map(|(attachment, guest)| (*attachment, guest))
    }
}

impl Shell {
    /// Takes over who the guests are.
    pub(in crate::engine) fn take_guests(&mut self) {
        let wanted: BTreeMap<u64, engine_control::Guest> = self
            .config
            .guests
            .iter()
            .map(|guest| (guest.attachment, guest.clone()))
            .collect();
        let gone: Vec<_> = self
            .host
            .guests
            .extract_if(.., |attachment, _| !wanted.contains_key(attachment))
            .filter_map(|(_, guest)| guest.at())
            .collect();
        for at in gone {
            self.let_guest_go(at);
        }
        for (attachment, guest) in wanted {
            let known = self.host.guests.entry(attachment);
            known.or_insert_with(|| Guest::new(guest.node, guest.read_only));
        }
        self.tend_guests();
    }

    /// Connects to where guests come, and notices who is gone.
    pub(in crate::engine) fn tend_guests(&mut self) {
        if self.host.guests.is_empty() && self.host.ways.is_empty() {
            return;
        }
        let now = now();
        let mut wanted = BTreeMap::new();
        if !self.host.guests.is_empty() {
            for (replica, address) in &self.config.addresses {
                let member = self.engine.row().replicas.get(replica);
                if let (Some(member), Ok(address)) = (member, address.parse::<SocketAddr>()) {
                    wanted.insert(member.node.clone(), address);
                }
            }
        }
        let ways = self.host.ways.iter_mut();
        let mut ends = Vec::new();
        for (id, way) in ways {
            let silent = now.since(way.heard);
            let most = if way.channel.is_some() { GONE } else { SILENCE };
            if silent >= most || !wanted.contains_key(&way.node) {
                ends.push(*id);
            } else if silent >= QUIET && !way.pinged {
                way.pinged = true;
                if let Some(channel) = &mut way.channel {
                    channel.push(&plain(&self.config, Kind::Ping, ReplicaId(0)), Body::None);
                    self.host_stirred.push(*id);
                }
            }
        }
        for id in ends {
            self.way_lost(id, "it is silent, or has no replica any more");
        }
        for (node, address) in wanted {
            let there = self.host.ways.values().any(|way| way.node == node);
            let early = self.host.not_before.get(&node).is_some_and(|at| now < *at);
            if there || early {
                continue;
            }
            self.host.next += 1;
            let id = self.host.next;
            let fd = self.reactor.connect(address, HOST_CONNECT | id);
            let way = Way {
                node,
                fd,
                channel: None,
                heard: now,
                pinged: false,
            };
            self.host.ways.insert(id, way);
        }
    }

    pub(in crate::engine) fn way_connected(&mut self, id: u64, completion: &Completion) {
        let Some(way) = self.host.ways.get_mut(&id) else {
            return;
        };
        if let Err(error) = &completion.result {
            let error = error.to_string();
            return self.way_lost(id, &error);
        }
        let tokens = (HOST_RECV | id, HOST_SEND | id);
        let tls = self.agent.peers().dial(&way.node);
        let channel = tls.map_err(|error| error.to_string()).and_then(|tls| {
            let channel = Channel::new(way.fd, tls, tokens, &mut self.reactor, &self.pool);
            channel.map_err(|error| error.to_string())
        });
        match channel {
            Ok(mut channel) => {
                way.heard = now();
                let right = Body::Bytes(self.config.right.bytes().to_vec());
                channel.push(&plain(&self.config, Kind::Serve, ReplicaId(0)), right);
                way.channel = Some(channel);
                self.host_stirred.push(id);
            }
            Err(why) => self.way_lost(id, &why),
        }
    }

    pub(in crate::engine) fn way_received(&mut self, id: u64, completion: Completion) {
        let Some(way) = self.host.ways.get_mut(&id) else {
            return;
        };
        let Some(channel) = &mut way.channel else { return };
        (way.heard, way.pinged) = (now(), false);
        let mut messages = Vec::new();
        let received = channel.received(completion, &mut self.reactor, &self.pool, &mut messages);
        self.host_stirred.push(id);
        for (header, body) in messages {
            match header.kind {
                Kind::Serve if header.status != Status::Ok => {
                    return self.way_lost(id, "it does not let this engine serve guests");
                }
                Kind::Serve => {}
                _ if header.is_reply() => {}
                Kind::Guest => self.guest_came(id, &header, body.bytes()),
                Kind::Close => {
                    if let Some((_, guest)) = self.host.at((id, header.replica)) {
                        guest.leave();
                    }
                }
                _ => self.guest_asked(id, header, body),
            }
        }
        if let Err(error) = received {
            self.way_lost(id, &error.to_string());
        }
    }

    pub(in crate::engine) fn way_sent(&mut self, id: u64, completion: Completion) {
        let Some(way) = self.host.ways.get_mut(&id) else {
            return;
        };
        way.heard = now();
        let channel = way.channel.as_mut();
        let sent = channel.map(|channel| channel.sent(completion, &mut self.reactor, &self.pool));
        if let Some(Err(error)) = sent {
            self.way_lost(id, &error.to_string());
        }
    }

    /// Sends what is there for guests.
    pub(in crate::engine) fn flush_ways(&mut self) {
        for id in std::mem::take(&mut self.host_stirred) {
            let channel = self.host.ways.get_mut(&id).and_then(|way| way.channel.as_mut());
            if let Some(Err(error)) = channel.map(|channel| channel.flush(&mut self.reactor, &self.pool)) {
                self.way_lost(id, &error.to_string());
            }
        }
    }

    fn way_lost(&mut self, id: u64, why: &str) {
        let Some(way) = self.host.ways.remove(&id) else {
            return;
        };
        if let Some(times) = self
            .quiet
            .admit(now().0, &format!("guests by {} {why}", way.node))
        {
            tracing::info!(
                node = way.node,
                why,
                times,
                "guests of the volume can't come by this node"
            );
        }
        self.reactor.close(way.fd);
        self.host.not_before.insert(way.node, now() + AGAIN);
        for guest in self.host.guests.values_mut() {
            if guest.at().is_some_and(|(way, _)| way == id) {
                guest.leave();
            }
        }
    }

    /// A guest comes, for the first time or again. What it asked for on an earlier connection and was not begun never
    /// will be: it sends nothing before it is let in here, and that one counts no more.
    //= docs/replication.md#H5
    fn guest_came(&mut self, way: u64, header: &Header, node: &[u8]) {
        let known = self.host.guests.get_mut(&header.view.epoch.0);
        let known = known.filter(|guest| guest.node.as_bytes() == node);
        let Some(guest) = known else {
            return self.say(way, &header.reply(Status::NotOpen), Body::None);
        };
        let before = guest.at();
        if !guest.come(header.offset, header.op, (way, header.replica)) {
            return self.say(way, &header.reply(Status::NotOpen), Body::None);
        }
        tracing::info!(node = guest.node, "a guest's requests come by another way");
        if let Some(before) = before {
            self.let_guest_go(before);
        }
        let answer = Header {
            length: self.waits(),
            ..header.reply(Status::Ok)
        };
        self.say(way, &answer, Body::None);
    }

    fn guest_asked(&mut self, way: u64, header: Header, body: Body<Data>) {
        let (closed, size) = (self.host.closed, self.engine.row().size);
        let Some((attachment, guest)) = self.host.at((way, header.replica)) else {
            return;
        };
        if header.kind == Kind::Ping {
            guest.has_all_before(OpId(header.view.config.0));
            let length = self.waits();
            let answer = Header {
                length,
                ..header.reply(Status::Ok)
            };
            return self.say(way, &answer, Body::None);
        }
        match guest.ask(header.op) {
            Asked::Done(status) => return self.say(way, &header.reply(status), Body::None),
            Asked::UnderWay => return,
            // The next engine is asked again.
            //= docs/replication.md#H1
            Asked::New if closed => return,
            Asked::New => {}
        }
        let session = guest.session();
        let writes = matches!(header.kind, Kind::Write | Kind::Zero);
        if writes && guest.read_only {
            return self.end_asked((attachment, session), &header, Status::Invalid, Body::None);
        }
        let range = header.range();
        let aligned = range.offset.is_multiple_of(SECTOR) && range.len.is_multiple_of(SECTOR);
        let placed = header.kind == Kind::Flush || (aligned && range.len > 0 && range.end() <= size);
        let asked = request(&header, range, body).filter(|_| placed);
        // One that has heard before this engine that the volume is larger comes again.
        let Some((what, asked)) = asked.filter(|_| !guest.is_full()) else {
            guest.leave();
            return self.let_guest_go((way, header.replica));
        };
        guest.begin(header.op);
        let asker = Asker::Guest {
            attachment,
            session,
            header,
            what,
        };
        self.submit(asker, asked);
    }

    /// Answers a guest's request. What this engine could not end because another one has the volume, that one does.
    pub(in crate::engine) fn answer_guest(
        &mut self,
        (attachment, session): (u64, u64),
        header: &Header,
        outcome: Outcome,
    ) {
        let (status, body) = match outcome {
            Ok(Some(data)) => (Status::Ok, Body::Data(data)),
            Ok(None) => (Status::Ok, Body::None),
            Err(IoError::Media) => (Status::MediaError, Body::None),
            Err(IoError::Failed) => (Status::DiskFailed, Body::None),
            Err(IoError::Fenced) => return,
        };
        self.end_asked((attachment, session), header, status, body);
    }

    /// The same for [`Kind::Extents`].
    pub(in crate::engine) fn tell_guest_extents(
        &mut self,
        guest: (u64, u64),
        header: &Header,
        found: &[Extent],
    ) {
        self.end_asked(guest, header, Status::Ok, Body::Bytes(extents::encode(found)));
    }

    fn end_asked(
        &mut self,
        (attachment, session): (u64, u64),
        header: &Header,
        status: Status,
        body: Body<Data>,
    ) {
        let Some(guest) = self.host.guests.get_mut(&attachment) else {
            // It was cut off. The catalogue waits for the last of its requests.
            self.report_due = true;
            return;
        };
        if guest.session() != session {
            return;
        }
        if let Some((way, replica)) = guest.end(header.op, header.kind, status) {
            let answer = Header {
                replica,
                ..header.reply(status)
            };
            self.say(way, &answer, body);
        }
    }

    /// Ends a guest's connection.
    fn let_guest_go(&mut self, (way, number): At) {
        let close = plain(&self.config, Kind::Close, number);
        self.say(way, &close, Body::None);
    }

    /// Asks guests who may not know of all that was done whether they do.
    pub(in crate::engine) fn ask_owed(&mut self) {
        let owed = self.host.guests.values().filter(|guest| guest.is_owed());
        let owed: Vec<At> = owed.filter_map(Guest::at).collect();
        for (way, number) in owed {
            self.say(way, &plain(&self.config, Kind::Ping, number), Body::None);
        }
    }

    fn say(&mut self, way: u64, header: &Header, body: Body<Data>) {
        let channel = self.host.ways.get_mut(&way).and_then(|way| way.channel.as_mut());
        if let Some(channel) = channel {
            channel.push(header, body);
            if self.host_stirred.last() != Some(&way) {
                self.host_stirred.push(way);
            }
        }
    }

    /// 1 while I/O waits here.
    fn waits(&self) -> u32 {
        u32::from(self.engine.state(now()) != State::Serving)
    }
}

fn plain(config: &engine_control::Config, kind: Kind, number: ReplicaId) -> Header {
    Header {
        kind,
        flags: 0,
        volume: config.row.volume,
        replica: number,
        view: View {
            epoch: config.epoch,
            config: config.row.view.config,
        },
        op: OpId(0),
        offset: 0,
        length: 0,
        status: Status::Ok,
    }
}

fn request(header: &Header, range: ByteRange, body: Body<Data>) -> Option<(Answer, Request<Data>)> {
    let fua = header.fua();
    let (offset, discard) = (range.offset, header.flags & flags::DISCARD != 0);
    Some(match (header.kind, body) {
        (Kind::Read, _) => (Answer::Read { offset }, Request::Read(range)),
        (Kind::Write, Body::Data(data)) => (Answer::Done, Request::Write { range, data, fua }),
        (Kind::Zero, _) => (Answer::Done, Request::Zero { range, discard, fua }),
        (Kind::Flush, _) => (Answer::Done, Request::Flush),
        (Kind::Extents, _) if range.len <= u64::from(MAX_RANGE) => (Answer::Done, Request::Extents(range)),
        _ => return None,
    })
}

//! The primary's side of I/O forwarding ([`stor_satellite_network::multi_attach`]). It executes the requests of secondary
//! attachments like those of its own clients.
//!
//! The primary keeps a relay connection to each node with a replica, on which secondaries are identified by
//! number. A secondary uses one relay at a time: the one through which it last connected. Replies are cached
//! until the secondary is known to have them, so a request that is resent after a lost reply is not executed
//! twice ([`super::reply_cache`]). A stopping engine starts no new requests but delivers the replies to all
//! completed ones.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use stor_device::{Completion, Fd};
use stor_host::lookup;
use stor_replication::body::Body;
use stor_replication::engine::{IoError, Request, State};
use stor_replication::extents::{self, Extent, MAX_RANGE};
use stor_replication::ids::{OpId, ReplicaId, View};
use stor_replication::range::ByteRange;
use stor_replication::time::Time;
use stor_replication::wire::{Header, Kind, Status, flags};
use stor_satellite_control::engine_control;
use stor_satellite_network::channel::Channel;
use stor_satellite_network::multi_attach::{KEEPALIVE_INTERVAL, RESPONSE_TIMEOUT};
use stor_satellite_network::payload::Data;

use super::reply_cache::{RequestState, Route, Secondary};
use crate::engine::event_loop::{EventLoop, RELAY_CONNECT, RELAY_RECV, RELAY_SEND, now};
use crate::engine::request::{Outcome, ReplyKind, Requester};

/// Delay before redialling a relay node.
const REDIAL_DELAY: Duration = Duration::from_millis(200);
/// A relay that is silent for this long is disconnected. Secondaries switch relays sooner. This timeout is
/// longer because a keepalive may be queued behind all of their read data.
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

/// An established or pending relay connection to a node with a replica.
#[derive(Debug)]
struct Relay {
    node: String,
    fd: Fd,
    channel: Option<Channel>,
    last_activity: Time,
    pinged: bool,
}

/// The primary's forwarding state: its relay connections and its secondaries.
#[derive(Debug, Default)]
pub(in crate::engine) struct ForwardingServer {
    relays: HashMap<u64, Relay>,
    next: u64,
    /// The secondaries, by attachment number.
    secondaries: BTreeMap<u64, Secondary>,
    /// The earliest time at which each node may be redialled.
    not_before: HashMap<String, Time>,
    /// The engine is stopping gracefully. New requests are ignored, and secondaries resend them to the next
    /// primary.
    closed: bool,
}

impl ForwardingServer {
    /// Stops accepting requests.
    //= docs/dev/replication.md#H1
    pub(in crate::engine) fn close(&mut self) {
        self.closed = true;
    }

    /// Whether the engine has been asked to stop.
    pub(in crate::engine) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Whether any data for secondaries has not been sent yet.
    pub(in crate::engine) fn is_sending(&self) -> bool {
        let mut channels = self.relays.values().filter_map(|relay| relay.channel.as_ref());
        channels.any(Channel::is_sending)
    }

    /// Whether a secondary may be missing the reply to a completed request. The next primary would execute
    /// that request again.
    pub(in crate::engine) fn has_unconfirmed_replies(&self) -> bool {
        self.secondaries.values().any(Secondary::has_unconfirmed_replies)
    }

    /// Whether `attachment` is one of the current secondaries.
    pub(in crate::engine) fn has_secondary(&self, attachment: u64) -> bool {
        self.secondaries.contains_key(&attachment)
    }

    /// The attachment numbers of the secondaries without a route.
    pub(in crate::engine) fn disconnected(&self) -> Vec<u64> {
        let found = self
            .secondaries
            .iter()
            .filter(|(_, secondary)| secondary.route().is_none());
        found.map(|(attachment, _)| *attachment).collect()
    }

    /// Returns the secondary that is connected through this route, with its attachment number.
    fn secondary_at(&mut self, route: Route) -> Option<(u64, &mut Secondary)> {
        let mut secondaries = self.secondaries.iter_mut();
        let found = secondaries.find(|(_, secondary)| secondary.route() == Some(route));
        found.map(|(attachment, secondary)| (*attachment, secondary))
    }
}

impl EventLoop {
    /// Applies the list of secondaries from the configuration.
    pub(in crate::engine) fn update_secondaries(&mut self) {
        let desired: BTreeMap<u64, engine_control::SecondaryAttachment> = self
            .config
            .secondaries
            .iter()
            .map(|secondary| (secondary.attachment, secondary.clone()))
            .collect();
        let removed: Vec<_> = self
            .forwarding
            .secondaries
            .extract_if(.., |attachment, _| !desired.contains_key(attachment))
            .filter_map(|(_, secondary)| secondary.route())
            .collect();
        for route in removed {
            self.disconnect_secondary(route);
        }
        for (attachment, secondary) in desired {
            let known = self.forwarding.secondaries.entry(attachment);
            known.or_insert_with(|| Secondary::new(secondary.node, secondary.read_only));
        }
        self.maintain_relays();
    }

    /// Connects to relay nodes, sends keepalives, and closes silent or unneeded relay connections.
    pub(in crate::engine) fn maintain_relays(&mut self) {
        if self.forwarding.secondaries.is_empty() && self.forwarding.relays.is_empty() {
            return;
        }
        let now = now();
        let mut desired = BTreeMap::new();
        if !self.forwarding.secondaries.is_empty() {
            for (replica, address) in &self.config.addresses {
                let member = self.engine.row().replicas.get(replica);
                desired.extend(member.map(|member| (member.node.clone(), address.clone())));
            }
        }
        let relays = self.forwarding.relays.iter_mut();
        let mut to_close = Vec::new();
        for (id, relay) in relays {
            let silent = now.since(relay.last_activity);
            let timeout = if relay.channel.is_some() {
                RELAY_TIMEOUT
            } else {
                RESPONSE_TIMEOUT
            };
            if silent >= timeout || !desired.contains_key(&relay.node) {
                to_close.push(*id);
            } else if silent >= KEEPALIVE_INTERVAL && !relay.pinged {
                relay.pinged = true;
                if let Some(channel) = &mut relay.channel {
                    channel.push(
                        &control_header(&self.config, Kind::Ping, ReplicaId(0)),
                        Body::None,
                    );
                    self.relays_to_flush.push(*id);
                }
            }
        }
        for id in to_close {
            self.relay_lost(id, "the node timed out or no longer has a replica");
        }
        for (node, address) in desired {
            let connected = self.forwarding.relays.values().any(|relay| relay.node == node);
            let early = self
                .forwarding
                .not_before
                .get(&node)
                .is_some_and(|retry_at| now < *retry_at);
            if connected || early {
                continue;
            }
            let Some(&address) = lookup::known(&address).ok().as_deref().and_then(<[_]>::first) else {
                continue;
            };
            self.forwarding.next += 1;
            let id = self.forwarding.next;
            let fd = self.reactor.connect(address, RELAY_CONNECT | id);
            let relay = Relay {
                node,
                fd,
                channel: None,
                last_activity: now,
                pinged: false,
            };
            self.forwarding.relays.insert(id, relay);
        }
    }

    pub(in crate::engine) fn relay_connected(&mut self, id: u64, completion: &Completion) {
        let Some(relay) = self.forwarding.relays.get_mut(&id) else {
            return;
        };
        if let Err(error) = &completion.result {
            let error = error.to_string();
            return self.relay_lost(id, &error);
        }
        let tokens = (RELAY_RECV | id, RELAY_SEND | id);
        let tls = self.agent.peers().dial(&relay.node);
        let channel = tls.map_err(|error| error.to_string()).and_then(|tls| {
            let channel = Channel::new(relay.fd, tls, tokens, &mut self.reactor, &self.pool);
            channel.map_err(|error| error.to_string())
        });
        match channel {
            Ok(mut channel) => {
                relay.last_activity = now();
                let attach_token = Body::Bytes(self.config.attach_token.bytes().to_vec());
                channel.push(
                    &control_header(&self.config, Kind::Serve, ReplicaId(0)),
                    attach_token,
                );
                relay.channel = Some(channel);
                self.relays_to_flush.push(id);
            }
            Err(reason) => self.relay_lost(id, &reason),
        }
    }

    pub(in crate::engine) fn relay_received(&mut self, id: u64, completion: Completion) {
        let Some(relay) = self.forwarding.relays.get_mut(&id) else {
            return;
        };
        let Some(channel) = &mut relay.channel else { return };
        (relay.last_activity, relay.pinged) = (now(), false);
        let mut messages = Vec::new();
        let received = channel.received(completion, &mut self.reactor, &self.pool, &mut messages);
        // All secondaries of this relay wait behind a large request.
        if let Some(notice) = channel.progress_notice(now) {
            let routes = self.forwarding.secondaries.values().filter_map(Secondary::route);
            for (_, replica) in routes.filter(|(relay, _)| *relay == id) {
                channel.push(&Header { replica, ..notice }, Body::None);
            }
        }
        self.relays_to_flush.push(id);
        for (header, body) in messages {
            match header.kind {
                Kind::Serve if header.status != Status::Ok => {
                    return self.relay_lost(id, "the node rejected this engine as primary");
                }
                Kind::Serve => {}
                _ if header.is_reply() => {}
                Kind::Secondary => self.on_secondary_connect(id, &header, body.bytes()),
                Kind::Close => {
                    if let Some((_, secondary)) = self.forwarding.secondary_at((id, header.replica)) {
                        secondary.disconnect();
                    }
                }
                _ => self.on_secondary_request(id, header, body),
            }
        }
        if let Err(error) = received {
            self.relay_lost(id, &error.to_string());
        }
    }

    pub(in crate::engine) fn relay_sent(&mut self, id: u64, completion: Completion) {
        let Some(relay) = self.forwarding.relays.get_mut(&id) else {
            return;
        };
        relay.last_activity = now();
        let channel = relay.channel.as_mut();
        let sent = channel.map(|channel| channel.sent(completion, &mut self.reactor, &self.pool));
        if let Some(Err(error)) = sent {
            self.relay_lost(id, &error.to_string());
        }
    }

    /// Sends the data queued for secondaries.
    pub(in crate::engine) fn flush_relays(&mut self) {
        for id in std::mem::take(&mut self.relays_to_flush) {
            let channel = self
                .forwarding
                .relays
                .get_mut(&id)
                .and_then(|relay| relay.channel.as_mut());
            if let Some(Err(error)) = channel.map(|channel| channel.flush(&mut self.reactor, &self.pool)) {
                self.relay_lost(id, &error.to_string());
            }
        }
    }

    fn relay_lost(&mut self, id: u64, reason: &str) {
        let Some(relay) = self.forwarding.relays.remove(&id) else {
            return;
        };
        if let Some(times) = self
            .log_limiter
            .admit(now().0, &format!("relay {} {reason}", relay.node))
        {
            tracing::info!(
                node = relay.node,
                reason,
                times,
                "lost the relay connection for secondary attachments"
            );
        }
        self.reactor.close(relay.fd);
        self.forwarding
            .not_before
            .insert(relay.node, now() + REDIAL_DELAY);
        for secondary in self.forwarding.secondaries.values_mut() {
            if secondary.route().is_some_and(|(relay, _)| relay == id) {
                secondary.disconnect();
            }
        }
    }

    /// Handles a secondary's connect or reconnect. Requests from its earlier connection that have not started
    /// never will: the secondary sends nothing until this connection is accepted, and accepting it
    /// invalidates the earlier one.
    //= docs/dev/replication.md#H5
    fn on_secondary_connect(&mut self, relay: u64, header: &Header, node: &[u8]) {
        let known = self.forwarding.secondaries.get_mut(&header.view.epoch.0);
        let known = known.filter(|secondary| secondary.node.as_bytes() == node);
        let Some(secondary) = known else {
            return self.send_to_relay(relay, &header.reply(Status::NotOpen), Body::None);
        };
        let before = secondary.route();
        if !secondary.connect(header.offset, header.op, (relay, header.replica)) {
            return self.send_to_relay(relay, &header.reply(Status::NotOpen), Body::None);
        }
        tracing::info!(
            node = secondary.node,
            "a secondary attachment connected through a new route"
        );
        if let Some(before) = before {
            self.disconnect_secondary(before);
        }
        let reply = Header {
            length: self.suspended_flag(),
            ..header.reply(Status::Ok)
        };
        self.send_to_relay(relay, &reply, Body::None);
    }

    fn on_secondary_request(&mut self, relay: u64, header: Header, body: Body<Data>) {
        let (closed, size) = (self.forwarding.closed, self.engine.row().size);
        let Some((attachment, secondary)) = self.forwarding.secondary_at((relay, header.replica)) else {
            return;
        };
        if header.kind == Kind::Ping {
            secondary.confirm_before(OpId(header.view.config.0));
            let length = self.suspended_flag();
            let reply = Header {
                length,
                ..header.reply(Status::Ok)
            };
            return self.send_to_relay(relay, &reply, Body::None);
        }
        match secondary.on_request(header.op) {
            RequestState::Done(status) => {
                return self.send_to_relay(relay, &header.reply(status), Body::None);
            }
            RequestState::InFlight => return,
            // The secondary will resend the request to the next primary.
            //= docs/dev/replication.md#H1
            RequestState::New if closed => return,
            RequestState::New => {}
        }
        let session = secondary.session();
        let writes = matches!(header.kind, Kind::Write | Kind::Zero);
        if writes && secondary.read_only {
            return self.complete_secondary_request(
                (attachment, session),
                &header,
                Status::Invalid,
                Body::None,
            );
        }
        let range = header.range();
        let aligned = range.is_aligned_to(self.config.sector_size.into());
        let range_valid = header.kind == Kind::Flush || (aligned && range.len > 0 && range.end() <= size);
        let io_request = request(&header, range, body).filter(|_| range_valid);
        // A secondary may learn of a resize before this engine does. It is disconnected and retries.
        let Some((reply_kind, io_request)) = io_request.filter(|_| !secondary.is_full()) else {
            secondary.disconnect();
            return self.disconnect_secondary((relay, header.replica));
        };
        secondary.begin(header.op);
        let requester = Requester::Secondary {
            attachment,
            session,
            header,
            reply_kind,
        };
        self.submit(requester, io_request);
    }

    /// Replies to a secondary's request. A request that failed because this engine is fenced gets no reply:
    /// the new primary will execute it.
    pub(in crate::engine) fn reply_to_secondary(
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
        self.complete_secondary_request((attachment, session), header, status, body);
    }

    /// Replies to a secondary's [`Kind::Extents`] request.
    pub(in crate::engine) fn reply_extents_to_secondary(
        &mut self,
        secondary: (u64, u64),
        header: &Header,
        found: &[Extent],
    ) {
        self.complete_secondary_request(secondary, header, Status::Ok, Body::Bytes(extents::encode(found)));
    }

    fn complete_secondary_request(
        &mut self,
        (attachment, session): (u64, u64),
        header: &Header,
        status: Status,
        body: Body<Data>,
    ) {
        let Some(secondary) = self.forwarding.secondaries.get_mut(&attachment) else {
            // The secondary was fenced. The catalogue is waiting for its last request to complete, so send a
            // report.
            self.report_due = true;
            return;
        };
        if secondary.session() != session {
            return;
        }
        if let Some((relay, replica)) = secondary.complete(header.op, header.kind, status) {
            let reply = Header {
                replica,
                ..header.reply(status)
            };
            self.send_to_relay(relay, &reply, body);
        }
    }

    /// Closes a secondary's connection.
    fn disconnect_secondary(&mut self, (relay, number): Route) {
        let close = control_header(&self.config, Kind::Close, number);
        self.send_to_relay(relay, &close, Body::None);
    }

    /// Pings each secondary that has unconfirmed replies, so that it reports which replies it has received.
    pub(in crate::engine) fn request_confirmations(&mut self) {
        let unconfirmed = self
            .forwarding
            .secondaries
            .values()
            .filter(|secondary| secondary.has_unconfirmed_replies());
        let unconfirmed: Vec<Route> = unconfirmed.filter_map(Secondary::route).collect();
        for (relay, number) in unconfirmed {
            self.send_to_relay(
                relay,
                &control_header(&self.config, Kind::Ping, number),
                Body::None,
            );
        }
    }

    fn send_to_relay(&mut self, relay: u64, header: &Header, body: Body<Data>) {
        let channel = self
            .forwarding
            .relays
            .get_mut(&relay)
            .and_then(|relay| relay.channel.as_mut());
        if let Some(channel) = channel {
            channel.push(header, body);
            if self.relays_to_flush.last() != Some(&relay) {
                self.relays_to_flush.push(relay);
            }
        }
    }

    /// Returns 1 while this engine is not serving I/O, otherwise 0.
    fn suspended_flag(&self) -> u32 {
        u32::from(self.engine.state(now()) != State::Serving)
    }
}

fn control_header(config: &engine_control::Config, kind: Kind, number: ReplicaId) -> Header {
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

fn request(header: &Header, range: ByteRange, body: Body<Data>) -> Option<(ReplyKind, Request<Data>)> {
    let fua = header.fua();
    let (offset, discard) = (range.offset, header.flags & flags::DISCARD != 0);
    Some(match (header.kind, body) {
        (Kind::Read, _) => (ReplyKind::Read { offset }, Request::Read(range)),
        (Kind::Write, Body::Data(data)) => (ReplyKind::Done, Request::Write { range, data, fua }),
        (Kind::Zero, _) => (ReplyKind::Done, Request::Zero { range, discard, fua }),
        (Kind::Flush, _) => (ReplyKind::Done, Request::Flush),
        (Kind::Extents, _) if range.len <= u64::from(MAX_RANGE) => (ReplyKind::Done, Request::Extents(range)),
        _ => return None,
    })
}

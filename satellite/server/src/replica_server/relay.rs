//! Relay that forwards the requests of secondaries to the primary engine of their volume, and the responses
//! back ([`stor_satellite_network::multi_attach`]).
//!
//! ```text
//! the primary engine registers -----------.
//! a secondary connects and gets a number -+--> the engine is notified; messages then pass both ways
//! ```
//!
//! The relay stores nothing and does not inspect payloads. The engine decides which nodes are secondaries and
//! what they may do. The relay only confirms the node name in the certificate that the secondary presented.

use std::collections::HashMap;

use stor_replication::body::Body;
use stor_replication::ids::{ConfigSeq, ConnId, Epoch, OpId, ReplicaId, View, VolumeId};
use stor_replication::wire::{Header, Kind, Status};
use stor_satellite_network::multi_attach::{MAX_FORWARDED_BYTES, MAX_FORWARDED_REQUESTS};
use stor_satellite_network::payload::Data;

use super::listener::Listener;

/// Maximum number of secondaries per engine on this relay. It exceeds the possible number of secondaries,
/// because one may reconnect before its old connection is detected as closed.
const MAX_SECONDARIES: usize = 64;

/// The primary engines and secondaries that are connected through this node.
#[derive(Debug, Default)]
pub(super) struct Relay {
    primaries: HashMap<VolumeId, Primary>,
    endpoints: HashMap<ConnId, Endpoint>,
}

/// A primary engine that accepts requests from secondaries.
#[derive(Debug)]
struct Primary {
    conn: ConnId,
    epoch: Epoch,
    /// Secondaries by number. A number is never reused on this connection.
    secondaries: HashMap<u32, ConnId>,
    next: u32,
}

/// The role of a relay connection.
#[derive(Debug)]
enum Endpoint {
    Primary(VolumeId),
    Secondary(Secondary),
    /// The connection closes once its pending output is sent.
    Closing,
}

#[derive(Debug)]
struct Secondary {
    volume: VolumeId,
    number: u32,
    /// Outstanding requests and their sizes in bytes.
    outstanding: HashMap<OpId, usize>,
}

impl Relay {
    /// Whether the relay handles this message: the connection is already a relay connection, or the message
    /// makes it one.
    pub(super) fn handles(&self, conn: ConnId, kind: Kind) -> bool {
        matches!(kind, Kind::Secondary | Kind::Serve) || self.endpoints.contains_key(&conn)
    }

    /// Whether any connection uses the relay.
    pub(super) fn is_in_use(&self) -> bool {
        !self.endpoints.is_empty()
    }

    /// Whether the connection closes once its pending output is sent.
    pub(super) fn is_closing(&self, conn: ConnId) -> bool {
        matches!(self.endpoints.get(&conn), Some(Endpoint::Closing))
    }
}

impl Listener<'_> {
    /// Handles a message from a secondary or from a primary engine.
    pub(super) fn relay_message(&mut self, conn: ConnId, header: Header, body: Body<Data>) {
        match (self.relay.endpoints.get(&conn), header.kind) {
            (None, Kind::Serve) => self.register_primary(conn, header, body.bytes()),
            (None, Kind::Secondary) => self.register_secondary(conn, header, body.bytes()),
            (Some(Endpoint::Primary(volume)), _) => self.forward_to_secondary(conn, *volume, header, body),
            (Some(Endpoint::Secondary(_)), _) => self.forward_to_primary(conn, header, body),
            (Some(Endpoint::Closing) | None, _) => {}
        }
    }

    //= docs/dev/replication.md#R14
    fn register_primary(&mut self, conn: ConnId, header: Header, token: &[u8]) {
        let (node, fenced) = (self.conns.node_of(conn), self.shared.fence_of(header.volume));
        let checked = self.shared.authorizer().check(node, &header, token, fenced);
        if let Err(reason) = checked {
            return self.reject(conn, &header, reason);
        }
        let epoch = header.view.epoch;
        let known = self.relay.primaries.get(&header.volume);
        if epoch < fenced || known.is_some_and(|primary| primary.epoch > epoch) {
            return self.push(conn, &header.reply(Status::Fenced), Body::None);
        }
        if let Some(old) = known.map(|primary| primary.conn) {
            self.drop_conn(old, "replaced by another primary engine of the volume");
        }
        let primary = Primary {
            conn,
            epoch,
            secondaries: HashMap::new(),
            next: 1,
        };
        self.relay.primaries.insert(header.volume, primary);
        self.relay
            .endpoints
            .insert(conn, Endpoint::Primary(header.volume));
        self.push(conn, &header.reply(Status::Ok), Body::None);
    }

    //= docs/dev/replication.md#R14
    fn register_secondary(&mut self, conn: ConnId, header: Header, token: &[u8]) {
        let node = self.conns.node_of(conn).to_owned();
        let checked = self
            .shared
            .authorizer()
            .check_secondary(&node, header.volume, token);
        let token = match checked {
            Ok(token) => token,
            Err(reason) => return self.reject(conn, &header, reason),
        };
        let primary = self.relay.primaries.get_mut(&header.volume);
        // Do not use a primary that is known to be superseded, because the secondary would wait in vain.
        let primary = primary.filter(|primary| {
            primary.secondaries.len() < MAX_SECONDARIES && primary.epoch >= header.view.epoch
        });
        let Some(primary) = primary else {
            return self.push(conn, &header.reply(Status::NotOpen), Body::None);
        };
        let number = primary.next;
        primary.next = primary.next.wrapping_add(1).max(1);
        primary.secondaries.insert(number, conn);
        let secondary = Secondary {
            volume: header.volume,
            number,
            outstanding: HashMap::new(),
        };
        let to = primary.conn;
        self.relay.endpoints.insert(conn, Endpoint::Secondary(secondary));
        let forwarded = Header {
            replica: ReplicaId(number),
            view: View {
                epoch: token.epoch,
                config: ConfigSeq(0),
            },
            length: u32::from(token.read_only),
            ..header
        };
        self.push(to, &forwarded, Body::Bytes(node.into_bytes()));
    }

    fn forward_to_primary(&mut self, conn: ConnId, header: Header, body: Body<Data>) {
        let is_allowed = matches!(
            header.kind,
            Kind::Write | Kind::Zero | Kind::Read | Kind::Flush | Kind::Extents | Kind::Ping
        );
        let Some(Endpoint::Secondary(secondary)) = self.relay.endpoints.get_mut(&conn) else {
            return;
        };
        let bytes = match header.kind {
            Kind::Write | Kind::Read => header.length as usize,
            _ => 0,
        };
        let outstanding_bytes: usize = secondary.outstanding.values().sum();
        let full =
            secondary.outstanding.len() > MAX_FORWARDED_REQUESTS || outstanding_bytes > MAX_FORWARDED_BYTES;
        if !is_allowed || header.is_reply() || full {
            return self.drop_conn(
                conn,
                "the secondary sent a forbidden request or exceeded its request limit",
            );
        }
        if header.kind != Kind::Ping {
            secondary.outstanding.insert(header.op, bytes);
        }
        let (volume, replica) = (secondary.volume, ReplicaId(secondary.number));
        if let Some(primary) = self.relay.primaries.get(&volume) {
            let forwarded = Header {
                volume,
                replica,
                ..header
            };
            self.push(primary.conn, &forwarded, body);
        }
    }

    fn forward_to_secondary(&mut self, conn: ConnId, volume: VolumeId, header: Header, body: Body<Data>) {
        if header.kind == Kind::Ping && header.replica == ReplicaId(0) {
            return self.push(conn, &header.reply(Status::Ok), Body::None);
        }
        let primary = self.relay.primaries.get(&volume);
        let Some(secondary) = primary.and_then(|primary| primary.secondaries.get(&header.replica.0).copied())
        else {
            return;
        };
        if header.kind == Kind::Close {
            return self.close_secondary(secondary);
        }
        if let Some(Endpoint::Secondary(secondary)) = self.relay.endpoints.get_mut(&secondary) {
            secondary.outstanding.remove(&header.op);
        }
        self.push(secondary, &header, body);
        if header.kind == Kind::Secondary && header.status != Status::Ok {
            self.close_secondary(secondary);
        }
    }

    /// Tells the secondaries that wait behind a large message on `conn` that it is moving. They would otherwise
    /// give up this relay and send their requests again.
    pub(super) fn relay_notice(&mut self, conn: ConnId, notice: &Header) {
        let waiting = match self.relay.endpoints.get(&conn) {
            Some(Endpoint::Secondary(_)) => vec![conn],
            Some(Endpoint::Primary(volume)) => {
                let primary = self.relay.primaries.get(volume).into_iter();
                primary
                    .flat_map(|primary| primary.secondaries.values().copied())
                    .collect()
            }
            Some(Endpoint::Closing) | None => Vec::new(),
        };
        for secondary in waiting {
            self.push(secondary, notice, Body::None);
        }
    }

    /// Closes a secondary's connection after its last response is sent.
    fn close_secondary(&mut self, conn: ConnId) {
        if let Some(Endpoint::Secondary(secondary)) = self.relay.endpoints.insert(conn, Endpoint::Closing)
            && let Some(primary) = self.relay.primaries.get_mut(&secondary.volume)
        {
            primary.secondaries.remove(&secondary.number);
        }
        self.close_if_flushed(conn);
    }

    /// Drops a closing connection if it has no pending output.
    pub(super) fn close_if_flushed(&mut self, conn: ConnId) {
        let done = self.conns.get(conn).is_none_or(|conn| !conn.channel.is_sending());
        if done {
            self.drop_conn(conn, "released by the volume's primary engine");
        }
    }

    /// Removes the relay state of a closed connection and notifies the other side.
    pub(super) fn remove_endpoint(&mut self, conn: ConnId) {
        match self.relay.endpoints.remove(&conn) {
            Some(Endpoint::Primary(volume)) => {
                let primary = self.relay.primaries.remove(&volume);
                for secondary in primary
                    .into_iter()
                    .flat_map(|primary| primary.secondaries.into_values())
                {
                    self.close_secondary(secondary);
                }
            }
            Some(Endpoint::Secondary(secondary)) => {
                let Some(primary) = self.relay.primaries.get_mut(&secondary.volume) else {
                    return;
                };
                primary.secondaries.remove(&secondary.number);
                let close = Header {
                    kind: Kind::Close,
                    flags: 0,
                    volume: secondary.volume,
                    replica: ReplicaId(secondary.number),
                    view: View::default(),
                    op: OpId(0),
                    offset: 0,
                    length: 0,
                    status: Status::Ok,
                };
                let to = primary.conn;
                self.push(to, &close, Body::None);
            }
            Some(Endpoint::Closing) | None => {}
        }
    }
}

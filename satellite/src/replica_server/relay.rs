//! Passes the requests of guests on to the engine that serves their volume, and its answers back ([`crate::multi_attach`]).
//!
//! ```text
//! Serve: the engine waits here for guests ----.
//! Guest: one of them comes, gets a number ----+--> told to the engine; from then on messages pass both ways
//! ```
//!
//! Nothing is remembered of them and nothing is looked into: who is a guest, and what he may do, is the engine's to say. This
//! node vouches for the name in the certificate he showed.

use std::collections::HashMap;

use stor_replication::body::Body;
use stor_replication::ids::{ConfigSeq, ConnId, Epoch, OpId, ReplicaId, View, VolumeId};
use stor_replication::wire::{Header, Kind, Status};

use super::event_loop::{Loop, Slot};
use crate::multi_attach::{MOST_BYTES, MOST_REQUESTS};
use crate::payload::Data;

/// Guests of one engine that come this way: more than there can be, for one that comes again before its end was noticed.
const MOST_GUESTS: usize = 64;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Relay {
    hosts: HashMap<VolumeId, Host>,
    ends: HashMap<ConnId, End>,
}

/// An engine that takes guests' requests.
#[derive(Debug)]
struct Host {
    conn: ConnId,
    epoch: Epoch,
    /// Guests by number; none is used again on this connection.
    guests: HashMap<u32, ConnId>,
    next: u32,
}

/// What a connection is.
#[derive(Debug)]
enum End {
    Host(VolumeId),
    Guest(Guest),
    /// It ends when it was sent what is left for it.
    Leaving,
}

#[derive(Debug)]
struct Guest {
    volume: VolumeId,
    number: u32,
    /// Requests without an answer, and their bytes.
    open: HashMap<OpId, usize>,
}

impl Relay {
    /// Whether a message is for this: the connection is, or is to be.
    pub(super) fn is_for(&self, conn: ConnId, kind: Kind) -> bool {
        matches!(kind, Kind::Guest | Kind::Serve) || self.ends.contains_key(&conn)
    }

    /// Whether it goes as soon as nothing is left to be sent.
    pub(super) fn is_leaving(&self, conn: ConnId) -> bool {
        matches!(self.ends.get(&conn), Some(End::Leaving))
    }
}

impl Loop<'_> {
    /// A message of a guest, or of an engine to one.
    pub(super) fn pass_on(&mut self, conn: ConnId, header: Header, body: Body<Data>) {
        match (self.relay.ends.get(&conn), header.kind) {
            (None, Kind::Serve) => self.host_came(conn, header, body.bytes()),
            (None, Kind::Guest) => self.guest_came(conn, header, body.bytes()),
            (Some(End::Host(volume)), _) => self.tell_guest(conn, *volume, header, body),
            (Some(End::Guest(_)), _) => self.ask_host(conn, header, body),
            (Some(End::Leaving) | None, _) => {}
        }
    }

    //= docs/replication.md#R14
    fn host_came(&mut self, conn: ConnId, header: Header, right: &[u8]) {
        if self.is_bound(conn) {
            return self.drop_conn(conn, "it is for a replica");
        }
        let here = self.slots.iter().filter(|(key, _)| key.0 == header.volume);
        let fences = here.filter_map(|(_, slot)| match slot {
            Slot::Served(served) => Some(served.core().superblock().fence),
            Slot::Making(_) | Slot::Failed { .. } => None,
        });
        let fenced = fences.max().unwrap_or_default();
        if let Err(why) = self.gate.check(self.node_of(conn), &header, right, fenced) {
            return self.refuse(conn, &header, why);
        }
        let epoch = header.view.epoch;
        let known = self.relay.hosts.get(&header.volume);
        if epoch < fenced || known.is_some_and(|host| host.epoch > epoch) {
            return self.push(conn, &header.reply(Status::Fenced), Body::None);
        }
        if let Some(old) = known.map(|host| host.conn) {
            self.drop_conn(old, "another engine serves the volume's guests");
        }
        let host = Host {
            conn,
            epoch,
            guests: HashMap::new(),
            next: 1,
        };
        self.relay.hosts.insert(header.volume, host);
        self.relay.ends.insert(conn, End::Host(header.volume));
        self.push(conn, &header.reply(Status::Ok), Body::None);
    }

    //= docs/replication.md#R14
    fn guest_came(&mut self, conn: ConnId, header: Header, right: &[u8]) {
        if self.is_bound(conn) {
            return self.drop_conn(conn, "it is for a replica");
        }
        let node = self.node_of(conn).to_owned();
        let right = match self.gate.check_guest(&node, header.volume, right) {
            Ok(right) => right,
            Err(why) => return self.refuse(conn, &header, why),
        };
        let host = self.relay.hosts.get_mut(&header.volume);
        // One that is known to be superseded would keep it waiting.
        let host = host.filter(|host| host.guests.len() < MOST_GUESTS && host.epoch >= header.view.epoch);
        let Some(host) = host else {
            return self.push(conn, &header.reply(Status::NotOpen), Body::None);
        };
        let number = host.next;
        host.next = host.next.wrapping_add(1).max(1);
        host.guests.insert(number, conn);
        let guest = Guest {
            volume: header.volume,
            number,
            open: HashMap::new(),
        };
        let to = host.conn;
        self.relay.ends.insert(conn, End::Guest(guest));
        let told = Header {
            replica: ReplicaId(number),
            view: View {
                epoch: right.epoch,
                config: ConfigSeq(0),
            },
            length: u32::from(right.read_only),
            ..header
        };
        self.push(to, &told, Body::Bytes(node.into_bytes()));
    }

    fn ask_host(&mut self, conn: ConnId, header: Header, body: Body<Data>) {
        let asks = matches!(
            header.kind,
            Kind::Write | Kind::Zero | Kind::Read | Kind::Flush | Kind::Extents | Kind::Ping
        );
        let Some(End::Guest(guest)) = self.relay.ends.get_mut(&conn) else {
            return;
        };
        let bytes = match header.kind {
            Kind::Write | Kind::Read => header.length as usize,
            _ => 0,
        };
        let open: usize = guest.open.values().sum();
        let full = guest.open.len() > MOST_REQUESTS || open > MOST_BYTES;
        if !asks || header.is_reply() || full {
            return self.drop_conn(conn, "a guest asks for what it may not, or for too much");
        }
        if header.kind != Kind::Ping {
            guest.open.insert(header.op, bytes);
        }
        let (volume, replica) = (guest.volume, ReplicaId(guest.number));
        if let Some(host) = self.relay.hosts.get(&volume) {
            let told = Header {
                volume,
                replica,
                ..header
            };
            self.push(host.conn, &told, body);
        }
    }

    fn tell_guest(&mut self, conn: ConnId, volume: VolumeId, header: Header, body: Body<Data>) {
        if header.kind == Kind::Ping && header.replica == ReplicaId(0) {
            return self.push(conn, &header.reply(Status::Ok), Body::None);
        }
        let host = self.relay.hosts.get(&volume);
        let Some(guest) = host.and_then(|host| host.guests.get(&header.replica.0).copied()) else {
            return;
        };
        if header.kind == Kind::Close {
            return self.let_go(guest);
        }
        if let Some(End::Guest(guest)) = self.relay.ends.get_mut(&guest) {
            guest.open.remove(&header.op);
        }
        self.push(guest, &header, body);
        if header.kind == Kind::Guest && header.status != Status::Ok {
            self.let_go(guest);
        }
    }

    /// Ends a guest's connection, after the last answer there is for it.
    fn let_go(&mut self, conn: ConnId) {
        if let Some(End::Guest(guest)) = self.relay.ends.insert(conn, End::Leaving)
            && let Some(host) = self.relay.hosts.get_mut(&guest.volume)
        {
            host.guests.remove(&guest.number);
        }
        self.leave(conn);
    }

    /// Something was sent to one that leaves, or there was nothing.
    pub(super) fn leave(&mut self, conn: ConnId) {
        let done = self
            .conns
            .get(&conn)
            .is_none_or(|conn| !conn.channel.is_sending());
        if done {
            self.drop_conn(conn, "the engine of its volume let it go");
        }
    }

    /// A connection has ended.
    pub(super) fn forget_end(&mut self, conn: ConnId) {
        match self.relay.ends.remove(&conn) {
            Some(End::Host(volume)) => {
                let host = self.relay.hosts.remove(&volume);
                for guest in host.into_iter().flat_map(|host| host.guests.into_values()) {
                    self.let_go(guest);
                }
            }
            Some(End::Guest(guest)) => {
                let Some(host) = self.relay.hosts.get_mut(&guest.volume) else {
                    return;
                };
                host.guests.remove(&guest.number);
                let gone = Header {
                    kind: Kind::Close,
                    flags: 0,
                    volume: guest.volume,
                    replica: ReplicaId(guest.number),
                    view: View::default(),
                    op: OpId(0),
                    offset: 0,
                    length: 0,
                    status: Status::Ok,
                };
                let to = host.conn;
                self.push(to, &gone, Body::None);
            }
            Some(End::Leaving) | None => {}
        }
    }
}

//! The table of one thread's data connections, with their queued output.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use stor_device::{BufPool, Fd, Reactor};
use stor_replication::authorization::AttachTokenRejection;
use stor_replication::body::Body;
use stor_replication::ids::ConnId;
use stor_replication::time::Time;
use stor_replication::wire::Header;
use stor_satellite_network::channel::{Channel, ChannelError};
use stor_satellite_network::fast_map::FastMap;
use stor_satellite_network::payload::Data;

use super::event_loop::{Key, now};
use super::resync_slots::Ticket;
use super::shared::Shared;

/// Maximum number of concurrent connections of all threads. An engine needs one per replica that it uses.
pub(super) const MAX_CONNECTIONS: usize = 8192;
/// A check visits every connection of the thread, so it does not run in each iteration.
const KEY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The bits of a reactor token that give the kind of operation. For `RECV` and `SEND`, the other bits are the
/// connection id.
pub(super) const KIND: u64 = 0xff << 56;
pub(super) const ACCEPT: u64 = 1 << 56;
pub(super) const RECV: u64 = 2 << 56;
pub(super) const SEND: u64 = 3 << 56;
pub(super) const WORK: u64 = 4 << 56;

/// The counter of the node's connections.
#[derive(Debug, Default)]
pub(super) struct ConnectionLimit(Arc<()>);

/// One of the node's [`MAX_CONNECTIONS`]. It moves between threads with its connection.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    _count: Arc<()>,
}

impl ConnectionLimit {
    /// The number of permits that exist.
    pub(super) fn in_use(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }

    /// Returns `None` at the limit. Only the listener thread calls it.
    pub(super) fn acquire(&self) -> Option<ConnectionPermit> {
        (self.in_use() < MAX_CONNECTIONS).then(|| ConnectionPermit {
            _count: Arc::clone(&self.0),
        })
    }
}

/// A data connection and what it has been used for.
pub(super) struct Conn {
    pub(super) channel: Channel,
    /// The replica that the connection is bound to.
    pub(super) key: Option<Key>,
    /// Whether a token was already rejected on this connection. A second rejection closes it.
    pub(super) rejected: bool,
    /// The number of `Echo` requests so far.
    pub(super) echoes: u8,
    pub(super) permit: ConnectionPermit,
    pub(super) resync_ticket: Option<Ticket>,
}

impl Conn {
    pub(super) fn new(channel: Channel, permit: ConnectionPermit) -> Self {
        Self {
            channel,
            key: None,
            rejected: false,
            echoes: 0,
            permit,
            resync_ticket: None,
        }
    }
}

/// The connections of one thread.
#[derive(Default)]
pub(super) struct Connections {
    all: FastMap<ConnId, Conn>,
    /// Connections with pending output.
    to_flush: Vec<ConnId>,
    next_key_check: Time,
}

impl Connections {
    /// The connections whose peers have lost their keys since the handshake. The caller must close them before it
    /// handles their requests.
    pub(super) fn with_revoked_keys(&mut self, shared: &Shared) -> Vec<ConnId> {
        let now = now();
        let Some(peers) = shared.peers.get().filter(|_| self.next_key_check <= now) else {
            return Vec::new();
        };
        self.next_key_check = now + KEY_CHECK_INTERVAL;
        let is_revoked = |conn: &Conn| conn.channel.peer_key().is_some_and(|key| peers.is_revoked(key));
        self.all
            .iter()
            .filter(|(_, conn)| is_revoked(conn))
            .map(|(id, _)| *id)
            .collect()
    }

    pub(super) fn get(&self, id: ConnId) -> Option<&Conn> {
        self.all.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: ConnId) -> Option<&mut Conn> {
        self.all.get_mut(&id)
    }

    pub(super) fn insert(&mut self, id: ConnId, conn: Conn) {
        self.all.insert(id, conn);
    }

    /// Removes a connection and leaves its socket open.
    pub(super) fn remove(&mut self, id: ConnId) -> Option<Conn> {
        self.all.remove(&id)
    }

    /// Removes a connection and closes its socket.
    pub(super) fn close(&mut self, id: ConnId, reason: &str, reactor: &mut Reactor) -> Option<Conn> {
        let conn = self.remove(id)?;
        tracing::debug!(conn = %id, reason, "closing connection");
        reactor.close(conn.channel.fd());
        Some(conn)
    }

    /// The name of the peer node of a connection.
    pub(super) fn node_of(&self, id: ConnId) -> &str {
        let peer = self.get(id).and_then(|conn| conn.channel.peer());
        peer.unwrap_or_default()
    }

    pub(super) fn peer_address(&self, id: ConnId, reactor: &mut Reactor) -> Option<String> {
        address_of(self.get(id)?.channel.fd(), reactor).map(|address| address.to_string())
    }

    /// Queues a message.
    pub(super) fn push(&mut self, id: ConnId, header: &Header, body: Body<Data>) {
        if let Some(conn) = self.get_mut(id) {
            conn.channel.push(header, body);
            self.flush_later(id);
        }
    }

    /// Includes a connection in the next [`Connections::flush`].
    pub(super) fn flush_later(&mut self, id: ConnId) {
        if self.to_flush.last() != Some(&id) {
            self.to_flush.push(id);
        }
    }

    /// Sends the queued output. Returns the connections that the caller must close.
    pub(super) fn flush(&mut self, reactor: &mut Reactor, pool: &BufPool) -> Vec<(ConnId, ChannelError)> {
        let flush = |id| Some((id, self.all.get_mut(&id)?.channel.flush(reactor, pool).err()?));
        self.to_flush.drain(..).filter_map(flush).collect()
    }

    /// Rejects a request without a valid attach token. No state changes, and the replica's current engine is
    /// not affected. Returns the reason if the caller must close the connection.
    pub(super) fn reject(
        &mut self,
        id: ConnId,
        header: &Header,
        reason: AttachTokenRejection,
        reactor: &mut Reactor,
        shared: &Shared,
    ) -> Option<&'static str> {
        let peer = (self.node_of(id), self.peer_address(id, reactor));
        shared.authorizer().log_rejection(now(), header, reason, peer);
        if std::mem::replace(&mut self.get_mut(id)?.rejected, true) {
            return Some("no valid attach token for the replica");
        }
        self.push(id, &header.reject_token(reason), Body::None);
        None
    }
}

/// The peer's address.
pub(super) fn address_of(fd: Fd, reactor: &mut Reactor) -> Option<SocketAddr> {
    let socket = reactor.descriptor(fd)?;
    rustix::net::getpeername(socket).ok()??.try_into().ok()
}

//! Limits for connections that have not completed their TLS handshake.
//!
//! Any client that can reach the port can make this node compute a handshake. The number and duration of
//! pending handshakes are therefore limited, and so is the number of handshake steps per loop iteration: one
//! step while the thread also relays I/O.
//!
//! At the limit, a new connection evicts one from the source network that holds the most, so a flooding
//! client displaces only its own connections.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use stor_device::{Completion, Fd};
use stor_pki::network;
use stor_replication::ids::ConnId;
use stor_replication::time::Time;
use stor_satellite_network::channel::tls::Tls;
use stor_satellite_network::channel::{Channel, ChannelError};
use stor_satellite_network::peer_tls::{Peers, PeersError};

use super::connections::{Conn, ConnectionPermit, RECV, SEND, address_of};
use super::event_loop::now;
use super::listener::Listener;

/// Timeout for a handshake. An engine abandons its attempt after three seconds.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of pending handshakes.
const MAX_HANDSHAKES: usize = 256;
/// Maximum number of handshake steps per loop iteration. Each step takes up to a third of a millisecond.
const MAX_STEPS_PER_ITERATION: usize = 4;

/// Tracks pending TLS handshakes and schedules their processing.
#[derive(Debug)]
pub(super) struct Handshakes {
    peers: Peers,
    /// Pending handshakes. Connection ids increase, so the first entry is the oldest.
    waiting: BTreeMap<ConnId, PendingHandshake>,
    /// Received first messages. Replies to this node's messages are in `replies` and have priority.
    first: VecDeque<(ConnId, Completion)>,
    replies: VecDeque<(ConnId, Completion)>,
}

#[derive(Debug)]
struct PendingHandshake {
    deadline: Time,
    /// See [`stor_pki::network`].
    from: Option<IpAddr>,
    /// Whether this node has already responded once. The rest of the handshake is then short.
    responded: bool,
}

impl Handshakes {
    pub(super) fn new(peers: Peers) -> Self {
        Self {
            peers,
            waiting: BTreeMap::new(),
            first: VecDeque::new(),
            replies: VecDeque::new(),
        }
    }

    /// Registers a new connection. Returns its TLS state and the connection to evict, if any.
    pub(super) fn register(
        &mut self,
        conn: ConnId,
        from: Option<IpAddr>,
        is_local: bool,
        now: Time,
    ) -> Result<(Tls, Option<ConnId>), PeersError> {
        let tls = if is_local {
            self.peers.accept_local()?
        } else {
            self.peers.accept()?
        };
        let evicted = (self.waiting.len() >= MAX_HANDSHAKES).then(|| self.eviction_candidate());
        let handshake = PendingHandshake {
            deadline: now + HANDSHAKE_TIMEOUT,
            from: from.map(network),
            responded: false,
        };
        self.waiting.insert(conn, handshake);
        Ok((tls, evicted.flatten()))
    }

    /// Selects the oldest connection from the source network that holds the most. Prefers connections that
    /// have not received a response.
    fn eviction_candidate(&self) -> Option<ConnId> {
        let mut counts: HashMap<Option<IpAddr>, usize> = HashMap::new();
        for handshake in self.waiting.values() {
            *counts.entry(handshake.from).or_default() += 1;
        }
        let source_count = |handshake: &PendingHandshake| counts.get(&handshake.from).copied();
        let pending = self.waiting.iter();
        let victim = pending
            .max_by_key(|(conn, handshake)| (source_count(handshake), !handshake.responded, Reverse(**conn)));
        victim.map(|(conn, _)| *conn)
    }

    /// Whether the connection's handshake is still pending.
    pub(super) fn is_waiting(&self, conn: ConnId) -> bool {
        self.waiting.contains_key(&conn)
    }

    /// Removes a connection that has authenticated or closed.
    pub(super) fn forget(&mut self, conn: ConnId) {
        self.waiting.remove(&conn);
    }

    /// The next time at which a handshake needs attention.
    pub(super) fn due(&self) -> Option<Time> {
        if self.first.is_empty() && self.replies.is_empty() {
            self.waiting
                .first_key_value()
                .map(|(_, handshake)| handshake.deadline)
        } else {
            Some(Time::default())
        }
    }

    /// The connections whose handshakes have timed out.
    pub(super) fn timed_out(&self, now: Time) -> Vec<ConnId> {
        let expired = self
            .waiting
            .iter()
            .take_while(|(_, handshake)| handshake.deadline <= now);
        expired.map(|(conn, _)| *conn).collect()
    }

    /// Queues data received on a pending connection.
    pub(super) fn enqueue(&mut self, conn: ConnId, completion: Completion) {
        let responded = self
            .waiting
            .get(&conn)
            .is_some_and(|handshake| handshake.responded);
        let queue = if responded {
            &mut self.replies
        } else {
            &mut self.first
        };
        queue.push_back((conn, completion));
    }

    /// The queued messages to process in this loop iteration. `busy` means that the relay is in use.
    pub(super) fn next_batch(&mut self, busy: bool) -> Vec<(ConnId, Completion)> {
        let limit = if busy { 1 } else { MAX_STEPS_PER_ITERATION };
        let mut batch = Vec::new();
        while batch.len() < limit
            && let Some((conn, completion)) = self.replies.pop_front().or_else(|| self.first.pop_front())
        {
            // Skip connections that were evicted in the meantime.
            if let Some(handshake) = self.waiting.get_mut(&conn) {
                handshake.responded = true;
                batch.push((conn, completion));
            }
        }
        batch
    }
}

impl Listener<'_> {
    /// Starts the TLS handshake. No request is processed before the peer has authenticated.
    pub(super) fn start_handshake(&mut self, id: ConnId, fd: Fd, is_local: bool, permit: ConnectionPermit) {
        let from = address_of(fd, &mut self.reactor).map(|address| address.ip());
        let (tls, evicted) = match self.handshakes.register(id, from, is_local, now()) {
            Ok(result) => result,
            Err(error) => {
                if let Some(times) = self.rejection_log.admit(now().0, "no certificate") {
                    tracing::warn!(%error, times, "data connection rejected: cannot start the TLS handshake");
                }
                return self.reactor.close(fd);
            }
        };
        if let Some(other) = evicted {
            self.drop_conn(other, "evicted: too many pending handshakes");
        }
        let tokens = (RECV | id.0, SEND | id.0);
        match Channel::new(fd, tls, tokens, &mut self.reactor, &self.pool) {
            Ok(channel) => {
                self.conns.insert(id, Conn::new(channel, permit));
            }
            Err(error) => {
                tracing::debug!(%error, "cannot set up a data connection");
                self.handshakes.forget(id);
                self.reactor.close(fd);
            }
        }
    }

    /// Logs a peer that is too old or has failed to authenticate. All causes of the latter share one log rate limit,
    /// because any client can trigger them.
    pub(super) fn log_rejection(&mut self, id: ConnId, error: &ChannelError) {
        if let ChannelError::TooOld(refusal) = error
            && let Some(times) = self.rejection_log.admit(now().0, &refusal.to_string())
        {
            tracing::warn!(times, "data connection rejected: {refusal}");
        }
        if let ChannelError::Tls(_) = error
            && self.handshakes.is_waiting(id)
            && let Some(times) = self.rejection_log.admit(now().0, "stranger")
        {
            let peer = self.conns.peer_address(id, &mut self.reactor);
            tracing::warn!(
                peer, %error, times,
                "data connection rejected: the peer did not present a valid node certificate of this cluster"
            );
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use stor_device::Outcome;
    use stor_pki::CertificateAuthority;

    use super::*;

    fn received() -> Completion {
        Completion {
            token: 0,
            result: Ok(Outcome::Count(1)),
            buf: None,
        }
    }

    fn new_handshakes() -> Handshakes {
        Handshakes::new(Peers::for_node("s1", &CertificateAuthority::generate().unwrap()).unwrap())
    }

    #[test]
    fn flooding_source_evicts_only_its_own_connections() {
        let mut handshakes = new_handshakes();
        let mut connect = |conn, from: &str| {
            let result =
                handshakes.register(ConnId(conn), Some(from.parse().unwrap()), false, Time::default());
            let (_, evicted) = result.unwrap();
            evicted.inspect(|other| handshakes.forget(*other))
        };
        // Two engines, one with an IPv4-mapped address, and a flood from a single network.
        assert_eq!(connect(1, "::ffff:10.0.0.1"), None);
        assert_eq!(connect(2, "10.0.0.1"), None);
        let max = MAX_HANDSHAKES as u64;
        for conn in 3..=max {
            assert_eq!(connect(conn, &format!("2001:db8::{conn:x}")), None);
        }
        for conn in 1..=2 * max {
            assert_eq!(connect(max + conn, "2001:db8::1"), Some(ConnId(2 + conn)));
        }
        assert!(handshakes.is_waiting(ConnId(1)) && handshakes.is_waiting(ConnId(2)));
    }

    #[test]
    fn started_handshakes_have_priority_and_are_evicted_last() {
        let mut handshakes = new_handshakes();
        let next_batch = |handshakes: &mut Handshakes, busy| -> Vec<u64> {
            handshakes
                .next_batch(busy)
                .iter()
                .map(|(conn, _)| conn.0)
                .collect()
        };
        for conn in 1..=MAX_HANDSHAKES as u64 {
            handshakes
                .register(ConnId(conn), None, false, Time::default())
                .unwrap();
        }
        handshakes.enqueue(ConnId(1), received());
        assert_eq!(next_batch(&mut handshakes, true), [1]);
        for conn in [7, 8, 9, 1] {
            handshakes.enqueue(ConnId(conn), received());
        }
        handshakes.forget(ConnId(7));
        assert_eq!(next_batch(&mut handshakes, true), [1]);
        assert_eq!(next_batch(&mut handshakes, false), [8, 9]);
        // One slot is free for the next connection. After that, the oldest connection is spared because it
        // has received a response.
        for (conn, other) in [(1000, None), (1001, Some(ConnId(2)))] {
            let (_, evicted) = handshakes
                .register(ConnId(conn), None, false, Time::default())
                .unwrap();
            assert_eq!(evicted, other);
        }
    }
}

//! Connections whose other end has not shown yet who it is.
//!
//! Anybody who reaches the port can open one, and have this node do the sums of a handshake. So there are only so many,
//! each for a short time, and of their sums only so many are done between two looks at what replicas have to do: one step
//! while disks work for them. When another one comes, one gives way that is from where most are from: whoever fills the
//! place is in his own way.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use stor_device::{Completion, Fd};
use stor_pki::network;
use stor_replication::ids::ConnId;
use stor_replication::time::Time;

use super::event_loop::{Conn, Loop, RECV, SEND, now};
use crate::channel::tls::Tls;
use crate::channel::{Channel, ChannelError};
use crate::peer_tls::{Peers, PeersError};

/// For a handshake. An engine gives up after three seconds.
const PATIENCE: Duration = Duration::from_secs(5);
/// Handshakes under way.
const MOST: usize = 256;
/// Steps of handshakes between two looks at what replicas have to do: each takes up to a third of a millisecond.
const STEPS: usize = 4;

/// See the module.
#[derive(Debug)]
pub(super) struct Greeter {
    peers: Peers,
    /// Their numbers rise: the first is the oldest.
    waiting: BTreeMap<ConnId, Guest>,
    /// What came from them: first words, and answers to ours, which go before those.
    first: VecDeque<(ConnId, Completion)>,
    answers: VecDeque<(ConnId, Completion)>,
}

#[derive(Debug)]
struct Guest {
    until: Time,
    /// See [`stor_pki::network`].
    from: Option<IpAddr>,
    /// It was answered once: the rest of the handshake is short.
    answered: bool,
}

impl Greeter {
    pub(super) fn new(peers: Peers) -> Self {
        Self {
            peers,
            waiting: BTreeMap::new(),
            first: VecDeque::new(),
            answers: VecDeque::new(),
        }
    }

    /// A connection came in. With it, one that has to give way for it.
    pub(super) fn greet(
        &mut self,
        conn: ConnId,
        from: Option<IpAddr>,
        now: Time,
    ) -> Result<(Tls, Option<ConnId>), PeersError> {
        let tls = self.peers.accept()?;
        let gives_way = (self.waiting.len() >= MOST).then(|| self.least_welcome());
        let guest = Guest {
            until: now + PATIENCE,
            from: from.map(network),
            answered: false,
        };
        self.waiting.insert(conn, guest);
        Ok((tls, gives_way.flatten()))
    }

    /// The oldest of those from where most are from, before those that were answered.
    fn least_welcome(&self) -> Option<ConnId> {
        let mut crowds: HashMap<Option<IpAddr>, usize> = HashMap::new();
        for guest in self.waiting.values() {
            *crowds.entry(guest.from).or_default() += 1;
        }
        let crowd = |guest: &Guest| crowds.get(&guest.from).copied();
        let guests = self.waiting.iter();
        let least = guests.max_by_key(|(conn, guest)| (crowd(guest), !guest.answered, Reverse(**conn)));
        least.map(|(conn, _)| *conn)
    }

    /// Whether it has not shown yet who it is.
    pub(super) fn is_waiting(&self, conn: ConnId) -> bool {
        self.waiting.contains_key(&conn)
    }

    /// It has, or is gone.
    pub(super) fn forget(&mut self, conn: ConnId) {
        self.waiting.remove(&conn);
    }

    /// When to look at them next.
    pub(super) fn due(&self) -> Option<Time> {
        if self.first.is_empty() && self.answers.is_empty() {
            self.waiting.first_key_value().map(|(_, guest)| guest.until)
        } else {
            Some(Time::default())
        }
    }

    /// Those whose time is over.
    pub(super) fn late(&self, now: Time) -> Vec<ConnId> {
        let late = self.waiting.iter().take_while(|(_, guest)| guest.until <= now);
        late.map(|(conn, _)| *conn).collect()
    }

    /// Something came from one of them; it waits its turn.
    pub(super) fn hear(&mut self, conn: ConnId, completion: Completion) {
        let answered = self.waiting.get(&conn).is_some_and(|guest| guest.answered);
        let queue = if answered {
            &mut self.answers
        } else {
            &mut self.first
        };
        queue.push_back((conn, completion));
    }

    /// What may be answered in this turn; `busy`: replicas have something under way.
    pub(super) fn turn(&mut self, busy: bool) -> Vec<(ConnId, Completion)> {
        let most = if busy { 1 } else { STEPS };
        let mut turn = Vec::new();
        while turn.len() < most
            && let Some((conn, completion)) = self.answers.pop_front().or_else(|| self.first.pop_front())
        {
            // Others gave way meanwhile.
            if let Some(guest) = self.waiting.get_mut(&conn) {
                guest.answered = true;
                turn.push((conn, completion));
            }
        }
        turn
    }
}

impl Loop<'_> {
    /// Begins to shake hands: nothing is done for anybody who has not shown who he is.
    pub(super) fn greet(&mut self, id: ConnId, fd: Fd) {
        let from = self.address_of(fd).map(|address| address.ip());
        let (tls, gives_way) = match self.greeter.greet(id, from, now()) {
            Ok(greeted) => greeted,
            Err(error) => {
                if let Some(times) = self.turned_away.admit(now().0, "no certificate") {
                    tracing::warn!(%error, times, "a data connection is refused");
                }
                return self.reactor.close(fd);
            }
        };
        if let Some(other) = gives_way {
            self.drop_conn(other, "others want to shake hands");
        }
        let tokens = (RECV | id.0, SEND | id.0);
        match Channel::new(fd, tls, tokens, &mut self.reactor, &self.pool) {
            Ok(channel) => {
                self.conns.insert(id, Conn::new(channel));
            }
            Err(error) => {
                tracing::debug!(%error, "a data connection ends as it begins");
                self.greeter.forget(id);
                self.reactor.close(fd);
            }
        }
    }

    /// Says that somebody did not show who he is, or was nobody: with what he says himself once for all such reasons, since
    /// anybody can cause it.
    pub(super) fn tell_stranger(&mut self, id: ConnId, error: &ChannelError) {
        if let ChannelError::Tls(_) = error
            && self.greeter.is_waiting(id)
            && let Some(times) = self.turned_away.admit(now().0, "stranger")
        {
            let peer = self.peer_address(id);
            tracing::warn!(
                peer, %error, times,
                "a data connection is refused: its other end does not show a certificate of a node of this cluster"
            );
        }
    }

    pub(super) fn peer_address(&mut self, id: ConnId) -> Option<String> {
        let fd = self.conns.get(&id)?.channel.fd();
        self.address_of(fd).map(|address| address.to_string())
    }

    fn address_of(&mut self, fd: Fd) -> Option<SocketAddr> {
        let socket = self.reactor.descriptor(fd)?;
        rustix::net::getpeername(socket).ok()??.try_into().ok()
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use stor_device::Outcome;
    use stor_pki::Authority;

    use super::*;

    fn said() -> Completion {
        Completion {
            token: 0,
            result: Ok(Outcome::Count(1)),
            buf: None,
        }
    }

    fn greeter() -> Greeter {
        Greeter::new(Peers::known_as("s1", &Authority::generate().unwrap()))
    }

    #[test]
    fn who_comes_in_numbers_is_in_his_own_way() {
        let mut greeter = greeter();
        let mut greet = |conn, from: &str| {
            let greeted = greeter.greet(ConnId(conn), Some(from.parse().unwrap()), Time::default());
            let (_, gives_way) = greeted.unwrap();
            gives_way.inspect(|other| greeter.forget(*other))
        };
        // One network of an attacker's, mapped addresses, and two engines.
        assert_eq!(greet(1, "::ffff:10.0.0.1"), None);
        assert_eq!(greet(2, "10.0.0.1"), None);
        let most = MOST as u64;
        for conn in 3..=most {
            assert_eq!(greet(conn, &format!("2001:db8::{conn:x}")), None);
        }
        for conn in 1..=2 * most {
            assert_eq!(greet(most + conn, "2001:db8::1"), Some(ConnId(2 + conn)));
        }
        assert!(greeter.is_waiting(ConnId(1)) && greeter.is_waiting(ConnId(2)));
    }

    #[test]
    fn who_was_answered_goes_first_and_stays_longer() {
        let mut greeter = greeter();
        let turn = |greeter: &mut Greeter, busy| -> Vec<u64> {
            greeter.turn(busy).iter().map(|(conn, _)| conn.0).collect()
        };
        for conn in 1..=MOST as u64 {
            greeter.greet(ConnId(conn), None, Time::default()).unwrap();
        }
        greeter.hear(ConnId(1), said());
        assert_eq!(turn(&mut greeter, true), [1]);
        for conn in [7, 8, 9, 1] {
            greeter.hear(ConnId(conn), said());
        }
        greeter.forget(ConnId(7));
        assert_eq!(turn(&mut greeter, true), [1]);
        assert_eq!(turn(&mut greeter, false), [8, 9]);
        // One is gone, the next has its place; the oldest was answered.
        for (conn, other) in [(1000, None), (1001, Some(ConnId(2)))] {
            let (_, gives_way) = greeter.greet(ConnId(conn), None, Time::default()).unwrap();
            assert_eq!(gives_way, other);
        }
    }
}

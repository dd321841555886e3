//! Pre-authentication connection limit.
//!
//! Any client that reaches the port can open a connection, so the number of unauthenticated connections is
//! limited. At the limit, a new connection evicts one from the source address that holds the most. A flooding
//! client therefore displaces only its own connections.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex, MutexGuard};

use stor_host::lock;
use tokio_util::sync::CancellationToken;

/// Maps an address to the unit that per-client limits count: the IPv4 address, or the /64 prefix of an IPv6
/// address, because a provider assigns at least that to one client.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into(),
        ip @ IpAddr::V4(_) => ip,
    }
}

/// A bounded set of unauthenticated connections. Clones share the set.
#[derive(Clone, Debug)]
pub(crate) struct PreauthLimit {
    max_connections: usize,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    next_id: u64,
    /// Source and eviction signal of each connection, by ID. IDs increase, so the first entry is the oldest.
    connections: BTreeMap<u64, (Option<IpAddr>, CancellationToken)>,
}

/// One connection's slot in a [`PreauthLimit`]. Dropping the permit releases the slot.
#[derive(Debug)]
pub(crate) struct Permit {
    limit: PreauthLimit,
    id: u64,
    /// Cancelled when the connection is evicted.
    pub(crate) evicted: CancellationToken,
}

impl PreauthLimit {
    pub(crate) fn new(max_connections: usize) -> Self {
        Self {
            max_connections,
            state: Arc::default(),
        }
    }

    /// Admits a connection. Always succeeds: at the limit, it evicts another connection.
    pub(crate) fn admit(&self, source: Option<IpAddr>) -> Permit {
        let mut state = self.lock();
        if state.connections.len() >= self.max_connections
            && let Some(id) = state.eviction_candidate()
            && let Some((_, evicted)) = state.connections.remove(&id)
        {
            evicted.cancel();
        }
        let (id, evicted) = (state.next_id, CancellationToken::new());
        state.next_id += 1;
        state
            .connections
            .insert(id, (source.map(network), evicted.clone()));
        Permit {
            limit: self.clone(),
            id,
            evicted,
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

impl State {
    /// Returns the oldest connection of the source that has the most connections.
    fn eviction_candidate(&self) -> Option<u64> {
        let mut counts: HashMap<Option<IpAddr>, usize> = HashMap::new();
        for (source, _) in self.connections.values() {
            *counts.entry(*source).or_default() += 1;
        }
        let connections = self.connections.iter();
        let candidate =
            connections.max_by_key(|(id, (source, _))| (counts.get(source).copied(), Reverse(**id)));
        candidate.map(|(id, _)| *id)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.limit.lock().connections.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flooding_client_evicts_only_its_own_connections() {
        let limit = PreauthLimit::new(4);
        let admit = |source: &str| limit.admit(Some(source.parse().unwrap()));
        let other_client = admit("10.0.0.1");
        let mut flood: Vec<Permit> = (1..=3).map(|n| admit(&format!("2001:db8::{n}"))).collect();
        for n in 0..9 {
            flood.push(admit("2001:db8::9"));
            assert!(flood[n].evicted.is_cancelled() && !flood[n + 1].evicted.is_cancelled());
        }
        assert!(!other_client.evicted.is_cancelled());
        drop(flood);
        assert_eq!(limit.lock().connections.len(), 1);
    }
}

//! Addresses and timing for test clusters that share a busy machine with other tests.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use stor_raft::Timing;
use tokio::net::TcpSocket;

/// Timing for tests that never lose their leader and rely on that. With the default timing, a stall of about two
/// seconds starts an election. Tests that wait for an election or for an unreachable member use the default.
pub(crate) const STABLE_LEADER: Timing = Timing {
    heartbeat: Duration::from_millis(250),
    election_min: Duration::from_secs(5),
    election_max: Duration::from_secs(10),
};

/// Returns a loopback address that no other process gets until this one exits, even while its server restarts.
///
/// A socket stays bound to it without listening. The kernel then never assigns the port, but lets a server with
/// `SO_REUSEADDR` listen on it.
pub(crate) fn reserve_address() -> SocketAddr {
    let socket = Box::leak(Box::new(TcpSocket::new_v4().unwrap()));
    socket.set_reuseaddr(true).unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    socket.local_addr().unwrap()
}

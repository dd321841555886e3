//! Test of the network path to a storage node's replica server, with full-size packets in both directions.
//!
//! A link whose MTU is too small lets a connection open and then drops its large packets. The connection
//! stalls, possibly as early as the TLS handshake. So does one over a full link, or to a satellite that hangs. Two
//! short exchanges, with large and with small segments, tell these apart. All functions block.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream, ToSocketAddrs as _};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use socket2::{Domain, Socket, Type};
use stor_api::objects::{CheckResult, NodeFinding};
use stor_pki::DataStream;
use stor_proto::satellite::CheckTarget;
use stor_replication::ids::{OpId, ReplicaId, View, VolumeId};
use stor_replication::wire::{Framed, HEADER, Header, Kind, MAX_ECHO, Status, crc32c};
use stor_satellite_network::channel::ChannelError;
use stor_satellite_network::peer_tls::Peers;

const CHECK: &str = "data-path";

/// One connection to the replica server.
#[derive(Clone, Copy, Debug)]
struct Attempt {
    /// The bytes to send, and then to receive.
    bytes: u32,
    /// Limits the TCP segments of both ends.
    max_segment: Option<u32>,
    timeout: Duration,
}

/// A working path takes milliseconds. The timeout leaves room for a few retransmissions.
const FULL_SIZE: Attempt = Attempt {
    bytes: MAX_ECHO,
    max_segment: None,
    timeout: Duration::from_secs(4),
};

/// This fills a jumbo frame, and still needs only one round trip each way.
const SHORT: Attempt = Attempt {
    bytes: 10 << 10,
    max_segment: None,
    timeout: SMALL.timeout,
};

/// Every IP network must carry segments of 536 bytes.
const SMALL: Attempt = Attempt {
    bytes: 0,
    max_segment: Some(536),
    timeout: Duration::from_secs(2),
};

/// A slower exchange is a warning. A link that drops only some large packets needs at least 3.5 s, most of it
/// in retransmission timeouts.
const SLOW_EXCHANGE_THRESHOLD: Duration = Duration::from_secs(2);

/// A step of an attempt, after the connection has opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Handshake,
    Send,
    Receive,
}

/// The reason why an attempt failed.
#[derive(Debug)]
enum PathError {
    Resolve(io::Error),
    Connect(io::Error),
    Stalled(Step),
    Broken(io::Error),
}

/// The packets that pass on a path where the full exchange has stalled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Passing {
    All,
    Small,
    None,
}

/// Tests the path to `target`.
pub(super) fn check(peers: &Peers, target: &CheckTarget) -> NodeFinding {
    let result = attempt(peers, target, FULL_SIZE);
    diagnose(target, result, || passing_packets(peers, target))
}

fn passing_packets(peers: &Peers, target: &CheckTarget) -> Passing {
    let passes = |size| attempt(peers, target, size).is_ok();
    std::thread::scope(|scope| {
        let large = std::thread::Builder::new().spawn_scoped(scope, || passes(SHORT));
        let small = passes(SMALL);
        match large.map(std::thread::ScopedJoinHandle::join) {
            Ok(Ok(true)) => Passing::All,
            _ if small => Passing::Small,
            _ => Passing::None,
        }
    })
}

/// The finding for a test that did not return in time. Only its name lookup has no deadline.
pub(super) fn unfinished(target: &CheckTarget) -> NodeFinding {
    let error = PathError::Resolve(io::ErrorKind::TimedOut.into());
    diagnose(target, Err(error), || Passing::None)
}

fn diagnose(
    CheckTarget { node, address }: &CheckTarget,
    result: Result<Duration, PathError>,
    passing_packets: impl FnOnce() -> Passing,
) -> NodeFinding {
    let size = MAX_ECHO >> 20;
    let slow = |message: String| {
        let remedy = format!("check the path to {node} for packet loss, overload and an MTU mismatch");
        NodeFinding::new(
            CHECK,
            node,
            CheckResult::Warning,
            format!("slow: {message}"),
            remedy,
        )
    };
    let passing = matches!(result, Err(PathError::Stalled(_))).then(passing_packets);
    let (message, remedy) = match result {
        Ok(time) => {
            let time_ms = time.as_millis();
            let message = format!("exchanged {size} MiB each way with {node} at {address} in {time_ms} ms");
            if time <= SLOW_EXCHANGE_THRESHOLD {
                return NodeFinding::passed(CHECK, node, message);
            }
            return slow(message);
        }
        Err(PathError::Resolve(error)) => (
            format!("cannot resolve {address}, the address of {node}: {error}"),
            format!("correct the DNS settings, or set --data-address of {node} to an IP address"),
        ),
        Err(PathError::Connect(error)) if error.kind() == io::ErrorKind::ConnectionRefused => (
            format!("the data port of {node} at {address} is closed"),
            format!("check --data-listen and --data-address of {node}, and allow {address} in the firewall"),
        ),
        // firewalld rejects with this error. A satellite in a container cannot query its own host's.
        Err(PathError::Connect(error))
            if matches!(
                error.kind(),
                io::ErrorKind::HostUnreachable | io::ErrorKind::PermissionDenied
            ) =>
        {
            (
                format!("cannot connect to {node} at {address}: {error}"),
                format!(
                    "check the route to {address}; if {node} has firewalld, run `{}` there",
                    super::host_policy::open_command(address.rsplit(':').next().unwrap_or_default())
                ),
            )
        }
        Err(PathError::Connect(error)) => (
            format!("cannot connect to {node} at {address}: {error}"),
            format!("check the route to {address}, and allow that port in the firewall"),
        ),
        Err(PathError::Stalled(_)) if passing == Some(Passing::All) => {
            let seconds = FULL_SIZE.timeout.as_secs();
            return slow(format!(
                "could not exchange {size} MiB each way with {node} at {address} in {seconds} s"
            ));
        }
        Err(PathError::Stalled(step)) if passing == Some(Passing::Small) => {
            let direction = match step {
                Step::Handshake => "to or from",
                Step::Send => "to",
                Step::Receive => "from",
            };
            (
                format!("small packets pass, but large packets {direction} {node} at {address} are lost"),
                format!(
                    "lower the MTU of the nodes' interfaces to the smallest MTU on the path to {node}, or raise \
                     it on the switches and tunnels; find the limit with `ping -M do -s SIZE`"
                ),
            )
        }
        Err(PathError::Stalled(_)) => (
            format!("{node} at {address} accepts connections, but does not respond"),
            format!("check the load and the satellite's log on {node}, and that {address} is its address"),
        ),
        Err(PathError::Broken(error)) => (
            format!("the connection to {node} at {address} failed: {error}"),
            format!("check that {address} belongs to the satellite of {node}, and read that satellite's log"),
        ),
    };
    NodeFinding::new(CHECK, node, CheckResult::Failed, message, remedy)
}

/// Returns how long the exchange took.
fn attempt(peers: &Peers, target: &CheckTarget, attempt: Attempt) -> Result<Duration, PathError> {
    let deadline = Instant::now() + attempt.timeout;
    let stream = connect(&target.address, attempt)?;
    let watched = stream.try_clone().map_err(PathError::Broken)?;
    let (done, running) = sync_channel::<()>(0);
    // A socket timeout would restart with each packet, so a thread ends the connection at the deadline.
    let watchdog = std::thread::Builder::new().name("check-timeout".to_owned());
    let watchdog = watchdog.spawn(move || {
        let waited = running.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        drop(watched.shutdown(Shutdown::Both));
        waited == Err(RecvTimeoutError::Timeout)
    });
    let watchdog = watchdog.map_err(PathError::Broken)?;
    let started = Instant::now();
    let result = exchange(peers, &target.node, stream, attempt.bytes).map(|()| started.elapsed());
    drop(done);
    let timed_out = watchdog.join().unwrap_or(false);
    result.map_err(|(step, error)| {
        if timed_out {
            PathError::Stalled(step)
        } else {
            PathError::Broken(error)
        }
    })
}

/// Connects within half of the attempt's time, so that a slow connect is not taken for a stall.
fn connect(address: &str, attempt: Attempt) -> Result<TcpStream, PathError> {
    let addresses: Vec<_> = address.to_socket_addrs().map_err(PathError::Resolve)?.collect();
    let timeout = attempt.timeout / 2 / u32::try_from(addresses.len().max(1)).unwrap_or(u32::MAX);
    let connect_to = |address: SocketAddr| -> io::Result<TcpStream> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
        if let Some(bytes) = attempt.max_segment {
            socket.set_tcp_mss(bytes)?;
        }
        socket.set_tcp_nodelay(true)?;
        socket.connect_timeout(&address.into(), timeout)?;
        Ok(socket.into())
    };
    let mut last_error = PathError::Resolve(io::ErrorKind::AddrNotAvailable.into());
    for address in addresses {
        match connect_to(address) {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = PathError::Connect(error),
        }
    }
    Err(last_error)
}

fn exchange(peers: &Peers, node: &str, stream: TcpStream, bytes: u32) -> Result<(), (Step, io::Error)> {
    let mut stream = peers
        .stream(node, stream)
        .map_err(|error| (Step::Handshake, error))?;
    echo(&mut stream, node, bytes, 0).map_err(|error| (Step::Send, error))?;
    echo(&mut stream, node, 0, bytes).map_err(|error| (Step::Receive, error))
}

/// Sends `send` bytes and has the replica server of `node` respond with `receive` bytes.
fn echo(stream: &mut DataStream, node: &str, send: u32, receive: u32) -> io::Result<()> {
    let header = Header {
        kind: Kind::Echo,
        flags: 0,
        volume: VolumeId::default(),
        replica: ReplicaId::default(),
        view: View::default(),
        op: OpId::default(),
        offset: 0,
        length: receive,
        status: Status::Ok,
    };
    let payload = vec![0; send as usize];
    stream.write_all(&[&header.encode(send, crc32c(&payload)), payload.as_slice()].concat())?;
    stream.flush()?;
    let mut response = [0; HEADER];
    stream.read_exact(&mut response)?;
    let framed = Framed::try_from(&response)
        .map_err(|error| io::Error::other(ChannelError::of_message(error, node)))?;
    if framed.header != header.reply(Status::Ok) {
        return Err(io::Error::other("the response does not match the request"));
    }
    let mut payload = vec![0; framed.payload as usize];
    stream.read_exact(&mut payload)?;
    framed.check(&payload).map(drop).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use stor_pki::CertificateAuthority;
    use stor_satellite_server::replica_server::Server;

    use super::*;

    fn target(node: &str, address: SocketAddr) -> CheckTarget {
        CheckTarget {
            node: node.to_owned(),
            address: address.to_string(),
        }
    }

    fn patient(attempt: Attempt) -> Attempt {
        let timeout = Duration::from_mins(1);
        Attempt { timeout, ..attempt }
    }

    /// Starts the replica server of s1. Also returns the credentials of another node.
    fn server() -> (Server, Peers) {
        let ca = CertificateAuthority::generate().unwrap();
        let server = Server::start(
            "127.0.0.1:0".parse().unwrap(),
            Peers::for_node("s1", &ca).unwrap(),
        );
        (server.unwrap(), Peers::for_node("k1", &ca).unwrap())
    }

    #[test]
    fn only_the_expected_node_passes() {
        let (server, peers) = server();
        for size in [FULL_SIZE, SHORT, SMALL] {
            attempt(&peers, &target("s1", server.address()), patient(size)).unwrap();
        }
        let other = attempt(&peers, &target("s2", server.address()), patient(FULL_SIZE));
        assert!(matches!(other, Err(PathError::Broken(_))), "{other:?}");
    }

    #[test]
    fn server_limits_the_size_and_number_of_echoes() {
        let (server, peers) = server();
        let connect = || {
            peers
                .stream("s1", TcpStream::connect(server.address()).unwrap())
                .unwrap()
        };
        echo(&mut connect(), "s1", 0, MAX_ECHO + 1).unwrap_err();
        echo(&mut connect(), "s1", MAX_ECHO + 1, 0).unwrap_err();
        let mut stream = connect();
        assert_eq!(
            [(); 3].map(|()| echo(&mut stream, "s1", 1, 1).is_ok()),
            [true, true, false]
        );
    }

    #[test]
    fn closed_port_is_reported() {
        // A bound socket keeps the port, and refuses connections until it listens.
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket
            .bind(&SocketAddr::from(([127, 0, 0, 1], 0)).into())
            .unwrap();
        let address = socket.local_addr().unwrap().as_socket().unwrap();
        let finding = check(&Peers::default(), &target("s1", address));
        assert_eq!(finding.result, CheckResult::Failed);
        assert!(finding.message.ends_with("is closed"), "{finding:?}");
    }

    #[test]
    fn stall_is_blamed_on_the_mtu_only_if_small_packets_alone_pass() {
        let peers = Peers::for_node("k1", &CertificateAuthority::generate().unwrap()).unwrap();
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let target = target("s1", silent.local_addr().unwrap());
        let timeout = Duration::from_millis(100);
        for (passing, expected, message) in [
            (Passing::All, CheckResult::Warning, "slow"),
            (Passing::Small, CheckResult::Failed, "large packets"),
            (Passing::None, CheckResult::Failed, "does not respond"),
        ] {
            let result = attempt(&peers, &target, Attempt { timeout, ..FULL_SIZE });
            assert!(
                matches!(result, Err(PathError::Stalled(Step::Handshake))),
                "{result:?}"
            );
            let finding = diagnose(&target, result, || passing);
            assert_eq!(finding.result, expected);
            assert!(finding.message.contains(message), "{finding:?}");
        }
    }
}

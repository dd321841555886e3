//! A TCP relay in front of NFS-Ganesha, which admits the driver's mounts on the listed nodes and hides their addresses.
//!
//! By default, Ganesha lets a client reclaim its locks only from the address that it had before. Behind a
//! Service, a node's source address depends on where the server runs, so it changes in a failover.

use std::collections::{BTreeSet, VecDeque};
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use rustix::net::sockopt;
use stor_transport::rpc::{self, Head};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional_with_sizes};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::ACCEPT_RETRY_INTERVAL;
use crate::nfs;

const MAX_CONNECTIONS: usize = 1024;
/// Maximum number of connections that have not shown the key. A new one ends the oldest, so that idle ones keep out no
/// mount.
const MAX_UNIDENTIFIED: usize = 256;
const BUFFER_BYTES: usize = 128 << 10;
/// Probes free the connections of dead nodes.
const KEEPALIVE_IDLE: Duration = Duration::from_mins(1);

/// The addresses that may connect.
#[derive(Debug, Default)]
pub(super) struct Admitted {
    pub(super) clients: BTreeSet<IpNet>,
    /// Those among them that need no key, because release 0.5.0 has made their mounts.
    pub(super) keyless: BTreeSet<IpNet>,
}

impl Admitted {
    fn refuses(&self, source: IpAddr, has_key: bool) -> bool {
        let is_in = |networks: &BTreeSet<IpNet>| networks.iter().any(|network| network.contains(&source));
        !(is_in(&self.clients) && (has_key || is_in(&self.keyless)))
    }
}

/// A connection that has made its first call.
struct Caller {
    stream: TcpStream,
    source: IpAddr,
    /// What was read from it, and is still to be forwarded.
    head: Vec<u8>,
    has_key: bool,
}

/// Closes every connection that is not `admitted`, or no longer is. Cancelling it closes all.
pub(super) async fn run(
    listener: TcpListener,
    server: SocketAddr,
    key: &str,
    admitted: watch::Receiver<Admitted>,
) -> Infallible {
    let (mut connections, mut unidentified) = (JoinSet::new(), JoinSet::new());
    let mut oldest = VecDeque::<AbortHandle>::new();
    loop {
        tokio::select! {
            biased;
            Some(identified) = unidentified.join_next() => {
                while connections.try_join_next().is_some() {}
                if let (Ok(Ok(caller)), true) = (identified, connections.len() < MAX_CONNECTIONS) {
                    connections.spawn(serve(caller, server, admitted.clone()));
                }
            }
            accepted = listener.accept() => {
                let Ok((stream, source)) = accepted else {
                    sleep(ACCEPT_RETRY_INTERVAL).await;
                    continue;
                };
                let source = source.ip().to_canonical();
                if admitted.borrow().refuses(source, true) {
                    tracing::debug!(%source, "refused a connection");
                    continue;
                }
                oldest.retain(|task| !task.is_finished());
                if oldest.len() == MAX_UNIDENTIFIED && let Some(task) = oldest.pop_front() {
                    task.abort();
                }
                oldest.push_back(unidentified.spawn(identify(stream, source, key.to_owned())));
            }
        }
    }
}

/// Reads up to the first call that names a machine. Ganesha gets no byte before that.
async fn identify(mut stream: TcpStream, source: IpAddr, key: String) -> io::Result<Caller> {
    let mut head = Vec::with_capacity(rpc::MAX_HEAD);
    let has_key = loop {
        match rpc::parse(&head) {
            Head::Call(machine) => break nfs::has_key(machine, &key),
            Head::Other => break false,
            Head::Ping { length, reply } => {
                head.drain(..length);
                stream.write_all(&reply).await?;
            }
            Head::Incomplete => {
                if stream.read_buf(&mut head).await? == 0 {
                    return Err(io::ErrorKind::UnexpectedEof.into());
                }
            }
        }
    };
    Ok(Caller {
        stream,
        source,
        head,
        has_key,
    })
}

async fn serve(caller: Caller, server: SocketAddr, mut admitted: watch::Receiver<Admitted>) {
    let (source, has_key) = (caller.source, caller.has_key);
    let refused = async { drop(admitted.wait_for(|now| now.refuses(source, has_key)).await) };
    tokio::select! {
        biased;
        () = refused => tracing::debug!(%source, has_key, "closed a connection that is not admitted"),
        _ = forward(caller, server) => {}
    }
}

async fn forward(
    Caller {
        stream: mut client,
        head,
        ..
    }: Caller,
    server: SocketAddr,
) -> io::Result<(u64, u64)> {
    let mut server = TcpStream::connect(server).await?;
    server.set_nodelay(true)?;
    client.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&client, true)?;
    sockopt::set_tcp_keepidle(&client, KEEPALIVE_IDLE)?;
    server.write_all(&head).await?;
    copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER_BYTES, BUFFER_BYTES).await
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn server_sees_one_address_and_only_admitted_mounts() {
        let listen = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (public, server) = (listen().await, listen().await);
        let (address, private) = (public.local_addr().unwrap(), server.local_addr().unwrap());
        let admitted = watch::Sender::new(Admitted {
            clients: nfs::networks("127.0.0.2 127.0.0.4").unwrap(),
            keyless: nfs::networks("127.0.0.3 127.0.0.4").unwrap(),
        });
        tokio::spawn(run(public, private, "key", admitted.subscribe()));
        let call = |key| rpc::call_from(nfs::machine_name(key, b"host").as_bytes());
        let connect = async |host: u8, bytes: &[u8]| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, host], 0).into()).unwrap();
            let mut stream = socket.connect(address).await.unwrap();
            drop(stream.write_all(bytes).await);
            stream
        };
        for (host, bytes) in [
            (3, call("key")),
            (2, call("guess")),
            (2, call("")),
            (2, vec![1; 64]),
        ] {
            connect(host, &bytes).await.read_u8().await.unwrap_err();
        }
        let mut idle = Vec::new();
        for _ in 0..MAX_UNIDENTIFIED {
            idle.push(connect(2, &[]).await);
        }

        let mut open = Vec::new();
        for (host, bytes) in [(2, call("key")), (4, call("none"))] {
            let client = connect(host, &bytes).await;
            let (mut relayed, source) = server.accept().await.unwrap();
            let mut received = vec![0; bytes.len()];
            relayed.read_exact(&mut received).await.unwrap();
            assert_eq!((source.ip(), received), (private.ip(), bytes));
            open.push([client, relayed]);
        }
        idle[0].read_u8().await.unwrap_err();

        admitted.send_modify(|all| all.keyless.clear());
        for end in &mut open[1] {
            end.read_u8().await.unwrap_err();
        }
        open[0][0].write_u8(7).await.unwrap();
        assert_eq!(open[0][1].read_u8().await.unwrap(), 7);
        admitted.send_replace(Admitted::default());
        for end in &mut open[0] {
            end.read_u8().await.unwrap_err();
        }
    }
}

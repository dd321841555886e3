//! A TCP relay in front of NFS-Ganesha, which admits the listed clients and hides their addresses.
//!
//! By default, Ganesha lets a client reclaim its locks only from the address that it had before. Behind a
//! Service, a node's source address depends on where the server runs, so it changes in a failover.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use ipnet::IpNet;
use rustix::net::sockopt;
use tokio::io::copy_bidirectional_with_sizes;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::ACCEPT_RETRY_INTERVAL;

const MAX_CONNECTIONS: usize = 1024;
const BUFFER_BYTES: usize = 128 << 10;
/// Probes free the connections of dead nodes.
const KEEPALIVE_IDLE: Duration = Duration::from_mins(1);

/// Closes every connection whose source is not in `admitted`, or no longer is. Cancelling it closes all.
pub(super) async fn run(
    listener: TcpListener,
    server: SocketAddr,
    admitted: watch::Receiver<BTreeSet<IpNet>>,
) -> Infallible {
    let mut connections = JoinSet::new();
    loop {
        let Ok((client, source)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_INTERVAL).await;
            continue;
        };
        while connections.try_join_next().is_some() {}
        let source = source.ip().to_canonical();
        let is_refused = move |all: &BTreeSet<IpNet>| !all.iter().any(|network| network.contains(&source));
        if connections.len() >= MAX_CONNECTIONS || is_refused(&admitted.borrow()) {
            tracing::debug!(%source, open = connections.len(), "refused a connection");
            continue;
        }
        let mut admitted = admitted.clone();
        connections.spawn(async move {
            let revoked = async { drop(admitted.wait_for(is_refused).await) };
            tokio::select! {
                biased;
                () = revoked => {}
                _ = forward(client, server) => {}
            }
        });
    }
}

async fn forward(mut client: TcpStream, server: SocketAddr) -> io::Result<(u64, u64)> {
    let mut server = TcpStream::connect(server).await?;
    server.set_nodelay(true)?;
    client.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&client, true)?;
    sockopt::set_tcp_keepidle(&client, KEEPALIVE_IDLE)?;
    copy_bidirectional_with_sizes(&mut client, &mut server, BUFFER_BYTES, BUFFER_BYTES).await
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpSocket;

    use super::*;
    use crate::nfs::networks;

    #[tokio::test]
    async fn server_sees_one_address_and_only_admitted_clients() {
        let listen = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (public, server) = (listen().await, listen().await);
        let (address, private) = (public.local_addr().unwrap(), server.local_addr().unwrap());
        let admitted = watch::Sender::new(networks("127.0.0.2").unwrap());
        tokio::spawn(run(public, private, admitted.subscribe()));
        let connect_from = async |host: u8| {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(([127, 0, 0, host], 0).into()).unwrap();
            socket.connect(address).await.unwrap()
        };
        connect_from(3).await.read_u8().await.unwrap_err();

        let mut client = connect_from(2).await;
        client.write_u8(7).await.unwrap();
        let (mut relayed, source) = server.accept().await.unwrap();
        assert_eq!((source.ip(), relayed.read_u8().await.unwrap()), (private.ip(), 7));

        admitted.send_replace(BTreeSet::new());
        client.read_u8().await.unwrap_err();
        relayed.read_u8().await.unwrap_err();
    }
}

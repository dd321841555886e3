//! A blocking connection to the replica server of another node. It sends one request at a time, each with a timeout.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use stor_pki::DataStream;
use stor_replication::wire::{Framed, HEADER, Header, announces, crc32c};
use stor_satellite_network::channel::ChannelError;
use stor_satellite_network::peer_tls::Peers;

/// Timeout for connecting. A node that is online accepts within milliseconds.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// An authenticated connection. It is unusable after an error.
#[derive(Debug)]
pub(crate) struct DataClient {
    stream: DataStream,
    node: String,
    last_header: [u8; HEADER],
}

impl DataClient {
    /// `timeout` limits each read and write.
    pub(crate) fn connect(
        peers: &Peers,
        (node, address): (&str, &str),
        timeout: Duration,
    ) -> Result<Self, String> {
        let stream = connect(address, timeout).map_err(|error| format!("cannot connect: {error}"))?;
        let stream = peers
            .stream(node, stream)
            .map_err(|error| format!("cannot connect to node {node}: {error}"))?;
        Ok(Self {
            stream,
            node: node.to_owned(),
            last_header: [0; HEADER],
        })
    }

    /// Whether the last response has announced a feature.
    pub(crate) fn has(&self, feature: u16) -> bool {
        announces(&self.last_header, feature)
    }

    /// Sends a request, and returns the next message.
    pub(crate) fn exchange(&mut self, header: &Header, payload: &[u8]) -> io::Result<(Header, Vec<u8>)> {
        let length = u32::try_from(payload.len()).map_err(io::Error::other)?;
        let mut message = header.encode(length, crc32c(payload)).to_vec();
        message.extend(payload);
        self.stream.write_all(&message)?;
        self.stream.read_exact(&mut self.last_header)?;
        let framed = Framed::try_from(&self.last_header)
            .map_err(|error| io::Error::other(ChannelError::of_message(error, &self.node)))?;
        let mut body = vec![0; framed.payload as usize];
        self.stream.read_exact(&mut body)?;
        framed.check(&body).map_err(io::Error::other)?;
        Ok((framed.header, body))
    }
}

/// Connects to `HOST:PORT`. `timeout` limits each read and write.
pub(crate) fn connect(address: &str, timeout: Duration) -> io::Result<TcpStream> {
    let mut last_error = io::Error::new(
        io::ErrorKind::AddrNotAvailable,
        "the host name resolved to no address",
    );
    for socket_address in stor_host::lookup::resolve(address)? {
        match TcpStream::connect_timeout(&socket_address, CONNECT_TIMEOUT) {
            Ok(stream) => {
                stream.set_read_timeout(Some(timeout))?;
                stream.set_write_timeout(Some(timeout))?;
                stream.set_nodelay(true)?;
                return Ok(stream);
            }
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

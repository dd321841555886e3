//! Blocking data connection for clients that send one request at a time. Engines and replica servers use
//! their own implementation, which does not need a thread for each connection.

use std::fmt;
use std::io::{self, BufReader, IoSlice, Read, Write};
use std::net::TcpStream;

use rustls::{ClientConnection, StreamOwned};

use crate::data_tls::{Wire, data_name};
use crate::tls::Trust;

/// A blocking data connection to a node, encrypted or plaintext.
pub struct DataStream(Kind);

enum Kind {
    Encrypted(Box<StreamOwned<ClientConnection, BufferedSocket>>),
    Plain(TcpStream),
}

/// Buffers socket reads to fetch several TLS records per system call. rustls reads only 4 KiB at a time, a
/// quarter of a record.
struct BufferedSocket(BufReader<TcpStream>);

/// Size of the read buffer: almost four TLS records.
const READ_BUFFER_BYTES: usize = 64 << 10;

impl Read for BufferedSocket {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.0.read(buf)
    }
}

impl Write for BufferedSocket {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        self.0.get_mut().write(buf)
    }

    fn write_vectored(&mut self, bufs: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.get_mut().write_vectored(bufs)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.get_mut().flush()
    }
}

impl fmt::Debug for DataStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("DataStream").field(self.tcp()).finish()
    }
}

impl DataStream {
    /// Performs the TLS handshake on a connection to `node`. The socket's read and write timeouts apply to
    /// each step.
    pub fn new(trust: &Trust, node: &str, plain: bool, mut stream: TcpStream) -> io::Result<Self> {
        let mut tls =
            ClientConnection::new(trust.data_client(plain), data_name(node)?).map_err(io::Error::other)?;
        while tls.is_handshaking() || tls.wants_write() {
            if tls.wants_write() {
                tls.write_tls(&mut stream)?;
            } else if tls.read_tls(&mut stream)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            } else if let Err(error) = tls.process_new_packets() {
                // Try to send the TLS alert. The peer may already have disconnected.
                drop(tls.write_tls(&mut stream));
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
        }
        match Wire::from_alpn(tls.alpn_protocol()) {
            Some(Wire::Encrypted) => {
                let socket = BufferedSocket(BufReader::with_capacity(READ_BUFFER_BYTES, stream));
                Ok(Self(Kind::Encrypted(Box::new(StreamOwned::new(tls, socket)))))
            }
            Some(Wire::Plain) => Ok(Self(Kind::Plain(stream))),
            None => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the peer is not a node's data port: it did not negotiate the data protocol",
            )),
        }
    }

    /// Whether the traffic is encrypted.
    pub fn is_encrypted(&self) -> bool {
        matches!(self.0, Kind::Encrypted(_))
    }

    /// The underlying TCP connection.
    pub fn tcp(&self) -> &TcpStream {
        match &self.0 {
            Kind::Encrypted(stream) => stream.sock.0.get_ref(),
            Kind::Plain(stream) => stream,
        }
    }
}

impl Read for DataStream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Kind::Encrypted(stream) => stream.read(buf),
            Kind::Plain(stream) => stream.read(buf),
        }
    }
}

impl Write for DataStream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match &mut self.0 {
            Kind::Encrypted(stream) => stream.write(buf),
            Kind::Plain(stream) => stream.write(buf),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match &mut self.0 {
            Kind::Encrypted(stream) => stream.flush(),
            Kind::Plain(stream) => stream.flush(),
        }
    }
}

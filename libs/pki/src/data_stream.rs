//! A data connection for those who ask one question after the other and wait for the answer. Engines and replica servers
//! have their own, without a thread for each.

use std::fmt;
use std::io::{self, BufReader, IoSlice, Read, Write};
use std::net::TcpStream;

use rustls::{ClientConnection, StreamOwned};

use crate::data_tls::{Wire, data_name};
use crate::tls::Trust;

/// A data connection for somebody who may block: one question after the other.
pub struct DataStream(Kind);

enum Kind {
    Sealed(Box<StreamOwned<ClientConnection, Records>>),
    Plain(TcpStream),
}

/// Takes records from the system some at a time: rustls asks for 4 KiB, a quarter of one.
struct Records(BufReader<TcpStream>);

/// Nearly four records.
const AT_ONCE: usize = 64 << 10;

impl Read for Records {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        self.0.read(buf)
    }
}

impl Write for Records {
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
    /// Shakes hands over a connection to `node`. Each step has the time that the connection has for reading and writing.
    pub fn new(trust: &Trust, node: &str, plain: bool, mut stream: TcpStream) -> io::Result<Self> {
        let mut tls =
            ClientConnection::new(trust.data_client(plain), data_name(node)?).map_err(io::Error::other)?;
        while tls.is_handshaking() || tls.wants_write() {
            if tls.wants_write() {
                tls.write_tls(&mut stream)?;
            } else if tls.read_tls(&mut stream)? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            } else if let Err(error) = tls.process_new_packets() {
                // So that the other end knows; it may have gone.
                drop(tls.write_tls(&mut stream));
                return Err(io::Error::new(io::ErrorKind::InvalidData, error));
            }
        }
        match Wire::agreed(tls.alpn_protocol()) {
            Some(Wire::Sealed) => {
                let records = Records(BufReader::with_capacity(AT_ONCE, stream));
                Ok(Self(Kind::Sealed(Box::new(StreamOwned::new(tls, records)))))
            }
            Some(Wire::Plain) => Ok(Self(Kind::Plain(stream))),
            None => Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "it is no node's data port",
            )),
        }
    }

    /// Whether what is said is encrypted.
    pub fn is_sealed(&self) -> bool {
        matches!(self.0, Kind::Sealed(_))
    }

    /// The connection below.
    pub fn tcp(&self) -> &TcpStream {
        match &self.0 {
            Kind::Sealed(stream) => stream.sock.0.get_ref(),
            Kind::Plain(stream) => stream,
        }
    }
}

impl Read for DataStream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match &mut self.0 {
            Kind::Sealed(stream) => stream.read(buf),
            Kind::Plain(stream) => stream.read(buf),
        }
    }
}

impl Write for DataStream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match &mut self.0 {
            Kind::Sealed(stream) => stream.write(buf),
            Kind::Plain(stream) => stream.write(buf),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match &mut self.0 {
            Kind::Sealed(stream) => stream.flush(),
            Kind::Plain(stream) => stream.flush(),
        }
    }
}

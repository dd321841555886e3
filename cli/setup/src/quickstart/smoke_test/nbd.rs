//! NBD client for a volume's socket. The smoke test uses it to write, flush and read if no block device is
//! available.

use std::io;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use stor_transport::nbd::client::{self, Client};

use crate::error::Failure;

/// Timeout for one request. It exceeds the time that I/O can stall while a replica is ejected.
const IO_TIMEOUT: Duration = Duration::from_mins(1);

/// A connection to one export.
#[derive(Debug)]
pub(crate) struct Nbd {
    client: Client<UnixStream>,
}

impl Nbd {
    /// Connects to `nbd+unix:///EXPORT?socket=PATH`.
    pub(crate) fn connect(uri: &str) -> Result<Self, Failure> {
        let (export, path) =
            parse(uri).ok_or_else(|| Failure::failed(format!("invalid NBD socket URI {uri}")))?;
        let open = || -> io::Result<UnixStream> {
            let stream = UnixStream::connect(path)?;
            stream.set_read_timeout(Some(IO_TIMEOUT))?;
            stream.set_write_timeout(Some(IO_TIMEOUT))?;
            Ok(stream)
        };
        let stream =
            open().map_err(|e| Failure::failed(format!("cannot connect to {uri}")).detail(e.to_string()))?;
        let client = Client::negotiate(stream, export).map_err(|e| {
            Failure::failed(format!("NBD negotiation with {uri} failed")).detail(e.to_string())
        })?;
        Ok(Self { client })
    }

    /// Writes `bytes` at `offset`.
    pub(crate) fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Failure> {
        let done = self.client.write(offset, bytes);
        done.map_err(|error| failed("write", offset, &error))
    }

    /// Fills `bytes` from `offset`.
    pub(crate) fn read(&mut self, offset: u64, bytes: &mut [u8]) -> Result<(), Failure> {
        let done = self.client.read(offset, bytes);
        done.map_err(|error| failed("read", offset, &error))
    }

    /// Makes all completed writes durable.
    pub(crate) fn flush(&mut self) -> Result<(), Failure> {
        self.client.flush().map_err(|error| failed("flush", 0, &error))
    }
}

fn failed(operation: &str, offset: u64, error: &client::Failure) -> Failure {
    Failure::failed(format!("a {operation} failed")).detail(format!("{error}, at byte {offset} over NBD"))
}

fn parse(uri: &str) -> Option<(&str, String)> {
    let (export, path) = uri.strip_prefix("nbd+unix:///")?.split_once("?socket=")?;
    let path = percent_encoding::percent_decode_str(path).decode_utf8().ok()?;
    Some((export, path.into_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unix_socket_uris_are_parsed() {
        assert_eq!(
            parse("nbd+unix:///db1?socket=/run/a%20b.sock"),
            Some(("db1", "/run/a b.sock".to_owned()))
        );
        assert_eq!(parse("nbd://host/db1"), None);
    }
}

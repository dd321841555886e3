//! NBD client for a volume's socket. Like the kernel and QEMU, it waits without a timeout.

use std::io;
use std::net::Shutdown;
use std::ops::{Deref, DerefMut};
use std::os::unix::net::UnixStream;
use std::path::Path;

use stor_transport::nbd::client::Client;
pub use stor_transport::nbd::client::{FUA, Failure, NO_HOLE};

/// A connection to one export.
#[derive(Debug)]
pub struct Nbd(Client<UnixStream>);

impl Nbd {
    /// Connects and negotiates `export`.
    pub fn connect(socket: &Path, export: &str) -> io::Result<Self> {
        Client::negotiate(UnixStream::connect(socket)?, export).map(Self)
    }

    /// Returns a handle that closes the connection from another thread, even while a request is blocked.
    pub fn disconnector(&self) -> io::Result<Disconnector> {
        self.0.stream().try_clone().map(Disconnector)
    }
}

impl Deref for Nbd {
    type Target = Client<UnixStream>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Nbd {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

/// A handle that closes a connection from another thread.
#[derive(Debug)]
pub struct Disconnector(UnixStream);

impl Disconnector {
    /// Closes the connection. Blocked requests fail with a lost connection.
    pub fn disconnect(&self) {
        // The connection may be closed already.
        _ = self.0.shutdown(Shutdown::Both);
    }
}

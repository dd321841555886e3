//! TLS credentials for data connections: this node's identity and the CAs that it trusts.
//!
//! ```text
//! identity.pem --> Trust --> Peers --> Tls, created for each new connection
//! ```
//!
//! Certificate renewal and CA rotation do not affect open connections. New connections use the credentials
//! that are current at that time. A node that has not joined the cluster cannot open or accept connections.

use std::fs::Metadata;
use std::io;
use std::net::TcpStream;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use stor_pki::{Credentials, CredentialsError, DataStream, Trust, TrustError};
use thiserror::Error;

use crate::channel::tls::{Tls, TlsError};

/// Creates the TLS state for data connections from the node's current credentials. All clones share their
/// state.
#[derive(Clone, Debug, Default)]
pub struct Peers(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    trust: OnceLock<Trust>,
    plain: AtomicBool,
}

/// An error while setting up TLS for a connection.
#[derive(Debug, Error)]
pub enum PeersError {
    /// The node has no credentials.
    #[error("this node has no certificate: it must join or rejoin the cluster")]
    NoCertificate,
    /// The TLS session could not be created.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl Peers {
    /// Issues credentials for `node` from `ca`. For tests: a real node never has the CA's key.
    pub fn for_node(node: &str, ca: &stor_pki::CertificateAuthority) -> io::Result<Self> {
        let issued =
            Credentials::issue(ca, &stor_pki::Identity::node(node), &[]).map_err(io::Error::other)?;
        let peers = Self::default();
        peers.set_trust(Trust::new(issued).map_err(io::Error::other)?);
        Ok(peers)
    }

    /// Uses the certificate and trust bundle of `trust` for all new connections, including any later updates
    /// to it.
    pub fn set_trust(&self, trust: Trust) {
        // Only the first call takes effect. Later callers pass the same value.
        drop(self.0.trust.set(trust));
    }

    /// Sets whether the cluster allows unencrypted data. Applies to new connections only. A change is logged,
    /// because one controller's setting is enough to cause it.
    pub fn set_plain(&self, plain: bool) {
        if self.0.plain.swap(plain, Ordering::Relaxed) == plain {
            return;
        }
        if plain {
            tracing::warn!(
                "data encryption is disabled (--plain-data on the leading controller): anyone with access \
                 to the network can read new data connections"
            );
        } else {
            tracing::info!(
                "data encryption is enabled for new connections; existing connections are unchanged"
            );
        }
    }

    /// Whether a key has been revoked. A connection that was opened with it must be closed.
    pub fn is_revoked(&self, key: &stor_pki::KeyId) -> bool {
        self.trust().is_ok_and(|trust| trust.is_revoked(key))
    }

    fn plain(&self) -> bool {
        self.0.plain.load(Ordering::Relaxed)
    }

    fn trust(&self) -> Result<&Trust, PeersError> {
        self.0.trust.get().ok_or(PeersError::NoCertificate)
    }

    /// Creates the TLS state for an accepted connection.
    pub fn accept(&self) -> Result<Tls, PeersError> {
        Ok(Tls::server(self.trust()?, self.plain())?)
    }

    /// Creates the TLS state for a connection to `node`.
    pub fn dial(&self, node: &str) -> Result<Tls, PeersError> {
        Ok(Tls::client(self.trust()?, node, self.plain())?)
    }

    /// Like [`Peers::accept`], for a unix socket. Its data never leaves the machine, so it is not encrypted.
    pub fn accept_local(&self) -> Result<Tls, PeersError> {
        Ok(Tls::server(self.trust()?, true)?)
    }

    /// The client's side of [`Peers::accept_local`].
    pub fn dial_local(&self, node: &str) -> Result<Tls, PeersError> {
        Ok(Tls::client(self.trust()?, node, true)?)
    }

    /// Like [`Peers::dial`], but wraps a blocking stream.
    pub fn stream(&self, node: &str, stream: TcpStream) -> io::Result<DataStream> {
        let trust = self.trust().map_err(io::Error::other)?;
        DataStream::new(trust, node, self.plain(), stream)
    }
}

/// Watches the node's identity file, for a process that does not renew the certificate itself. The agent
/// renews it, but may not be running.
#[derive(Debug, Default)]
pub struct IdentityFile {
    path: PathBuf,
    /// The version of the file when it was last read.
    last_version: Option<FileVersion>,
}

/// Identifies one version of a file. Each update replaces the file with a new inode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum FileVersion {
    Absent,
    Present { inode: u64, changed: (i64, i64) },
}

impl FileVersion {
    fn of(file: &Metadata) -> Self {
        Self::Present {
            inode: file.ino(),
            changed: (file.mtime(), file.mtime_nsec()),
        }
    }
}

/// An error while loading the identity file.
#[derive(Debug, Error)]
pub enum IdentityError {
    /// The file is missing or its metadata cannot be read.
    #[error("cannot read {}: {source}", path.display())]
    Stat {
        /// The identity file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The credentials could not be read or parsed.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The credentials cannot be used for TLS.
    #[error(transparent)]
    Trust(#[from] TrustError),
}

impl IdentityFile {
    /// Loads the file into `peers` if it has changed, and returns whether it did. `path`, if given, replaces
    /// the watched path. A missing or corrupt file is reported once, until it changes. Blocks on disk I/O.
    pub fn reload(&mut self, path: Option<&Path>, peers: &Peers) -> Result<bool, IdentityError> {
        if let Some(path) = path.filter(|path| *path != self.path) {
            (self.path, self.last_version) = (path.to_owned(), None);
        }
        if self.path.as_os_str().is_empty() {
            return Ok(false);
        }
        let stat_error = |source| IdentityError::Stat {
            path: self.path.clone(),
            source,
        };
        let found = std::fs::metadata(&self.path).map_err(stat_error);
        let version = found.as_ref().map_or(FileVersion::Absent, FileVersion::of);
        if self.last_version == Some(version) {
            return Ok(false);
        }
        let credentials = match found.map(|_| Credentials::load(&self.path)) {
            // A read error may be transient. The version is not recorded, so the next call retries.
            Ok(Err(error @ CredentialsError::File(_))) => return Err(error.into()),
            other => {
                self.last_version = Some(version);
                other??
            }
        };
        let credentials = credentials.ok_or_else(|| stat_error(io::ErrorKind::NotFound.into()))?;
        match peers.0.trust.get() {
            Some(trust) => trust.replace(credentials)?,
            None => peers.set_trust(Trust::new(credentials)?),
        }
        Ok(true)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use stor_pki::{CertificateAuthority, Identity};

    use super::*;

    #[test]
    fn unreadable_identity_file_is_retried_but_corrupt_file_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("identity.pem");
        let (peers, mut file) = (Peers::default(), IdentityFile::default());
        let mut reload = || file.reload(Some(&path), &peers);
        // A directory has metadata but cannot be read as a file.
        std::fs::create_dir(&path).unwrap();
        for _ in 0..2 {
            let unread = reload().unwrap_err();
            assert!(
                matches!(unread, IdentityError::Credentials(CredentialsError::File(_))),
                "{unread}"
            );
        }
        std::fs::remove_dir(&path).unwrap();
        std::fs::write(&path, "half").unwrap();
        let corrupt = reload().unwrap_err();
        assert!(
            matches!(corrupt, IdentityError::Credentials(CredentialsError::Invalid(_))),
            "{corrupt}"
        );
        assert!(!reload().unwrap(), "the error was reported twice");
        let ca = CertificateAuthority::generate().unwrap();
        let good = Credentials::issue(&ca, &Identity::node("k1"), &[]).unwrap();
        good.store(&path).unwrap();
        assert!(reload().unwrap());
        assert!(!reload().unwrap(), "an unchanged file was reloaded");
    }
}

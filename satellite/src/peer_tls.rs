//! Who this node is to others on data connections, and whom it takes them for.
//!
//! ```text
//! identity.pem --> Trust --> Peers --> Tls of each connection, made when it begins
//! ```
//!
//! The certificate is renewed and the authority replaced while connections stand: those that are there go on, the next
//! ones use what is known then. Before a node has joined the cluster it speaks with nobody.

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

/// See the module. All clones are the same.
#[derive(Clone, Debug, Default)]
pub struct Peers(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    trust: OnceLock<Trust>,
    plain: AtomicBool,
}

/// No connection can be made.
#[derive(Debug, Error)]
pub(crate) enum PeersError {
    /// Nothing to show.
    #[error("this node has no certificate to show: it has to join the cluster (again)")]
    Stranger,
    /// TLS does not begin.
    #[error(transparent)]
    Tls(#[from] TlsError),
}

impl Peers {
    /// From now on shows and believes what `trust` does, also when that is given new credentials.
    pub fn show(&self, trust: Trust) {
        // It is given once; whoever comes second has the same.
        drop(self.0.trust.set(trust));
    }

    /// The cluster has chosen not to have data encrypted, or to have it. Counts from the next connection on. A change is said:
    /// one controller's setting is enough for it.
    pub fn set_plain(&self, plain: bool) {
        if self.0.plain.swap(plain, Ordering::Relaxed) == plain {
            return;
        }
        if plain {
            tracing::warn!(
                "the cluster has chosen not to encrypt data (--plain-data of its leading controller): connections made from now \
                 on are readable to whoever reaches their network"
            );
        } else {
            tracing::info!(
                "data is encrypted on connections made from now on; those that stand stay as they are"
            );
        }
    }

    fn plain(&self) -> bool {
        self.0.plain.load(Ordering::Relaxed)
    }

    fn trust(&self) -> Result<&Trust, PeersError> {
        self.0.trust.get().ok_or(PeersError::Stranger)
    }

    /// For a connection that came in.
    pub(crate) fn accept(&self) -> Result<Tls, PeersError> {
        Ok(Tls::server(self.trust()?, self.plain())?)
    }

    /// For one to a node.
    pub(crate) fn dial(&self, node: &str) -> Result<Tls, PeersError> {
        Ok(Tls::client(self.trust()?, node, self.plain())?)
    }

    /// The same for who may block.
    pub(crate) fn stream(&self, node: &str, stream: TcpStream) -> io::Result<DataStream> {
        let trust = self.trust().map_err(io::Error::other)?;
        DataStream::new(trust, node, self.plain(), stream)
    }
}

/// The file with a node's certificate, for a process that does not renew it itself: the agent does, and may be away.
#[derive(Debug, Default)]
pub(crate) struct IdentityFile {
    path: PathBuf,
    /// What was there when it was read last.
    seen: Option<Mark>,
}

/// Tells one writing of a file from the next: each makes a new one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Mark {
    Absent,
    There { inode: u64, changed: (i64, i64) },
}

impl Mark {
    fn of(file: &Metadata) -> Self {
        Self::There {
            inode: file.ino(),
            changed: (file.mtime(), file.mtime_nsec()),
        }
    }
}

/// It can't be used.
#[derive(Debug, Error)]
pub(crate) enum IdentityError {
    /// It can't be looked at.
    #[error("cannot read {}: {source}", path.display())]
    Look {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// Not what it should be.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The same.
    #[error(transparent)]
    Trust(#[from] TrustError),
}

impl IdentityFile {
    /// Has `peers` show what is in the file now; `path`: which from now on. Whether that is new. The same trouble is told
    /// once, until the file changes. Blocks on the disk.
    pub(crate) fn follow(&mut self, path: Option<&Path>, peers: &Peers) -> Result<bool, IdentityError> {
        if let Some(path) = path.filter(|path| *path != self.path) {
            (self.path, self.seen) = (path.to_owned(), None);
        }
        if self.path.as_os_str().is_empty() {
            return Ok(false);
        }
        let trouble = |source| IdentityError::Look {
            path: self.path.clone(),
            source,
        };
        let found = std::fs::metadata(&self.path).map_err(trouble);
        let mark = found.as_ref().map_or(Mark::Absent, Mark::of);
        if self.seen == Some(mark) {
            return Ok(false);
        }
        let credentials = match found.map(|_| Credentials::load(&self.path)) {
            // The disk may have said no only this once: what was not read is looked at again.
            Ok(Err(error @ CredentialsError::File(_))) => return Err(error.into()),
            other => {
                self.seen = Some(mark);
                other??
            }
        };
        let credentials = credentials.ok_or_else(|| trouble(io::ErrorKind::NotFound.into()))?;
        match peers.0.trust.get() {
            Some(trust) => trust.replace(credentials)?,
            None => peers.show(Trust::new(credentials)?),
        }
        Ok(true)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
impl Peers {
    /// A node of the cluster that `authority` is of.
    pub(crate) fn known_as(node: &str, authority: &stor_pki::Authority) -> Self {
        let who = stor_pki::Identity::node(node);
        let peers = Self::default();
        peers.show(Trust::new(Credentials::issue(authority, &who, &[]).unwrap()).unwrap());
        peers
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use stor_pki::{Authority, Identity};

    use super::*;

    #[test]
    fn a_file_that_could_not_be_read_is_read_again_and_a_damaged_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("identity.pem");
        let (peers, mut file) = (Peers::default(), IdentityFile::default());
        let mut follow = || file.follow(Some(&path), &peers);
        // It can be looked at, but not read.
        std::fs::create_dir(&path).unwrap();
        for _ in 0..2 {
            let unread = follow().unwrap_err();
            assert!(
                matches!(unread, IdentityError::Credentials(CredentialsError::File(_))),
                "{unread}"
            );
        }
        std::fs::remove_dir(&path).unwrap();
        std::fs::write(&path, "half").unwrap();
        let damaged = follow().unwrap_err();
        assert!(
            matches!(damaged, IdentityError::Credentials(CredentialsError::Damaged(_))),
            "{damaged}"
        );
        assert!(!follow().unwrap(), "told twice");
        let authority = Authority::generate().unwrap();
        let good = Credentials::issue(&authority, &Identity::node("k1"), &[]).unwrap();
        good.store(&path).unwrap();
        assert!(follow().unwrap());
        assert!(!follow().unwrap(), "read twice");
    }
}

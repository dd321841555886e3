//! This controller's credentials. They are stored in its directory with mode 0600:
//!
//! * `authority.pem`: the cluster CA with its private key, identical on every controller. Anyone who has it
//!   can enroll cluster members. It is not included in the log, snapshots or catalogue backups, so keep a
//!   copy in secure backup storage in case all controllers are lost.
//! * `authority-next.pem`: the next CA with its private key, until a CA rotation activates it. If the
//!   rotation is abandoned, this key is unusable because no member trusts it, and the next rotation generates
//!   a new one.
//! * `identity.pem`: this controller's key, certificate and trust bundle.

use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, Instant};

use stor_pki::{
    CaError, CertificateAuthority, Credentials, CredentialsError, Identity, JoinToken, Pin, PrivateKey,
    SecretFileError, Trust, TrustBundle, TrustError,
};
use thiserror::Error;
use tokio::sync::watch;

const CA_FILE: &str = "authority.pem";
const NEXT_CA_FILE: &str = "authority-next.pem";
const IDENTITY_FILE: &str = "identity.pem";
/// The file with the private key of a controller that is joining.
const JOIN_KEY_FILE: &str = "key.pem";
/// Total timeout for enrollment. It equals the timeout of the Raft join that follows.
const JOIN_TIMEOUT: Duration = Duration::from_mins(3);
/// Timeout for one enrollment attempt, after which the reason for the delay is logged.
const JOIN_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// An error loading, obtaining or updating the controller's credentials.
#[derive(Debug, Error)]
pub enum IdentityError {
    /// The CA file does not exist.
    #[error(
        "{} is missing: this controller cannot authenticate to the cluster without it. Copy it from \
         another controller's directory, or remove this controller and join it again", path.display()
    )]
    Missing {
        /// The file.
        path: PathBuf,
    },
    /// A file that holds a secret could not be read or written.
    #[error(transparent)]
    File(#[from] SecretFileError),
    /// The CA file is not text.
    #[error("{}: {source}", path.display())]
    Encoding {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: std::io::Error,
    },
    /// The CA could not be parsed or generated.
    #[error("{}: {source}", path.display())]
    Authority {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: CaError,
    },
    /// The controller's own credentials could not be loaded, issued or stored.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The TLS configuration could not be built from the credentials.
    #[error(transparent)]
    Trust(#[from] TrustError),
    /// The next CA that another controller sent is invalid.
    #[error("cannot use the key of the next CA that another controller sent: {0}")]
    InvalidNextCa(#[source] CaError),
    /// The cluster has rotated to a CA whose key this controller does not have yet.
    #[error("this controller does not have the key of the current CA yet; the leader will send it")]
    CaKeyMissing,
    /// Enrollment in the cluster failed.
    #[error(transparent)]
    Join(#[from] stor_pki::JoinError),
}

/// The subject of a controller's certificate.
#[derive(Clone, Debug)]
pub struct Subject {
    /// The controller's name.
    pub name: String,
    /// The host names and addresses at which the controller is reached.
    pub hosts: Vec<String>,
}

/// A controller's own credentials, and the CA with which it issues certificates.
#[derive(Debug)]
pub struct ControllerCredentials {
    /// The certificate and trust bundle for the controller's connections.
    pub trust: Trust,
    /// Held while reading the CA state from the catalogue and updating the files to match it.
    pub files: tokio::sync::Mutex<()>,
    dir: PathBuf,
    subject: Subject,
    issuing: RwLock<Issuing>,
    changes: watch::Sender<u64>,
}

/// The CA and trust bundle for newly issued certificates.
#[derive(Clone, Debug)]
pub struct Issuing {
    /// The CA that signs the certificates.
    pub authority: Arc<CertificateAuthority>,
    /// The trust bundle that is delivered with each certificate.
    pub trust_bundle: Arc<TrustBundle>,
}

impl ControllerCredentials {
    /// Returns the current CA and trust bundle for issuing certificates.
    pub fn issuing(&self) -> Issuing {
        self.issuing
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Returns the CA that currently issues certificates.
    pub fn authority(&self) -> Arc<CertificateAuthority> {
        self.issuing().authority
    }

    /// Subscribes to a counter that changes whenever [`ControllerCredentials::issuing`] changes or a next CA
    /// is stored.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Returns whether this controller has the key of the CA with this fingerprint, as either the current or
    /// the next CA. Blocks on disk I/O.
    pub fn has_authority(&self, fingerprint: &str) -> Result<bool, IdentityError> {
        if self.authority().pin().to_string() == fingerprint {
            return Ok(true);
        }
        let next = load_next_ca(&self.dir)?;
        Ok(next.is_some_and(|next| next.pin().to_string() == fingerprint))
    }

    /// Stores the next CA, which issues certificates once the catalogue activates it. Blocks on disk I/O.
    pub fn store_next_ca(&self, authority: &CertificateAuthority) -> Result<(), IdentityError> {
        stor_pki::write_secret(&self.dir.join(NEXT_CA_FILE), authority.to_pem().as_bytes())?;
        // Wake the tasks that are waiting for this key.
        self.changes.send_modify(|n| *n = n.wrapping_add(1));
        Ok(())
    }

    /// Updates the credentials to match the trust bundle from the catalogue, and returns whether anything
    /// changed. Renews the certificate if renewal is due. The stored key of a CA that is not active is kept
    /// only if that CA is `next`. If the process is killed during the update, the next call repeats it.
    /// Blocks on disk I/O; calls must not overlap.
    pub fn apply_trust_bundle(&self, bundle: TrustBundle, next: Option<Pin>) -> Result<bool, IdentityError> {
        let current = self.issuing();
        let first = bundle.ca_certificates.first();
        let stored = load_next_ca(&self.dir)?;
        let new_ca = if first == Some(current.authority.certificate()) {
            if stored.is_some_and(|stored| Some(stored.pin()) != next) {
                remove_next_ca(&self.dir);
            }
            None
        } else {
            let stored = stored.filter(|stored| Some(stored.certificate()) == first);
            Some(Arc::new(stored.ok_or(IdentityError::CaKeyMissing)?))
        };
        let presented = self.trust.credentials();
        let due = presented.is_due();
        if new_ca.is_none() && !due && *current.trust_bundle == bundle {
            return Ok(false);
        }
        let authority = new_ca.clone().unwrap_or(current.authority);
        let stored = presented.with_trust_bundle(&bundle).filter(|_| !due);
        let is_new = stored.is_none();
        let credentials = stored.map_or_else(|| issue(&self.subject, &authority, &bundle), Ok)?;
        credentials.store(&self.dir.join(IDENTITY_FILE))?;
        if is_new {
            tracing::info!("issued a new certificate for this controller");
        }
        if new_ca.is_some() {
            // Write the CA file last, because it marks the update as complete.
            activate_ca(&self.dir, &authority)?;
        }
        self.trust.replace(credentials)?;
        let bundle = Arc::new(bundle);
        *self.issuing.write().unwrap_or_else(PoisonError::into_inner) = Issuing {
            authority,
            trust_bundle: bundle,
        };
        self.changes.send_modify(|n| *n = n.wrapping_add(1));
        Ok(true)
    }

    /// Renews the certificate if renewal is due, using only the local CA and trust bundle. This serves a
    /// controller that receives no catalogue updates, possibly because its certificate is invalid after it
    /// started with a wrong clock. Blocks on disk I/O; calls must not overlap.
    pub fn renew(&self) -> Result<(), IdentityError> {
        if !self.trust.credentials().is_due() {
            return Ok(());
        }
        let Issuing {
            authority,
            trust_bundle: bundle,
        } = self.issuing();
        let credentials = issue(&self.subject, &authority, &bundle)?;
        credentials.store(&self.dir.join(IDENTITY_FILE))?;
        tracing::info!("issued a new certificate for this controller");
        Ok(self.trust.replace(credentials)?)
    }
}

/// Loads the next CA, if one is stored. A corrupt file is treated as missing, so that the CA is sent again.
fn load_next_ca(dir: &Path) -> Result<Option<CertificateAuthority>, IdentityError> {
    let pem = stor_pki::read_secret(&dir.join(NEXT_CA_FILE))?;
    Ok(pem.and_then(|pem| CertificateAuthority::from_pem(&String::from_utf8_lossy(&pem)).ok()))
}

/// Stores `authority` as the current CA and removes the file of the next CA.
fn activate_ca(dir: &Path, authority: &CertificateAuthority) -> Result<(), IdentityError> {
    stor_pki::write_secret(&dir.join(CA_FILE), authority.to_pem().as_bytes())?;
    remove_next_ca(dir);
    tracing::info!(authority = %authority.pin(), "certificates are now issued by the new CA");
    Ok(())
}

fn remove_next_ca(dir: &Path) {
    let path = dir.join(NEXT_CA_FILE);
    if let Err(error) = std::fs::remove_file(&path) {
        tracing::warn!(path = %path.display(), %error, "cannot remove the key file of the next CA");
    }
}

fn load_ca(path: &Path) -> Result<Option<CertificateAuthority>, IdentityError> {
    let Some(pem) = stor_pki::read_secret(path)? else {
        return Ok(None);
    };
    let pem = stor_input::text::decode(&pem).map_err(|source| IdentityError::Encoding {
        path: path.to_owned(),
        source,
    })?;
    let authority = CertificateAuthority::from_pem(&pem).map_err(|source| IdentityError::Authority {
        path: path.to_owned(),
        source,
    })?;
    Ok(Some(authority))
}

/// Creates the CA on the first controller of a cluster. Keeps a CA that an earlier attempt created.
pub fn ensure_ca(dir: &Path) -> Result<(), IdentityError> {
    if load_ca(&dir.join(CA_FILE))?.is_some() {
        return Ok(());
    }
    create_ca(dir, None).map(drop)
}

/// Creates the CA on a restored controller. If `from` is given, imports the CA from that copy of another
/// controller's `authority.pem` instead.
pub fn create_ca(dir: &Path, from: Option<&Path>) -> Result<CertificateAuthority, IdentityError> {
    let path = dir.join(CA_FILE);
    let ca = match from {
        Some(from) => load_ca(from)?.ok_or_else(|| IdentityError::Missing {
            path: from.to_owned(),
        })?,
        None => CertificateAuthority::generate().map_err(|source| IdentityError::Authority {
            path: path.clone(),
            source,
        })?,
    };
    stor_pki::write_secret(&path, ca.to_pem().as_bytes())?;
    Ok(ca)
}

/// Enrolls an additional controller: uses a join token to obtain a certificate and the CA from the cluster at
/// `seeds`. Does nothing if the CA file already exists.
pub async fn join(
    dir: &Path,
    subject: &Subject,
    seeds: &[String],
    token: &JoinToken,
) -> Result<(), IdentityError> {
    let path = dir.join(CA_FILE);
    if load_ca(&path)?.is_some() {
        return Ok(());
    }
    let key = PrivateKey::open(&dir.join(JOIN_KEY_FILE))?;
    let identity = Identity::controller(&subject.name);
    let credentials = request_certificate(seeds, token, &identity, &key, &subject.hosts).await?;
    let trust = Trust::new(credentials.clone())?;
    let authority = stor_pki::fetch_ca(seeds, &trust, &identity, JOIN_TIMEOUT).await?;
    credentials.store(&dir.join(IDENTITY_FILE))?;
    // Write the CA file last, because it marks the enrollment as complete.
    Ok(stor_pki::write_secret(&path, authority.to_pem().as_bytes())?)
}

/// Requests a certificate, retrying until a seed responds or the join times out. A seed may still be
/// starting.
async fn request_certificate(
    seeds: &[String],
    token: &JoinToken,
    identity: &Identity,
    key: &PrivateKey,
    hosts: &[String],
) -> Result<Credentials, stor_pki::JoinError> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    loop {
        match stor_pki::join(seeds, token, identity, key, hosts, JOIN_ATTEMPT_TIMEOUT).await {
            Err(error @ stor_pki::JoinError::Unreachable { .. }) if Instant::now() < deadline => {
                tracing::warn!(%error, "the cluster cannot be reached yet; retrying");
            }
            joined => return joined,
        }
    }
}

/// Loads the credentials of a controller that was initialized or has joined. Issues a new certificate if none
/// exists, if renewal is due, or if the controller has new addresses.
pub fn open(dir: &Path, subject: &Subject) -> Result<ControllerCredentials, IdentityError> {
    let path = dir.join(CA_FILE);
    let mut authority = load_ca(&path)?.ok_or(IdentityError::Missing { path })?;
    let stored = Credentials::load(&dir.join(IDENTITY_FILE));
    // The process was killed after it stored a certificate from the next CA but before it activated that CA.
    // Complete the rotation, so that the certificate and the issuing CA match.
    if let Ok(Some(stored)) = &stored
        && let Some(next) =
            load_next_ca(dir)?.filter(|next| stored.roots().first() == Some(next.certificate()))
    {
        activate_ca(dir, &next)?;
        authority = next;
    }
    let is_current =
        |stored: &Credentials| !stored.is_due() && subject.hosts.iter().all(|host| stored.covers(host));
    let credentials = match stored {
        Ok(Some(stored))
            if is_current(&stored) && stored.roots().first() == Some(authority.certificate()) =>
        {
            stored
        }
        // An outdated or corrupt certificate can be replaced locally, because this controller has the CA key.
        Ok(old) => {
            let stored = old.map(|old| old.trust_bundle().clone());
            let stored =
                stored.filter(|stored| stored.ca_certificates.first() == Some(authority.certificate()));
            renewed(dir, subject, &authority, stored)?
        }
        Err(CredentialsError::Invalid(_)) => renewed(dir, subject, &authority, None)?,
        Err(error) => return Err(error.into()),
    };
    Ok(ControllerCredentials {
        issuing: RwLock::new(Issuing {
            authority: Arc::new(authority),
            trust_bundle: Arc::new(credentials.trust_bundle().clone()),
        }),
        trust: Trust::new(credentials)?,
        files: tokio::sync::Mutex::default(),
        dir: dir.to_owned(),
        subject: subject.clone(),
        changes: watch::Sender::new(0),
    })
}

/// Issues and stores a new certificate. `bundle` is the last known trust bundle, if any; it is updated from
/// the catalogue once the catalogue can be read.
fn renewed(
    dir: &Path,
    subject: &Subject,
    authority: &CertificateAuthority,
    bundle: Option<TrustBundle>,
) -> Result<Credentials, IdentityError> {
    let bundle = bundle.unwrap_or_else(|| vec![authority.certificate().clone()].into());
    let credentials = issue(subject, authority, &bundle)?;
    credentials.store(&dir.join(IDENTITY_FILE))?;
    Ok(credentials)
}

/// Issues a certificate for this controller. `bundle` must list `authority` first.
fn issue(
    subject: &Subject,
    authority: &CertificateAuthority,
    bundle: &TrustBundle,
) -> Result<Credentials, IdentityError> {
    let credentials = Credentials::issue(authority, &Identity::controller(&subject.name), &subject.hosts)?;
    credentials
        .with_trust_bundle(bundle)
        .ok_or(IdentityError::CaKeyMissing)
}

#[cfg(test)]
mod tests;

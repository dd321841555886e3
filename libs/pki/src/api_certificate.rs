//! An administrator's certificate for the API, served beside the one from the cluster's CA.
//!
//! A client gets it if it covers the host that the client connects to, unless the client pins the cluster's CA.
//!
//! The files are polled and compared by content. That also detects a swapped symbolic link and a copy that keeps
//! its modification time. Files that cannot be used never replace a certificate.
//!
//! Non-goal: validating the chain, which only the clients' roots can do.

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::ClientHello;
use rustls::{NamedGroup, ServerConfig};
use thiserror::Error;
use time::OffsetDateTime;
use webpki::EndEntityCert;

use crate::credentials::expiry_time;
use crate::identity::Role;
use crate::tls::api_server;

const RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// The key exchange groups that Stor's clients offer.
const STOR_GROUPS: [NamedGroup; 3] = [NamedGroup::X25519, NamedGroup::secp256r1, NamedGroup::secp384r1];

/// The PEM files of an [`ApiCertificate`]. Both may be the same file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CertificateFiles {
    /// The server's certificate, followed by its intermediate certificates.
    pub chain: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// The reason why [`CertificateFiles`] cannot be used.
#[derive(Debug, Error)]
pub enum ApiCertificateError {
    /// A file cannot be read.
    #[error(
        "cannot read {0}: {1}; the controller's user must be able to read the API certificate and its key"
    )]
    Read(PathBuf, #[source] io::Error),
    /// The chain is missing, cut off or malformed.
    #[error(
        "{0} has no complete X.509 v3 certificate chain; expected PEM, with the server's certificate first"
    )]
    Chain(PathBuf),
    /// The certificate is valid for no host.
    #[error(
        "the first certificate in {0} has no subjectAltName; put the server's certificate first, or request one \
         for the controller's host name"
    )]
    NoName(PathBuf),
    /// The key has a passphrase.
    #[error("the private key in {0} is encrypted; remove its passphrase with `openssl pkey`")]
    EncryptedKey(PathBuf),
    /// The key is missing, cut off, or of an unsupported type.
    #[error(
        "{0} has no usable private key; expected PEM with RSA (2048, 3072 or 4096 bits) or ECDSA (P-256 or P-384)"
    )]
    Key(PathBuf),
    /// The key belongs to another certificate.
    #[error(
        "the private key in {1} does not match the first certificate in {0}; install the key of that certificate"
    )]
    Mismatch(PathBuf, PathBuf),
}

/// A chain that matched its key.
#[derive(Debug)]
struct Loaded {
    leaf: CertificateDer<'static>,
    config: Arc<ServerConfig>,
    /// Hashes of the two files.
    hashes: [blake3::Hash; 2],
}

/// The most recent usable content of [`CertificateFiles`].
#[derive(Debug)]
pub struct ApiCertificate {
    files: CertificateFiles,
    current: RwLock<Arc<Loaded>>,
}

impl CertificateFiles {
    fn read(&self) -> Result<[String; 2], ApiCertificateError> {
        let read = |path: &Path| match stor_input::text::read(path) {
            // PEM that was copied from YAML is indented.
            Ok(text) => Ok(text.lines().flat_map(|line| [line.trim(), "\n"]).collect()),
            Err(error) => Err(ApiCertificateError::Read(path.to_owned(), error)),
        };
        Ok([read(&self.chain)?, read(&self.key)?])
    }

    fn parse(&self, content: &[String; 2]) -> Result<Loaded, ApiCertificateError> {
        let [chain, key] = content;
        let invalid_chain = || ApiCertificateError::Chain(self.chain.clone());
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
        let chain = chain.map_err(|_| invalid_chain())?;
        let leaf = chain.first().ok_or_else(invalid_chain)?.clone();
        let parsed = EndEntityCert::try_from(&leaf).map_err(|_| invalid_chain())?;
        // webpki lists all names, including IP addresses, only in the error for a name that is not among them.
        if let Err(webpki::Error::CertNotValidForName(names)) =
            parsed.verify_is_valid_for_subject_name(&Role::Controller.server_name())
            && names.presented.is_empty()
        {
            return Err(ApiCertificateError::NoName(self.chain.clone()));
        }
        if key.contains("BEGIN ENCRYPTED") || key.contains("4,ENCRYPTED") {
            return Err(ApiCertificateError::EncryptedKey(self.key.clone()));
        }
        // The parser's error is dropped, because it can quote the key.
        let invalid_key = || ApiCertificateError::Key(self.key.clone());
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|_| invalid_key())?;
        let config = api_server(chain, key).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                ApiCertificateError::Mismatch(self.chain.clone(), self.key.clone())
            }
            _ => invalid_key(),
        })?;
        Ok(Loaded {
            leaf,
            config,
            hashes: hashes(content),
        })
    }
}

fn hashes(content: &[String; 2]) -> [blake3::Hash; 2] {
    content.each_ref().map(|text| blake3::hash(text.as_bytes()))
}

impl ApiCertificate {
    /// Reads the files. An expired certificate is accepted, because it must not keep a controller from starting.
    pub fn load(files: &CertificateFiles) -> Result<Self, ApiCertificateError> {
        Ok(Self {
            current: RwLock::new(Arc::new(files.parse(&files.read()?)?)),
            files: files.clone(),
        })
    }

    /// Reads the files again, and returns whether they changed. An error leaves the certificate as it was.
    pub fn reload(&self) -> Result<bool, ApiCertificateError> {
        let content = self.files.read()?;
        if hashes(&content) == self.current().hashes {
            return Ok(false);
        }
        let loaded = Arc::new(self.files.parse(&content)?);
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = loaded;
        Ok(true)
    }

    /// Reloads the files until it is dropped, and logs each change and each problem once. Cancel-safe.
    pub async fn watch(self: Arc<Self>) {
        let file = self.files.chain.display().to_string();
        let mut outcome: Result<bool, ApiCertificateError> = Ok(true);
        let mut reported = None;
        loop {
            let expiry = expiry_time(&self.current().leaf);
            if matches!(outcome, Ok(true)) {
                tracing::info!(%file, expires = %OffsetDateTime::from(expiry).date(), "loaded the API certificate");
                reported = None;
            }
            let problem = match outcome {
                Err(error) => Some(format!("keeping the previous API certificate: {error}")),
                Ok(_) => (expiry < SystemTime::now())
                    .then(|| format!("the API certificate has expired; renew {file}")),
            };
            if problem != reported
                && let Some(problem) = &problem
            {
                tracing::warn!("{problem}");
            }
            reported = problem;
            tokio::time::sleep(RELOAD_INTERVAL).await;
            let certificate = Arc::clone(&self);
            let reloading = tokio::task::spawn_blocking(move || certificate.reload());
            outcome = reloading.await.unwrap_or(Ok(false));
        }
    }

    /// The configuration for a client that connected to `local`, or `None` if it needs the cluster's certificate.
    pub(crate) fn config_for(&self, hello: &ClientHello<'_>, local: IpAddr) -> Option<Arc<ServerConfig>> {
        if expects_cluster_ca(hello) {
            return None;
        }
        // A client that connects to an IP address sends no server name.
        let host = match hello.server_name() {
            Some(name) => ServerName::try_from(name).ok()?,
            None => ServerName::from(local.to_canonical()),
        };
        let current = self.current();
        let leaf = EndEntityCert::try_from(&current.leaf).ok()?;
        leaf.verify_is_valid_for_subject_name(&host).ok()?;
        Some(Arc::clone(&current.config))
    }

    fn current(&self) -> Arc<Loaded> {
        Arc::clone(&self.current.read().unwrap_or_else(PoisonError::into_inner))
    }
}

/// Recognizes an [`api_client`](crate::api_client) that trusts the cluster's CA. Such clients send no explicit
/// signal, and may use the same host name as a browser. But they offer no ALPN protocol, which every browser does.
/// The groups separate them from other clients without ALPN, such as `openssl s_client`.
///
/// This is no security decision: both certificates are public, and the client verifies the one that it gets.
fn expects_cluster_ca(hello: &ClientHello<'_>) -> bool {
    let groups = hello.named_groups().unwrap_or_default();
    hello.alpn().is_none() && groups.iter().all(|group| STOR_GROUPS.contains(group))
}

#[cfg(test)]
mod tests;

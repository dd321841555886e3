//! This controller's signing key for attach tokens. It is stored as `signing-key.p8` in the controller's
//! directory (PKCS#8, mode 0600) and generated if missing. The private key never leaves the directory. Other
//! controllers and satellites get the public key.
//!
//! Losing the key is harmless: the next start generates a new one, the leader retires the old one, and
//! attached volumes get new tokens.
//!
//! Non-goals: protecting the key from users who can read the directory, which also holds the catalogue.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use stor_attach_token::{KeyError, Signer};
use stor_pki::SecretFileError;
use thiserror::Error;

const FILE: &str = "signing-key.p8";

/// The reason why no signing key is available.
#[derive(Debug, Error)]
pub enum SigningKeyError {
    /// A file operation failed.
    #[error("cannot {operation} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        operation: &'static str,
        /// The path of the file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The key could not be written.
    #[error(transparent)]
    Write(#[from] SecretFileError),
    /// The key could not be generated.
    #[error("cannot generate a signing key: {0}")]
    Generate(#[source] KeyError),
}

/// Reads the controller's key, or generates one. A corrupt key file is renamed and replaced, because nothing
/// depends on the key staying the same.
pub fn open(dir: &Path) -> Result<Signer, SigningKeyError> {
    let path = dir.join(FILE);
    match fs::read(&path) {
        Ok(secret) => match Signer::from_pkcs8(&secret) {
            Ok(signer) => return Ok(signer),
            Err(reason) => {
                let moved_to = dir.join(format!("{FILE}.damaged"));
                fs::rename(&path, &moved_to).map_err(failed("rename", &path))?;
                tracing::warn!(
                    path = %path.display(), moved_to = %moved_to.display(), %reason,
                    "the signing key is corrupt; generating a new one"
                );
            }
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(failed("read", &path)(error)),
    }
    let (signer, secret) = Signer::generate().map_err(SigningKeyError::Generate)?;
    stor_pki::write_secret(&path, &secret)?;
    tracing::info!(key = %signer.public().id(), "generated a signing key for attach tokens");
    Ok(signer)
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> SigningKeyError {
    let path = path.to_owned();
    move |source| SigningKeyError::Io {
        operation,
        path,
        source,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn key_is_generated_once_and_readable_only_by_owner() {
        let dir = tempfile::tempdir().unwrap();
        let first = open(dir.path()).unwrap();
        assert_eq!(open(dir.path()).unwrap().public(), first.public());
        let mode = fs::metadata(dir.path().join(FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn corrupt_key_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let first = open(dir.path()).unwrap();
        // Leftovers of a crash during a write.
        fs::write(dir.path().join("signing-key.p8.new"), b"half").unwrap();
        fs::write(dir.path().join(FILE), b"nonsense").unwrap();
        let second = open(dir.path()).unwrap();
        assert_ne!(second.public(), first.public());
        assert_eq!(open(dir.path()).unwrap().public(), second.public());
    }
}

//! Files that only their owner may read.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use stor_host::atomic_file::{self, OWNER_ONLY};
use thiserror::Error;

/// A secret can't be read or written.
#[derive(Debug, Error)]
#[error("cannot {doing} {}: {source}", path.display())]
pub struct SecretFileError {
    doing: &'static str,
    path: PathBuf,
    source: io::Error,
}

fn failed(doing: &'static str, path: &Path) -> impl FnOnce(io::Error) -> SecretFileError {
    let path = path.to_owned();
    move |source| SecretFileError { doing, path, source }
}

/// What is in the file; `None` when there is none.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>, SecretFileError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(failed("read", path)(error)),
    }
}

/// Puts a file (mode 0600) in the place of what was there: after a crash it is the old one or the new one, whole.
pub fn write(path: &Path, bytes: &[u8]) -> Result<(), SecretFileError> {
    atomic_file::replace(path, bytes, OWNER_ONLY).map_err(failed("write", path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn only_its_owner_reads_it_also_when_it_replaces_another() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key.pem");
        assert_eq!(read(&path).unwrap(), None);
        fs::write(dir.path().join("key.pem.new"), "half").unwrap();
        fs::write(&path, "open to all").unwrap();
        write(&path, b"secret").unwrap();
        assert_eq!(read(&path).unwrap().unwrap(), b"secret");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }
}

//! Files that only their owner may read.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use stor_host::atomic_file::{self, OWNER_ONLY};
use thiserror::Error;

/// An error while reading or writing a secret file.
#[derive(Debug, Error)]
#[error("cannot {operation} {}: {source}", path.display())]
pub struct SecretFileError {
    operation: &'static str,
    path: PathBuf,
    source: io::Error,
}

fn file_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> SecretFileError {
    let path = path.to_owned();
    move |source| SecretFileError {
        operation,
        path,
        source,
    }
}

/// Reads a file. Returns `None` if it does not exist.
pub fn read(path: &Path) -> Result<Option<Vec<u8>>, SecretFileError> {
    match fs::read(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(file_error("read", path)(error)),
    }
}

/// Atomically replaces a file, with mode 0600. After a crash, the file has either the complete old content or
/// the complete new content.
pub fn write(path: &Path, bytes: &[u8]) -> Result<(), SecretFileError> {
    atomic_file::replace(path, bytes, OWNER_ONLY).map_err(file_error("write", path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn replaced_file_is_readable_only_by_owner() {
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

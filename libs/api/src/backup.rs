//! Backup file format: a header that identifies the cluster, followed by the catalogue as one SQLite
//! database.
//!
//! ```text
//!  0  magic "STORBKUP"
//!  8  version, u32 LE
//! 12  length of the description, u32 LE
//! 16  length of the database, u64 LE
//! 24  zero
//! 32  BLAKE3 of bytes 0..32, the description and the database, 32 bytes
//! 64  the description: JSON
//!  …  the database
//! ```
//!
//! The checksum covers every byte except its own. Callers must not use the content until it is verified.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

/// The format version that is written, and the newest version that can be read.
pub const VERSION: u32 = 1;
/// Length in bytes of the fixed header that precedes the description.
pub const HEAD: usize = 64;

const MAGIC: &[u8; 8] = b"STORBKUP";
const CHECKSUM_OFFSET: usize = 32;
/// Maximum length of the description in bytes.
const MAX_DESCRIPTION_BYTES: usize = 64 << 10;
const COPY_BUFFER_BYTES: usize = 256 << 10;

/// Metadata of a backup. Fields added by later versions are ignored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// ID of the cluster.
    pub cluster_id: String,
    /// Timeline of the catalogue. Each restore starts a new timeline.
    pub history: String,
    /// Number of times the catalogue had been restored before this backup.
    pub generation: u64,
    /// Index of the last applied log entry that the backup contains.
    pub applied: u64,
    /// Creation time, RFC 3339.
    pub at: String,
    /// Version of the controller that created the backup.
    pub version: String,
    /// Name of the controller that created the backup.
    pub controller: String,
    /// Whether the backup contains every change that was acknowledged before it was created. If false, it
    /// contains the local state of one controller, which did not consult the others.
    pub complete: bool,
    /// Names of the cluster's controllers.
    pub controllers: Vec<String>,
    /// What only the CA's key restores, each with its remedy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sealed: Vec<String>,
    /// Fingerprint of that CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed_by: Option<String>,
}

/// An error while creating, verifying or extracting a backup.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// A file operation failed.
    #[error("cannot {doing} {}: {source}", path.display())]
    File {
        /// The operation that failed.
        doing: &'static str,
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// The file does not start with the backup magic number.
    #[error("{} is not a catalogue backup: the magic number does not match", path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
    },
    /// The file has a newer format version.
    #[error("{} has format version {found}, but this binary supports only up to {VERSION}: use a newer release", path.display())]
    Newer {
        /// The file.
        path: PathBuf,
        /// The format version of the file.
        found: u32,
    },
    /// The file is corrupt or truncated.
    #[error("{} is corrupt: {what}; use another copy of the backup", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Description of the corruption.
        what: &'static str,
    },
}

fn file_error(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> BackupError {
    let path = path.to_owned();
    move |source| BackupError::File {
        doing: operation,
        path,
        source,
    }
}

/// Builds the header and description that precede `database` in a backup file. Reads the database once to
/// compute the checksum.
pub fn head(description: &Description, database: &Path) -> Result<Vec<u8>, BackupError> {
    let json = serde_json::to_vec(description).map_err(|error| BackupError::File {
        doing: "encode the backup description for",
        path: database.to_owned(),
        source: io::Error::other(error),
    })?;
    let mut file = File::open(database).map_err(file_error("open", database))?;
    let length = file.metadata().map_err(file_error("stat", database))?.len();
    let mut header = Vec::with_capacity(HEAD + json.len());
    header.extend_from_slice(MAGIC);
    header.extend_from_slice(&VERSION.to_le_bytes());
    header.extend_from_slice(&u32::try_from(json.len()).unwrap_or(u32::MAX).to_le_bytes());
    header.extend_from_slice(&length.to_le_bytes());
    header.extend_from_slice(&[0; 8]);
    let mut hasher = blake3::Hasher::new();
    hasher.update(&header).update(&json);
    let read = copy_and_hash(&mut file, u64::MAX, &mut hasher, &mut io::sink())
        .map_err(file_error("read", database))?;
    if read != length {
        return Err(BackupError::Damaged {
            path: database.to_owned(),
            what: "its length changed while it was being read",
        });
    }
    header.extend_from_slice(hasher.finalize().as_bytes());
    header.extend_from_slice(&json);
    Ok(header)
}

/// Verifies a whole backup file and returns its description.
pub fn check(path: &Path) -> Result<Description, BackupError> {
    read(path, &mut io::sink(), path)
}

/// Verifies a backup file and writes its database durably to `to`. After an error, `to` must not be used.
pub fn extract(path: &Path, to: &Path) -> Result<Description, BackupError> {
    let mut file = File::create(to).map_err(file_error("create", to))?;
    let description = read(path, &mut file, to)?;
    file.sync_all().map_err(file_error("sync", to))?;
    Ok(description)
}

fn read(path: &Path, out: &mut impl Write, to: &Path) -> Result<Description, BackupError> {
    let corrupt = |what| BackupError::Damaged {
        path: path.to_owned(),
        what,
    };
    let read_error = |source: io::Error| match source.kind() {
        io::ErrorKind::UnexpectedEof => corrupt("the file is truncated"),
        _ => file_error("read", path)(source),
    };
    let mut file = File::open(path).map_err(file_error("open", path))?;
    let mut header = [0; HEAD];
    let mut prefix = Vec::new();
    let result = (&mut file).take(HEAD as u64).read_to_end(&mut prefix);
    result.map_err(file_error("read", path))?;
    if !prefix.starts_with(MAGIC) {
        return Err(BackupError::Foreign {
            path: path.to_owned(),
        });
    }
    if prefix.len() < HEAD {
        return Err(corrupt("the file is truncated"));
    }
    header.copy_from_slice(&prefix);
    // Check the version before the checksum: a later version may compute the checksum differently.
    let found = read_u32(&header, 8);
    if found > VERSION {
        return Err(BackupError::Newer {
            path: path.to_owned(),
            found,
        });
    }
    let description_len = usize::try_from(read_u32(&header, 12)).unwrap_or(usize::MAX);
    if description_len > MAX_DESCRIPTION_BYTES {
        return Err(corrupt("the description is too long"));
    }
    let mut json = vec![0; description_len];
    file.read_exact(&mut json).map_err(read_error)?;
    let length = u64::from(read_u32(&header, 16)) | u64::from(read_u32(&header, 20)) << 32;
    let (fields, checksum) = header.split_at(CHECKSUM_OFFSET);
    let mut hasher = blake3::Hasher::new();
    hasher.update(fields).update(&json);
    let copied = copy_and_hash(&mut file, length, &mut hasher, out).map_err(file_error("copy", to))?;
    if copied != length {
        return Err(corrupt("the file is truncated"));
    }
    if file.read(&mut [0]).map_err(file_error("read", path))? != 0 {
        return Err(corrupt("the file is longer than its header specifies"));
    }
    if hasher.finalize().as_bytes() != checksum {
        return Err(corrupt("checksum mismatch"));
    }
    serde_json::from_slice(&json).map_err(|_| corrupt("the description cannot be parsed"))
}

fn read_u32(header: &[u8; HEAD], offset: usize) -> u32 {
    let bytes = header
        .get(offset..offset + 4)
        .and_then(|bytes| bytes.try_into().ok());
    u32::from_le_bytes(bytes.unwrap_or_default())
}

/// Copies up to `limit` bytes into `hasher` and `out`. Returns the number of bytes copied.
fn copy_and_hash(
    from: &mut impl Read,
    limit: u64,
    hasher: &mut blake3::Hasher,
    out: &mut impl Write,
) -> io::Result<u64> {
    let mut from = from.take(limit);
    let mut buffer = vec![0; COPY_BUFFER_BYTES];
    let mut copied = 0;
    loop {
        let read = match from.read(&mut buffer) {
            Ok(0) => return Ok(copied),
            Ok(read) => read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        let bytes = buffer.get(..read).unwrap_or_default();
        hasher.update(bytes);
        out.write_all(bytes)?;
        copied += read as u64;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn description() -> Description {
        Description {
            cluster_id: "c".into(),
            history: "h".into(),
            generation: 1,
            applied: 42,
            at: "2026-01-01T00:00:00Z".into(),
            version: "0.1.0".into(),
            controller: "c1".into(),
            complete: true,
            controllers: vec!["c1".into()],
            sealed: Vec::new(),
            sealed_by: None,
        }
    }

    fn backup(dir: &Path) -> (PathBuf, Vec<u8>) {
        let database = dir.join("db");
        let content: Vec<u8> = (0..700_000_u32).flat_map(u32::to_le_bytes).collect();
        std::fs::write(&database, &content).unwrap();
        let mut bytes = head(&description(), &database).unwrap();
        bytes.extend(content);
        let path = dir.join("backup");
        std::fs::write(&path, &bytes).unwrap();
        (path, bytes)
    }

    #[test]
    fn backup_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let (path, _) = backup(dir.path());
        assert_eq!(check(&path).unwrap(), description());
        let to = dir.path().join("out");
        assert_eq!(extract(&path, &to).unwrap(), description());
        assert_eq!(
            std::fs::read(&to).unwrap(),
            std::fs::read(dir.path().join("db")).unwrap()
        );
    }

    #[test]
    fn corruption_truncation_and_newer_version_are_detected() {
        let dir = tempfile::tempdir().unwrap();
        let (path, bytes) = backup(dir.path());
        let offsets = (0..300).chain([bytes.len() / 2, bytes.len() - 1]);
        for at in offsets {
            let mut broken = bytes.clone();
            broken[at] ^= 0x10;
            std::fs::write(&path, &broken).unwrap();
            assert!(check(&path).is_err(), "byte {at}");
        }
        for length in [0, 7, 20, 63, 64, 100, 300, bytes.len() - 1] {
            std::fs::write(&path, &bytes[..length]).unwrap();
            assert!(check(&path).is_err(), "length {length}");
        }
        std::fs::write(&path, [bytes.as_slice(), &[0]].concat()).unwrap();
        assert!(check(&path).is_err(), "trailing byte");
        let mut newer = bytes;
        newer[8] = 2;
        std::fs::write(&path, newer).unwrap();
        std::assert_matches!(check(&path), Err(BackupError::Newer { found: 2, .. }));
    }
}

//! Versioned state files, replaced atomically ([`stor_host::atomic_file`]) with a failpoint before the rename.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::Deserialize;
use serde::de::DeserializeOwned;
use stor_host::atomic_file::{Draft, OWNER_ONLY};
use thiserror::Error;

use crate::failpoint;

/// Why a file could not be replaced. The old content is still there.
#[derive(Debug, Error)]
#[error("cannot write {}: {source}", path.display())]
pub struct ReplaceError {
    /// The file.
    pub path: PathBuf,
    /// What the system said.
    pub source: io::Error,
}

/// Why a record could not be read.
#[derive(Debug)]
pub enum Unreadable {
    /// The system refused.
    Read(io::Error),
    /// Not what was written.
    Damaged(serde_json::Error),
    /// Of a later release, with the version it says.
    Newer(u32),
}

/// Reads a record that begins with its version; none where there is no file. The version is looked at first: what
/// else a later one holds says nothing to this release.
pub fn read_record<T: DeserializeOwned>(path: &Path, newest: u32) -> Result<Option<T>, Unreadable> {
    #[derive(Deserialize)]
    struct Version {
        version: u32,
    }
    let text = match fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(Unreadable::Read(source)),
    };
    let Version { version } = serde_json::from_slice(&text).map_err(Unreadable::Damaged)?;
    if version > newest {
        return Err(Unreadable::Newer(version));
    }
    serde_json::from_slice(&text)
        .map(Some)
        .map_err(Unreadable::Damaged)
}

/// Replaces the content of `path`. When it returns, the new content is on disk.
pub fn replace(path: &Path, content: &[u8]) -> Result<(), ReplaceError> {
    try_replace(path, content).map_err(|source| ReplaceError {
        path: path.to_owned(),
        source,
    })
}

fn try_replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let draft = Draft::create(path, OWNER_ONLY)?.write(content)?;
    // The failpoint is named after the temporary file.
    let name = draft.temporary().file_name().unwrap_or_default();
    failpoint::point(&name.to_string_lossy());
    draft.commit()
}

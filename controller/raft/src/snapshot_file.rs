//! An open snapshot file, which openraft passes between the state machine and the network.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// An open snapshot file. The handle stays valid after the file is deleted, so a newer snapshot can replace
/// the file while it is being sent.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotFile {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<File>,
}

impl SnapshotFile {
    /// Opens a completely written snapshot file.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            file: Arc::new(File::open(path)?),
        })
    }
}

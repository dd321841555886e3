//! An open snapshot file, which openraft passes between the state machine and the network.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A snapshot that can be read. The open file outlives its name: a newer snapshot may replace this one while
/// it is being sent.
#[derive(Debug, Clone)]
pub(crate) struct SnapshotFile {
    pub(crate) path: PathBuf,
    pub(crate) file: Arc<File>,
}

impl SnapshotFile {
    /// Opens a complete file.
    pub(crate) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            file: Arc::new(File::open(path)?),
        })
    }
}

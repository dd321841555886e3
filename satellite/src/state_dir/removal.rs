//! Removal of a node's state. Only the files that the satellite writes are removed. Others are kept, such as
//! the key files of encrypted volumes, which may be the only copies.

use std::fs;
use std::io;
use std::path::Path;

use stor_host::atomic_file::sync_directory;

use super::{IDENTITY_FILE, StateDir, StateDirError, probe_socket, system};

/// The files in the order of their removal. A node recognizes obsolete state by `desired`, then by its key and
/// then by its name. After a crash, the remaining files are therefore either recognized again or harmless.
const REMOVAL_ORDER: [&[&str]; 4] = [
    &[
        "history.json",
        "controllers.json",
        "known.json",
        "duplicate",
        "joined",
        "key.pem",
    ],
    &["desired", "desired.damaged"],
    &["identity.pem"],
    &[IDENTITY_FILE],
];

impl StateDir {
    /// Removes the node's state, and leaves the directory itself. The engines' directories must have been
    /// removed.
    pub fn remove(self) -> Result<(), StateDirError> {
        let paths = &self.paths;
        if paths.builds().exists() {
            fs::remove_dir_all(paths.builds()).map_err(|error| system("remove", &paths.builds(), error))?;
        }
        for names in REMOVAL_ORDER {
            for name in names {
                remove_file(&paths.root.join(name))?;
                remove_file(&paths.root.join(format!("{name}.new")))?;
            }
            sync_directory(&paths.root).map_err(|error| system("sync", &paths.root, error))?;
        }
        for path in [
            paths.local_socket(),
            paths.data_socket(),
            probe_socket(&paths.root),
            paths.root.join("lock"),
        ] {
            remove_file(&path)?;
        }
        for directory in [&paths.sockets, &paths.engines(), &paths.fuse()] {
            // A directory that holds other files stays.
            drop(fs::remove_dir(directory));
        }
        Ok(())
    }
}

pub(super) fn remove_file(path: &Path) -> Result<(), StateDirError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(system("remove", path, error)),
        _ => Ok(()),
    }
}

//! The cgroup in which engines run (`--control-group`).
//!
//! A container runtime kills every process in the container's cgroup. Engines therefore start in another one. The
//! satellite stays, so that the runtime can limit and kill it.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::{Path, PathBuf};

/// `CGROUP2_SUPER_MAGIC`.
const CGROUP_V2: u32 = 0x6367_7270;

/// Returns the group if it is in a cgroup v2 file system. Another path only causes a warning, so that
/// the same settings work on a host with cgroup v1.
pub(super) fn usable(group: PathBuf) -> Option<PathBuf> {
    if is_cgroup_v2(&group) {
        return Some(group);
    }
    tracing::warn!(
        group = %group.display(),
        "ignoring --control-group, which is not in a cgroup v2 file system; restarting this container will cause \
         I/O errors on attached volumes"
    );
    None
}

fn is_cgroup_v2(group: &Path) -> bool {
    let file_system = group.ancestors().find_map(|path| rustix::fs::statfs(path).ok());
    file_system.is_some_and(|found| u32::try_from(found.f_type) == Ok(CGROUP_V2))
}

/// Opens the group's `cgroup.procs`. Creates the group if necessary, because anyone may remove an empty one.
pub(super) fn open(group: &Path) -> io::Result<File> {
    // On any other file system, the directory could be created but would protect nothing.
    if !is_cgroup_v2(group) {
        return Err(io::Error::other("the path is not in a cgroup v2 file system"));
    }
    fs::create_dir_all(group)?;
    OpenOptions::new().write(true).open(group.join("cgroup.procs"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_directory_is_rejected_and_left_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        for group in [dir.path().to_owned(), dir.path().join("stor/engines")] {
            assert!(open(&group).unwrap_err().to_string().contains("cgroup v2"));
            assert_eq!(usable(group), None);
        }
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}

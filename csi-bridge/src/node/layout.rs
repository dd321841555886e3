//! The layout of a file system that has been exported over NFS: `data/` holds the user's files, and `state/` the
//! server's records of its clients.
//!
//! An extended attribute of the root marks the layout, so snapshots, backups and rollbacks always agree with it.
//! Unprivileged pods cannot set it. It also records how far an interrupted conversion came.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, getxattr, setxattr};
use rustix::io::Errno;

use super::mounts::create_mount_point as create_directory;

const MARK: &str = "trusted.stor.layout";
const MOVING: &[u8] = b"moving";
const MOVED: &[u8] = b"moved";
const COMPLETE: &[u8] = b"data";
/// Collects the files first, because one of them may be named `data`.
const TEMPORARY: &str = ".stor-data";
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;

/// Returns the directory that pods see.
pub(super) fn user_directory(root: &Path) -> io::Result<PathBuf> {
    match attribute(root, MARK)? {
        None => Ok(root.to_owned()),
        Some(_) => convert(root),
    }
}

/// Moves the user's files into `data/` unless they are there, and returns that directory.
pub(super) fn convert(root: &Path) -> io::Result<PathBuf> {
    let (temporary, data) = (root.join(TEMPORARY), root.join("data"));
    loop {
        let next = match attribute(root, MARK)?.as_deref() {
            None if temporary.symlink_metadata().is_ok() => {
                return Err(io::Error::other(format!(
                    "the name {TEMPORARY} is reserved; rename that file"
                )));
            }
            None => MOVING,
            Some(MOVING) => {
                move_files(root, &temporary)?;
                MOVED
            }
            Some(MOVED) => {
                if temporary.try_exists()? {
                    fs::rename(&temporary, &data)?;
                }
                COMPLETE
            }
            // A pod that had the block device could have left a link to a directory of the node.
            Some(COMPLETE) => return real_directory(data),
            Some(_) => {
                return Err(io::Error::other(
                    "the volume has a newer layout; upgrade the driver",
                ));
            }
        };
        File::open(root)?.sync_all()?;
        setxattr(root, MARK, next, XattrFlags::empty())?;
        File::open(root)?.sync_all()?;
    }
}

fn move_files(root: &Path, into: &Path) -> io::Result<()> {
    create_directory(into)?;
    let into = real_directory(into.to_owned())?;
    let original = root.metadata()?;
    chown(&into, Some(original.uid()), Some(original.gid()))?;
    fs::set_permissions(&into, original.permissions())?;
    for name in ["system.posix_acl_access", "system.posix_acl_default"] {
        if let Some(value) = attribute(root, name)? {
            setxattr(&into, name, &value, XattrFlags::empty())?;
        }
    }
    for entry in fs::read_dir(root)? {
        let name = entry?.file_name();
        // `e2fsck` needs an empty lost+found in the root. Files in it belong to the user.
        let is_empty = || fs::read_dir(root.join(&name)).is_ok_and(|mut entries| entries.next().is_none());
        if name != TEMPORARY && !(name == "lost+found" && is_empty()) {
            fs::rename(root.join(&name), into.join(&name))?;
        }
    }
    Ok(())
}

/// Returns the directory for the server's records. Removes those that a copy has inherited from its source, whose
/// clients the server would wait for.
pub(super) fn state_directory(root: &Path, volume_id: &str) -> io::Result<PathBuf> {
    create_directory(&root.join("state"))?;
    let state = real_directory(root.join("state"))?;
    let own = state.join(volume_id);
    for entry in fs::read_dir(&state)? {
        let path = entry?.path();
        if path != own {
            fs::remove_dir_all(path)?;
        }
    }
    create_directory(&own)?;
    real_directory(own)
}

fn real_directory(path: PathBuf) -> io::Result<PathBuf> {
    if path.symlink_metadata()?.is_dir() {
        return Ok(path);
    }
    Err(io::Error::other(format!("{} is not a directory", path.display())))
}

fn attribute(path: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    let mut value = vec![0; MAX_ATTRIBUTE_BYTES];
    match getxattr(path, name, value.as_mut_slice()) {
        Err(Errno::NODATA | Errno::NOTSUP) => return Ok(None),
        length => value.truncate(length?),
    }
    Ok(Some(value))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    fn volume(mark: Option<&[u8]>, paths: &[&str]) -> Option<tempfile::TempDir> {
        let root = tempfile::tempdir().unwrap();
        let name = if mark.is_some() { MARK } else { "trusted.other" };
        if let Err(error) = setxattr(root.path(), name, mark.unwrap_or_default(), XattrFlags::empty()) {
            stor_test_support::skipped("the NFS layout", format_args!("trusted attributes: {error}"));
            return None;
        }
        for path in paths {
            fs::create_dir_all(root.path().join(path)).unwrap();
        }
        Some(root)
    }

    #[test]
    fn conversion_keeps_all_files_wherever_it_was_interrupted() {
        for (mark, paths) in [
            (None, ["data/a", "state/b"]),
            (Some(MOVING), ["data/a", "state/b"]),
            (Some(MOVING), ["data/a", ".stor-data/state/b"]),
            (Some(MOVED), [".stor-data/data/a", ".stor-data/state/b"]),
            (Some(MOVED), ["data/data/a", "data/state/b"]),
            (Some(COMPLETE), ["data/data/a", "data/state/b"]),
        ] {
            let Some(root) = volume(mark, &paths) else { return };
            for open in [user_directory, convert, user_directory] {
                let seen = open(root.path()).unwrap();
                assert!(
                    seen.join("data/a").exists() && seen.join("state/b").exists(),
                    "{paths:?}"
                );
            }
            assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
        }
    }

    #[test]
    fn links_and_reserved_names_are_refused() {
        for (mark, name) in [
            (None, TEMPORARY),
            (Some(MOVING), TEMPORARY),
            (Some(COMPLETE), "data"),
        ] {
            let Some(root) = volume(mark, &["other"]) else {
                return;
            };
            symlink("other", root.path().join(name)).unwrap();
            convert(root.path()).unwrap_err();
            assert_eq!(attribute(root.path(), MARK).unwrap().as_deref(), mark);
        }
    }

    #[test]
    fn only_a_copy_forgets_the_clients() {
        let root = tempfile::tempdir().unwrap();
        let record = state_directory(root.path(), "source").unwrap().join("client");
        fs::create_dir(&record).unwrap();
        for (id, is_kept) in [("source", true), ("copy", false)] {
            state_directory(root.path(), id).unwrap();
            assert_eq!(record.exists(), is_kept);
        }
    }
}

//! The layout of a file system that has been exported over NFS: `data/` holds the user's files, and `state/` the
//! server's records of its clients.
//!
//! An extended attribute of the root marks the layout, so snapshots, backups and rollbacks always agree with it.
//! Unprivileged pods cannot set it. It also records how far an interrupted conversion came.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{
    CWD, FallocateFlags, Mode, OFlags, RenameFlags, XattrFlags, fallocate, getxattr, removexattr,
    renameat_with, setxattr, statvfs,
};
use rustix::io::Errno;

use super::mounts::create_mount_point as create_directory;

const MARK: &str = "trusted.stor.layout";
const MOVING: &[u8] = b"moving";
const MOVED: &[u8] = b"moved";
const COMPLETE: &[u8] = b"data";
/// Collects the files first, because one of them may be named `data`.
const TEMPORARY: &str = ".stor-data";
const MAX_ATTRIBUTE_BYTES: usize = 64 << 10;
/// The free space with which the server can record its clients.
const MIN_FREE_BYTES: u64 = 512 << 10;
const RESERVE_BYTES: u64 = 4 * MIN_FREE_BYTES;

/// Returns the directory that pods see.
pub(super) fn user_directory(root: &Path) -> io::Result<PathBuf> {
    match attribute(root, MARK)?.as_deref() {
        None => Ok(root.to_owned()),
        Some(MOVING) => revert(root).map(|()| root.to_owned()),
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
            None if free_bytes(root)? < MIN_FREE_BYTES => {
                return Err(io::Error::other("the volume is full; expand the claim"));
            }
            None => MOVING,
            Some(MOVING) => {
                move_files(root, &temporary).or_else(|error| revert(root).and(Err(error)))?;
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
            move_entry(&root.join(&name), &into.join(&name))?;
        }
    }
    Ok(())
}

/// Undoes an unfinished [`move_files`], so that a pod can use the volume and remove the obstacle.
fn revert(root: &Path) -> io::Result<()> {
    let temporary = root.join(TEMPORARY);
    if temporary.try_exists()? {
        for entry in fs::read_dir(real_directory(temporary.clone())?)? {
            let entry = entry?;
            move_entry(&entry.path(), &root.join(entry.file_name()))?;
        }
        fs::remove_dir(temporary)?;
    }
    File::open(root)?.sync_all()?;
    removexattr(root, MARK)?;
    File::open(root)?.sync_all()
}

/// Replaces nothing but an empty directory, such as a new `lost+found`.
fn move_entry(from: &Path, to: &Path) -> io::Result<()> {
    let flags = if from.symlink_metadata()?.is_dir() {
        RenameFlags::empty()
    } else {
        RenameFlags::NOREPLACE
    };
    renameat_with(CWD, from, CWD, to, flags).map_err(|error| {
        let remedy = match error {
            Errno::PERM => "; run `chattr -ia` on it through a ReadWriteOnce claim",
            Errno::NOSPC => "; expand the claim",
            _ => "",
        };
        io::Error::other(format!("cannot move {}: {error}{remedy}", from.display()))
    })
}

/// Frees part of a reserve file if the volume is full, and refills it if there is room. A client that the server
/// cannot record loses its locks in the next failover.
pub(super) fn make_room_for_clients(state: &Path) -> io::Result<()> {
    let flags = OFlags::CREATE | OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let reserve = File::from(rustix::fs::open(
        state.join("reserve"),
        flags,
        Mode::RUSR | Mode::WUSR,
    )?);
    let free = free_bytes(state)?;
    if free < MIN_FREE_BYTES {
        reserve.set_len(reserve.metadata()?.len().saturating_sub(MIN_FREE_BYTES))?;
    } else if free > 2 * RESERVE_BYTES {
        fallocate(&reserve, FallocateFlags::empty(), 0, RESERVE_BYTES)?;
    }
    reserve.sync_all()
}

fn free_bytes(path: &Path) -> io::Result<u64> {
    let usage = statvfs(path)?;
    Ok(usage.f_bavail.saturating_mul(usage.f_frsize))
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
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::symlink;

    use rustix::fs::{IFlags, ioctl_setflags};
    use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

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
            for first in [user_directory, convert] {
                let Some(root) = volume(mark, &paths) else { return };
                for open in [first, convert, user_directory] {
                    let seen = open(root.path()).unwrap();
                    assert!(
                        seen.join("data/a").exists() && seen.join("state/b").exists(),
                        "{paths:?}"
                    );
                }
                assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
            }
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

    /// Runs a test on a small file system.
    fn with_mount(test: impl FnOnce(&Path)) {
        let root = tempfile::tempdir().unwrap();
        if let Err(error) = mount("none", root.path(), "tmpfs", MountFlags::empty(), c"size=8m") {
            return stor_test_support::skipped("the NFS layout", format_args!("mounting tmpfs: {error}"));
        }
        // The descriptor keeps the file system until the test ends, however it does.
        let directory = File::open(root.path()).unwrap();
        unmount(root.path(), UnmountFlags::DETACH).unwrap();
        test(Path::new(&format!("/proc/self/fd/{}/.", directory.as_raw_fd())));
    }

    #[test]
    fn file_that_cannot_move_leaves_the_volume_as_it_was() {
        with_mount(|root| {
            let names = ["a", "keep", "z"];
            let [_, keep, _] = names.map(|name| File::create(root.join(name)).unwrap());
            if let Err(error) = ioctl_setflags(keep, IFlags::IMMUTABLE) {
                return stor_test_support::skipped(
                    "the NFS layout",
                    format_args!("immutable files: {error}"),
                );
            }
            assert!(convert(root).unwrap_err().to_string().contains("keep"));
            assert_eq!(attribute(root, MARK).unwrap(), None);
            assert!(names.iter().all(|name| root.join(name).exists()) && !root.join(TEMPORARY).exists());
        });
    }

    #[test]
    fn full_volume_is_not_converted_but_has_room_for_clients_later() {
        with_mount(|root| {
            let fill = || fs::write(root.join("large"), vec![1; 9 << 20]).unwrap_err();
            fill();
            convert(root).unwrap_err();
            fs::remove_file(user_directory(root).unwrap().join("large")).unwrap();
            make_room_for_clients(root).unwrap();
            for _ in 0..2 {
                fill();
                make_room_for_clients(root).unwrap();
                assert_eq!(free_bytes(root).unwrap(), MIN_FREE_BYTES);
            }
        });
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

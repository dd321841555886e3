//! Unmounting a file system so that its device can be checked, mounted again or detached.

use std::path::Path;

use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::run;
use crate::wait;

/// Unmounts a file system and waits until it has released `device`. This also works after the device has been
/// lost.
///
/// A mount namespace that another test creates starts with a copy of every mount. Until that copy is gone, the
/// file system stays active and is not written back, although `umount` has succeeded.
pub fn unmount(device: &Path, mount_point: &Path) -> anyhow::Result<()> {
    // A process that has just exited may hold a file open for a moment.
    wait::that(wait::LONG, "the file system is unmounted", || {
        let outcome = run("umount", &[mount_point.to_string_lossy()])?;
        Ok(if outcome.ok { Ok(()) } else { Err(outcome.stderr) })
    })?;
    wait::until(wait::LONG, "the file system has released its device", || {
        let flags = OFlags::RDONLY | OFlags::EXCL | OFlags::CLOEXEC;
        Ok(rustix::fs::open(device, flags, Mode::empty()).err() != Some(Errno::BUSY))
    })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::process::Command;

    use super::*;
    use crate::clients::{has_devices, run_ok};
    use crate::skip;

    #[test]
    fn file_system_is_clean_after_unmount_although_a_copy_of_the_mount_outlives_it() -> anyhow::Result<()> {
        if let Err(reason) = has_devices() {
            skip::skipped("unmounting a file system", reason);
            return Ok(());
        }
        let dir = tempfile::tempdir()?;
        let [image, tree, copy] = ["image", "tree", "copy"].map(|name| dir.path().join(name));
        fs::create_dir(&tree)?;
        fs::create_dir(&copy)?;
        let image = image.to_string_lossy();
        run_ok("mkfs.ext4", &["-q", &image, "16M"])?;
        run_ok("mount", &["-o", "loop", &image, &tree.to_string_lossy()])?;
        let device = run_ok("findmnt", &["-no", "SOURCE", &tree.to_string_lossy()])?;
        // The loop device is removed when its last user closes it.
        let _loop_device = fs::File::open(device.trim())?;
        // A real namespace would also copy the mounts of other tests.
        run_ok("mount", &[device.trim(), &copy.to_string_lossy()])?;
        let mut namespace = Command::new("sh")
            .args(["-c", "sleep 1; umount \"$0\""])
            .arg(&copy)
            .spawn()?;

        unmount(Path::new(device.trim()), &tree)?;
        let superblock = run_ok("dumpe2fs", &["-h", device.trim()]);
        namespace.wait()?;
        assert!(!superblock?.contains("needs_recovery"));
        Ok(())
    }
}

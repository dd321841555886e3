//! Small loop-mounted file systems for tests that depend on the type of the file system.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

/// A small private file system that is unmounted on drop.
#[derive(Debug)]
pub struct LoopMount {
    dir: tempfile::TempDir,
}

impl LoopMount {
    /// Creates the file system with the command `mkfs` and mounts it. Returns the reason if this machine
    /// cannot do that.
    pub fn new(mkfs: &str, mebibytes: u32) -> Result<Self, String> {
        let dir = tempfile::tempdir_in("/var/tmp").map_err(|error| error.to_string())?;
        let (image, mount_point) = (dir.path().join("image"), dir.path().join("disk"));
        fs::create_dir(&mount_point).map_err(|error| error.to_string())?;
        let line = format!(
            "truncate -s {mebibytes}M {0} && {mkfs} {0} && mount -o loop {0} {1}",
            image.display(),
            mount_point.display()
        );
        let output = Command::new("sh").args(["-c", &line]).output();
        let output = output.map_err(|error| error.to_string())?;
        if output.status.success() {
            Ok(Self { dir })
        } else {
            Err(String::from_utf8_lossy(&output.stderr).into_owned())
        }
    }

    /// The root directory of the file system.
    pub fn mount_point(&self) -> PathBuf {
        self.dir.path().join("disk")
    }
}

impl Drop for LoopMount {
    fn drop(&mut self) {
        // The test may still have files open.
        let done = Command::new("umount").arg("-l").arg(self.mount_point()).status();
        assert!(
            done.is_ok_and(|status| status.success()),
            "cannot unmount the test file system"
        );
    }
}

//! Loop-mounted file systems for test pools: XFS and btrfs, which support reflink, and ext4, which does not.

use std::fs::{self, File};
use std::path::Path;

use rustix::io::Errno;
use rustix::mount::MountFlags;

use crate::clients::run_ok;

/// Default size of an image. The file is sparse, so only written data uses space.
const SIZE: u64 = 6 << 30;

/// A file system type and its `mkfs` options.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    name: &'static str,
    options: &'static [&'static str],
}

/// XFS with reflink enabled.
pub const XFS: Kind = Kind {
    name: "xfs",
    options: &["-q", "-m", "reflink=1"],
};
/// btrfs, which supports reflink.
pub const BTRFS: Kind = Kind {
    name: "btrfs",
    options: &["-q"],
};
/// ext4, which does not support reflink.
pub const EXT4: Kind = Kind {
    name: "ext4",
    options: &["-q", "-F"],
};

impl Kind {
    /// Creates a file system and mounts it on `dir`. The image file is next to `dir` and is removed with the
    /// cluster's directory.
    pub fn mount(self, dir: &Path) -> anyhow::Result<()> {
        self.mount_with_size(dir, SIZE)
    }

    /// Like [`Kind::mount`], with a size of `size` bytes.
    pub fn mount_with_size(self, dir: &Path, size: u64) -> anyhow::Result<()> {
        let image = dir.with_extension("image");
        let image = image.to_string_lossy();
        self.create_image(&image, size)?;
        run_ok("mount", &["-o", "loop", &image, &dir.to_string_lossy()])?;
        let lost_found = dir.join("lost+found");
        if lost_found.exists() {
            fs::remove_dir(lost_found)?;
        }
        Ok(())
    }

    /// Creates the image file and formats it.
    fn create_image(self, image: &str, size: u64) -> anyhow::Result<()> {
        let mkfs = |extra_args: &[&str]| {
            run_ok(&self.program(), &[self.options, extra_args, &[image]].concat()).map(drop)
        };
        if self.name == BTRFS.name {
            // Given an existing file, mkfs.btrfs inspects the backing file of every mounted loop device on
            // the machine, and fails on another test's volume whose engine is dead. With `--rootdir` it
            // creates the file itself and skips this check.
            let empty = tempfile::tempdir()?;
            let (empty, size) = (empty.path().to_string_lossy(), size.to_string());
            return mkfs(&["--rootdir", &empty, "--byte-count", &size]);
        }
        File::create_new(image)?.set_len(size)?;
        mkfs(&[])
    }

    fn program(self) -> String {
        format!("mkfs.{}", self.name)
    }

    /// The reason why this file system cannot be used on this machine, if any.
    pub fn missing(self) -> Option<String> {
        if !rustix::process::geteuid().is_root() {
            return Some("needs root to mount a file system".to_owned());
        }
        let (program, paths) = (self.program(), std::env::var_os("PATH").unwrap_or_default());
        if !std::env::split_paths(&paths).any(|path| path.join(&program).exists()) {
            return Some(format!("needs {program}"));
        }
        if !Path::new("/dev/loop-control").exists() {
            return Some("needs loop devices".to_owned());
        }
        // No real disk is needed: the kernel first looks up the file system type and loads its module.
        let probe = rustix::mount::mount("/dev/null", "/", self.name, MountFlags::empty(), None);
        (probe == Err(Errno::NODEV)).then(|| format!("needs a kernel with {}", self.name))
    }
}

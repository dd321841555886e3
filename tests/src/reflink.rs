//! File systems on files, for the pools of a test: XFS and btrfs, which can share blocks between files, and ext4, which can't.

use std::fs::{self, File};
use std::path::Path;

use rustix::io::Errno;
use rustix::mount::MountFlags;

use crate::clients::run_ok;

/// Sparse: it takes what is written.
const SIZE: u64 = 6 << 30;

/// Which file system.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    name: &'static str,
    options: &'static [&'static str],
}

/// Shares blocks.
pub const XFS: Kind = Kind {
    name: "xfs",
    options: &["-q", "-m", "reflink=1"],
};
/// Shares blocks.
pub const BTRFS: Kind = Kind {
    name: "btrfs",
    options: &["-q"],
};
/// Copies them.
pub const EXT4: Kind = Kind {
    name: "ext4",
    options: &["-q", "-F"],
};

impl Kind {
    /// Mounts one on `dir`; its file is beside it. It goes with the directory of the cluster.
    pub fn mount(self, dir: &Path) -> anyhow::Result<()> {
        self.mount_of(dir, SIZE)
    }

    /// The same, of another size.
    pub fn mount_of(self, dir: &Path, size: u64) -> anyhow::Result<()> {
        let image = dir.with_extension("image");
        let image = image.to_string_lossy();
        self.make(&image, size)?;
        run_ok("mount", &["-o", "loop", &image, &dir.to_string_lossy()])?;
        let found = dir.join("lost+found");
        if found.exists() {
            fs::remove_dir(found)?;
        }
        Ok(())
    }

    /// Makes the file, and the file system in it.
    fn make(self, image: &str, size: u64) -> anyhow::Result<()> {
        let mkfs =
            |more: &[&str]| run_ok(&self.program(), &[self.options, more, &[image]].concat()).map(drop);
        if self.name == BTRFS.name {
            // Given a file that exists, mkfs.btrfs looks at the file behind every mounted loop device of the machine, and fails
            // on the volume of another test whose engine is dead. With `--rootdir` it makes the file itself and looks at none.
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

    /// Why a test can't have one, if so.
    pub fn missing(self) -> Option<String> {
        if !rustix::process::geteuid().is_root() {
            return Some("needs root, to mount a file system".to_owned());
        }
        let (program, paths) = (self.program(), std::env::var_os("PATH").unwrap_or_default());
        if !std::env::split_paths(&paths).any(|path| path.join(&program).exists()) {
            return Some(format!("needs {program}"));
        }
        if !Path::new("/dev/loop-control").exists() {
            return Some("needs loop devices".to_owned());
        }
        // No disk: the kernel looks for the file system first, and loads its module.
        let tried = rustix::mount::mount("/dev/null", "/", self.name, MountFlags::empty(), None);
        (tried == Err(Errno::NODEV)).then(|| format!("needs a kernel with {}", self.name))
    }
}

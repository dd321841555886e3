//! Helpers for a file system on a volume's device: create it, mount it, unmount it cleanly or after a power
//! loss, and run its checker.

use std::path::{Path, PathBuf};

use anyhow::Context as _;

use crate::clients::{run_ok, unmount};

/// The file system type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// ext4, checked by `e2fsck -fn`.
    Ext4,
    /// XFS, checked by `xfs_repair -n`.
    Xfs,
}

/// A file system with its device and mount point.
#[derive(Debug)]
pub struct FileSystem {
    kind: Kind,
    device: PathBuf,
    mount_point: PathBuf,
}

impl FileSystem {
    /// Creates a file system on `device` and mounts it on the new directory `mount_point`.
    pub fn create(kind: Kind, device: &Path, mount_point: PathBuf) -> anyhow::Result<Self> {
        let name = device.to_string_lossy();
        match kind {
            // Disable lazy initialization, so that all later writes come from the test.
            Kind::Ext4 => run_ok("mkfs.ext4", &["-q", "-F", "-E", "lazy_itable_init=0", &name])?,
            Kind::Xfs => run_ok("mkfs.xfs", &["-q", "-f", &name])?,
        };
        Self::mount_existing(kind, device, mount_point)
    }

    /// Mounts the existing file system on `device` on the new directory `mount_point`.
    pub fn mount_existing(kind: Kind, device: &Path, mount_point: PathBuf) -> anyhow::Result<Self> {
        std::fs::create_dir_all(&mount_point)?;
        let found = Self {
            kind,
            device: device.to_owned(),
            mount_point,
        };
        found.mount()?;
        Ok(found)
    }

    /// Returns the mount point.
    pub fn mount_point(&self) -> &Path {
        &self.mount_point
    }

    /// Mounts the file system. After a power loss this replays its journal.
    pub fn mount(&self) -> anyhow::Result<()> {
        run_ok(
            "mount",
            &[self.device.to_string_lossy(), self.mount_point.to_string_lossy()],
        )
        .map(drop)
    }

    /// Unmounts the file system and waits until it has released its device.
    pub fn unmount(&self) -> anyhow::Result<()> {
        unmount(&self.device, &self.mount_point)
    }

    /// Checks the consistency of the unmounted file system.
    pub fn check(&self) -> anyhow::Result<()> {
        let device = self.device.to_string_lossy();
        match self.kind {
            Kind::Ext4 => run_ok("e2fsck", &["-fn", &device]),
            Kind::Xfs => run_ok("xfs_repair", &["-n", &device]),
        }
        .map(drop)
        .with_context(|| format!("{:?} on {device}", self.kind))
    }
}

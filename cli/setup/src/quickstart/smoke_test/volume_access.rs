//! Access to the smoke test's volume: an ext4 file system on its device if this machine can mount one,
//! otherwise NBD on its socket.

use std::path::{Path, PathBuf};
use std::time::Duration;

use stor_api::name::TransportKind;
use stor_api::objects::{Attachment, Node};
use stor_api::size;
use stor_host::mountinfo;

use super::load::{Load, Target, Written};
use super::{command, image, nbd::Nbd, tree};
use crate::error::Failure;
use crate::quickstart::directory::{Layout, io_failure};

const MKFS_TIMEOUT: Duration = Duration::from_mins(1);
const MOUNT_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for an unmount, which has to write back dirty pages.
const UNMOUNT_TIMEOUT: Duration = Duration::from_mins(1);
const DATA_IO_TIMEOUT: Duration = Duration::from_secs(200);
/// Number of unmount attempts while a process still has a file open.
const MAX_UNMOUNT_ATTEMPTS: u32 = 20;
const UNMOUNT_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// Proof that this machine can create and mount a file system on a device.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CanMount(());

/// Checks whether this machine can mount a volume. `node` is the client node, which has probed its block
/// device transports.
pub(crate) fn can_mount(node: &Node) -> Option<CanMount> {
    let device = node.transports.iter().any(|t| {
        TransportKind::from_name(&t.name).is_some_and(TransportKind::is_block_device) && t.available
    });
    let programs = ["mkfs.ext4", "mount", "umount"]
        .iter()
        .all(|p| command::find(p).is_some());
    (device && programs && rustix::process::geteuid().is_root()).then_some(CanMount(()))
}

/// The way the smoke test accesses its volume.
#[derive(Clone, Debug)]
pub(crate) enum VolumeAccess {
    /// Through a mounted file system.
    Mounted {
        /// The block device.
        device: PathBuf,
        /// The mount point.
        at: PathBuf,
    },
    /// As raw blocks over NBD.
    Nbd {
        /// The NBD URI of the attachment.
        uri: String,
    },
}

/// The test data that was written to the volume.
#[derive(Debug)]
pub(crate) enum Content {
    /// Files and their hashes.
    Files(tree::Manifest),
    /// A generated image.
    Image,
}

fn mount_point(layout: &Layout) -> PathBuf {
    layout.dir().join("run/mnt")
}

impl VolumeAccess {
    /// Chooses the access method for an attachment.
    pub(crate) fn of(
        layout: &Layout,
        attachment: &Attachment,
        mounts: Option<CanMount>,
    ) -> Result<Self, Failure> {
        if mounts.is_none() {
            return Self::over_nbd(attachment);
        }
        if attachment.device.is_empty() {
            return Err(Failure::failed(format!(
                "volume {} has no device",
                attachment.volume
            )));
        }
        Ok(Self::Mounted {
            device: PathBuf::from(&attachment.device),
            at: mount_point(layout),
        })
    }

    fn over_nbd(attachment: &Attachment) -> Result<Self, Failure> {
        if attachment.nbd_uri.is_empty() {
            return Err(Failure::failed(format!(
                "volume {} has no NBD socket",
                attachment.volume
            )));
        }
        Ok(Self::Nbd {
            uri: attachment.nbd_uri.clone(),
        })
    }

    /// Returns the same access method for an attachment on another node.
    pub(crate) fn with_attachment(&self, attachment: &Attachment) -> Result<Self, Failure> {
        match self {
            Self::Mounted { at, .. } => Ok(Self::Mounted {
                device: PathBuf::from(&attachment.device),
                at: at.clone(),
            }),
            Self::Nbd { .. } => Self::over_nbd(attachment),
        }
    }

    /// Returns the transport to request. `None` selects the node's best transport, which provides a device if
    /// possible.
    pub(crate) fn transport(&self) -> Option<String> {
        match self {
            Self::Mounted { .. } => None,
            Self::Nbd { .. } => Some(TransportKind::Socket.to_string()),
        }
    }

    pub(crate) fn fill_title(&self) -> &'static str {
        match self {
            Self::Mounted { .. } => "create ext4, copy a file tree into it",
            Self::Nbd { .. } => "write an image over NBD (no root or FUSE)",
        }
    }

    /// Writes the test data to the new volume.
    pub(crate) async fn fill(&self) -> Result<(Content, String), Failure> {
        match self {
            Self::Mounted { device, at } => {
                // A discard of the whole device would mark every region dirty for a while, and lazy
                // initialization by the kernel would disturb the measurements.
                let extended = "nodiscard,lazy_itable_init=0,lazy_journal_init=0";
                command::run(
                    "mkfs.ext4",
                    &["-q", "-F", "-E", extended, text(device)?],
                    MKFS_TIMEOUT,
                )
                .await?;
                mount(device, at, "rw").await?;
                let at = at.clone();
                let manifest =
                    command::blocking(DATA_IO_TIMEOUT, "copy files", move || tree::copy(&at)).await?;
                let summary = format!(
                    "{} files, {}, hashes recorded",
                    manifest.files(),
                    size::format(manifest.bytes())
                );
                Ok((Content::Files(manifest), summary))
            }
            Self::Nbd { uri } => {
                let uri = uri.clone();
                let bytes = command::blocking(DATA_IO_TIMEOUT, "write an image", move || {
                    image::write(&mut Nbd::connect(&uri)?)
                })
                .await?;
                Ok((
                    Content::Image,
                    format!("{} of random data written and flushed", size::format(bytes)),
                ))
            }
        }
    }

    /// Starts the continuous write load.
    pub(crate) async fn load(&self) -> Result<Load, Failure> {
        let access = self.clone();
        let target = command::blocking(MOUNT_TIMEOUT, "prepare the load", move || access.target()).await?;
        Load::start(target)
    }

    fn target(&self) -> Result<Target, Failure> {
        match self {
            Self::Mounted { at, .. } => Target::file(&at.join("load")),
            Self::Nbd { uri } => Ok(Target::nbd(Nbd::connect(uri)?)),
        }
    }

    /// Reads back and verifies the test data and the blocks of the write load.
    pub(crate) async fn check(&self, content: &Content, written: &Written) -> Result<String, Failure> {
        let written = written.clone();
        match (self, content) {
            (Self::Mounted { device, at }, Content::Files(manifest)) => {
                mount(device, at, "ro").await?;
                let (at, manifest) = (at.clone(), manifest.clone());
                command::blocking(DATA_IO_TIMEOUT, "check files", move || {
                    manifest.check(&at)?;
                    let load = written.check(&mut Target::read_file(&at.join("load"))?)?;
                    let files = manifest.files();
                    Ok(format!(
                        "{files} files and {load} blocks of the write load verified"
                    ))
                })
                .await
            }
            (Self::Nbd { uri }, Content::Image) => {
                let uri = uri.clone();
                command::blocking(DATA_IO_TIMEOUT, "check the image", move || {
                    let mut nbd = Nbd::connect(&uri)?;
                    let bytes = image::check(&mut nbd)?;
                    let load = written.check(&mut Target::nbd(nbd))?;
                    Ok(format!(
                        "{} and {load} blocks of the write load verified",
                        size::format(bytes)
                    ))
                })
                .await
            }
            (Self::Mounted { .. } | Self::Nbd { .. }, _) => Err(Failure::failed(
                "the test data does not match the volume access method",
            )),
        }
    }

    /// Releases the device by unmounting it, if it is mounted.
    pub(crate) async fn release(&self, layout: &Layout) -> Result<(), Failure> {
        match self {
            Self::Mounted { .. } => unmount(layout).await,
            Self::Nbd { .. } => Ok(()),
        }
    }
}

fn text(path: &Path) -> Result<&str, Failure> {
    path.to_str()
        .ok_or_else(|| Failure::failed(format!("path {} is not valid UTF-8", path.display())))
}

async fn mount(device: &Path, at: &Path, options: &str) -> Result<(), Failure> {
    std::fs::create_dir_all(at).map_err(|e| io_failure("create directory", at, &e))?;
    command::run(
        "mount",
        &["-t", "ext4", "-o", options, text(device)?, text(at)?],
        MOUNT_TIMEOUT,
    )
    .await
}

/// Unmounts the smoke test's file system. Does nothing if it is not mounted.
pub(crate) async fn unmount(layout: &Layout) -> Result<(), Failure> {
    let at = mount_point(layout);
    let mut last = Ok(());
    for _ in 0..MAX_UNMOUNT_ATTEMPTS {
        if !is_mounted(&at) {
            return Ok(());
        }
        last = command::run("umount", &[text(&at)?], UNMOUNT_TIMEOUT).await;
        if last.is_err() {
            tokio::time::sleep(UNMOUNT_RETRY_INTERVAL).await;
        }
    }
    if !is_mounted(&at) {
        return Ok(());
    }
    // Fall back to a lazy unmount, so that the next run can use the mount point. The kernel finishes the
    // unmount when the last user exits.
    command::run("umount", &["-l", text(&at)?], UNMOUNT_TIMEOUT).await?;
    last.map_err(|failure| failure.with_context("the file system is still in use"))
}

fn is_mounted(at: &Path) -> bool {
    let table = mountinfo::read().unwrap_or_default();
    mountinfo::parse(&table).any(|mount| mount.mount_point.to_path() == at)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mount_points_are_detected() {
        assert!(is_mounted(Path::new("/proc")));
        assert!(!is_mounted(Path::new("/proc/self")));
    }
}

//! Creation of a file system on a volume that has never been used.
//!
//! ```text
//! blank according to the leader, and no user ─► mkfs ─► flush ─► mark as used in the catalogue
//! ```
//!
//! The device's contents decide nothing, because unreadable data would look like an empty device. After an
//! interruption the volume is still blank, and the next attempt starts again, on any node.

use std::fs::File;
use std::io::{self, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use stor_host::fs_tools::{MIN_XFS_BYTES, Mkfs, output_tail};
use stor_replication::ids::{Epoch, VolumeId};
use stor_satellite_control::failpoint;
use thiserror::Error;
use tokio::process::Command;
use tokio::time::Instant;

use super::Context;
use super::device::{DeviceError, Devices, failed};
use super::device_holders;
use crate::catalogue_requests::{CatalogueRequest, Reply};

/// Time limit for `mkfs` and the flush after it.
const MKFS_TIMEOUT: Duration = Duration::from_mins(10);
/// How long other users of the device are awaited: udev, or the `mkfs` of a satellite that was killed.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between checks for those users, and between a secondary's queries.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Why a volume is still blank.
#[derive(Debug, Error)]
pub(super) enum FormatError {
    #[error("this engine is no longer the volume's primary")]
    Superseded,
    #[error("the catalogue rejected the request: {0}")]
    Rejected(String),
    #[error("this satellite does not support the type {0:?}; use ext4 or xfs")]
    Unsupported(String),
    #[error(
        "XFS needs at least {} MiB, but the volume has {} MiB; expand the volume, or use ext4",
        MIN_XFS_BYTES >> 20,
        bytes >> 20
    )]
    TooSmall { bytes: u64 },
    #[error("cannot run {}: {source}; install {} on this node", mkfs.program, mkfs.package)]
    Start { mkfs: Mkfs, source: io::Error },
    #[error("{program} failed: {output}; check the volume's size and the health of its replicas")]
    Failed { program: &'static str, output: String },
    #[error(
        "timed out after {} minutes; check the health of the volume's replicas",
        MKFS_TIMEOUT.as_secs() / 60
    )]
    Timeout,
    #[error("the device is in use ({0}); stop its users")]
    Busy(String),
    #[error(transparent)]
    Device(DeviceError),
}

/// One attempt to end a volume's blank state before its device is announced.
#[derive(Debug)]
pub(super) struct Format {
    pub context: Arc<Context>,
    pub volume: VolumeId,
    pub epoch: Epoch,
    /// A secondary only waits for the primary.
    pub secondary: bool,
    /// Without a type, the volume is only marked as used, so that no later request can format it.
    pub filesystem: Option<String>,
}

impl Format {
    /// Succeeds once the volume is no longer blank. Waits without a limit while no controller responds.
    /// Cancel-safe: `mkfs` is killed.
    pub(super) async fn run(self) -> Result<(), FormatError> {
        let deadline = Instant::now() + IDLE_TIMEOUT;
        // The desired state may be outdated, so the leader is asked directly before each attempt.
        while self.is_blank(false).await? {
            if !self.secondary {
                match self.create_filesystem().await {
                    Err(FormatError::Busy(_)) if Instant::now() < deadline => {}
                    Err(error) => return Err(error),
                    Ok(()) if self.is_blank(true).await? => return Err(FormatError::Superseded),
                    Ok(()) => break,
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Asks the leader whether the volume is blank. With `used`, marks it as used first.
    async fn is_blank(&self, used: bool) -> Result<bool, FormatError> {
        let epoch = self.epoch;
        let request = CatalogueRequest::Contents { epoch, used };
        match self.context.asker.request(self.volume, request).await {
            Ok(Reply::Row(volume)) => {
                let is_primary =
                    volume.row.owner.as_ref() == Some(&self.context.node) && volume.row.view.epoch == epoch;
                if volume.blank && !self.secondary && !is_primary {
                    return Err(FormatError::Superseded);
                }
                Ok(volume.blank)
            }
            Ok(Reply::Rejected { message, .. }) => Err(FormatError::Rejected(message)),
            Err(_) => Err(FormatError::Superseded),
        }
    }

    async fn create_filesystem(&self) -> Result<(), FormatError> {
        let Some(kind) = &self.filesystem else {
            return Ok(());
        };
        let mkfs = Mkfs::of(kind).ok_or_else(|| FormatError::Unsupported(kind.clone()))?;
        let create = async {
            let (path, device, bytes) = self.on_device(open_unused).await?;
            tracing::info!(volume = %self.volume, kind, "the volume has never been used; creating its file system");
            run_mkfs(mkfs, &path, device, bytes).await?;
            self.on_device(flush).await
        };
        let created = tokio::time::timeout(MKFS_TIMEOUT, create).await;
        created.unwrap_or(Err(FormatError::Timeout))
    }

    async fn on_device<T: Send + 'static>(
        &self,
        work: fn(&dyn Devices, VolumeId) -> Result<T, DeviceError>,
    ) -> Result<T, FormatError> {
        let (devices, volume) = (Arc::clone(&self.context.devices), self.volume);
        match tokio::task::spawn_blocking(move || work(&*devices, volume)).await {
            Ok(Ok(done)) => Ok(done),
            Ok(Err(DeviceError::Busy(users))) => Err(FormatError::Busy(users)),
            Ok(Err(error)) => Err(FormatError::Device(error)),
            Err(error) => Err(FormatError::Device(DeviceError::Failed(error.to_string()))),
        }
    }
}

/// Opens the volume's device if nothing uses it. Also returns its path and its size in bytes.
fn open_unused(devices: &dyn Devices, volume: VolumeId) -> Result<(PathBuf, File, u64), DeviceError> {
    let (path, mut device) = devices.open(volume)?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    device_holders::claim(&name, &path)?.release();
    let bytes = device.seek(SeekFrom::End(0));
    let bytes = bytes.map_err(|error| failed("read the size of", &path, error))?;
    Ok((path, device, bytes))
}

fn flush(devices: &dyn Devices, volume: VolumeId) -> Result<(), DeviceError> {
    let (path, device) = devices.open(volume)?;
    device.sync_all().map_err(|error| failed("flush", &path, error))?;
    failpoint::point("filesystem-created");
    Ok(())
}

async fn run_mkfs(mkfs: Mkfs, path: &Path, device: File, bytes: u64) -> Result<(), FormatError> {
    if mkfs == Mkfs::XFS && bytes < MIN_XFS_BYTES.into() {
        return Err(FormatError::TooSmall { bytes });
    }
    let start = |source| FormatError::Start { mkfs, source };
    // The kernel does not reassign an open device. As the standard input of `mkfs`, this one stays open even
    // if the satellite is killed, so the path cannot come to mean another volume.
    let child = Command::new(mkfs.program)
        .args(mkfs.command_line(""))
        .arg(path)
        .env("LC_ALL", "C")
        .stdin(device)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(start)?;
    let output = child.wait_with_output().await.map_err(start)?;
    if output.status.success() {
        return Ok(());
    }
    Err(FormatError::Failed {
        program: mkfs.program,
        output: format!("{} ({})", output_tail(&output), output.status),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn failures_of_mkfs_name_a_remedy() {
        let missing = Mkfs {
            program: "/nonexistent/mkfs.ext4",
            ..Mkfs::EXT4
        };
        let failing = Mkfs {
            program: "sh",
            arguments: &["-c", "echo no room >&2; exit 1"],
            ..Mkfs::EXT4
        };
        for (mkfs, expected) in [
            (missing, "install e2fsprogs"),
            (failing, "no room (exit status: 1); check"),
            (Mkfs::XFS, "at least 300 MiB, but the volume has 64 MiB; expand"),
        ] {
            let (device, path) = tempfile::NamedTempFile::new().unwrap().into_parts();
            let error = run_mkfs(mkfs, &path, device, 64 << 20).await.unwrap_err();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}

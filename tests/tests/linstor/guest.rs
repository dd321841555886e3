//! A stand-in for a virtual machine. It keeps its disk open with `O_DIRECT`, and writes and verifies blocks.

use std::path::PathBuf;

use anyhow::Context as _;
use stor_api::objects::AttachmentRole;
use stor_tests::cluster::Cluster;
use stor_tests::history::History;
use stor_tests::medium::{Medium, VolumeHandle};
use stor_tests::volume::Volume;
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

/// The number of blocks that a guest uses.
pub(super) const SLOTS: usize = 128;
/// The number of writes that show that a guest is running.
const PROGRESS_WRITES: u64 = 40;

pub(super) struct Guest {
    writer: Writer,
    disk: VolumeHandle,
}

/// Opens a device, and checks that it has every write in `history`.
pub(super) fn verify(device: PathBuf, history: &History) -> anyhow::Result<VolumeHandle> {
    let context = device.display().to_string();
    let mut disk = Medium::Device(device).open().context(context.clone())?;
    history
        .clone()
        .check(|offset, into| Ok(disk.read(offset, into)?))
        .context(context)?;
    Ok(disk)
}

impl Guest {
    /// Starts on a device that must have every write in `history`.
    pub(super) fn start(device: PathBuf, history: History) -> anyhow::Result<Self> {
        let disk = verify(device.clone(), &history)?;
        let writer = Writer::resume(&Medium::Device(device), OnLoss::Fail, history)?;
        writer.wait_for(PROGRESS_WRITES)?;
        Ok(Self { writer, disk })
    }

    pub(super) fn check_running(&self) -> anyhow::Result<()> {
        self.writer.wait_for(PROGRESS_WRITES)
    }

    /// Stops writing, and returns the disk, which is still open.
    pub(super) fn pause(mut self) -> anyhow::Result<(History, VolumeHandle)> {
        let history = self.writer.stop()?;
        self.disk.flush()?;
        Ok((history, self.disk))
    }

    pub(super) fn stop(self) -> anyhow::Result<History> {
        Ok(self.pause()?.0)
    }

    /// Migrates as QEMU does: the target opens `device` while the source still writes, and the source closes its
    /// disk after the target has taken over. `both_open` runs between the first two steps.
    pub(super) fn migrate(
        self,
        device: PathBuf,
        both_open: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<Self> {
        let _target = Medium::Device(device.clone())
            .open()
            .context("opening the target's device")?;
        both_open()?;
        self.check_running()?;
        let (history, _source) = self.pause()?;
        Self::start(device, history)
    }

    /// Waits until the guest's node is the primary, and checks that the guest has not noticed.
    pub(super) fn wait_primary(&self, cluster: &Cluster, volume: &str, node: &str) -> anyhow::Result<()> {
        wait::until(wait::LONG, &format!("{node} is the primary of {volume}"), || {
            self.writer.healthy()?;
            Ok(Volume::of(cluster, volume).attachment(node)?.role == AttachmentRole::Serving)
        })?;
        self.check_running()
    }
}

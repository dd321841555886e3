//! Power-loss simulator: an in-memory FUSE file system that tracks durable data separately from cached data,
//! and loses unflushed data on a simulated power loss.
//!
//! Guarantees: after a power loss, all durable data is present, together with a subset of the other data that
//! a seed determines (see [`content`] and [`tree`]). The disk executes no requests between [`Disk::freeze`]
//! and [`Disk::power_cycle`], so several disks and the processes that use them can lose power at the same
//! instant. Blocks can be made unreadable with [`Disk::mark_unreadable`].
//!
//! Non-goals: other hardware faults of real disks.

pub mod content;
mod power;
pub mod rng;
mod serve;
pub mod tree;

use std::ffi::OsStr;
use std::fs;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use rustix::mount::UnmountFlags;

use self::power::Power;
use self::rng::LossRng;
use self::serve::Server;
use self::tree::{Lost, Tree};
use crate::wait;

pub use self::power::Flushes;

/// Time limit for killed processes to release their files.
const UNMOUNT_TIMEOUT: Duration = Duration::from_mins(1);

/// A mounted simulated disk. Dropping it unmounts it and discards its content.
#[derive(Debug)]
pub struct Disk {
    mount_point: PathBuf,
    power: Arc<Power>,
    session: Option<fuser::BackgroundSession>,
}

/// Returns the reason why this machine cannot mount a disk, or `None` if it can.
pub fn missing() -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return Some("mounting requires root".to_owned());
    }
    let device = fs::OpenOptions::new().read(true).write(true).open("/dev/fuse");
    device.err().map(|error| format!("/dev/fuse: {error}"))
}

impl Disk {
    /// Mounts an empty disk.
    pub fn mount(mount_point: &Path) -> anyhow::Result<Self> {
        let mount_point = mount_point
            .canonicalize()
            .with_context(|| format!("cannot resolve {}", mount_point.display()))?;
        let mut disk = Self {
            mount_point,
            power: Arc::new(Power::on(Tree::default(), Vec::new())),
            session: None,
        };
        disk.serve()?;
        Ok(disk)
    }

    fn serve(&mut self) -> anyhow::Result<()> {
        let mut config = fuser::Config::default();
        config.mount_options = vec![
            fuser::MountOption::FSName("stor-lossy".to_owned()),
            fuser::MountOption::DefaultPermissions,
        ];
        config.acl = fuser::SessionACL::All;
        let session = fuser::spawn_mount(Server(Arc::clone(&self.power)), &self.mount_point, &config);
        self.session = Some(session.with_context(|| format!("cannot mount {}", self.mount_point.display()))?);
        Ok(())
    }

    /// Returns the mount point.
    pub fn mount_point(&self) -> &Path {
        &self.mount_point
    }

    /// Returns the number of sync requests since the last power loss.
    pub fn flushes(&self) -> Flushes {
        self.power.flushes()
    }

    /// Makes the entire current content durable.
    pub fn sync_all(&self) -> anyhow::Result<()> {
        self.power.wait()?.tree().sync_all();
        Ok(())
    }

    /// Makes the disk acknowledge syncs without performing them, for files whose names have one of these
    /// suffixes.
    pub fn ignore_syncs_for(&self, suffixes: &[&str]) {
        self.power
            .ignore_syncs_for(suffixes.iter().map(|suffix| (*suffix).to_owned()).collect());
    }

    /// Makes the 4 KiB block at `offset` unreadable until it is written again. `file` must be under the mount
    /// point.
    pub fn mark_unreadable(&self, file: &Path, offset: u64) -> anyhow::Result<()> {
        let path = file.strip_prefix(&self.mount_point)?;
        let mut powered = self.power.wait()?;
        let tree = powered.tree();
        let node = path
            .iter()
            .try_fold(tree::ROOT, |parent, name| tree.look_up(parent, name));
        tree.file_mut(node.with_context(|| format!("cannot find {}", file.display()))?)?
            .mark_unreadable(offset);
        Ok(())
    }

    /// While enabled, every modifying request fails, as on a disk that became read-only. Reads still work.
    pub fn reject_changes(&self, enabled: bool) {
        self.power.reject_changes(enabled);
    }

    /// From now on `fallocate` fails with `EOPNOTSUPP`, as on NFS before 4.2.
    pub fn disable_fallocate(&self) {
        self.power.disable_fallocate();
    }

    /// Returns the number of modifying requests rejected so far.
    pub fn rejected(&self) -> u64 {
        self.power.rejected()
    }

    /// Starts a power loss: the disk stops executing and completing requests. The caller must now kill the
    /// processes that use the disk.
    pub fn freeze(&self) {
        self.power.freeze();
    }

    /// Returns the number of modifying requests so far.
    pub fn changes(&self) -> u64 {
        self.power.changes()
    }

    /// Freezes the disk automatically after `changes` more modifying requests. See [`Disk::freeze`].
    pub fn freeze_after(&self, changes: u64) {
        self.power.freeze_after(changes);
    }

    /// Whether the disk is frozen.
    pub fn is_frozen(&self) -> bool {
        self.power.is_frozen()
    }

    /// Resumes service after [`Disk::release`] without losing any data. This simulates a crash of the disk's
    /// users only.
    pub fn resume(&self) {
        self.power.resume();
    }

    /// Fails all blocked requests, so that killed processes can exit.
    pub fn release(&self) {
        self.power.off();
    }

    /// Completes a power loss: unmounts the disk, discards unsynced data as `rng` decides, and mounts it
    /// again. Fails if a process still uses the disk.
    pub fn power_cycle(&mut self, rng: &mut LossRng) -> anyhow::Result<Lost> {
        self.power.off();
        self.unmount()?;
        let mut tree = self.power.take();
        let lost = tree.lose_power(rng, can_tear);
        self.power = Arc::new(Power::on(tree, self.power.ignored_suffixes()));
        self.serve()?;
        Ok(lost)
    }

    fn unmount(&mut self) -> anyhow::Result<()> {
        let description = format!("{} is no longer in use", self.mount_point.display());
        wait::until(UNMOUNT_TIMEOUT, &description, || {
            if !is_mounted(&self.mount_point)? {
                return Ok(true);
            }
            // Ignore the error. The wait reports a timeout if no attempt succeeds.
            _ = rustix::mount::unmount(&self.mount_point, UnmountFlags::empty());
            Ok(false)
        })?;
        // Before this point, dropping the session would detach a file system that is still in use.
        self.session = None;
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.power.off();
        if is_mounted(&self.mount_point).unwrap_or(false) {
            // Processes that still use the disk get I/O errors.
            _ = rustix::mount::unmount(&self.mount_point, UnmountFlags::DETACH | UnmountFlags::FORCE);
        }
    }
}

/// Whether the blocks of a file can be torn. Blocks of volume data are atomic; all other files must tolerate
/// torn blocks.
fn can_tear(name: &OsStr) -> bool {
    !name.as_bytes().ends_with(b".data")
}

fn is_mounted(mount_point: &Path) -> anyhow::Result<bool> {
    let table = fs::read_to_string("/proc/self/mountinfo").context("reading the mounts")?;
    let mut points = table.lines().filter_map(|line| line.split(' ').nth(4));
    Ok(points.any(|mounted| Path::new(mounted) == mount_point))
}

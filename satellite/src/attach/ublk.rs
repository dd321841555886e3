//! Management of kernel ublk devices, for the `ublk` transport.
//!
//! The engine fetches requests directly from the kernel, without a socket. The agent issues all control
//! commands:
//!
//! ```text
//! create  before an engine starts: add a device, or put the existing one into recovery
//!         (the engine starts, opens the device's queue and serves)
//! start   the block device appears, or resumes with the requests its last engine left unanswered
//! ```
//!
//! A device without an engine queues its I/O. Ownership is identified by a number that the kernel stores for
//! the device's creator ([`mark`]), derived from the volume ID, the node and its state directory. Devices of
//! other owners are never touched.
//!
//! A marker file in the engine's directory also records that the volume has a device. This process may have
//! lost access to the driver (a container restarted without privileges). Without the marker, the device would
//! be considered removed and its engine would be stopped.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use stor_device::blockdev::Claim;
use stor_device::clock;
use stor_device::ublk::{self, Control, Device, NewDevice, State, UblkError};
use stor_host::{lock, process};
use stor_replication::ids::VolumeId;
use stor_replication::range::SECTOR;

use super::device::{Connected, DeviceError, DeviceSpec, ExistingDevice, Teardown};
use super::device_holders;
use crate::state_dir::Paths;

/// How long a killed process may take to release its device. If the process holds all of the device's
/// requests, the kernel notices its exit only at the next request timeout check.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// Polling interval while waiting for that release. The device's I/O is paused meanwhile.
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Creates, starts, resizes and removes the ublk devices of this node's volumes.
#[derive(Debug)]
pub(super) struct UblkDevices {
    paths: Paths,
    /// Devices that this process has created but not started yet. Any other device in the dead state was
    /// stopped. Starting it would give a block device that fails all I/O, because its engine was disconnected
    /// from it.
    unstarted: Mutex<BTreeSet<u32>>,
}

fn failed(error: &UblkError) -> DeviceError {
    DeviceError::Failed(error.to_string())
}

/// Returns what the administrator must do to enable ublk on this node, or `None` if it is available.
pub(super) fn remedy() -> Option<String> {
    match Control::open() {
        Ok(_) => stor_device::reactor::io_uring_available()
            .err()
            .map(|error| error.to_string()),
        Err(UblkError::NotLoaded) => Some(
            "load the kernel module ublk_drv (`modprobe ublk_drv`; to load it at boot: `echo ublk_drv \
             >/etc/modules-load.d/stor-ublk.conf`); for a container, load it on the host and start the \
             container with --privileged -v /dev:/dev; the module needs Linux 6.5 or later built with \
             CONFIG_BLK_DEV_UBLK"
                .to_owned(),
        ),
        Err(UblkError::TooOld(_)) => Some("upgrade the kernel to Linux 6.5 or later".to_owned()),
        Err(UblkError::Ring(error)) => Some(format!(
            "cannot set up io_uring ({error}): allow it with sysctl kernel.io_uring_disabled=0 and in the \
             container's seccomp profile"
        )),
        Err(error) => Some(error.to_string()),
    }
}

/// Returns the ownership mark of a volume's devices: a 64-bit hash, so a collision with another owner's mark
/// is negligibly unlikely.
pub(super) fn mark(paths: &Paths, volume: VolumeId) -> u64 {
    let text = format!("stor ublk:{}", paths.device_label(volume));
    let hash = blake3::hash(text.as_bytes());
    let first = hash.as_bytes().first_chunk().copied().unwrap_or_default();
    // Never zero, which is the value on devices whose creator sets no mark.
    u64::from_le_bytes(first) | 1
}

impl UblkDevices {
    pub(super) fn new(paths: Paths) -> Self {
        Self {
            paths,
            unstarted: Mutex::default(),
        }
    }

    fn marker_path(&self, volume: VolumeId) -> PathBuf {
        self.paths.engine(volume).join("ublk")
    }

    /// Records that the volume has a device. The marker holds the boot ID, because devices do not survive a
    /// reboot.
    fn write_marker(&self, volume: VolumeId) -> Result<(), DeviceError> {
        let path = self.marker_path(volume);
        self.paths
            .create_engine_dirs(volume)
            .map_err(|error| DeviceError::Failed(error.to_string()))?;
        clock::boot_id()
            .and_then(|boot| fs::write(&path, boot))
            .map_err(|error| DeviceError::Failed(format!("cannot write {}: {error}", path.display())))
    }

    fn has_marker(&self, volume: VolumeId) -> bool {
        match fs::read_to_string(self.marker_path(volume)) {
            Ok(boot) => clock::boot_id().map_or(true, |now| now == boot),
            Err(error) => error.kind() != io::ErrorKind::NotFound,
        }
    }

    /// Records that the volume has no device.
    fn remove_marker(&self, volume: VolumeId) {
        let path = self.marker_path(volume);
        if let Err(error) = fs::remove_file(&path)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove the ublk device marker");
        }
    }

    fn unstarted(&self) -> MutexGuard<'_, BTreeSet<u32>> {
        lock(&self.unstarted)
    }

    /// Returns the volume's devices: one or none. A kernel without the driver has none.
    fn devices(&self, volume: VolumeId) -> Result<Vec<Device>, DeviceError> {
        // Common case: no ublk devices exist, so the driver need not be queried.
        if ublk::indexes().is_ok_and(|numbers| numbers.is_empty()) {
            return Ok(Vec::new());
        }
        let usable = if_usable(Control::open, self.has_marker(volume));
        let marked = match usable.map_err(|error| failed(&error))? {
            Some(mut control) => control.devices_with_tag(mark(&self.paths, volume)),
            None => Ok(Vec::new()),
        };
        marked.map_err(|error| failed(&error))
    }

    pub(super) fn find(&self, volume: VolumeId) -> Result<Option<ExistingDevice>, DeviceError> {
        let Some(device) = self.devices(volume)?.into_iter().next() else {
            self.remove_marker(volume);
            return Ok(None);
        };
        if !self.has_marker(volume)
            && let Err(error) = self.write_marker(volume)
        {
            tracing::warn!(%volume, %error, "cannot write the ublk device marker; if the driver becomes inaccessible, the device will \
                 be considered removed");
        }
        let read_only = Control::open()
            .and_then(|mut control| control.is_read_only(device.index))
            .map_err(|error| failed(&error))?;
        let index = device.index;
        Ok(Some(ExistingDevice::Ublk { index, read_only }))
    }

    /// Describes the owner of device `index`. Returns `None` if the device belongs to this volume or does not
    /// exist.
    pub(super) fn owner(&self, volume: VolumeId, index: u32) -> Result<Option<String>, DeviceError> {
        if ublk::size(index).is_none() || self.devices(volume)?.iter().any(|device| device.index == index) {
            return Ok(None);
        }
        Ok(Some("in use by another owner".to_owned()))
    }

    /// Ensures that a device exists and is waiting for an engine. Returns its index and whether it is new.
    pub(super) fn create(
        &self,
        volume: VolumeId,
        spec: &DeviceSpec,
        unlink: &dyn Fn(&Path) -> Result<(), DeviceError>,
    ) -> Result<(u32, bool), DeviceError> {
        let mut control = Control::open().map_err(|error| failed(&error))?;
        if let Some(device) = self.devices(volume)?.first() {
            let recovered = match device.state {
                State::Dead => Err(None),
                State::Live | State::Waiting => recover(&mut control, device.index).map_err(Some),
            };
            match recovered {
                Ok(()) => return Ok((device.index, false)),
                // Transient: the old process still holds the device, or the kernel returned no result.
                Err(Some(error))
                    if error.rejection_errno().is_none()
                        || is_busy(&error) && Path::new(&format!("/proc/{}", device.pid)).exists() =>
                {
                    return Err(failed(&error));
                }
                Err(error) => {
                    if let Some(error) = error {
                        tracing::warn!(%volume, index = device.index, %error, "cannot recover the ublk device; re-creating it");
                    }
                    self.take_down(volume, &mut Teardown::Forced, unlink)?;
                }
            }
        }
        let new = NewDevice {
            owner_tag: mark(&self.paths, volume),
            size: spec.size,
            logical_block_size: spec.sector_size,
            physical_block_size: u32::try_from(SECTOR).unwrap_or(u32::MAX),
            read_only: spec.read_only,
        };
        self.write_marker(volume)?;
        let device = control.add(&new).map_err(|error| failed(&error))?;
        self.unstarted().insert(device.index);
        Ok((device.index, true))
    }

    /// Starts sending requests to the engine, which has already opened the queue.
    pub(super) fn start(
        &self,
        volume: VolumeId,
        spec: &DeviceSpec,
        unlink: &dyn Fn(&Path) -> Result<(), DeviceError>,
    ) -> Result<Connected, DeviceError> {
        let found = self.devices(volume)?;
        let [device] = found.as_slice() else {
            return Err(DeviceError::Failed(format!(
                "expected one ublk device for the volume, found {found:?}"
            )));
        };
        let mut control = Control::open().map_err(|error| failed(&error))?;
        let index = device.index;
        match device.state {
            State::Live if device.pid == spec.engine => {}
            State::Live => {
                return Err(DeviceError::Failed(format!(
                    "ublk device {index} is served by process {}, but the engine is process {}",
                    device.pid, spec.engine
                )));
            }
            State::Waiting => {
                ensure_queue_is_open(spec.engine, index)?;
                control
                    .end_recovery(index, spec.engine)
                    .map_err(|error| failed(&error))?;
            }
            State::Dead if self.unstarted().remove(&index) => {
                ensure_queue_is_open(spec.engine, index)?;
                control
                    .start(index, spec.engine)
                    .map_err(|error| failed(&error))?;
            }
            State::Dead => {
                self.take_down(volume, &mut Teardown::Forced, unlink)?;
                return Err(DeviceError::Failed(format!(
                    "ublk device {index} was stopped or never started and must be re-created"
                )));
            }
        }
        // Publish the device only after verifying that it belongs to this volume and this engine.
        let now = control.device(index).map_err(|error| failed(&error))?;
        let verified = now.is_some_and(|now| {
            now.owner_tag == device.owner_tag && now.state == State::Live && now.pid == spec.engine
        });
        let (true, Some(size)) = (verified, ublk::size(index)) else {
            return Err(DeviceError::Failed(format!(
                "ublk device {index} is not in the expected state after it was started"
            )));
        };
        if device.state == State::Dead {
            // Setting the timeout waits for all in-flight requests. If the engine crashes now, they wait for
            // the next engine, whose start must not wait for this call. So it runs on its own thread.
            let builder = thread::Builder::new().name("ublk-timeout".to_owned());
            let started = builder.spawn(move || {
                if let Err(error) = ublk::shorten_io_timeout(index) {
                    tracing::warn!(index, %error, "cannot set the ublk request timeout; if the engine crashes under full load, I/O \
                         may stall for 30 s");
                }
            });
            if let Err(error) = started {
                tracing::warn!(%volume, %error, "cannot start the thread that sets the ublk request timeout; if the engine crashes \
                     under full load, I/O may stall for 30 s");
            }
        }
        ublk::ensure_block_node(index).map_err(|error| failed(&error))?;
        Ok(Connected {
            path: device.path(),
            index,
            size,
        })
    }

    /// Whether this kernel is unable to resize ublk devices.
    pub(super) fn is_size_fixed() -> Result<bool, DeviceError> {
        let control = Control::open().map_err(|error| failed(&error))?;
        Ok(!control.can_resize())
    }

    /// Resizes the volume's device, if it has one.
    pub(super) fn resize(&self, volume: VolumeId, size: u64) -> Result<(), DeviceError> {
        for device in self.devices(volume)? {
            let mut control = Control::open().map_err(|error| failed(&error))?;
            if !control.can_resize() {
                return Err(DeviceError::NotResizable(
                    "the device keeps its size until the volume is reattached: resizing a ublk device \
                     needs Linux 6.16 or later"
                        .to_owned(),
                ));
            }
            control
                .set_size(device.index, size)
                .map_err(|error| failed(&error))?;
        }
        Ok(())
    }

    /// See [`super::device::Devices::claim`].
    pub(super) fn claim(&self, volume: VolumeId) -> Result<Option<Claim>, DeviceError> {
        let Some(device) = self.devices(volume)?.into_iter().next() else {
            return Ok(None);
        };
        let path = device.path();
        match device.state {
            // A stopped device has no block device.
            State::Dead => Ok(None),
            State::Waiting => Err(pending_writes_error(&path)),
            State::Live => {
                ublk::ensure_block_node(device.index).map_err(|error| failed(&error))?;
                device_holders::claim(&format!("ublkb{}", device.index), &path).map(Some)
            }
        }
    }

    /// Removes the volume's devices. `unlink` removes the links to a device node. It runs before the device
    /// is deleted: if the agent were killed between the two steps in the other order, the next agent could
    /// not find the links.
    pub(super) fn take_down(
        &self,
        volume: VolumeId,
        mode: &mut Teardown,
        unlink: &dyn Fn(&Path) -> Result<(), DeviceError>,
    ) -> Result<(), DeviceError> {
        let devices = self.devices(volume)?;
        for device in &devices {
            let path = device.path();
            let claim = match device.state {
                State::Live => device_holders::take_claim(mode, &format!("ublkb{}", device.index), &path)?,
                State::Waiting if matches!(mode, Teardown::Graceful(_)) => {
                    return Err(pending_writes_error(&path));
                }
                State::Waiting | State::Dead => None,
            };
            unlink(&path)?;
            let mut control = Control::open().map_err(|error| failed(&error))?;
            control.stop(device.index).map_err(|error| failed(&error))?;
            if let Some(claim) = claim {
                claim.release();
            }
            control.delete(device.index).map_err(|error| failed(&error))?;
            self.unstarted().remove(&device.index);
        }
        self.remove_marker(volume);
        if !devices.is_empty() {
            // The removed device was the engine's client, so the next engine inherits no client.
            stor_satellite_control::inherited_client::forget(&self.paths.control_socket(volume));
        }
        Ok(())
    }
}

/// Opens the driver's control device. Returns `None` if the driver is unusable and no marker exists, because
/// then no device belongs to this volume. Other programs' ublk devices must not prevent this node from
/// attaching with another transport.
fn if_usable<C>(
    open: impl FnOnce() -> Result<C, UblkError>,
    has_marker: bool,
) -> Result<Option<C>, UblkError> {
    match open() {
        Ok(control) => Ok(Some(control)),
        Err(error) if error.is_unsupported() && !has_marker => {
            tracing::debug!(%error, "ublk devices exist, but the driver is unusable, so none belongs to this satellite");
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

fn pending_writes_error(path: &Path) -> DeviceError {
    DeviceError::Failed(format!(
        "pending writes to {} are waiting for an engine",
        path.display()
    ))
}

/// Fails unless the engine still has the device's queue open. The kernel does not check that. Without a
/// server, it crashes at the first request of a new device, and a resumed device can never be recovered.
///
/// An exiting process loses its descriptors before the kernel cancels its fetches, but may count as running
/// for longer.
fn ensure_queue_is_open(engine: i32, index: u32) -> Result<(), DeviceError> {
    // The directory differs if the engine has outlived its container.
    let name = format!("ublkc{index}");
    let may_be_queue = |link| match fs::read_link(link) {
        Ok(file) => file.ends_with(&name),
        Err(error) => error.kind() == io::ErrorKind::PermissionDenied,
    };
    if process::descriptors(engine).any(may_be_queue) {
        return Ok(());
    }
    Err(DeviceError::Failed(format!(
        "the engine exited before ublk device {index} was connected to it"
    )))
}

fn is_busy(error: &UblkError) -> bool {
    error.rejection_errno() == Some(Errno::BUSY.raw_os_error())
}

/// Puts a device into recovery for a new process, once the previous process has released it.
fn recover(control: &mut Control, index: u32) -> Result<(), UblkError> {
    let until = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match control.start_recovery(index) {
            Err(error) if is_busy(&error) && Instant::now() < until => thread::sleep(RELEASE_POLL_INTERVAL),
            // Already in recovery: an agent or an engine crashed before any request was fetched.
            Err(error) if error.rejection_errno() == Some(Errno::INVAL.raw_os_error()) => {
                return match control.device(index)? {
                    Some(device) if device.state == State::Waiting => Ok(()),
                    _ => Err(error),
                };
            }
            other => return other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_dir::StateDir;

    #[test]
    fn unusable_driver_means_no_devices_unless_a_marker_exists() {
        let system = |errno: Errno| io::Error::from_raw_os_error(errno.raw_os_error());
        let open = |errno| UblkError::System {
            action: "open",
            path: "/dev/ublk-control".into(),
            source: system(errno),
        };
        for error in [
            UblkError::NotLoaded,
            UblkError::TooOld(0),
            UblkError::Ring(system(Errno::PERM)),
            UblkError::Ring(system(Errno::NOSYS)),
            open(Errno::ACCESS),
            open(Errno::PERM),
        ] {
            let message = error.to_string();
            assert!(
                matches!(if_usable(|| Err::<(), _>(error), false), Ok(None)),
                "{message}"
            );
        }
        let forbidden = || Err::<(), _>(open(Errno::PERM));
        assert!(
            if_usable(forbidden, true).is_err(),
            "a marker shows that the volume has a device"
        );
        // These errors are transient, so the lookup fails and is retried later.
        for error in [
            UblkError::Ring(system(Errno::NOMEM)),
            open(Errno::MFILE),
            UblkError::TimedOut { action: "tell" },
        ] {
            assert!(if_usable(|| Err::<(), _>(error), false).is_err());
        }
        std::assert_matches!(if_usable(|| Ok(()), false), Ok(Some(())));
    }

    #[test]
    fn device_marker_lasts_until_removal_or_reboot() {
        let directory = tempfile::tempdir().unwrap();
        let state = StateDir::open(&directory.path().join("state"), "k1").unwrap();
        let devices = UblkDevices::new(state.paths().clone());
        let [one, other] = [1_u128, 2].map(|id| VolumeId(uuid::Uuid::from_u128(id)));
        assert!(!devices.has_marker(one));
        devices.write_marker(one).unwrap();
        assert!(devices.has_marker(one) && !devices.has_marker(other));
        fs::write(devices.marker_path(one), "another boot").unwrap();
        assert!(!devices.has_marker(one));
        devices.write_marker(one).unwrap();
        devices.remove_marker(one);
        assert!(!devices.has_marker(one));
    }

    #[test]
    fn mark_is_unique_per_volume_and_state_directory() {
        let directory = tempfile::tempdir().unwrap();
        let open = |name| StateDir::open(&directory.path().join(name), "k1").unwrap();
        let (one, two) = (open("one"), open("two"));
        let volumes = [1_u128, 2].map(|id| VolumeId(uuid::Uuid::from_u128(id)));
        let mut marks: Vec<_> = [one.paths(), two.paths()]
            .into_iter()
            .flat_map(|paths| volumes.map(|volume| mark(paths, volume)))
            .collect();
        assert_eq!(
            marks[0],
            mark(one.paths(), volumes[0]),
            "the mark is not deterministic"
        );
        assert!(!marks.contains(&0));
        marks.sort_unstable();
        marks.dedup();
        assert_eq!(marks.len(), 4);
    }
}

//! The implementation of [`Devices`] for the running kernel.
//!
//! ```text
//! STATE/fuse/<volume>/<node>/          FUSE mount; the engine and the agent share its connection
//! STATE/fuse/<volume>/<node>/volume    the volume as a file
//! /dev/loopN                           backed by that file, direct I/O, the volume's sector size
//! /dev/nbdN                            nbd transport, see [`super::nbd`]
//! /dev/ublkbN                          ublk transport, see [`super::ublk`]
//! DEVICE_DIR/<name>                    symbolic link to one of these devices
//! DEVICE_DIR/../drbd/by-res/<name>/0   optional second link, see [`super::drbd_link`]
//! ```
//!
//! A link is replaced or removed only if it certainly belongs to the volume: it points to a device that is
//! backed by the volume's file or engine, or to a device with no backing at all.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::Duration;

use stor_device::blockdev::Claim;
use stor_device::fusemount::{self, MountOptions, Unmount, UnmountError};
use stor_device::loopdev::{self, AttachOptions, DetachError, Detached, LoopDevice};
use stor_device::ublk::block_path;
use stor_name::TransportKind;
use stor_replication::ids::VolumeId;
use uuid::Uuid;

use tokio::sync::broadcast;

use super::device::{
    Connected, DeviceError, DeviceSpec, Devices, DrbdLink, ExistingDevice, Owner, Teardown, failed,
};
use super::device_holders::{ensure_not_open, users};
use super::drbd_link::DrbdLinks;
use super::loop_record;
use super::nbd::NbdDevices;
use super::ublk::UblkDevices;
use crate::state_dir::Paths;

/// The name of the volume's file in the FUSE mount.
const FILE: &str = "volume";

/// Manages the FUSE mounts, block devices and symbolic links of this node's volumes.
#[derive(Debug)]
pub struct KernelDevices {
    paths: Paths,
    directory: PathBuf,
    nbd: NbdDevices,
    ublk: UblkDevices,
    drbd: DrbdLinks,
}

impl KernelDevices {
    /// `directory` is where the symbolic links to the devices are created.
    pub fn new(paths: Paths, directory: PathBuf) -> Self {
        Self {
            nbd: NbdDevices::new(paths.clone()),
            ublk: UblkDevices::new(paths.clone()),
            drbd: DrbdLinks::new(paths.clone(), &directory),
            paths,
            directory,
        }
    }

    /// Returns the volume's device according to the kernel, and whether it keeps its size when the volume is
    /// expanded. Returns `None` if the volume has no device.
    pub fn device(&self, volume: VolumeId) -> Result<Option<(PathBuf, bool)>, DeviceError> {
        if let Some(device) = self.nbd.find(volume)?.first() {
            return Ok(Some((device.path(), false)));
        }
        if let Some(ExistingDevice::Ublk { index, .. }) = self.ublk.find(volume)? {
            return Ok(Some((block_path(index), UblkDevices::is_size_fixed()?)));
        }
        let found = self.loops(volume)?.into_iter().next();
        Ok(found.map(|device| (device.path, false)))
    }

    fn require_device(&self, volume: VolumeId) -> Result<PathBuf, DeviceError> {
        let missing = || DeviceError::Failed("the volume's device has disappeared".to_owned());
        self.device(volume)?.map(|(path, _)| path).ok_or_else(missing)
    }

    /// Returns the path of the volume's file in the FUSE mount.
    fn file(&self, volume: VolumeId) -> PathBuf {
        self.paths.mount_point(volume).join(FILE)
    }

    fn loops(&self, volume: VolumeId) -> Result<Vec<LoopDevice>, DeviceError> {
        Ok(self.loops_and_file(volume)?.0)
    }

    /// Returns the volume's loop devices, and the path that the kernel reports for their backing file.
    fn loops_and_file(&self, volume: VolumeId) -> Result<(Vec<LoopDevice>, PathBuf), DeviceError> {
        let find = |file: &Path| {
            loopdev::find(file).map_err(|error| failed("find the loop devices of", file, error))
        };
        let mut file = self.file(volume);
        let mut devices = find(&file)?;
        if devices.is_empty() {
            file = Path::new("/").join(FILE);
            devices = find(&file)?;
            devices.retain(|device| loop_record::matches(&self.paths, volume, device.number));
        }
        Ok((devices, file))
    }

    fn link_path(&self, name: &str) -> Result<PathBuf, DeviceError> {
        // The controller validates names, but check again so that the path can never escape the directory.
        if name.is_empty() || name.starts_with('.') || name.contains(['/', '\0']) {
            return Err(DeviceError::Failed(format!("invalid device name {name:?}")));
        }
        Ok(self.directory.join(name))
    }

    fn create_loop(
        &self,
        volume: VolumeId,
        sector_size: u32,
        read_only: bool,
    ) -> Result<LoopDevice, DeviceError> {
        let file = self.file(volume);
        let opened = OpenOptions::new()
            .read(true)
            .write(!read_only)
            .open(&file)
            .map_err(|error| failed("open", &file, error))?;
        let options = AttachOptions {
            block_size: sector_size,
            read_only,
        };
        loopdev::attach(&opened, &file, options).map_err(|error| DeviceError::Failed(error.to_string()))
    }

    fn link(&self, volume: VolumeId, name: &str, device: &Path) -> Result<PathBuf, DeviceError> {
        let link = self.link_path(name)?;
        DirBuilder::new()
            .recursive(true)
            .mode(0o755)
            .create(&self.directory)
            .map_err(|error| failed("create", &self.directory, error))?;
        match self.owner(volume, &link)? {
            Owner::Absent | Owner::Us => {}
            Owner::Other(description) => {
                return Err(DeviceError::Failed(format!(
                    "{} already exists ({description}) and does not belong to this volume; move it, or start this \
                     satellite with a different --device-dir",
                    link.display()
                )));
            }
        }
        let temporary = self.directory.join(format!(".{volume}"));
        match fs::remove_file(&temporary) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(failed("remove", &temporary, error));
            }
            _ => {}
        }
        symlink(device, &temporary)
            .and_then(|()| fs::rename(&temporary, &link))
            .map_err(|error| failed("create", &link, error))?;
        Ok(link)
    }

    fn unlink(&self, volume: VolumeId, name: &str) -> Result<(), DeviceError> {
        // An engine that never received a volume name has no link.
        let Ok(link) = self.link_path(name) else {
            return Ok(());
        };
        match self.owner(volume, &link)? {
            Owner::Us => fs::remove_file(&link).map_err(|error| failed("remove", &link, error)),
            Owner::Absent | Owner::Other(_) => Ok(()),
        }
    }

    /// Removes all links to the given removed devices. Links are matched by target, because the volume's name
    /// may be unknown.
    fn unlink_all(&self, devices: &[PathBuf]) -> Result<(), DeviceError> {
        self.drbd.remove_by_target(devices)?;
        let entries = match fs::read_dir(&self.directory) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) => return Err(failed("list", &self.directory, error)),
        };
        for entry in entries {
            let link = entry
                .map_err(|error| failed("list", &self.directory, error))?
                .path();
            let points_here = fs::read_link(&link).is_ok_and(|target| devices.contains(&target));
            if points_here {
                fs::remove_file(&link).map_err(|error| failed("remove", &link, error))?;
            }
        }
        Ok(())
    }

    pub(super) fn owner(&self, volume: VolumeId, link: &Path) -> Result<Owner, DeviceError> {
        let target = match fs::read_link(link) {
            Ok(target) => target,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Owner::Absent),
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                return Ok(Owner::Other("not a symbolic link".to_owned()));
            }
            Err(error) => return Err(failed("inspect", link, error)),
        };
        let number_after = |prefix| target.to_str()?.strip_prefix(prefix)?.parse::<u32>().ok();
        let driver_owner = match (number_after("/dev/nbd"), number_after("/dev/ublkb")) {
            (Some(index), _) => Some(self.nbd.owner(volume, index)?),
            (_, Some(index)) => Some(self.ublk.owner(volume, index)?),
            _ => None,
        };
        if let Some(owner) = driver_owner {
            return Ok(match owner {
                Some(other) => Owner::Other(format!("a link to {}, which is {other}", target.display())),
                None => Owner::Us,
            });
        }
        let number = number_after("/dev/loop");
        let Some(number) = number else {
            return Ok(Owner::Other(format!("a link to {}", target.display())));
        };
        let ours = self.loops(volume)?.iter().any(|device| device.number == number);
        let file = fs::read_to_string(format!("/sys/block/loop{number}/loop/backing_file"));
        Ok(match file {
            // A loop device without a backing file is left over from a crash, so the link can be reused
            // regardless of its former owner.
            Err(error) if is_absent(&error) => Owner::Us,
            Err(error) => return Err(failed("inspect", link, error)),
            Ok(_) if ours => Owner::Us,
            Ok(file) => Owner::Other(format!(
                "a link to {}, which is backed by {}",
                target.display(),
                file.trim_end()
            )),
        })
    }
}

fn is_mounted(at: &Path) -> Result<bool, DeviceError> {
    fusemount::is_mounted(at).map_err(|error| failed("check for a mount at", at, error))
}

/// Whether the error means that a sysfs attribute does not exist or was just removed.
fn is_absent(error: &io::Error) -> bool {
    use rustix::io::Errno;
    matches!(
        Errno::from_io_error(error),
        Some(Errno::NOENT | Errno::NODEV | Errno::NXIO)
    )
}

impl Devices for KernelDevices {
    fn find(&self, volume: VolumeId) -> Result<ExistingDevice, DeviceError> {
        if let Some(device) = self.nbd.find(volume)?.first() {
            return Ok(ExistingDevice::Nbd {
                index: device.index,
                read_only: device.read_only,
            });
        }
        if let Some(found) = self.ublk.find(volume)? {
            return Ok(found);
        }
        // A loop device can outlive its mount.
        match self.loops(volume)?.into_iter().next() {
            Some(device) => {
                let flag = PathBuf::from(format!("/sys/block/loop{}/ro", device.number));
                let flag = fs::read_to_string(&flag).map_err(|error| failed("read", &flag, error))?;
                Ok(ExistingDevice::Loop {
                    read_only: flag.trim() != "0",
                })
            }
            None if is_mounted(&self.paths.mount_point(volume))? => Ok(ExistingDevice::Mount),
            None => Ok(ExistingDevice::Nothing),
        }
    }

    fn mount(&self, volume: VolumeId) -> Result<OwnedFd, DeviceError> {
        let at = self.paths.mount_point(volume);
        for path in [&self.paths.mount_parent(volume), &at] {
            match DirBuilder::new().mode(0o700).create(path) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
                    return Err(failed("create", path, error));
                }
                _ => {}
            }
        }
        let control = self.paths.control_socket(volume);
        stor_satellite_control::fuse_session::forget(&control)
            .map_err(|error| failed("clear", &control, error))?;
        fusemount::mount(&at, MountOptions::default()).map_err(|error| DeviceError::Failed(error.to_string()))
    }

    fn attach(
        &self,
        volume: VolumeId,
        name: &str,
        sector_size: u32,
        read_only: bool,
    ) -> Result<PathBuf, DeviceError> {
        // Validate the name before creating anything. A device without a link could not be found by its
        // users.
        self.link_path(name)?;
        let existing = self.loops(volume)?.into_iter().next();
        let device = existing.map_or_else(|| self.create_loop(volume, sector_size, read_only), Ok)?;
        loop_record::store(&self.paths, volume, device.number);
        if !device.direct_io {
            tracing::warn!(%volume, device = %device.path.display(), "the loop device does not use direct I/O and will use more memory");
        }
        self.link(volume, name, &device.path)
    }

    fn prepare_ublk(&self, volume: VolumeId, spec: &DeviceSpec) -> Result<(u32, bool), DeviceError> {
        // Validate the name first, as in `attach`.
        self.link_path(&spec.name)?;
        let unlink = |path: &Path| self.unlink_all(&[path.to_owned()]);
        self.ublk.create(volume, spec, &unlink)
    }

    fn connect(&self, volume: VolumeId, spec: &DeviceSpec) -> Result<Connected, DeviceError> {
        // Validate the name first, as in `attach`.
        self.link_path(&spec.name)?;
        let unlink = |path: &Path| self.unlink_all(&[path.to_owned()]);
        let device = if spec.transport == TransportKind::Ublk {
            self.ublk.start(volume, spec, &unlink)?
        } else {
            self.nbd.connect(volume, spec, &unlink)?
        };
        let path = self.link(volume, &spec.name, &device.path)?;
        Ok(Connected { path, ..device })
    }

    fn dead_links(&self) -> Option<broadcast::Receiver<u32>> {
        self.nbd.dead_links()
    }

    fn resize(&self, volume: VolumeId, size: u64, request_timeout: Duration) -> Result<(), DeviceError> {
        self.nbd.resize(volume, size, request_timeout)?;
        self.ublk.resize(volume, size)?;
        if !is_mounted(&self.paths.mount_point(volume))? {
            return Ok(());
        }
        for device in self.loops(volume)? {
            loopdev::refresh_size(device.number, &self.file(volume), size)
                .map_err(|error| failed("resize", &device.path, error))?;
        }
        Ok(())
    }

    fn claim(&self, volume: VolumeId) -> Result<Option<Claim>, DeviceError> {
        match self.nbd.claim(volume)? {
            Some(claim) => Ok(Some(claim)),
            None => self.ublk.claim(volume),
        }
    }

    fn open(&self, volume: VolumeId) -> Result<(PathBuf, File), DeviceError> {
        let path = self.require_device(volume)?;
        let file = File::open(&path).map_err(|error| failed("open", &path, error))?;
        // The device may have been reassigned before it was opened.
        if self.require_device(volume)? != path {
            return Err(failed("open", &path, "the volume's device has changed"));
        }
        Ok((path, file))
    }

    fn set_drbd_link(&self, volume: VolumeId, name: Option<&str>) -> Result<Option<DrbdLink>, DeviceError> {
        let Some(name) = name else {
            return self.drbd.remove(volume).map(|()| None);
        };
        let (device, owner) = (self.require_device(volume)?, |link: &Path| {
            self.owner(volume, link)
        });
        self.drbd.create(volume, name, &device, owner).map(Some)
    }

    fn take_down(&self, volume: VolumeId, name: &str, mut how: Teardown) -> Result<(), DeviceError> {
        let unlink = |path: &Path| self.unlink_all(&[path.to_owned()]);
        // A volume has at most one nbd or ublk device, and the claim belongs to that device.
        self.nbd.take_down(volume, &mut how, &unlink)?;
        self.ublk.take_down(volume, &mut how, &unlink)?;
        let force = matches!(how, Teardown::Forced);
        let (devices, file) = self.loops_and_file(volume)?;
        if force {
            self.drbd.remove(volume)?;
        }
        for device in &devices {
            let name = format!("loop{}", device.number);
            // An open loop device would vanish at its last close, even if the detach is withdrawn by then.
            if !force {
                ensure_not_open(&name, &device.path)?;
            }
            match loopdev::detach(device.number, &file) {
                Ok(Detached::Now) => {}
                // Processes that still have the device open only get I/O errors from now on.
                Ok(Detached::WhenClosed) if force => {}
                // The check above misses a user that has just arrived or is in another PID namespace.
                Ok(Detached::WhenClosed) => {
                    loopdev::cancel_detach(device.number, &file)
                        .map_err(|error| failed("cancel the detach of", &device.path, error))?;
                    return Err(DeviceError::Busy(users(&name, &device.path)));
                }
                Err(DetachError::Busy { .. }) => return Err(DeviceError::Busy(users(&name, &device.path))),
                Err(error) => return Err(DeviceError::Failed(error.to_string())),
            }
        }
        self.drbd.remove(volume)?;
        self.unlink(volume, name)?;
        let detached: Vec<_> = devices.into_iter().map(|device| device.path).collect();
        self.unlink_all(&detached)?;
        let at = self.paths.mount_point(volume);
        if is_mounted(&at)? {
            let how = if force { Unmount::Abort } else { Unmount::Now };
            match fusemount::unmount(&at, how) {
                Ok(()) | Err(UnmountError::NotMounted { .. }) => {}
                Err(UnmountError::Busy { .. }) => {
                    return Err(DeviceError::Busy(format!("files in {} are open", at.display())));
                }
                Err(error) => return Err(DeviceError::Failed(error.to_string())),
            }
        }
        let removed = self.paths.remove_mount_point(volume);
        removed.map_err(|error| DeviceError::Failed(error.to_string()))
    }

    fn leftovers(&self) -> Result<Vec<VolumeId>, DeviceError> {
        let directory = self.paths.fuse();
        // Read only the entry names. Accessing a dead mount fails, and accessing a live mount waits for its
        // engine.
        let entries = fs::read_dir(&directory).map_err(|error| failed("list", &directory, error))?;
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        Ok(names
            .filter_map(|name| Uuid::parse_str(name.trim_end_matches(".loop")).ok())
            .map(VolumeId)
            .chain(self.nbd.leftovers()?)
            .collect())
    }
}

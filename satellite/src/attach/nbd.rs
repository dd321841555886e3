//! Block devices of the kernel's nbd driver, for the `nbd` transport.
//!
//! The kernel is a client of the engine's NBD socket. This module opens the connection, performs the handshake
//! and passes it to the kernel over netlink. A device waits for its engine: if the connection is lost, writes stay
//! queued in the kernel until [`NbdDevices::connect`] provides a new one.
//!
//! A device has one connection and no request timeout. Only then does the kernel wait for a slow engine, and still
//! resend the requests of one that has crashed. With several connections it resends every late request, and the
//! copies queue behind the originals until none ever ends.
//!
//! The owner of a device is stored in the kernel (`/sys/block/nbdN/backend`) as
//! `stor:VOLUME:NODE:STATE-DIRECTORY`. Only devices of this node are ever modified.

use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, socket_with};
use stor_device::blockdev::Claim;
use stor_device::nbddev::{self, Control, DeadLinks, Device, NbdError, NewDevice, Timeouts};
use stor_replication::ids::VolumeId;
use stor_satellite_control::failpoint;
use stor_transport::nbd::client::Client;
use tokio::sync::broadcast;
use uuid::Uuid;

use super::device::{ALL_NBD, Connected, DeviceError, DeviceSpec, Teardown};
use super::device_holders::{self, users};
use crate::state_dir::Paths;

/// The connections that are offered to an existing device. One that an earlier release created has this many, and
/// keeps them until it is detached. The kernel ignores those that it does not need.
const MAX_CONNECTIONS: usize = 4;

/// The timeouts of a device in normal operation. [`tune`] must follow them.
const TIMEOUTS: Timeouts = Timeouts {
    request: Some(Duration::ZERO),
    // Effectively unlimited: requests wait until an administrator intervenes. The kernel requires a finite
    // value.
    reconnect: Duration::from_hours(30 * 24),
};

/// A request to a crashed engine is resent at most this long after the device has its new connection.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The timeouts of a device during a resize, when it cannot be given new connections ([`Control::set_size`]).
/// `request_timeout` is how long the engine waits for a slow replica.
fn resize_timeouts(request_timeout: Duration) -> Timeouts {
    Timeouts {
        // A timeout would fail the request, so the engine gets time to remove the replica. Without one, the requests
        // of an engine that crashes would never end.
        request: Some(request_timeout + Duration::from_secs(20)),
        // If the engine crashes during the resize, this device's requests fail. With a long timeout, all nbd
        // devices would hang until the next boot.
        reconnect: Duration::from_secs(30),
    }
}

/// The NBD transmission flag for a read-only export.
const READ_ONLY: u16 = 1 << 1;
/// The NBD transmission flag for write-zeroes, which is hidden from the kernel. The kernel would request 4 GiB of
/// zeroes at once. A thin pool has to write them, and a resize or a handover would have to wait for that. Without
/// the flag, the kernel sends zeroes as ordinary writes.
const WRITE_ZEROES: u16 = 1 << 6;

/// The largest discard request, in bytes. By default the kernel sends 4 GiB in one, which a pool may not finish
/// within [`resize_timeouts`].
const MAX_DISCARD: u64 = 32 << 20;

/// Timeout for each step of the NBD handshake with an engine.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of lost-connection notifications buffered for a volume's task.
const NOTIFICATION_CAPACITY: usize = 256;

/// Interval at which the listener checks whether to exit. Also its delay after an error.
const LISTENER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Manages the nbd devices of this node.
#[derive(Debug)]
pub(super) struct NbdDevices {
    paths: Paths,
    /// Notifications of lost connections, or `None` if the kernel has no nbd driver.
    dead_links: Option<Arc<broadcast::Sender<u32>>>,
}

fn failed(error: &NbdError) -> DeviceError {
    DeviceError::Failed(error.to_string())
}

/// Returns what the administrator must do to enable nbd on this node, or `None` if nbd is available.
pub(super) fn remedy() -> Option<String> {
    match Control::open() {
        Ok(_) if DeadLinks::are_receivable() => None,
        Ok(_) => Some(
            "run the satellite in the host's network namespace (for a container: --network host): the \
             kernel reports lost nbd connections only there"
                .to_owned(),
        ),
        Err(NbdError::NotLoaded) => Some(
            "load the nbd kernel module (`modprobe nbd`; to load it at boot: `echo nbd \
             >/etc/modules-load.d/stor.conf`); for a container, load it on the host and start the container \
             with --network host; if the module does not exist, the kernel was built without \
             CONFIG_BLK_DEV_NBD"
                .to_owned(),
        ),
        Err(NbdError::TooOld) => Some("use Linux 5.14 or later".to_owned()),
        Err(error) => Some(error.to_string()),
    }
}

impl NbdDevices {
    pub(super) fn new(paths: Paths) -> Self {
        let links = Control::open().is_ok().then(|| {
            let links = Arc::new(broadcast::Sender::new(NOTIFICATION_CAPACITY));
            let sender = Arc::downgrade(&links);
            let started = thread::Builder::new()
                .name("nbd-links".to_owned())
                .spawn(move || listen(&sender));
            if let Err(error) = started {
                tracing::error!(%error, "cannot start the nbd listener thread; lost nbd connections will not be detected");
            }
            links
        });
        Self {
            paths,
            dead_links: links,
        }
    }

    pub(super) fn dead_links(&self) -> Option<broadcast::Receiver<u32>> {
        self.dead_links.as_ref().map(|links| links.subscribe())
    }

    fn backend(&self, volume: VolumeId) -> String {
        format!("stor:{}", self.paths.device_label(volume))
    }

    fn all() -> Result<Vec<Device>, DeviceError> {
        nbddev::devices()
            .map_err(|error| DeviceError::Failed(format!("cannot list the nbd devices: {error}")))
    }

    /// Returns the devices of a volume: one or none.
    pub(super) fn find(&self, volume: VolumeId) -> Result<Vec<Device>, DeviceError> {
        let backend = self.backend(volume);
        let mut devices = Self::all()?;
        devices.retain(|device| device.backend == backend);
        Ok(devices)
    }

    /// Returns the volumes that have an nbd device owned by this node.
    pub(super) fn leftovers(&self) -> Result<Vec<VolumeId>, DeviceError> {
        let ours = |device: Device| {
            let id = device.backend.strip_prefix("stor:")?.split(':').next()?;
            let volume = VolumeId(Uuid::parse_str(id).ok()?);
            (device.backend == self.backend(volume)).then_some(volume)
        };
        Ok(Self::all()?.into_iter().filter_map(ours).collect())
    }

    /// Returns the owner of a device that does not belong to this volume. Returns `None` if the device
    /// belongs to this volume or is unused.
    pub(super) fn owner(&self, volume: VolumeId, index: u32) -> Result<Option<String>, DeviceError> {
        let found = Self::all()?.into_iter().find(|device| device.index == index);
        Ok(match found {
            Some(device) if device.backend == self.backend(volume) => None,
            Some(device) => Some(device.backend),
            // The device was set up by a process that did not set a backend identifier.
            None if Path::new(&format!("/sys/block/nbd{index}/pid")).exists() => {
                Some("in use by another process".to_owned())
            }
            None => None,
        })
    }

    /// Connects the volume's existing device, or a new one, to the current engine. For `unlink`, see
    /// [`NbdDevices::take_down`].
    pub(super) fn connect(
        &self,
        volume: VolumeId,
        spec: &DeviceSpec,
        unlink: &dyn Fn(&Path) -> Result<(), DeviceError>,
    ) -> Result<Connected, DeviceError> {
        let backend = self.backend(volume);
        let (sockets, flags) = self.dial(volume, &spec.name, |client| check_export(client, spec))?;
        let sockets: Vec<_> = sockets.iter().map(OwnedFd::as_fd).collect();
        let mut control = Control::open().map_err(|error| failed(&error))?;
        let mut index = None;
        if let Some(device) = self.find(volume)?.first() {
            // Tuning waits for the requests in flight, which would never end if this engine crashed too. So it is
            // repeated only after an interrupted resize.
            let is_tuned = nbddev::check_interval(device.index) == Some(CHECK_INTERVAL);
            let timeouts = Timeouts {
                request: TIMEOUTS.request.filter(|_| !is_tuned),
                ..TIMEOUTS
            };
            match control.reconnect(device.index, &backend, &sockets, timeouts) {
                Ok(()) => {
                    if !is_tuned {
                        tune(device.index);
                    }
                    index = Some(device.index);
                }
                // The device was disconnected but is still held open. It must not be reused.
                Err(error) => {
                    tracing::warn!(%volume, device = %device.path().display(), %error, "cannot reconnect the device; removing it");
                    self.take_down(volume, &mut Teardown::Forced, unlink)?;
                }
            }
        }
        let new = NewDevice {
            size: spec.size,
            block_size: spec.sector_size.into(),
            flags,
            timeouts: TIMEOUTS,
            backend: &backend,
        };
        let index = if let Some(index) = index {
            index
        } else {
            let socket = sockets.get(..1).unwrap_or_default();
            let index = control.connect(&new, socket).map_err(|error| failed(&error))?;
            tune(index);
            index
        };
        // Verify that the device belongs to this volume before exposing it. A device from before an expansion
        // may be smaller; it is resized now that its requests can be served.
        let found = self.find(volume)?;
        let [device] = found.as_slice() else {
            return Err(DeviceError::Failed(format!(
                "expected exactly one nbd device for the volume, but the kernel reports {found:?}"
            )));
        };
        if device.index != index || device.read_only != spec.read_only || device.size > spec.size {
            return Err(DeviceError::Failed(format!(
                "expected nbd device {index} with {} bytes, but the kernel reports {device:?}",
                spec.size
            )));
        }
        nbddev::ensure_node(index, &device.path()).map_err(|error| failed(&error))?;
        Ok(Connected {
            path: device.path(),
            index,
            size: device.size,
        })
    }

    /// Opens the connections to the volume's engine and runs `check` on each. Returns them with the
    /// transmission flags for the kernel.
    fn dial(
        &self,
        volume: VolumeId,
        export: &str,
        check: impl Fn(&mut Client<UnixStream>) -> io::Result<()>,
    ) -> Result<(Vec<OwnedFd>, u16), DeviceError> {
        let path = self.paths.nbd_socket(volume);
        let mut flags = 0;
        let mut connect_one = || {
            let mut client = negotiate(&path, export)?;
            check(&mut client)?;
            flags = client.flags() & !WRITE_ZEROES;
            let socket = OwnedFd::from(client.into_stream());
            // Clear the socket timeouts, or the kernel would treat an idle connection as dead.
            set_socket_timeout(&socket, Timeout::Send, None)?;
            set_socket_timeout(&socket, Timeout::Recv, None)?;
            Ok(socket)
        };
        let sockets: io::Result<_> = (0..MAX_CONNECTIONS).map(|_| connect_one()).collect();
        let sockets = sockets.map_err(|error| {
            DeviceError::Failed(format!(
                "cannot connect to the engine on {}: {error}",
                path.display()
            ))
        })?;
        Ok((sockets, flags))
    }

    /// Resizes the volume's device, if it has one.
    pub(super) fn resize(
        &self,
        volume: VolumeId,
        size: u64,
        request_timeout: Duration,
    ) -> Result<(), DeviceError> {
        for device in self.find(volume)? {
            failpoint::point("nbd-to-grow");
            let mut control = Control::open().map_err(|error| failed(&error))?;
            let grown = self.grow(
                volume,
                &mut control,
                &device,
                size,
                resize_timeouts(request_timeout),
            );
            if grown.is_err() {
                control
                    .reconnect(device.index, &device.backend, &[], TIMEOUTS)
                    .map_err(|error| failed(&error))?;
            }
            grown?;
            // Linux 6.1 also resets the limit for discards with the size.
            tune(device.index);
        }
        Ok(())
    }

    /// Resizes a device, but only directly after the engine has acknowledged a flush and while all
    /// connections are alive.
    fn grow(
        &self,
        volume: VolumeId,
        control: &mut Control,
        device: &Device,
        size: u64,
        timeouts: Timeouts,
    ) -> Result<(), DeviceError> {
        // The second flush proves that the engine was still alive after the long timeout was replaced, so no
        // request is waiting with that timeout.
        for _ in 0..2 {
            let (sockets, _) = self.dial(volume, "", |client| client.flush().map_err(io::Error::other))?;
            let sockets: Vec<_> = sockets.iter().map(OwnedFd::as_fd).collect();
            control
                .reconnect(device.index, &device.backend, &sockets, timeouts)
                .map_err(|error| failed(&error))?;
        }
        failpoint::point("nbd-growing");
        control
            .set_size(device.index, size, &device.backend, TIMEOUTS)
            .map_err(|error| failed(&error))
    }

    /// See [`super::device::Devices::claim`].
    pub(super) fn claim(&self, volume: VolumeId) -> Result<Option<Claim>, DeviceError> {
        let Some(device) = self.find(volume)?.into_iter().next() else {
            return Ok(None);
        };
        let path = device.path();
        nbddev::ensure_node(device.index, &path).map_err(|error| failed(&error))?;
        device_holders::claim(&format!("nbd{}", device.index), &path).map(Some)
    }

    /// Removes the volume's devices. `unlink` removes the symbolic links to a device node. It runs before the
    /// device is removed, because if this agent were killed in between, the next one would have no way to
    /// find the links.
    pub(super) fn take_down(
        &self,
        volume: VolumeId,
        mode: &mut Teardown,
        unlink: &dyn Fn(&Path) -> Result<(), DeviceError>,
    ) -> Result<(), DeviceError> {
        let devices = self.find(volume)?;
        for device in &devices {
            let (path, name) = (device.path(), format!("nbd{}", device.index));
            let claim = device_holders::take_claim(mode, &name, &path)?;
            unlink(&path)?;
            let mut control = Control::open().map_err(|error| failed(&error))?;
            control.disconnect(device.index).map_err(|error| failed(&error))?;
            if let Some(claim) = claim {
                claim.release();
            }
            // The kernel clears the backend identifier when the last user closes the device.
            if !nbddev::wait_until_released(device.index, &device.backend) {
                return Err(DeviceError::Busy(users(&name, &path)));
            }
        }
        if !devices.is_empty() {
            // The removed device is no longer a client of the engine.
            stor_satellite_control::inherited_client::forget(&self.paths.control_socket(volume));
        }
        Ok(())
    }
}

/// Sets what netlink cannot. The device works without it.
fn tune(index: u32) {
    if let Err(error) = nbddev::set_check_interval(index, CHECK_INTERVAL) {
        tracing::warn!(index, %error, "cannot set the check interval of an nbd device; I/O will pause for up to 30 s if its engine crashes");
    }
    if let Err(error) = nbddev::disable_scheduler(index) {
        tracing::warn!(index, %error, "cannot turn off the scheduler of an nbd device; a signal to a writer may drop its connection");
    }
    if let Err(error) = nbddev::limit_discards(index, MAX_DISCARD) {
        tracing::warn!(index, %error, "cannot limit the discards of an nbd device; large ones may delay a resize");
    }
}

/// Connects to an engine and performs the NBD handshake. An empty export name selects the volume that the
/// engine serves.
fn negotiate(path: &Path, export: &str) -> io::Result<Client<UnixStream>> {
    let socket = socket_with(
        AddressFamily::UNIX,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    // The send timeout also limits `connect`, in case the engine does not accept the connection.
    set_socket_timeout(&socket, Timeout::Send, Some(HANDSHAKE_TIMEOUT))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(HANDSHAKE_TIMEOUT))?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?;
    Client::negotiate(UnixStream::from(socket), export)
}

fn check_export(client: &Client<UnixStream>, spec: &DeviceSpec) -> io::Result<()> {
    let (size, flags) = (client.size(), client.flags());
    if size != spec.size || (flags & READ_ONLY != 0) != spec.read_only {
        return Err(io::Error::other(format!(
            "the engine exports {size} bytes with flags {flags:#x}, expected {} bytes{}",
            spec.size,
            if spec.read_only { " read-only" } else { "" }
        )));
    }
    Ok(())
}

/// Forwards lost-connection notifications for as long as the sender exists.
fn listen(sender: &Weak<broadcast::Sender<u32>>) {
    while sender.strong_count() > 0 {
        let error = match DeadLinks::listen(LISTENER_POLL_INTERVAL) {
            Ok(mut links) => loop {
                let dead = match links.wait() {
                    Ok(dead) => dead,
                    Err(error) => break error.to_string(),
                };
                let Some(sender) = sender.upgrade() else {
                    return;
                };
                for index in dead {
                    // Sending fails only if there is no subscriber, which means that no volume has a task.
                    _ = sender.send(index);
                }
            },
            Err(error) => error.to_string(),
        };
        tracing::warn!(
            error,
            "cannot receive notifications of lost nbd connections; some may have been missed"
        );
        if let Some(sender) = sender.upgrade() {
            _ = sender.send(ALL_NBD);
        }
        thread::sleep(LISTENER_POLL_INTERVAL);
    }
}

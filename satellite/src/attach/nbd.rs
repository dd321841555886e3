//! Devices of the kernel's nbd driver, for the transport `nbd`.
//!
//! The kernel is a client on the engine's NBD socket, on several connections. This module makes them, negotiates,
//! and hands them over by netlink. A device waits for its engine: when all connections are lost, what is
//! written to it stays in the kernel until [`NbdDevices::connect`] has given it new ones.
//!
//! Whose a device is stands in the kernel (`/sys/block/nbdN/backend`): `stor:VOLUME:NODE:STATE-DIRECTORY`. Only those of
//! our own node are ever touched.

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
use stor_device::nbddev::{self, Control, DeadLinks, Device, NbdError, NewDevice, Waits};
use stor_replication::ids::VolumeId;
use stor_replication::range::SECTOR;
use stor_transport::nbd::client::Client;
use tokio::sync::broadcast;
use uuid::Uuid;

use super::device::{ALL_NBD, Connected, DeviceError, Ending, Wish};
use super::device_holders::{self, users};
use crate::failpoint;
use crate::state_dir::Paths;

/// Connections of a device. An engine has one thread; more than these only cost.
const CONNECTIONS: usize = 4;

/// How long a device waits.
const WAITS: Waits = Waits {
    // Also for what was under way to an engine that died: a short time lets I/O go on soon after a crash. An engine that is slow
    // beyond it costs a new connection, and is asked the same again.
    timeout: Duration::from_secs(5),
    // In effect until somebody does something about it. The kernel wants an end.
    patience: Duration::from_hours(30 * 24),
};

/// The same for the moment in which it grows, and can't be given connections ([`Control::set_size`]).
const WAITS_GROWING: Waits = Waits {
    // Three times as long as an engine waits for a replica that hangs.
    timeout: Duration::from_secs(30),
    // Should the engine die in that moment, this device's requests fail. Otherwise all nbd devices would hang until the next boot.
    patience: Duration::from_secs(30),
};

/// Transmission flag of NBD.
const READ_ONLY: u16 = 1 << 1;
/// Another one, which the kernel is not told of: it would ask for 4 GiB of zeroes at once, which a thin pool has to write, give up
/// after [`WAITS`], and ask again for ever. Without it, it sends zeroes like other data.
const WRITE_ZEROES: u16 = 1 << 6;

/// The largest discard request, in bytes. By default the kernel sends 4 GiB in one, which a pool may not finish
/// within [`WAITS`].
const MAX_DISCARD: u64 = 32 << 20;

/// For each step of a negotiation with an engine.
const NEGOTIATION: Duration = Duration::from_secs(5);

/// Notices of lost connections that a volume's task has not looked at yet.
const NOTICES: usize = 256;

/// How often the listener looks whether it should end, and its pause after an error.
const LISTEN: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug)]
pub(super) struct NbdDevices {
    paths: Paths,
    /// None: the kernel has no such driver.
    links: Option<Arc<broadcast::Sender<u32>>>,
}

fn failed(error: &NbdError) -> DeviceError {
    DeviceError::Failed(error.to_string())
}

/// What this node lacks for these devices; `None`: nothing.
pub(super) fn remedy() -> Option<String> {
    match Control::open() {
        Ok(_) if DeadLinks::are_heard() => None,
        Ok(_) => Some(
            "run the satellite in the machine's own network (a container: --network host): only there does the kernel tell of nbd \
             connections that are lost"
                .to_owned(),
        ),
        Err(NbdError::Absent) => Some(
            "load the kernel module nbd (`modprobe nbd`; at every boot: `echo nbd >/etc/modules-load.d/stor.conf`), \
             in a container on its host, and start the container with --network host; a kernel without it was built \
             without CONFIG_BLK_DEV_NBD"
                .to_owned(),
        ),
        Err(NbdError::TooOld) => Some("use a kernel of Linux 5.14 or later".to_owned()),
        Err(error) => Some(error.to_string()),
    }
}

impl NbdDevices {
    pub(super) fn new(paths: Paths) -> Self {
        let links = Control::open().is_ok().then(|| {
            let links = Arc::new(broadcast::Sender::new(NOTICES));
            let told = Arc::downgrade(&links);
            let started = thread::Builder::new()
                .name("nbd-links".to_owned())
                .spawn(move || listen(&told));
            if let Err(error) = started {
                tracing::error!(%error, "nbd devices that lose a connection are not noticed");
            }
            links
        });
        Self { paths, links }
    }

    pub(super) fn links(&self) -> Option<broadcast::Receiver<u32>> {
        self.links.as_ref().map(|links| links.subscribe())
    }

    fn backend(&self, volume: VolumeId) -> String {
        format!("stor:{}", self.paths.mark(volume))
    }

    fn all() -> Result<Vec<Device>, DeviceError> {
        nbddev::devices()
            .map_err(|error| DeviceError::Failed(format!("cannot look for nbd devices: {error}")))
    }

    /// The devices of a volume; one, or none.
    pub(super) fn find(&self, volume: VolumeId) -> Result<Vec<Device>, DeviceError> {
        let backend = self.backend(volume);
        let mut devices = Self::all()?;
        devices.retain(|device| device.backend == backend);
        Ok(devices)
    }

    /// Volumes that have a device of this node.
    pub(super) fn leftovers(&self) -> Result<Vec<VolumeId>, DeviceError> {
        let ours = |device: Device| {
            let id = device.backend.strip_prefix("stor:")?.split(':').next()?;
            let volume = VolumeId(Uuid::parse_str(id).ok()?);
            (device.backend == self.backend(volume)).then_some(volume)
        };
        Ok(Self::all()?.into_iter().filter_map(ours).collect())
    }

    /// Whose a device is that is not this volume's; `None`: this one's, or nobody's.
    pub(super) fn owner(&self, volume: VolumeId, index: u32) -> Result<Option<String>, DeviceError> {
        let found = Self::all()?.into_iter().find(|device| device.index == index);
        Ok(match found {
            Some(device) if device.backend == self.backend(volume) => None,
            Some(device) => Some(device.backend),
            // Set up by somebody who did not say who he is.
            None if Path::new(&format!("/sys/block/nbd{index}/pid")).exists() => {
                Some("somebody else's".to_owned())
            }
            None => None,
        })
    }

    /// Connects the volume's device, or a new one, to the engine that listens now. `unlink`: as in
    /// [`NbdDevices::take_down`].
    pub(super) fn connect(
        &self,
        volume: VolumeId,
        wish: &Wish,
        unlink: &dyn Fn(&Path) -> Result<(), DeviceError>,
    ) -> Result<Connected, DeviceError> {
        let backend = self.backend(volume);
        let (sockets, flags) = self.dial(volume, &wish.name, |client| is_as_wished(client, wish))?;
        let sockets: Vec<_> = sockets.iter().map(OwnedFd::as_fd).collect();
        let mut control = Control::open().map_err(|error| failed(&error))?;
        let mut index = None;
        if let Some(device) = self.find(volume)?.first() {
            match control.reconnect(device.index, &backend, &sockets, WAITS) {
                Ok(()) => index = Some(device.index),
                // It was taken down, and somebody still has it open. It is not to be revived.
                Err(error) => {
                    tracing::warn!(%volume, device = %device.path().display(), %error, "the device is beyond help");
                    self.take_down(volume, &mut Ending::ByForce, unlink)?;
                }
            }
        }
        let new = NewDevice {
            size: wish.size,
            block_size: SECTOR,
            flags,
            waits: WAITS,
            backend: &backend,
        };
        let index = if let Some(index) = index {
            index
        } else {
            let index = control.connect(&new, &sockets).map_err(|error| failed(&error))?;
            limit_discards(index);
            index
        };
        // Nobody is sent to a device that is not surely this volume's. One from before the volume grew is smaller, and
        // grows now that its requests have somewhere to go.
        let found = self.find(volume)?;
        let [device] = found.as_slice() else {
            return Err(DeviceError::Failed(format!(
                "the kernel was asked for one device and has {found:?}"
            )));
        };
        if device.index != index || device.read_only != wish.read_only || device.size > wish.size {
            return Err(DeviceError::Failed(format!(
                "the kernel was asked for device {index} of {} bytes and has {device:?}",
                wish.size
            )));
        }
        nbddev::make_node(index, &device.path()).map_err(|error| failed(&error))?;
        Ok(Connected {
            path: device.path(),
            index,
            size: device.size,
        })
    }

    /// Connections to the volume's engine, each after `check`, and the transmission flags for the kernel.
    fn dial(
        &self,
        volume: VolumeId,
        export: &str,
        check: impl Fn(&mut Client<UnixStream>) -> io::Result<()>,
    ) -> Result<(Vec<OwnedFd>, u16), DeviceError> {
        let path = self.paths.nbd_socket(volume);
        let mut flags = 0;
        let mut one = || {
            let mut client = negotiate(&path, export)?;
            check(&mut client)?;
            flags = client.flags() & !WRITE_ZEROES;
            let socket = OwnedFd::from(client.into_stream());
            // The kernel would take a quiet connection for a dead one.
            set_socket_timeout(&socket, Timeout::Send, None)?;
            set_socket_timeout(&socket, Timeout::Recv, None)?;
            Ok(socket)
        };
        let sockets: io::Result<_> = (0..CONNECTIONS).map(|_| one()).collect();
        let sockets = sockets.map_err(|error| {
            DeviceError::Failed(format!(
                "cannot connect to the engine on {}: {error}",
                path.display()
            ))
        })?;
        Ok((sockets, flags))
    }

    /// Gives the volume's device another size, if it has one.
    pub(super) fn resize(&self, volume: VolumeId, size: u64) -> Result<(), DeviceError> {
        for device in self.find(volume)? {
            failpoint::point("nbd-to-grow");
            let mut control = Control::open().map_err(|error| failed(&error))?;
            let grown = self.grow(volume, &mut control, &device, size);
            if grown.is_err() {
                control
                    .reconnect(device.index, &device.backend, &[], WAITS)
                    .map_err(|error| failed(&error))?;
            }
            grown?;
            // Linux 6.1 resets the limit with the size.
            limit_discards(device.index);
        }
        Ok(())
    }

    /// Only right after the engine has answered a flush, and with all connections alive.
    fn grow(
        &self,
        volume: VolumeId,
        control: &mut Control,
        device: &Device,
        size: u64,
    ) -> Result<(), DeviceError> {
        // The second answer shows that the engine has outlived the long patience: no request waits with that.
        for _ in 0..2 {
            let (sockets, _) = self.dial(volume, "", |client| client.flush().map_err(io::Error::other))?;
            let sockets: Vec<_> = sockets.iter().map(OwnedFd::as_fd).collect();
            control
                .reconnect(device.index, &device.backend, &sockets, WAITS_GROWING)
                .map_err(|error| failed(&error))?;
        }
        failpoint::point("nbd-growing");
        control
            .set_size(device.index, size, &device.backend, WAITS)
            .map_err(|error| failed(&error))
    }

    /// See [`super::device::Devices::claim`].
    pub(super) fn claim(&self, volume: VolumeId) -> Result<Option<Claim>, DeviceError> {
        let Some(device) = self.find(volume)?.into_iter().next() else {
            return Ok(None);
        };
        let path = device.path();
        nbddev::make_node(device.index, &path).map_err(|error| failed(&error))?;
        device_holders::claim(&format!("nbd{}", device.index), &path).map(Some)
    }

    /// Takes the volume's devices down. `unlink` takes away the names of a node, before its device goes: nothing
    /// else would tell the next agent of them if this one were killed in between.
    pub(super) fn take_down(
        &self,
        volume: VolumeId,
        how: &mut Ending,
        unlink: &dyn Fn(&Path) -> Result<(), DeviceError>,
    ) -> Result<(), DeviceError> {
        let devices = self.find(volume)?;
        for device in &devices {
            let (path, name) = (device.path(), format!("nbd{}", device.index));
            let claim = device_holders::claim_of(how, &name, &path)?;
            unlink(&path)?;
            let mut control = Control::open().map_err(|error| failed(&error))?;
            control.disconnect(device.index).map_err(|error| failed(&error))?;
            if let Some(claim) = claim {
                claim.release();
            }
            // With its last user the kernel forgets whose it was.
            if !nbddev::settled(device.index, &device.backend) {
                return Err(DeviceError::Busy(users(&name, &path)));
            }
        }
        if !devices.is_empty() {
            // The device was the engine's client, and is no more.
            crate::engine::forget_guest(&self.paths.control_socket(volume));
        }
        Ok(())
    }
}

fn limit_discards(index: u32) {
    if let Err(error) = nbddev::limit_discards(index, MAX_DISCARD) {
        tracing::warn!(index, %error, "cannot limit the discards of an nbd device; large ones may time out and be repeated");
    }
}

/// A connection to an engine on which requests may follow. An empty name is that of whatever it serves.
fn negotiate(path: &Path, export: &str) -> io::Result<Client<UnixStream>> {
    let socket = socket_with(
        AddressFamily::UNIX,
        SocketType::STREAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    // It counts for the connecting as well, should the engine not accept.
    set_socket_timeout(&socket, Timeout::Send, Some(NEGOTIATION))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(NEGOTIATION))?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?;
    Client::negotiate(UnixStream::from(socket), export)
}

fn is_as_wished(client: &Client<UnixStream>, wish: &Wish) -> io::Result<()> {
    let (size, flags) = (client.size(), client.flags());
    if size != wish.size || (flags & READ_ONLY != 0) != wish.read_only {
        return Err(io::Error::other(format!(
            "it serves {size} bytes with flags {flags:#x}, not {} bytes{}",
            wish.size,
            if wish.read_only { " read-only" } else { "" }
        )));
    }
    Ok(())
}

/// Passes notices on as long as anybody could want them.
fn listen(told: &Weak<broadcast::Sender<u32>>) {
    while told.strong_count() > 0 {
        let error = match DeadLinks::listen(LISTEN) {
            Ok(mut links) => loop {
                let dead = match links.wait() {
                    Ok(dead) => dead,
                    Err(error) => break error.to_string(),
                };
                let Some(told) = told.upgrade() else {
                    return;
                };
                for index in dead {
                    // Nobody listens: no volume has a task.
                    _ = told.send(index);
                }
            },
            Err(error) => error.to_string(),
        };
        tracing::warn!(error, "notices of lost nbd connections are lost themselves");
        if let Some(told) = told.upgrade() {
            _ = told.send(ALL_NBD);
        }
        thread::sleep(LISTEN);
    }
}

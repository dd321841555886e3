//! Removal of a node's idle engines and devices without an agent, before its state is discarded.
//!
//! Nothing is removed if any volume is in use. The catalogue is not involved: the node's cluster may be gone.
//! Every call blocks, possibly for a long time.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::{Pid, WaitOptions, waitpid};
use stor_host::mountinfo;
use stor_replication::ids::VolumeId;
use stor_satellite_control::engine_control::ToEngine;

use super::device::{DeviceError, Devices as _, Teardown};
use super::kernel::KernelDevices;
use super::process::{self, ProcessId};
use super::{cleanup, device_holders, fuse_keeper};
use crate::state_dir::Paths;

/// How long the engines may take to flush and exit before they are killed, and to exit after that. An engine
/// whose replicas are gone cannot flush. Its acknowledged writes are on the replicas.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between checks whether the engines have exited.
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The volumes that have an engine or leftovers on this node.
type Volumes = BTreeMap<VolumeId, Option<ProcessId>>;

/// Returns [`DeviceError::Busy`] if a volume of this node is in use. Changes nothing.
pub fn check(paths: &Paths, devices: &KernelDevices) -> Result<(), DeviceError> {
    idle_volumes(paths, devices).map(drop)
}

/// Removes all devices and their links, stops all engines and removes their directories.
pub fn remove(paths: &Paths, devices: &KernelDevices) -> Result<(), DeviceError> {
    let volumes = idle_volumes(paths, devices)?;
    for (volume, engine) in &volumes {
        fuse_keeper::stop(paths, *volume);
        let mode = match engine {
            Some(_) => Teardown::Graceful(devices.claim(*volume)?),
            None => Teardown::Forced,
        };
        // Without a name, the link is found by its target.
        devices.take_down(*volume, "", mode)?;
    }
    stop_engines(paths, &volumes)?;
    let mut removals = volumes.keys().map(|volume| paths.remove_engine(*volume));
    removals.try_for_each(|removed| removed.map_err(|error| DeviceError::Failed(error.to_string())))
}

fn idle_volumes(paths: &Paths, devices: &KernelDevices) -> Result<Volumes, DeviceError> {
    let running = process::running(paths)
        .map_err(|error| DeviceError::Failed(format!("cannot list the running engines: {error}")))?;
    let leftovers = cleanup::volumes(paths, devices).into_iter();
    let mut volumes: Volumes = leftovers.map(|volume| (volume, None)).collect();
    volumes.extend(running.into_iter().map(|(volume, engine)| (volume, Some(engine))));
    for (volume, engine) in &volumes {
        if let Some(name) = crate::gateway::exported_as(paths, *volume) {
            return Err(DeviceError::Busy(format!(
                "exported as {name} (delete or move the target, or reboot this node)"
            )));
        }
        let socket = paths.nbd_socket(*volume);
        match devices.device(*volume)? {
            Some((device, _)) => check_device(&device)?,
            None if engine.is_some() && has_client(&socket) => {
                return Err(DeviceError::Busy(format!(
                    "an NBD client is connected to {}",
                    socket.display()
                )));
            }
            None => {}
        }
    }
    Ok(volumes)
}

fn check_device(device: &Path) -> Result<(), DeviceError> {
    let name = device.file_name().unwrap_or_default().to_string_lossy();
    // A ublk device that was never started has no block device.
    if !Path::new("/sys/block").join(&*name).exists() {
        return Ok(());
    }
    // A pod with a block claim has a bind mount of the device node, and need not have it open.
    let table = mountinfo::read().unwrap_or_default();
    let node = Path::new("/").join(&*name);
    if let Some(mount) = mountinfo::parse(&table)
        .find(|mount| mount.filesystem.ends_with(b"tmpfs") && mount.root.to_path() == node)
    {
        return Err(DeviceError::Busy(format!(
            "{}: mounted on {}",
            device.display(),
            mount.mount_point
        )));
    }
    device_holders::claim(&name, device).map(drop)
}

/// Whether a connection to a unix socket exists. The kernel lists it in the client's network namespace.
fn has_client(socket: &Path) -> bool {
    let mut seen = BTreeSet::new();
    stor_host::process::pids()
        .filter(|pid| {
            fs::read_link(format!("/proc/{pid}/ns/net")).is_ok_and(|namespace| seen.insert(namespace))
        })
        .filter_map(|pid| fs::read(format!("/proc/{pid}/net/unix")).ok())
        .any(|table| {
            table
                .split(|byte| *byte == b'\n')
                .any(|line| is_connection_to(socket, line))
        })
}

/// Parses a line of `/proc/net/unix`. The sixth field is the state, which is 01 for the listener.
fn is_connection_to(socket: &Path, line: &[u8]) -> bool {
    let fields = line.strip_suffix(socket.as_os_str().as_bytes());
    let fields = fields.filter(|fields| fields.ends_with(b" "));
    let state = fields.and_then(|fields| fields.split(|byte| *byte == b' ').nth(5));
    state.is_some_and(|state| state != b"01")
}

fn stop_engines(paths: &Paths, volumes: &Volumes) -> Result<(), DeviceError> {
    let engines = || {
        volumes
            .iter()
            .filter_map(|(volume, engine)| Some((*volume, (*engine)?)))
    };
    let survivor = || {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        loop {
            match engines().find(|(_, engine)| engine.is_alive()) {
                Some(_) if Instant::now() < deadline => std::thread::sleep(EXIT_POLL_INTERVAL),
                found => return found,
            }
        }
    };
    // An engine that does not get the request is killed.
    let requests: Vec<_> = engines()
        .map(|(volume, _)| request_stop(&paths.control_socket(volume)))
        .collect();
    if survivor().is_some() {
        for (volume, engine) in engines() {
            let failed = |error| DeviceError::Failed(format!("cannot kill engine {engine}: {error}"));
            engine.kill(volume, paths).map_err(failed)?;
        }
    }
    drop(requests);
    if let Some((volume, engine)) = survivor() {
        return Err(DeviceError::Failed(format!(
            "the engine of volume {volume} (pid {engine}) does not exit"
        )));
    }
    for pid in engines().filter_map(|(_, engine)| Pid::from_raw(engine.pid())) {
        // The engines are still children of a satellite that has restarted itself.
        _ = waitpid(Some(pid), WaitOptions::NOHANG);
    }
    Ok(())
}

/// Asks an engine to flush and exit. The connection must stay open, because the engine writes to it first.
fn request_stop(socket: &Path) -> io::Result<UnixStream> {
    let message = serde_json::to_vec(&ToEngine::Stop)?;
    let length = u32::try_from(message.len()).map_err(io::Error::other)?;
    let mut stream = UnixStream::connect(socket)?;
    stream.write_all(&[&length.to_le_bytes(), message.as_slice()].concat())?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn socket_is_in_use_only_while_a_client_is_connected() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("nbd.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        assert!(!has_client(&socket));
        let connection = (UnixStream::connect(&socket).unwrap(), listener.accept().unwrap());
        assert!(has_client(&socket));
        assert!(!has_client(Path::new("/nbd.sock")));
        drop(connection);
        assert!(!has_client(&socket));
    }
}

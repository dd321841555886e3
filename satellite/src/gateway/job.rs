//! The process that changes a kernel target: `stor-satellite configure-target`.
//!
//! A call to configfs can wait uninterruptibly for the device's I/O. An agent that made such a call could not
//! exit, and so the next agent could never start the engine, or remove the device, that the call waits for.
//!
//! The request arrives on standard input, because it contains secrets. An error goes to standard output.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};
use stor_replication::ids::VolumeId;

use super::error::{Result, TargetError, file_error};
use super::lio::Lio;
use super::nvmet::Nvmet;
use super::spec::{Endpoint, Initiators, Protocol};
use super::{configfs, support};

/// The subcommand that runs [`run`].
pub const COMMAND: &str = "configure-target";

/// One target in a kernel driver. Every change is idempotent, and continues one that was interrupted.
pub(super) trait KernelTarget {
    fn exists(&self) -> bool;

    /// Creates or updates everything but the listener. It may close the listener.
    fn configure(&self, device: &str, initiators: &Initiators) -> Result;

    fn is_listening(&self) -> Result<bool>;

    /// Accepts connections. The node must have the address.
    fn listen(&self) -> Result;

    /// Closes the listener and all sessions.
    fn disconnect(&self) -> Result;

    /// Removes a disconnected target, which releases the device.
    fn remove(&self) -> Result;
}

/// A call of a method of [`KernelTarget`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Job {
    Configure { device: PathBuf, initiators: Initiators },
    Listen,
    Disconnect,
    Remove,
}

/// Where a target is, in the kernel and in the state directory.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Location {
    pub(super) volume: VolumeId,
    pub(super) endpoint: Endpoint,
    /// The file with the endpoint. Without it, the target has no kernel objects.
    pub(super) record: PathBuf,
    /// A directory that all targets of the node share, for locking.
    pub(super) shared: PathBuf,
}

impl Location {
    pub(super) fn kernel_target(&self) -> Box<dyn KernelTarget + '_> {
        match self.endpoint.protocol {
            Protocol::Iscsi => Box::new(Lio::new(self.volume, &self.endpoint)),
            Protocol::NvmeTcp => Box::new(Nvmet::new(self.volume, &self.endpoint, &self.shared)),
        }
    }
}

/// Executes the job on standard input.
pub fn run() -> ExitCode {
    // The parser's message could quote a secret.
    let request = serde_json::from_reader(io::stdin().lock())
        .map_err(|_| TargetError::Process(io::ErrorKind::InvalidInput.into()));
    match request.and_then(|(location, job)| execute(&location, &job)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            drop(writeln!(io::stdout(), "{error}"));
            ExitCode::FAILURE
        }
    }
}

fn execute(location: &Location, job: &Job) -> Result {
    // A job of the previous agent may still be running.
    let _lock = location
        .record
        .exists()
        .then(|| lock(&location.record))
        .transpose()?;
    if !location.record.exists() {
        return Ok(());
    }
    let target = location.kernel_target();
    if matches!(job, Job::Configure { .. }) && !target.exists() {
        support::load_modules(location.endpoint.protocol)?;
    }
    configfs::mount()?;
    match job {
        Job::Configure { device, initiators } => {
            let device = fs::canonicalize(device).map_err(file_error("find", device))?;
            if !target.is_listening()? {
                check_fua(&device)?;
                check_port(location.endpoint.portal)?;
            }
            target.configure(&device.to_string_lossy(), initiators)
        }
        Job::Listen => target.listen(),
        Job::Disconnect => target.disconnect(),
        Job::Remove => target.disconnect().and_then(|()| target.remove()),
    }
}

/// Waits for an exclusive lock. It has no deadline, because the holder waits for I/O that this job would need too.
pub(super) fn lock(path: &Path) -> Result<File> {
    let locked = File::open(path).and_then(|file| file.lock().map(|()| file));
    locked.map_err(file_error("lock", path))
}

/// LIO advertises FUA for any device with a write cache, but ignores it if the device lacks it, as loop devices do.
fn check_fua(device: &Path) -> Result {
    let flag = Path::new("/sys/block")
        .join(device.file_name().unwrap_or_default())
        .join("queue/fua");
    match fs::read_to_string(&flag)
        .map_err(file_error("read", &flag))?
        .trim()
    {
        "1" => Ok(()),
        _ => Err(TargetError::NoFua(device.to_owned())),
    }
}

/// A server that listens on all addresses would turn the initiators away as soon as the node has the address.
fn check_port(portal: SocketAddr) -> Result {
    let bound = Socket::new(Domain::for_address(portal), Type::STREAM, None).and_then(|socket| {
        socket.set_reuse_address(true)?;
        // The option also applies to IPv6.
        socket.set_freebind_v4(true)?;
        socket.bind(&portal.into())
    });
    bound.map_err(|source| match source.kind() {
        io::ErrorKind::AddrInUse => TargetError::PortInUse(portal),
        _ => TargetError::Network {
            action: "bind",
            ip: portal.ip(),
            source,
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_of_another_server_is_refused() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let mut portal = server.local_addr().unwrap();
        std::assert_matches!(check_port(portal), Err(TargetError::PortInUse(_)));
        portal.set_ip([127, 0, 0, 2].into());
        check_port(portal).unwrap();
    }
}

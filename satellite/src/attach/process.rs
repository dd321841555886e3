//! Engine process management: spawning, rediscovery after an agent restart, and killing.
//!
//! A process is identified by its PID *and* its start time, so that a process with a reused PID is never
//! mistaken for the engine and never killed.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open};
use stor_host::atomic_file::sync_directory;
use stor_host::process::{self, CommandLine};
use stor_replication::ids::{Epoch, VolumeId};
use stor_satellite_control::engine_control::NbdConnection;
use stor_satellite_control::state_file::{self, ReplaceError};
use thiserror::Error;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};
use uuid::Uuid;

use super::builds::Program;
use crate::state_dir::Paths;

/// A log above this size is rotated at the next engine start. One previous log is kept.
const MAX_LOG_SIZE: u64 = 4 << 20;
/// Interval for polling a process that is not a child of this agent.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Name of the marker file that [`record_fenced`] writes.
const FENCED_MARKER: &str = "cut-off";

/// The identity of a process: PID and start time, because PIDs are reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProcessId {
    pid: Pid,
    /// Start time in clock ticks since boot.
    start: u64,
}

impl std::fmt::Display for ProcessId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.pid.as_raw_nonzero())
    }
}

impl ProcessId {
    /// Returns the process that has this PID now, or `None` if it has exited. A zombie has exited.
    pub fn of(pid: i32) -> Option<Self> {
        let start = process::start_time(pid)?;
        Some(Self {
            pid: Pid::from_raw(pid)?,
            start,
        })
    }

    /// Returns the PID.
    pub fn pid(self) -> i32 {
        self.pid.as_raw_nonzero().get()
    }

    /// Whether the process is still running.
    pub fn is_alive(self) -> bool {
        Self::of(self.pid()) == Some(self)
    }

    /// Waits for the process to exit, and describes its exit status. Cancel-safe.
    pub async fn wait_for_exit(self, child: Option<Child>) -> String {
        if let Some(mut child) = child {
            return match child.wait().await {
                Ok(status) => status.to_string(),
                Err(error) => error.to_string(),
            };
        }
        // A pidfd becomes readable at the exit, which shortens the device's pause. The pipe type is tokio's only
        // safe way to wait for an arbitrary descriptor.
        let pidfd = pidfd_open(self.pid, PidfdFlags::empty()).ok();
        let mut exit = pidfd.and_then(|pidfd| pipe::Receiver::from_owned_fd_unchecked(pidfd).ok());
        while self.is_alive() {
            match &exit {
                Some(pidfd)
                    if tokio::time::timeout(POLL_INTERVAL, pidfd.readable())
                        .await
                        .is_ok() =>
                {
                    exit = None;
                }
                Some(_) => {}
                None => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
        "exit status unknown".to_owned()
    }

    /// Sends SIGKILL if the process is the engine of `volume`. Does nothing otherwise.
    pub fn kill(self, volume: VolumeId, paths: &Paths) -> io::Result<()> {
        if !self.is_alive() || engine_of(self.pid(), paths) != Some(volume) {
            return Ok(());
        }
        match rustix::process::kill_process(self.pid, Signal::KILL) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }
}

/// Returns the volume that the process serves, according to its command line. `None` if it is not an engine
/// of this state directory.
fn engine_of(pid: i32, paths: &Paths) -> Option<VolumeId> {
    let line = CommandLine::of(pid).filter(|line| line.has_subcommand("engine"))?;
    let volume = VolumeId(Uuid::parse_str(line.value_of("--volume")?.to_str()?).ok()?);
    let control = Path::new(line.value_of("--control")?);
    (control == paths.control_socket(volume) && shares_state_dir(pid, paths)).then_some(volume)
}

/// Whether the process sees this agent's state directory under the same path. Another container on this
/// machine may have a different directory at that path.
fn shares_state_dir(pid: i32, paths: &Paths) -> bool {
    let mut theirs = PathBuf::from(format!("/proc/{pid}/root"));
    theirs.extend(paths.root().components().skip(1));
    match (fs::metadata(theirs), fs::metadata(paths.root())) {
        (Ok(theirs), Ok(ours)) => (theirs.dev(), theirs.ino()) == (ours.dev(), ours.ino()),
        // Rely on the command line alone: if an engine were overlooked, a second one would be started.
        _ => true,
    }
}

/// Lists the running engines of this state directory.
pub fn running(paths: &Paths) -> io::Result<Vec<(VolumeId, ProcessId)>> {
    let mut found = Vec::new();
    for pid in process::try_pids()? {
        let pid = pid?;
        if let Some(volume) = engine_of(pid, paths)
            && let Some(process) = ProcessId::of(pid)
        {
            found.push((volume, process));
        }
    }
    Ok(found)
}

/// Why an engine could not be started.
#[derive(Debug, Error)]
pub enum SpawnError {
    /// The engine's directory could not be created.
    #[error(transparent)]
    Directory(#[from] crate::state_dir::StateDirError),
    /// The epoch file or PID file could not be written. An engine must not run unless its epoch is recorded.
    #[error(transparent)]
    Record(#[from] ReplaceError),
    /// The engine's log could not be opened.
    #[error("cannot open {}: {source}", path.display())]
    Log {
        /// The log file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The previous engine's control socket could not be removed.
    #[error("cannot remove {}: {source}", path.display())]
    Socket {
        /// The socket path.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The process could not be spawned.
    #[error("cannot start an engine ({}): {source}", program.display())]
    Start {
        /// The engine binary.
        program: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The FUSE descriptor could not be passed to the engine.
    #[error("cannot pass the FUSE connection to the engine: {0}")]
    Fuse(#[source] io::Error),
}

/// Starts the engine of `volume` at `epoch`. The epoch is persisted before the process is spawned, so that no
/// second engine is ever started at the same epoch.
pub fn spawn(
    program: &Program,
    paths: &Paths,
    volume: VolumeId,
    epoch: Epoch,
    fuse: Option<&OwnedFd>,
    clients: Vec<(NbdConnection, OwnedFd)>,
) -> Result<(ProcessId, Child), SpawnError> {
    paths.create_engine_dirs(volume)?;
    record_epoch(paths, volume, epoch)?;
    let control = paths.control_socket(volume);
    match fs::remove_file(&control) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            return Err(SpawnError::Socket {
                path: control,
                source,
            });
        }
        _ => {}
    }
    let path = paths.engine(volume).join("engine.log");
    let log = open_log(&path)?;
    let errors = log
        .try_clone()
        .map_err(|source| SpawnError::Log { path, source })?;
    let start_error = |source| SpawnError::Start {
        program: program.path().to_owned(),
        source,
    };
    let mut command = program.command().map_err(start_error)?;
    command
        .arg("engine")
        .args(["--volume", &volume.to_string()])
        .arg("--control")
        .arg(&control)
        .stdout(log)
        .stderr(errors);
    if let Some(fuse) = fuse {
        let fuse = fuse.try_clone().map_err(SpawnError::Fuse)?;
        command.args(["--fuse-fd", &fuse.as_raw_fd().to_string()]);
        stor_device::process::keep_open(&mut command, vec![fuse]);
    }
    for (connection, socket) in clients {
        let state = serde_json::to_string(&connection).map_err(|error| start_error(error.into()))?;
        command.args(["--client", &format!("{}={state}", socket.as_raw_fd())]);
        stor_device::process::keep_open(&mut command, vec![socket]);
    }
    // The engine must survive the agent's exit and signals sent to the agent's terminal.
    stor_device::process::new_session(&mut command);
    let child = Command::from(command).spawn().map_err(start_error)?;
    let process = child
        .id()
        .and_then(|pid| i32::try_from(pid).ok())
        .and_then(ProcessId::of)
        .ok_or_else(|| start_error(io::Error::other("the process exited immediately")))?;
    let contents = format!("{} {}\n", process.pid(), process.start);
    state_file::replace(&paths.engine(volume).join("pid"), contents.as_bytes())?;
    Ok((process, child))
}

fn open_log(path: &Path) -> Result<File, SpawnError> {
    let error = |source| SpawnError::Log {
        path: path.to_owned(),
        source,
    };
    if fs::metadata(path).is_ok_and(|log| log.len() > MAX_LOG_SIZE) {
        fs::rename(path, path.with_extension("log.1")).map_err(error)?;
    }
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
        .map_err(error)
}

/// Persists that `epoch` has been used. The next engine needs a later epoch, regardless of how this engine
/// ended.
pub fn record_epoch(paths: &Paths, volume: VolumeId, epoch: Epoch) -> Result<(), ReplaceError> {
    state_file::replace(
        &paths.engine(volume).join("epoch"),
        format!("{epoch}\n").as_bytes(),
    )?;
    // The engine's directory may be new. Sync its parent so that a crash cannot lose the epoch file.
    let engines = paths.engines();
    sync_directory(&engines).map_err(|source| ReplaceError {
        path: engines,
        source,
    })
}

/// The persisted identity of a secondary engine started on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SecondaryRecord {
    /// The attachment that the volume's device belongs to once this engine has started.
    pub attachment: u64,
    /// Session number, higher than that of every earlier process: messages from a crashed process may still
    /// be in flight to the primary.
    pub session: u64,
}

/// Records that a secondary engine is about to start and assigns its session number.
pub fn record_secondary(
    paths: &Paths,
    volume: VolumeId,
    attachment: u64,
) -> Result<SecondaryRecord, ReplaceError> {
    let previous = secondary_record(paths, volume).map_or(0, |record| record.session);
    // The clock keeps the number increasing if the record is lost. The record does so if the clock is set
    // back.
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let time = u64::try_from(time.as_nanos()).unwrap_or(0);
    let session = time.max(previous.saturating_add(1));
    let path = paths.engine(volume).join("attachment");
    state_file::replace(&path, format!("{attachment} {session}\n").as_bytes())?;
    Ok(SecondaryRecord { attachment, session })
}

/// Reads the last record written by [`record_secondary`]. An unreadable record matches no attachment, so the
/// device is re-created.
pub fn secondary_record(paths: &Paths, volume: VolumeId) -> Option<SecondaryRecord> {
    let text = fs::read_to_string(paths.engine(volume).join("attachment")).ok()?;
    let mut numbers = text.split_whitespace().map(str::parse);
    let attachment = numbers.next()?.ok()?;
    let session = numbers.next()?.ok()?;
    Some(SecondaryRecord { attachment, session })
}

/// Returns the last epoch at which an engine was started on this node, or zero if none was. An unreadable
/// file yields the maximum epoch, so that a new epoch is requested and a used one is never reused.
pub fn used_epoch(paths: &Paths, volume: VolumeId) -> Epoch {
    let path = paths.engine(volume).join("epoch");
    match fs::read_to_string(&path) {
        Ok(text) => match text.trim().parse() {
            Ok(epoch) => Epoch(epoch),
            Err(error) => {
                tracing::error!(path = %path.display(), %error, "the engine's epoch file is corrupt");
                Epoch(u64::MAX)
            }
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Epoch(0),
        Err(error) => {
            tracing::error!(path = %path.display(), %error, "cannot read the engine's epoch file");
            Epoch(u64::MAX)
        }
    }
}

/// Records whether the volume's device was forcibly detached from its users. The next agent cannot learn this
/// from the kernel.
pub fn record_fenced(paths: &Paths, volume: VolumeId, fenced: bool) -> io::Result<()> {
    let marker = paths.engine(volume).join(FENCED_MARKER);
    // No fsync is needed: devices do not survive a reboot.
    if fenced {
        paths.create_engine_dirs(volume).map_err(io::Error::other)?;
        return fs::write(marker, "");
    }
    match fs::remove_file(marker) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// Returns the value last written by [`record_fenced`].
pub fn is_fenced(paths: &Paths, volume: VolumeId) -> bool {
    paths.engine(volume).join(FENCED_MARKER).exists()
}

/// Appends a line from the agent to the engine's log.
pub fn append_to_log(paths: &Paths, volume: VolumeId, line: &str) {
    let written = open_log(&paths.engine(volume).join("engine.log"))
        .map_err(io::Error::other)
        .and_then(|mut log| writeln!(log, "agent: {line}"));
    if let Err(error) = written {
        tracing::debug!(%volume, %error, "cannot append to the engine's log");
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::state_dir::StateDir;

    #[test]
    fn secondary_session_numbers_always_increase() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path(), "k1").unwrap();
        let paths = state.paths().clone();
        let volume = VolumeId::default();
        paths.create_engine_dirs(volume).unwrap();
        assert_eq!(secondary_record(&paths, volume), None);
        let first = record_secondary(&paths, volume, 7).unwrap();
        assert_eq!(secondary_record(&paths, volume), Some(first));
        let record = paths.engine(volume).join("attachment");
        // Simulate a clock that was set back.
        let ahead = first.session + (1 << 60);
        fs::write(&record, format!("7 {ahead}\n")).unwrap();
        assert_eq!(record_secondary(&paths, volume, 7).unwrap().session, ahead + 1);
        fs::write(&record, "7\n").unwrap();
        assert_eq!(secondary_record(&paths, volume), None);
        assert!(record_secondary(&paths, volume, 7).unwrap().session >= first.session);
    }
}

//! Engine processes as the kernel knows them: started, found again, ended.
//!
//! A process is named by its pid *and* the time it began, so that a pid that the kernel has given to
//! somebody else is never taken for the engine, and never killed.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{SystemTime, UNIX_EPOCH};

use rustix::process::{Pid, Signal};
use stor_host::atomic_file::sync_directory;
use stor_host::process::{self, CommandLine};
use stor_replication::ids::{Epoch, VolumeId};
use thiserror::Error;
use tokio::process::{Child, Command};
use uuid::Uuid;

use crate::state_dir::Paths;
use crate::state_file::{self, ReplaceError};

/// A log above this size begins anew at the next start of the engine; the one before is kept.
const LOG_SIZE: u64 = 4 << 20;
/// See [`record_cut_off`].
const CUT_OFF: &str = "cut-off";

/// A process: the pid alone may be somebody else's by now.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProcessId {
    pid: Pid,
    /// Clock ticks since boot.
    start: u64,
}

impl std::fmt::Display for ProcessId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.pid.as_raw_nonzero())
    }
}

impl ProcessId {
    /// The process that has this pid now, unless it has ended (a zombie has).
    pub fn of(pid: i32) -> Option<Self> {
        let start = process::start_time(pid)?;
        Some(Self {
            pid: Pid::from_raw(pid)?,
            start,
        })
    }

    /// Its number.
    pub fn pid(self) -> i32 {
        self.pid.as_raw_nonzero().get()
    }

    /// Whether it is still there.
    pub fn is_alive(self) -> bool {
        Self::of(self.pid()) == Some(self)
    }

    /// Ends it at once, when it is the engine of `volume`; anything else is left alone.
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

/// Which of our volumes the process is the engine of, told by its command line.
fn engine_of(pid: i32, paths: &Paths) -> Option<VolumeId> {
    let line = CommandLine::of(pid).filter(|line| line.has_subcommand("engine"))?;
    let volume = VolumeId(Uuid::parse_str(line.value_of("--volume")?.to_str()?).ok()?);
    let control = Path::new(line.value_of("--control")?);
    (control == paths.control_socket(volume) && sees_our_state(pid, paths)).then_some(volume)
}

/// Whether our state directory is what the process has at its path. Another container of this machine may have its own there.
fn sees_our_state(pid: i32, paths: &Paths) -> bool {
    let mut theirs = PathBuf::from(format!("/proc/{pid}/root"));
    theirs.extend(paths.root().components().skip(1));
    match (fs::metadata(theirs), fs::metadata(paths.root())) {
        (Ok(theirs), Ok(ours)) => (theirs.dev(), theirs.ino()) == (ours.dev(), ours.ino()),
        // Its command line has to do: an engine that is overlooked gets a second one beside it.
        _ => true,
    }
}

/// Every engine of this state directory that runs.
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
    /// Its directory.
    #[error(transparent)]
    Directory(#[from] crate::state_dir::StateDirError),
    /// The note of its epoch, without which it must not run.
    #[error(transparent)]
    Record(#[from] ReplaceError),
    /// Its log.
    #[error("cannot open {}: {source}", path.display())]
    Log {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// A socket of the engine before it.
    #[error("cannot remove {}: {source}", path.display())]
    Socket {
        /// The socket.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// The process itself.
    #[error("cannot start an engine ({}): {source}", program.display())]
    Start {
        /// What was to run.
        program: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// The FUSE descriptor could not be handed over.
    #[error("cannot hand the FUSE connection to the engine: {0}")]
    Fuse(#[source] io::Error),
}

/// Starts the engine of `volume` under `epoch`. The epoch is on disk before the process is there: no
/// second one is ever started under it.
pub fn spawn(
    program: &Path,
    paths: &Paths,
    volume: VolumeId,
    epoch: Epoch,
    fuse: Option<&OwnedFd>,
) -> Result<(ProcessId, Child), SpawnError> {
    paths.make_engine(volume)?;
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
    let log = open_log(&paths.engine(volume).join("engine.log"))?;
    let errors = log.try_clone().map_err(SpawnError::Fuse)?;
    let mut command = std::process::Command::new(program);
    command
        .arg0("stor-satellite")
        .arg("engine")
        .args(["--volume", &volume.to_string()])
        .arg("--control")
        .arg(&control)
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(errors)
        .current_dir("/");
    if let Some(fuse) = fuse {
        let fuse = fuse.try_clone().map_err(SpawnError::Fuse)?;
        command.args(["--fuse-fd", &fuse.as_raw_fd().to_string()]);
        stor_device::process::keep_open(&mut command, vec![fuse]);
    }
    // Neither our end nor a signal to our terminal is the engine's.
    stor_device::process::own_session(&mut command);
    let start_error = |source| SpawnError::Start {
        program: program.to_owned(),
        source,
    };
    let child = Command::from(command).spawn().map_err(start_error)?;
    let process = child
        .id()
        .and_then(|pid| i32::try_from(pid).ok())
        .and_then(ProcessId::of)
        .ok_or_else(|| start_error(io::Error::other("it ended at once")))?;
    let note = format!("{} {}\n", process.pid(), process.start);
    state_file::replace(&paths.engine(volume).join("pid"), note.as_bytes())?;
    Ok((process, child))
}

fn open_log(path: &Path) -> Result<File, SpawnError> {
    let error = |source| SpawnError::Log {
        path: path.to_owned(),
        source,
    };
    if fs::metadata(path).is_ok_and(|log| log.len() > LOG_SIZE) {
        fs::rename(path, path.with_extension("log.1")).map_err(error)?;
    }
    OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(path)
        .map_err(error)
}

/// Notes that `epoch` is used: whatever happened to its engine, the next one needs a later epoch.
pub fn record_epoch(paths: &Paths, volume: VolumeId, epoch: Epoch) -> Result<(), ReplaceError> {
    state_file::replace(
        &paths.engine(volume).join("epoch"),
        format!("{epoch}\n").as_bytes(),
    )?;
    // The directory may be new, and the note must not vanish with it.
    let engines = paths.engines();
    sync_directory(&engines).map_err(|source| ReplaceError {
        path: engines,
        source,
    })
}

/// A guest's engine that is started here.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct GuestNote {
    /// Whose the volume's device is from then on.
    pub attachment: u64,
    /// Higher than that of every process before: what a dead one has said may still be on its way to the volume's engine.
    pub session: u64,
}

/// Notes that a guest's engine is about to be started, and gives it its number.
pub fn record_guest(paths: &Paths, volume: VolumeId, attachment: u64) -> Result<GuestNote, ReplaceError> {
    let before = guest_of(paths, volume).map_or(0, |note| note.session);
    // Should the note be lost, the clock has moved on. Should that have been set back, there is the note.
    let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let time = u64::try_from(time.as_nanos()).unwrap_or(0);
    let session = time.max(before.saturating_add(1));
    let path = paths.engine(volume).join("attachment");
    state_file::replace(&path, format!("{attachment} {session}\n").as_bytes())?;
    Ok(GuestNote { attachment, session })
}

/// What [`record_guest`] noted last. What can't be read is of no attachment: the device is made anew.
pub fn guest_of(paths: &Paths, volume: VolumeId) -> Option<GuestNote> {
    let text = fs::read_to_string(paths.engine(volume).join("attachment")).ok()?;
    let mut numbers = text.split_whitespace().map(str::parse);
    let attachment = numbers.next()?.ok()?;
    // A release before this noted no more.
    let session = numbers.next().unwrap_or(Ok(0)).ok()?;
    Some(GuestNote { attachment, session })
}

/// The last epoch an engine was started under here; zero when there was none. What cannot be read counts
/// as the highest there is: a new epoch is asked for, and no used one is taken for unused.
pub fn used_epoch(paths: &Paths, volume: VolumeId) -> Epoch {
    let path = paths.engine(volume).join("epoch");
    match fs::read_to_string(&path) {
        Ok(text) => match text.trim().parse() {
            Ok(epoch) => Epoch(epoch),
            Err(error) => {
                tracing::error!(path = %path.display(), %error, "the note of the last epoch is damaged");
                Epoch(u64::MAX)
            }
        },
        Err(error) if error.kind() == io::ErrorKind::NotFound => Epoch(0),
        Err(error) => {
            tracing::error!(path = %path.display(), %error, "the note of the last epoch cannot be read");
            Epoch(u64::MAX)
        }
    }
}

/// Notes whether the volume's device was taken from its users by force: the kernel does not tell that to the next agent.
pub fn record_cut_off(paths: &Paths, volume: VolumeId, is: bool) -> io::Result<()> {
    let note = paths.engine(volume).join(CUT_OFF);
    // Not flushed: no device outlives the machine.
    if is {
        paths.make_engine(volume).map_err(io::Error::other)?;
        return fs::write(note, "");
    }
    match fs::remove_file(note) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// What [`record_cut_off`] noted last.
pub fn is_cut_off(paths: &Paths, volume: VolumeId) -> bool {
    paths.engine(volume).join(CUT_OFF).exists()
}

/// Writes a line of ours into an engine's log, beside its own.
pub fn note_in_log(paths: &Paths, volume: VolumeId, line: &str) {
    let noted = open_log(&paths.engine(volume).join("engine.log"))
        .map_err(io::Error::other)
        .and_then(|mut log| writeln!(log, "agent: {line}"));
    if let Err(error) = noted {
        tracing::debug!(%volume, %error, "no line in the engine's log");
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "tests")]
mod tests {
    use super::*;
    use crate::state_dir::StateDir;

    #[test]
    fn every_process_of_a_guest_has_a_higher_number() {
        let dir = tempfile::tempdir().unwrap();
        let state = StateDir::open(dir.path(), "k1").unwrap();
        let paths = state.paths().clone();
        let volume = VolumeId::default();
        paths.make_engine(volume).unwrap();
        assert_eq!(guest_of(&paths, volume), None);
        let first = record_guest(&paths, volume, 7).unwrap();
        assert_eq!(guest_of(&paths, volume), Some(first));
        let note = paths.engine(volume).join("attachment");
        // The clock was set back since.
        let ahead = first.session + (1 << 60);
        fs::write(&note, format!("7 {ahead}\n")).unwrap();
        assert_eq!(record_guest(&paths, volume, 7).unwrap().session, ahead + 1);
        fs::write(&note, "7\n").unwrap();
        assert_eq!(guest_of(&paths, volume).map(|note| note.attachment), Some(7));
        assert!(record_guest(&paths, volume, 7).unwrap().session >= first.session);
    }
}

//! The process that holds one freeze.
//!
//! It writes each [`Report`] as a line of JSON. A byte on its input permits the freeze, and the end of the input
//! ends it. It does not log, because the log could be on the frozen file system.

use std::fs::{File, TryLockError};
use std::io::{self, Read as _, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use stor_device::clock::boot_id;
use stor_device::freeze::{freeze, thaw};
use stor_satellite_control::failpoint;
use thiserror::Error;
use tokio::signal::unix::{SignalKind, signal};

use super::mount::{self, FileSystem, MountError};

/// Maximum duration of a freeze. It covers the last flush, the preparation of a thin snapshot and the engine's
/// pause of up to 5 s.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(15);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The arguments of a guard.
#[derive(clap::Args, Debug)]
pub struct Args {
    /// Name of the node, for failpoints.
    #[arg(long)]
    node: String,
    /// File that names the file system while it may be frozen.
    #[arg(long)]
    record: PathBuf,
    /// Device of the volume. Without it, only the recorded file system is thawed.
    #[arg(long)]
    device: Option<PathBuf>,
    /// Directory whose file system must not be frozen.
    #[arg(long)]
    protect: Vec<PathBuf>,
}

/// A message to the agent.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Report {
    NotMounted,
    /// The file system is open and has been synced.
    Ready,
    Frozen,
    /// The freeze lasted until the end of the input.
    Thawed,
    Failed(String),
}

#[derive(Debug, Error)]
enum GuardError {
    #[error("cannot record the freeze in the satellite's state directory: {0}")]
    Record(io::Error),
    #[error("an earlier freeze has not returned; check that the volume serves I/O")]
    Busy,
    #[error(transparent)]
    Mount(#[from] MountError),
    #[error("the file system holds {}, which the satellite needs; take the snapshot without a freeze", .0.display())]
    Protected(PathBuf),
    #[error("the satellite withdrew the request; create the snapshot again")]
    Withdrawn,
    #[error("another program has frozen the file system; take the snapshot without a freeze")]
    AlreadyFrozen,
    #[error("cannot flush and freeze the file system: {0}; see the node's kernel log")]
    Freeze(io::Error),
    #[error("cannot thaw the file system: {0}; run `fsfreeze --unfreeze` on its mount point")]
    Thaw(io::Error),
    #[error("another program thawed the file system; create the snapshot again")]
    AlreadyThawed,
    #[error("the file system was thawed at the limit of {} s; see `storctl status`, and create the snapshot again", FREEZE_TIMEOUT.as_secs())]
    Expired,
}

/// Runs a guard. It fails only if it cannot start or report.
pub fn run(args: &Args) -> io::Result<()> {
    rustix::thread::set_name(c"stor-freeze")?;
    failpoint::arm(&args.node);
    // A service manager may signal the agent and the guard together. The agent's exit then ends the freeze.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .build()?;
    let _context = runtime.enter();
    let _ignored = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let (sender, input) = sync_channel(1);
    std::thread::Builder::new()
        .spawn(move || while io::stdin().read_exact(&mut [0]).is_ok() && sender.send(()).is_ok() {})?;
    send(&attempt(args, &input).unwrap_or_else(|error| Report::Failed(error.to_string())))
}

fn send(report: &Report) -> io::Result<()> {
    writeln!(io::stdout(), "{}", serde_json::to_string(report)?)
}

fn attempt(args: &Args, input: &Receiver<()>) -> Result<Report, GuardError> {
    // Recovery waits without a limit: a killed guard keeps the lock until its freeze returns.
    let record = Record::lock(&args.record, args.device.as_ref().map(|_| FREEZE_TIMEOUT))?;
    if let Some(number) = record.read().map_err(GuardError::Record)? {
        let thawed = mount::with_number(number)?.map(|left| thaw(&left.directory));
        thawed.transpose().map_err(GuardError::Thaw)?;
    }
    record.clear()?;
    let Some(found) = args
        .device
        .as_deref()
        .map(mount::on_device)
        .transpose()?
        .flatten()
    else {
        return Ok(Report::NotMounted);
    };
    if let Some(path) = args.protect.iter().find(|path| found.holds(path)) {
        return Err(GuardError::Protected(path.clone()));
    }
    // Writers continue during this sync, which leaves less for the one that blocks them.
    rustix::fs::syncfs(&found.directory).map_err(|error| GuardError::Freeze(error.into()))?;
    failpoint::point("freeze-ready");
    if send(&Report::Ready).is_err() || input.recv_timeout(FREEZE_TIMEOUT).is_err() {
        return Err(GuardError::Withdrawn);
    }
    hold(&found, &record, input)
}

fn hold(found: &FileSystem, record: &Record, input: &Receiver<()>) -> Result<Report, GuardError> {
    // The record comes first, because the kernel completes the freeze of a process that is killed during it.
    record.write(found.number).map_err(GuardError::Record)?;
    let start = Instant::now();
    if let Err(error) = freeze(&found.directory) {
        record.clear()?;
        return Err(match error.kind() {
            io::ErrorKind::ResourceBusy => GuardError::AlreadyFrozen,
            _ => GuardError::Freeze(error),
        });
    }
    failpoint::point("freeze-returned");
    let is_released = FREEZE_TIMEOUT.checked_sub(start.elapsed()).is_some_and(|left| {
        send(&Report::Frozen).is_ok() && input.recv_timeout(left) == Err(RecvTimeoutError::Disconnected)
    });
    let was_frozen = thaw(&found.directory).map_err(GuardError::Thaw)?;
    record.clear()?;
    match (is_released, was_frozen) {
        (true, true) => Ok(Report::Thawed),
        (true, false) => Err(GuardError::AlreadyThawed),
        (false, _) => Err(GuardError::Expired),
    }
}

/// The boot ID and the number of a file system that a guard may have frozen. It is never synced, because a freeze
/// ends with the boot. Its lock admits one guard for each volume.
struct Record(File);

impl Record {
    fn lock(path: &Path, timeout: Option<Duration>) -> Result<Self, GuardError> {
        let opened = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path);
        let (file, start) = (opened.map_err(GuardError::Record)?, Instant::now());
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(Self(file)),
                Err(TryLockError::Error(error)) => return Err(GuardError::Record(error)),
                Err(TryLockError::WouldBlock) if timeout.is_some_and(|limit| start.elapsed() > limit) => {
                    return Err(GuardError::Busy);
                }
                Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_POLL_INTERVAL),
            }
        }
    }

    fn read(&self) -> io::Result<Option<(u32, u32)>> {
        let (stored, now) = (
            serde_json::from_reader::<_, (String, _)>(&self.0).ok(),
            boot_id()?,
        );
        Ok(stored.and_then(|(boot, number)| (boot == now).then_some(number)))
    }

    fn write(&self, number: (u32, u32)) -> io::Result<()> {
        self.0
            .write_all_at(&serde_json::to_vec(&(boot_id()?, number))?, 0)
    }

    fn clear(&self) -> Result<(), GuardError> {
        self.0.set_len(0).map_err(GuardError::Record)
    }
}

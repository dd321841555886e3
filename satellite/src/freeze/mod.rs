//! File system freezes for snapshots.
//!
//! The kernel keeps a freeze when its process dies, so two processes watch each other. A [`guard`] process
//! freezes, and thaws at its deadline or when the agent exits. If the guard dies, the agent starts another one to
//! thaw. If both die, the next agent does that.

pub mod guard;
mod mount;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use stor_proto::satellite::{Freeze, FreezeProgress, FreezeStatus, FreezeStep};
use stor_replication::ids::VolumeId;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Child;
use tokio::sync::{Notify, watch};

use self::guard::Report;
use crate::attach::builds::Program;
use crate::attach::kernel::KernelDevices;
use crate::desired::Desired;
use crate::state_dir::Paths;

/// The name of a guard's record in the engine's directory.
const RECORD: &str = "freeze";

type Progress = Result<FreezeProgress, String>;

/// The freezes that the desired state requests.
#[derive(Debug)]
pub(crate) struct Freezes {
    freezer: Arc<Freezer>,
    /// By snapshot ID.
    attempts: BTreeMap<String, Attempt>,
}

/// The only attempt for a snapshot. Dropping it thaws the file system.
#[derive(Debug)]
struct Attempt {
    may_thaw: watch::Sender<bool>,
    progress: watch::Receiver<Progress>,
}

impl Attempt {
    fn failed(reason: &str) -> Self {
        Self {
            may_thaw: watch::Sender::new(false),
            progress: watch::channel(Err(format!("{reason}; create the snapshot again"))).1,
        }
    }
}

fn requests(desired: &Desired) -> impl Iterator<Item = (VolumeId, &Freeze)> {
    desired
        .engines
        .iter()
        .filter_map(|(volume, engine)| Some((*volume, engine.freeze.as_ref()?)))
}

impl Freezes {
    /// Thaws what an earlier agent has left frozen, and fails its requests. A second freeze could begin after the
    /// snapshot was taken.
    pub(crate) fn recover(freezer: Freezer, stored: Option<&Desired>) -> Self {
        let freezer = Arc::new(freezer);
        for engine in std::fs::read_dir(freezer.paths.engines())
            .into_iter()
            .flatten()
            .flatten()
        {
            let freezer = Arc::clone(&freezer);
            tokio::spawn(async move { freezer.thaw_leftover(&engine.path().join(RECORD)).await });
        }
        let attempts = stored
            .into_iter()
            .flat_map(requests)
            .map(|(_, request)| {
                (
                    request.snapshot_id.clone(),
                    Attempt::failed("the satellite restarted"),
                )
            })
            .collect();
        Self { freezer, attempts }
    }

    pub(crate) fn set(&mut self, desired: &Desired) {
        let mut earlier = std::mem::take(&mut self.attempts);
        for (volume, request) in requests(desired) {
            let attempt = match earlier.remove(&request.snapshot_id) {
                Some(attempt) => attempt,
                None if request.step() == FreezeStep::Start => self.start(volume, desired),
                None => Attempt::failed("the volume was attached during the snapshot"),
            };
            attempt.may_thaw.send_replace(request.step() == FreezeStep::Thaw);
            self.attempts.insert(request.snapshot_id.clone(), attempt);
        }
    }

    fn start(&self, volume: VolumeId, desired: &Desired) -> Attempt {
        let (may_thaw, thaw) = watch::channel(false);
        let (sender, progress) = watch::channel(Ok(FreezeProgress::Starting));
        let freezer = Arc::clone(&self.freezer);
        let pools = desired.pools.values().map(|pool| pool.path.clone()).collect();
        tokio::spawn(async move {
            let report = |progress: Progress| {
                tracing::info!(%volume, ?progress, "file system freeze");
                drop(sender.send_replace(progress));
                freezer.changed.notify_one();
            };
            let frozen = || report(Ok(FreezeProgress::Frozen));
            let result = freezer.freeze(volume, pools, thaw, frozen).await;
            report(result.map_err(|error| error.to_string()));
        });
        Attempt { may_thaw, progress }
    }

    pub(crate) fn status(&self) -> Vec<FreezeStatus> {
        let status = |(id, attempt): (&String, &Attempt)| {
            let (progress, error) = match attempt.progress.borrow().clone() {
                Ok(progress) => (progress, String::new()),
                Err(error) => (FreezeProgress::Failed, error),
            };
            FreezeStatus {
                snapshot_id: id.clone(),
                progress: progress.into(),
                error,
            }
        };
        self.attempts.iter().map(status).collect()
    }
}

/// What the agent needs to run guards.
#[derive(Debug)]
pub(crate) struct Freezer {
    pub(crate) paths: Paths,
    pub(crate) program: Arc<Program>,
    pub(crate) devices: Arc<KernelDevices>,
    /// Notified when the status changes.
    pub(crate) changed: Arc<Notify>,
}

impl Freezer {
    /// The guard runs in the engines' cgroup, where it survives the satellite's container.
    fn command(&self, record: &Path) -> io::Result<Command> {
        let mut command = self.program.command()?;
        command
            .args(["freeze", "--node", self.paths.node(), "--record"])
            .arg(record);
        command.stdout(Stdio::piped()).stderr(Stdio::null());
        stor_device::process::new_session(&mut command);
        Ok(command)
    }

    async fn device(&self, volume: VolumeId) -> io::Result<Option<PathBuf>> {
        let devices = Arc::clone(&self.devices);
        let found = tokio::task::spawn_blocking(move || devices.device(volume)).await?;
        Ok(found.map_err(io::Error::other)?.map(|(path, _)| path))
    }

    /// Runs a guard until it exits. That has no deadline, because the kernel's calls cannot be interrupted.
    async fn freeze(
        &self,
        volume: VolumeId,
        pools: Vec<PathBuf>,
        mut thaw: watch::Receiver<bool>,
        frozen: impl Fn(),
    ) -> io::Result<FreezeProgress> {
        let Some(device) = self.device(volume).await? else {
            return Ok(FreezeProgress::NotMounted);
        };
        let record = self.paths.engine(volume).join(RECORD);
        let mut command = self.command(&record)?;
        command.arg("--device").arg(&device).stdin(Stdio::piped());
        for path in pools
            .iter()
            .map(PathBuf::as_path)
            .chain([self.paths.root(), Path::new("/")])
        {
            command.arg("--protect").arg(path);
        }
        let mut child = spawn(command)?;
        let mut input = child.stdin.take();
        let mut lines = BufReader::new(child.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?).lines();
        let mut result = Err(io::Error::other(
            "its process was killed; create the snapshot again",
        ));
        loop {
            let line = tokio::select! {
                line = lines.next_line() => line?,
                () = async { drop(thaw.wait_for(|thaw| *thaw).await) }, if input.is_some() => {
                    input = None;
                    continue;
                }
            };
            let Some(line) = line else { break };
            match serde_json::from_str(&line)? {
                // The open file system now keeps the kernel from giving the device to another volume.
                Report::Ready => match &mut input {
                    Some(input) if self.device(volume).await?.as_ref() == Some(&device) => {
                        input.write_all(b"\n").await?;
                    }
                    _ => input = None,
                },
                Report::Frozen => frozen(),
                Report::Thawed => result = Ok(FreezeProgress::Thawed),
                Report::NotMounted => result = Ok(FreezeProgress::NotMounted),
                Report::Failed(reason) => result = Err(io::Error::other(reason)),
            }
        }
        if !child.wait().await?.success() {
            self.thaw_leftover(&record).await;
        }
        result
    }

    async fn thaw_leftover(&self, record: &Path) {
        if !record.metadata().is_ok_and(|found| found.len() > 0) {
            return;
        }
        let run = async {
            let output = spawn(self.command(record)?)?.wait_with_output().await?;
            match serde_json::from_slice(&output.stdout)? {
                Report::Failed(reason) => Err(io::Error::other(reason)),
                _ => Ok(()),
            }
        };
        if let Err(error) = run.await {
            tracing::warn!(record = %record.display(), %error, "a file system may still be frozen");
        }
    }
}

fn spawn(command: Command) -> io::Result<Child> {
    tokio::process::Command::from(command).spawn()
}

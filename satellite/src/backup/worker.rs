//! The thread that runs one backup job.
//!
//! A job retries while the remote is unavailable. It fails when it has made no progress for [`STALL_TIMEOUT`],
//! whatever the cause.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use stor_backup::job::{Assignment, Deletion, Findings, Overwrite, Summary};
use stor_backup::{Description, Patience, Progress, Record, Repository, Settings, Throttle};
use stor_host::lock;
use stor_replication::ids::{Epoch, VolumeId};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use super::engine_target::EngineTarget;
use super::outcome::{EXPLAIN_AFTER, JobError, Outcome, STALL_TIMEOUT};
use super::snapshot_source::{SnapshotLocation, SnapshotSource};
use crate::job::{Job, Signals, background_runtime};

/// Interval between checks for a stall.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The delay before the first retry, and the limit up to which it doubles.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
/// Time for a maintenance engine to start and to learn the volume's new size.
const ENGINE_START_TIMEOUT: Duration = Duration::from_mins(1);
/// Interval between attempts to connect to it.
const ENGINE_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A task together with its local data.
#[derive(Debug)]
pub(super) enum Work {
    Backup(Box<Description>, Box<SnapshotLocation>),
    /// With the control socket of the target's engine.
    Overwrite(Box<Overwrite>, PathBuf),
    Verify(Box<Record>),
    Delete(Deletion),
}

impl Work {
    /// The backup whose packs the work reads.
    fn source(&self) -> Option<&Description> {
        match self {
            Self::Verify(record) => Some(&record.description),
            Self::Overwrite(overwrite, _) => Some(&overwrite.record.description),
            Self::Backup(..) | Self::Delete(_) => None,
        }
    }

    /// The existing volume that the work overwrites.
    pub(super) fn volume(&self) -> Option<Uuid> {
        match self {
            Self::Overwrite(overwrite, _) => Some(overwrite.target),
            Self::Backup(..) | Self::Verify(_) | Self::Delete(_) => None,
        }
    }
}

#[derive(Debug, Default)]
struct Shared {
    /// The settings for the next attempt.
    settings: Settings,
    /// The progress of the current attempt.
    progress: Arc<Progress>,
    /// Bytes that earlier attempts have downloaded.
    downloaded_before: u64,
    /// Why the previous attempt failed, and how far it had come.
    last_failure: Option<(String, u64)>,
    /// Whether the current attempt has made no progress for [`EXPLAIN_AFTER`].
    is_stalled: bool,
    /// Known before the blocking I/O has ended, which a stall can prevent.
    failure: Option<JobError>,
}

impl Shared {
    /// Adds the downloads of earlier attempts to the summary of the current one.
    fn total(&self, mut summary: Summary) -> Summary {
        summary.downloaded_bytes += self.downloaded_before;
        summary
    }
}

/// The handle of a job's thread.
#[derive(Debug)]
pub(super) struct Worker {
    attempts: Arc<Attempts>,
    pub(super) job: Job<Box<Summary>, JobError>,
}

#[derive(Debug)]
struct Attempts {
    id: Uuid,
    work: Work,
    throttle: Arc<Throttle>,
    shared: Mutex<Shared>,
}

impl Worker {
    pub(super) fn start(assignment: &Assignment, work: Work, throttle: Arc<Throttle>) -> Self {
        let attempts = Arc::new(Attempts {
            id: assignment.id,
            work,
            throttle,
            shared: Mutex::new(Shared {
                settings: assignment.settings.clone(),
                ..Shared::default()
            }),
        });
        let own = Arc::clone(&attempts);
        let job = Job::start("backup", move |signals| own.run(signals));
        Self { attempts, job }
    }

    /// Sets the credentials for the next attempt.
    pub(super) fn set_settings(&self, settings: &Settings) {
        self.attempts.shared().settings.clone_from(settings);
    }

    pub(super) fn work(&self) -> &Work {
        &self.attempts.work
    }

    /// How the job ended. Success is reported only after the last write.
    pub(super) fn outcome(&self) -> Option<Outcome> {
        let failure = || self.attempts.shared().failure.clone().map(Err);
        self.job.outcome().cloned().or_else(failure)
    }

    /// Done and total bytes.
    pub(super) fn progress(&self) -> (u64, u64) {
        let shared = self.attempts.shared();
        (shared.progress.done_bytes(), shared.progress.total_bytes())
    }

    /// What the current attempt has read and uploaded, and what all attempts have downloaded.
    pub(super) fn summary(&self) -> Summary {
        let shared = self.attempts.shared();
        shared.total(Summary::so_far(&shared.progress))
    }

    /// Why the job is waiting or retrying; empty once it has come further than before.
    pub(super) fn last_error(&self) -> String {
        let shared = self.attempts.shared();
        if shared.is_stalled {
            return "waiting for the remote or the pool, which does not respond".to_owned();
        }
        let current = shared
            .last_failure
            .as_ref()
            .filter(|(_, done)| shared.progress.done_bytes() <= *done);
        current.map_or_default(|(message, _)| format!("retrying: {message}"))
    }
}

impl Attempts {
    fn shared(&self) -> MutexGuard<'_, Shared> {
        lock(&self.shared)
    }

    fn run(self: Arc<Self>, signals: &Signals) -> Outcome {
        let runtime = background_runtime("backup");
        let outcome = match &runtime {
            Ok(runtime) => runtime.block_on(Box::pin(async {
                tokio::select! {
                    () = signals.stopped() => Err(JobError::local("the job was stopped")),
                    outcome = self.run_with_retries() => outcome,
                }
            })),
            Err(error) => Err(JobError::local(error)),
        };
        match &outcome {
            Ok(summary) => {
                tracing::info!(job = %self.id, summary.read_bytes, summary.uploaded_bytes, summary.downloaded_bytes, "backup job done");
            }
            Err(error) => tracing::warn!(job = %self.id, reason = error.message, "backup job failed"),
        }
        let mut shared = self.shared();
        shared.progress.cancel();
        shared.failure = outcome.as_ref().err().cloned();
        drop(shared);
        // This waits for the blocking I/O of all attempts.
        drop(runtime);
        outcome
    }

    async fn run_with_retries(self: &Arc<Self>) -> Outcome {
        let (mut delay, mut furthest, mut advanced) = (RETRY_DELAYS.0, 0, Instant::now());
        loop {
            let progress = Arc::new(Progress::default());
            let settings = {
                let mut shared = self.shared();
                shared.downloaded_before += Summary::so_far(&shared.progress).downloaded_bytes;
                (shared.progress, shared.is_stalled) = (Arc::clone(&progress), false);
                shared.settings.clone()
            };
            let error = tokio::select! {
                outcome = Box::pin(self.attempt(&settings, &progress)) => match outcome {
                    Ok(summary) => return Ok(Box::new(self.shared().total(summary))),
                    Err(error) => error,
                },
                stall = stalled(&progress, &settings, &self.shared) => match stall {
                    Stall::TooLong => {
                        let minutes = STALL_TIMEOUT.as_secs() / 60;
                        return Err(JobError::local(format!("the pool or the remote has not responded for {minutes} minutes")));
                    }
                    Stall::OldSettings => JobError::local("the remote has not responded with its former settings"),
                }
            };
            progress.cancel();
            if progress.done_bytes() > furthest {
                (delay, furthest, advanced) = (RETRY_DELAYS.0, progress.done_bytes(), Instant::now());
            }
            // The old credentials may have been revoked during a rotation.
            let may_retry = error.is_temporary || self.shared().settings != settings;
            if !may_retry || advanced.elapsed() >= STALL_TIMEOUT {
                return Err(error);
            }
            tracing::warn!(job = %self.id, reason = error.message, "backup job interrupted; retrying");
            self.shared().last_failure = Some((error.message, furthest));
            sleep(delay).await;
            delay = (delay * 2).min(RETRY_DELAYS.1);
        }
    }

    async fn attempt(
        self: &Arc<Self>,
        settings: &Settings,
        progress: &Arc<Progress>,
    ) -> Result<Summary, JobError> {
        let repository = Repository::open(settings, Patience::Background)
            .await?
            .throttled(Arc::clone(&self.throttle));
        let mut result = Box::pin(self.perform(&repository, progress)).await;
        let findings = match &mut result {
            Ok(summary) if matches!(self.work, Work::Verify(_)) => Some(&mut summary.findings),
            Err(error) if error.found_damage => Some(&mut error.findings),
            _ => None,
        };
        if let Some((findings, source)) = findings.zip(self.work.source()) {
            match Box::pin(Findings::of(&repository, source, progress)).await {
                Ok(found) => *findings = found,
                // The result for this backup stands, and the volume's next job examines the others again.
                Err(error) => {
                    tracing::warn!(job = %self.id, %error, "cannot examine the volume's other backups");
                }
            }
        }
        result
    }

    async fn perform(&self, repository: &Repository, progress: &Arc<Progress>) -> Result<Summary, JobError> {
        match &self.work {
            Work::Backup(description, location) => {
                let (opened, size) = ((**location).clone(), description.size_bytes);
                let source = blocking(move || SnapshotSource::open(opened, size)).await?;
                let record = repository.backup(description, Arc::new(source), progress).await?;
                let summary = Summary::of(repository, &record, progress).await?;
                return Ok(Summary {
                    is_full: description.full,
                    unverified: location.unverified.load(Ordering::Relaxed),
                    ..summary
                });
            }
            Work::Overwrite(overwrite, control) => {
                let target = Arc::new(wait_for_engine(overwrite, control).await?);
                repository
                    .overwrite(overwrite, self.id, Arc::clone(&target) as _, progress)
                    .await?;
                // Even if nothing differed: the matching data may be unflushed writes of an earlier attempt.
                blocking(move || target.flush().map_err(|error| error.to_string())).await?;
            }
            Work::Verify(record) => repository.verify(record, progress).await?,
            Work::Delete(deletion) => {
                deletion.perform(repository, progress).await?;
            }
        }
        // These jobs upload only markers, which users would mistake for data.
        Ok(Summary {
            uploaded_bytes: 0,
            ..Summary::so_far(progress)
        })
    }
}

/// Connects to the engine of a restore in place, which the agent may still be starting.
async fn wait_for_engine(overwrite: &Overwrite, control: &Path) -> Result<EngineTarget, JobError> {
    let (volume, epoch, size) = (
        VolumeId(overwrite.target),
        Epoch(overwrite.epoch),
        overwrite.size_bytes,
    );
    let deadline = Instant::now() + ENGINE_START_TIMEOUT;
    loop {
        let control = control.to_owned();
        let opened = blocking(move || {
            EngineTarget::open(&control, volume, epoch, size)
                .map_err(|error| format!("the maintenance engine of epoch {epoch} is not ready: {error}"))
        })
        .await;
        if opened.is_ok() || Instant::now() >= deadline {
            return opened;
        }
        sleep(ENGINE_RETRY_INTERVAL).await;
    }
}

async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, String> + Send + 'static,
) -> Result<T, JobError> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(JobError::local)?
        .map_err(JobError::local)
}

/// Why an attempt without activity is given up.
enum Stall {
    /// It has had none for [`STALL_TIMEOUT`].
    TooLong,
    /// The remote's settings have changed, for example its address.
    OldSettings,
}

async fn stalled(progress: &Progress, settings: &Settings, shared: &Mutex<Shared>) -> Stall {
    let (mut seen, mut since) = (progress.activity(), Instant::now());
    while since.elapsed() < STALL_TIMEOUT {
        sleep(STALL_CHECK_INTERVAL).await;
        if progress.activity() != seen {
            (seen, since) = (progress.activity(), Instant::now());
        } else if lock(shared).settings != *settings {
            return Stall::OldSettings;
        }
        lock(shared).is_stalled = since.elapsed() >= EXPLAIN_AFTER;
    }
    Stall::TooLong
}

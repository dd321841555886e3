//! Waiting for backup jobs, and cancelling them.
//!
//! A wait has no time limit of its own: a job can take days, and the cluster tells when one makes no progress.

use std::cell::Cell;

use stor_api::calls;
use stor_api::objects::{BackupJob, BackupJobKind, BackupJobState};

use super::render;
use crate::context::Context;
use crate::error::Failure;
use crate::output::progress::Progress;
use crate::output::{self, note};
use crate::wait::{Poller, through_outage};

/// Waits for jobs, and knows which one an interruption leaves running.
#[derive(Default)]
pub(super) struct Follower {
    unfinished: Cell<Option<String>>,
}

/// Runs `command` until it ends or the user presses Ctrl-C.
pub(super) async fn interruptible<T>(
    command: impl AsyncFnOnce(&Follower) -> Result<T, Failure>,
) -> Result<T, Failure> {
    let follower = Follower::default();
    tokio::select! {
        biased;
        Ok(()) = tokio::signal::ctrl_c() => Err(match follower.unfinished.take() {
            Some(id) => Failure::failed(format!("interrupted; job {id} continues")).help(follow_or_cancel(&id)),
            None => Failure::failed("interrupted").help("see what is still running with `storctl backup jobs`"),
        }),
        result = command(&follower) => result,
    }
}

fn follow_or_cancel(id: &str) -> String {
    format!("follow it with `storctl backup jobs {id} --watch`, or stop it with `storctl backup cancel {id}`")
}

impl Follower {
    /// Like [`Self::wait`], for jobs that run side by side. Each is replaced with its last state.
    pub(super) async fn wait_for_all(
        &self,
        context: &Context,
        jobs: &mut [BackupJob],
    ) -> Result<(), Failure> {
        let is_group = jobs.len() > 1;
        for job in jobs {
            *job = self.wait(context, job.clone()).await.inspect_err(|_| {
                if is_group {
                    context
                        .out
                        .remark("the other members go on; see `storctl backup jobs`");
                }
            })?;
        }
        Ok(())
    }

    /// Waits until `job` has succeeded. A job that fails is an error.
    pub(super) async fn wait(&self, context: &Context, mut job: BackupJob) -> Result<BackupJob, Failure> {
        let (id, operation) = (job.id.clone(), render::operation(&job));
        self.unfinished.set(Some(id.clone()));
        let mut progress = Progress::new(context.out.format, &operation);
        let mut poller = Poller::endless();
        while !job.state.is_finished() {
            if job.pace.is_some_and(|pace| pace.stalled) {
                let failure = Failure::failed(format!(
                    "{operation} cannot get the rest of its data, and keeps trying"
                ));
                return Err(failure
                    .detail(job.reason.unwrap_or_default())
                    .help(follow_or_cancel(&id)));
            }
            progress.pace = job.pace;
            progress.update(job.done_bytes, job.total_bytes, &status(&job));
            poller.pause().await;
            let report =
                |cause: &str| progress.update(job.done_bytes, job.total_bytes, &format!("{cause}; retrying"));
            job = through_outage(report, async || context.client.backup_job(&id).await)
                .await
                .map_err(|failure| {
                    failure
                        .with_context(&format!("cannot follow job {id}"))
                        .help(follow_or_cancel(&id))
                })?;
        }
        self.unfinished.set(None);
        if job.state == BackupJobState::Done {
            warn_of_unverified(&job);
            return Ok(job);
        }
        Err(failure(job))
    }
}

/// The error for a job that has failed.
pub(super) fn failure(job: BackupJob) -> Failure {
    let help = recovery(&job).unwrap_or_default();
    let failure = Failure::failed(format!("{} failed", render::operation(&job)));
    failure.detail(job.reason.unwrap_or_default()).help(help)
}

/// Warns if a finished backup has data that nothing could verify.
pub(crate) fn warn_of_unverified(job: &BackupJob) {
    if job.unverified {
        note(&format!(
            "warning: the {} has {}",
            render::operation(job),
            output::UNVERIFIED_DATA
        ));
    }
}

/// How to get a usable volume after a restore in place has stopped.
fn recovery(job: &BackupJob) -> Option<String> {
    let snapshot = render::previous_content(job)?;
    Some(format!(
        "repeat the restore, or return to the previous content with `storctl snapshot rollback {snapshot}`"
    ))
}

fn status(job: &BackupJob) -> String {
    match &job.reason {
        Some(reason) => reason.clone(),
        None if job.nodes.is_empty() => job.state.word().to_owned(),
        None => format!("{} on {}", job.state.word(), job.nodes.join(", ")),
    }
}

pub(super) async fn cancel(context: &Context, id: &str) -> Result<(), Failure> {
    let request = context.prepare(calls::cancel_backup_job(id)).await?;
    let before = context.client.backup_job(id).await?;
    let was_finished = before.state.is_finished();
    if context.asks()
        && !was_finished
        && matches!(before.kind, BackupJobKind::Restore | BackupJobKind::Import)
    {
        let effect = if before.in_place {
            "A partly restored volume cannot be attached"
        } else {
            "A new volume that was never attached is deleted, and any other gives up the damaged data of its backup"
        };
        let question = format!("The {} will be cancelled. {effect}.", render::operation(&before));
        context.confirm(&question, &format!("storctl backup cancel {id}"))?;
    }
    let job = request.send().await?;
    context.out.object(&job, |job| {
        if was_finished || job.state == BackupJobState::Done {
            format!(
                "job {id} has already ended ({}); nothing was changed\n",
                job.state.word()
            )
        } else if !job.state.is_finished() && job.pace.is_some() {
            "the damaged data is given up; the job ends when the rest has arrived\n".to_owned()
        } else {
            let next = recovery(job).map_or_default(|help| format!("; {help}"));
            format!("{} cancelled{next}\n", render::operation(job))
        }
    })
}

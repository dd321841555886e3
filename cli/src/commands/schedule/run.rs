//! `storctl schedule run`.
//!
//! A run succeeds only if the snapshot or backup of each volume was seen. The schedule's own failures are not
//! enough, because it lists only 20 and a later run clears them. The wait has no time limit of its own: the cluster
//! fails snapshots and jobs that make no progress.

use std::collections::{BTreeMap, BTreeSet};

use stor_api::calls;
use stor_api::client::{Client, Error, Filter};
use stor_api::objects::{
    BackupJob, BackupJobKind, BackupJobState, Schedule, ScheduleRun, ScheduleState, SnapshotState,
};

use crate::commands::backup::warn_of_unverified;
use crate::context::Context;
use crate::error::Failure;
use crate::output::progress::Progress;
use crate::wait::{Poller, through_outage};

pub(super) async fn run(context: &Context, name: &str) -> Result<(), Failure> {
    let run = context.send(calls::run_schedule(name)).await?;
    if context.no_wait {
        return context
            .out
            .object(&run, |run| format!("run {} started\n", run.name));
    }
    wait(context, &run).await?;
    context.out.object(&run, |run| {
        let line = |volume: &String| match &run.remote {
            Some(remote) => format!("backup {volume}@{} created in remote {remote}\n", run.name),
            None => format!("snapshot {volume}@{} created\n", run.name),
        };
        run.volumes.iter().map(line).collect()
    })
}

/// What one poll shows of a run.
struct Observation {
    schedule: Schedule,
    /// Its backups and verifications.
    jobs: Vec<BackupJob>,
    /// The volumes whose backup, or snapshot if the schedule has no remote, is complete.
    complete: Vec<String>,
}

async fn observe(client: &Client, run: &ScheduleRun) -> Result<Observation, Error> {
    // The schedule is read first. If it has stopped running, the lists then have the final results.
    let schedule = client.schedule(&run.schedule).await?;
    let mut jobs = Vec::new();
    let complete = if let Some(remote) = &run.remote {
        jobs = client.backup_jobs(&Filter::default()).await?;
        jobs.retain(|job| {
            matches!(job.kind, BackupJobKind::Backup | BackupJobKind::Verify)
                && job.name == run.name
                && job.remote == *remote
        });
        let done = jobs.iter().filter(|job| job.state == BackupJobState::Done);
        done.map(|job| job.volume.clone()).collect()
    } else {
        let snapshots = client.snapshots(&Filter::default()).await?.into_iter();
        let ready = snapshots.filter(|one| one.name == run.name && one.state == SnapshotState::Ready);
        ready.map(|snapshot| snapshot.volume).collect()
    };
    Ok(Observation {
        schedule,
        jobs,
        complete,
    })
}

async fn wait(context: &Context, run: &ScheduleRun) -> Result<(), Failure> {
    let operation = format!("run {}", run.name);
    let mut progress = Progress::new(context.out.format, &operation);
    let mut pending: BTreeSet<&String> = run.volumes.iter().collect();
    let mut failures = BTreeMap::new();
    let mut poller = Poller::endless();
    loop {
        poller.pause().await;
        let report = |cause: &str| progress.update(0, 0, &format!("{cause}; retrying"));
        let mut seen = through_outage(report, async || observe(&context.client, run).await)
            .await
            .map_err(|failure| failure.with_context(&format!("cannot follow {operation}")))?;
        for job in seen.jobs.iter().filter(|job| job.state == BackupJobState::Failed) {
            failures.insert(job.volume.clone(), job.reason.clone().unwrap_or_default());
        }
        let own = seen
            .schedule
            .failures
            .into_iter()
            .filter(|one| one.run == run.run);
        failures.extend(own.map(|failure| (failure.volume, failure.reason)));
        for volume in seen.complete.iter().chain(failures.keys()) {
            pending.remove(volume);
        }
        let finished: Vec<_> = seen.jobs.extract_if(.., |job| job.state.is_finished()).collect();
        // A schedule whose runs overlap never stops running.
        let is_superseded = seen.schedule.last_run.as_ref() != Some(&run.run) && pending.is_empty();
        if seen.jobs.is_empty() && (seen.schedule.state != ScheduleState::Running || is_superseded) {
            finished.iter().for_each(warn_of_unverified);
            break;
        }
        let reason = seen.jobs.iter().find_map(|job| job.reason.clone());
        let status =
            reason.unwrap_or_else(|| format!("{} of {} volumes left", pending.len(), run.volumes.len()));
        progress.update_jobs(&seen.jobs, &status);
    }
    let missing = pending
        .iter()
        .map(|volume| format!("{volume}: the run ended without a result"));
    let failed = failures
        .iter()
        .map(|(volume, reason)| format!("{volume}: {reason}"));
    let lines: Vec<String> = failed.chain(missing).collect();
    if lines.is_empty() {
        return Ok(());
    }
    let help = format!(
        "fix the cause, then repeat `storctl schedule run {}`",
        run.schedule
    );
    Err(Failure::failed(format!("{operation} failed"))
        .detail(lines.join("\n"))
        .help(help))
}

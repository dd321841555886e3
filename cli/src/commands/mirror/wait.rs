//! Waiting for mirrors to reach a state.
//!
//! A transfer can take days, and the leader retries a failed step for ever. So `--timeout` limits the time without
//! progress.

use std::collections::BTreeMap;
use std::time::Instant;

use stor_api::client::{Client, Error, Filter};
use stor_api::objects::{BackupJob, Mirror, MirrorState};

use crate::context::Context;
use crate::duration::seconds;
use crate::error::{Exit, Failure};
use crate::output::progress::Progress;
use crate::wait::{Poller, through_outage};

/// The states through which a command takes a mirror. Any other state means that the command was superseded.
pub(super) struct Transition {
    name: &'static str,
    through: &'static [MirrorState],
    pub(super) end: MirrorState,
}

pub(super) const CREATION: Transition = Transition {
    name: "first copy",
    through: &[MirrorState::Syncing],
    end: MirrorState::Standby,
};
pub(super) const DEMOTION: Transition = Transition {
    name: "demotion",
    through: &[MirrorState::Demoting],
    end: MirrorState::Standby,
};
pub(super) const PROMOTION: Transition = Transition {
    name: "promotion",
    through: &[MirrorState::Promoting],
    end: MirrorState::Primary,
};
pub(super) const REJOIN: Transition = Transition {
    name: "rejoin",
    through: &[MirrorState::Rejoining, MirrorState::Syncing],
    end: MirrorState::Standby,
};

/// Unless `--no-wait` was given, updates `mirrors` until all have completed `transition`.
pub(super) async fn finish(
    context: &Context,
    transition: &Transition,
    mirrors: &mut [Mirror],
) -> Result<(), Failure> {
    if context.no_wait {
        return Ok(());
    }
    let operation = match &*mirrors {
        [only] => format!("{} of {}", transition.name, only.name),
        all => format!("{} of {} volumes", transition.name, all.len()),
    };
    let mut progress = Progress::new(context.out.format, &operation);
    let (mut poller, mut jobs) = (Poller::endless(), Vec::new());
    let (mut furthest, mut advanced) = (BTreeMap::new(), Instant::now());
    while let Some(pending) = mirrors.iter().find(|one| transition.through.contains(&one.state)) {
        for mirror in &*mirrors {
            // Neither a retry that gets no further nor the update of a finished standby is progress.
            let job = job_of(mirror, &jobs).filter(|_| mirror.state != transition.end);
            let done = Some(job.map_or(0, |job| job.done_bytes));
            let mark = furthest
                .entry((mirror.name.clone(), mirror.state.word()))
                .or_insert(None);
            if done > *mark {
                (*mark, advanced) = (done, Instant::now());
            }
        }
        if advanced.elapsed() >= context.timeout {
            let title = format!(
                "{operation} has made no progress for {}",
                seconds(context.timeout)
            );
            return Err(Failure::new(Exit::TimedOut, title)
                .detail(statuses(mirrors, &jobs))
                .help("it continues in the background; repeat the command to wait again"));
        }
        progress.update_jobs(&jobs, &status(pending, &jobs));
        poller.pause().await;
        let report = |cause: &str| progress.update_jobs(&jobs, &format!("{cause}; retrying"));
        let (mut current, current_jobs) =
            through_outage(report, async || observe(&context.client, mirrors).await)
                .await
                .map_err(|failure| failure.with_context(&format!("cannot follow the {operation}")))?;
        jobs = current_jobs;
        for mirror in &mut *mirrors {
            *mirror = current.remove(&mirror.volume_id).ok_or_else(|| {
                Failure::failed(format!("{operation} failed: mirror {} was deleted", mirror.name))
                    .help("see why with `storctl event list`")
            })?;
        }
    }
    if mirrors.iter().all(|mirror| mirror.state == transition.end) {
        return Ok(());
    }
    Err(Failure::failed(format!("{operation} did not complete"))
        .detail(statuses(mirrors, &jobs))
        .help("see why with `storctl event list`"))
}

/// Reads all mirrors, by volume ID, and the jobs of those that are `awaited`.
async fn observe(
    client: &Client,
    awaited: &[Mirror],
) -> Result<(BTreeMap<String, Mirror>, Vec<BackupJob>), Error> {
    let all = client.mirrors().await?.into_iter();
    let mirrors: BTreeMap<_, _> = all.map(|one| (one.volume_id.clone(), one)).collect();
    let ids: Vec<&String> = awaited
        .iter()
        .filter_map(|one| mirrors.get(&one.volume_id)?.job.as_ref())
        .collect();
    let mut jobs = Vec::new();
    if !ids.is_empty() {
        jobs = client.backup_jobs(&Filter::default()).await?;
        jobs.retain(|job| ids.contains(&&job.id));
    }
    Ok((mirrors, jobs))
}

fn job_of<'a>(mirror: &Mirror, jobs: &'a [BackupJob]) -> Option<&'a BackupJob> {
    jobs.iter().find(|job| mirror.job.as_ref() == Some(&job.id))
}

fn status(mirror: &Mirror, jobs: &[BackupJob]) -> String {
    let of_job = job_of(mirror, jobs).and_then(|job| job.reason.as_ref());
    let reason = mirror.reason.as_ref().or(of_job).or(mirror.conflict.as_ref());
    let reason = reason.map_or_default(|reason| format!(": {reason}"));
    format!("{} is {}{reason}", mirror.name, mirror.state.word())
}

fn statuses(mirrors: &[Mirror], jobs: &[BackupJob]) -> String {
    let lines: Vec<String> = mirrors.iter().map(|mirror| status(mirror, jobs)).collect();
    lines.join("\n")
}

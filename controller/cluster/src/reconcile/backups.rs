//! Dispatch of backup jobs. The leader gives queued jobs to storage nodes, moves them when a node fails, and
//! records their results. A job that is moved resumes from its checkpoint in the remote.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use sqlx::SqliteConnection;
use stor_api::objects::CATALOGUE_VOLUME;
use stor_backup::job::{Overwrite, Summary, Task as JobTask};
use stor_catalogue::backup::{self, AssignBackupJob, Job};
use stor_catalogue::node::{self, NodeKind};
use stor_catalogue::remote::{self};
use stor_catalogue::snapshot::{self, SnapshotPhase};
use stor_catalogue::{Action, volume};
use stor_decisions::observed::{JobWaits, Observations};
use stor_decisions::verdict::snapshot::readers;
use stor_proto::satellite::BackupJobState;
use stor_replication::ids::{SnapshotId, VolumeId};
use uuid::Uuid;

use super::backup_result::{Failure, finish};
use super::catalogue_upload::Upload;
use super::overwrites::{self, Next};
use super::{Pass, Task, Trigger, fills};
use crate::cluster::{Cluster, ClusterError};

/// Maximum number of jobs for one remote on one node, without restores.
const MAX_JOBS_PER_REMOTE: usize = 2;
/// A node with this many jobs takes only one for each further remote. Remotes that hang thus never stop another.
const MAX_JOBS_PER_NODE: usize = 4;
/// A job returns to the queue when its node has been silent for this long.
const REASSIGN_AFTER: Duration = Duration::from_secs(10);
/// A job fails when the nodes that it needs have been silent for this long.
const NODE_TIMEOUT: Duration = Duration::from_mins(30);
/// A restore fails when it has been blocked for this long: by an unusable replica, or by its volume's size or engine.
const BLOCKED_TIMEOUT: Duration = Duration::from_mins(10);
/// A restore into an existing volume fails after this many local failures.
const MAX_OVERWRITE_ATTEMPTS: usize = 5;
/// Number of queued jobs that one pass examines. The next pass continues after them.
const QUEUE_PAGE: u64 = 128;
/// Minimum time between passes while that many jobs are queued.
const LONG_QUEUE_INTERVAL: Duration = Duration::from_millis(250);

/// The leader's memory between passes. A new leader starts without it and at worst repeats an attempt.
#[derive(Debug, Default)]
pub(crate) struct Dispatcher {
    /// For each unfinished job, the nodes on which it has failed for a local reason, with that reason.
    failed_on: BTreeMap<Uuid, Vec<(String, String)>>,
    /// The restores that have an unusable replica, each with the time when that was first seen.
    blocked: BTreeMap<Uuid, Instant>,
    /// The same for the queued restores into existing volumes.
    blocked_overwrites: BTreeMap<Uuid, Instant>,
    /// Whether the last pass found such a restore running, so that the others may only be waiting for their turn.
    is_overwriting: bool,
    /// The job after which the examination of the queue continues.
    cursor: String,
    /// When a pass last found a long queue.
    long_queue: Option<Instant>,
    /// From the controller's policy.
    scrub_rate: u64,
    /// By remote, the backup of the catalogue that this controller is uploading.
    uploads: BTreeMap<String, Upload>,
    waits: JobWaits,
}

/// The remote of each job on each node, without restores.
type Slots = BTreeMap<String, Vec<String>>;

fn take_slot(slots: &mut Slots, node: &str, job: &Job) {
    let remotes = slots.entry(node.to_owned()).or_default();
    remotes.extend(job.overwrite().is_none().then(|| job.remote.clone()));
}

impl Task for Dispatcher {
    fn name(&self) -> &'static str {
        "backups"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Change
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(self.reconcile(cluster))
    }
}

impl Dispatcher {
    /// Returns the commands for one pass.
    async fn reconcile(&mut self, cluster: &Arc<Cluster>) -> Result<Vec<Action>, ClusterError> {
        if self
            .long_queue
            .is_some_and(|at| at.elapsed() < LONG_QUEUE_INTERVAL)
        {
            return Ok(Vec::new());
        }
        let mut view = cluster.local_read_view().await?;
        // A node that has not reported to a new leader yet has been silent only since the election.
        let observed = view
            .observations
            .clone()
            .with_leader_uptime(cluster.time_as_leader());
        let conn = view.rows();
        self.scrub_rate = cluster.policy.scrub_rate;
        let (mut actions, catalogue_jobs) = self.decide(conn, &observed, Instant::now()).await?;
        cluster.observed.set_job_waits(self.waits.clone());
        for (remote, mut upload) in std::mem::take(&mut self.uploads) {
            if let Some(job) = backup::job(conn, upload.job)
                .await?
                .filter(|job| job.result.is_none())
            {
                if let Some(result) = upload.result() {
                    actions.push(finish(conn, &job, result.map_err(Failure::Final)).await?);
                }
                self.uploads.insert(remote, upload);
            }
        }
        for job in catalogue_jobs {
            if !self.uploads.contains_key(&job.remote)
                && let (Some(remote), JobTask::Backup(description)) =
                    (remote::remote(conn, &job.remote).await?, job.task)
            {
                self.uploads.insert(
                    job.remote,
                    Upload::start(Arc::clone(cluster), job.id, remote.spec, description),
                );
            }
        }
        Ok(actions)
    }

    /// Returns the commands for the jobs of the nodes, and the queued backups of the catalogue.
    pub(crate) async fn decide(
        &mut self,
        conn: &mut SqliteConnection,
        observed: &Observations,
        now: Instant,
    ) -> sqlx::Result<(Vec<Action>, Vec<Job>)> {
        let mut actions = Vec::new();
        let (mut slots, mut blocked) = (Slots::new(), BTreeMap::new());
        let running = backup::running_jobs(conn).await?;
        self.is_overwriting = running.iter().any(|job| job.overwrite().is_some());
        for job in running {
            if let Some(node) = &job.node {
                take_slot(&mut slots, node, &job);
                actions.extend(self.check_running(conn, &job, node, observed).await?);
                continue;
            }
            let target = VolumeId(job.task.filled_volume().unwrap_or_default());
            let Some(volume) = volume::volume(conn, target)
                .await?
                .filter(|volume| !volume.maybe_stale)
            else {
                continue;
            };
            let Some((reason, is_final)) = fills::obstacle(&job, &volume, observed, NODE_TIMEOUT) else {
                actions.extend(fills::progress(conn, &job, &volume, observed, self.scrub_rate).await?);
                continue;
            };
            let since = self.blocked.get(&job.id).copied().unwrap_or(now);
            blocked.insert(job.id, since);
            if is_final || now.duration_since(since) >= BLOCKED_TIMEOUT {
                actions.push(finish(conn, &job, Err(Failure::reported(&job, observed, reason))).await?);
            }
        }
        self.blocked = blocked;
        for id in self
            .failed_on
            .keys()
            .chain(self.blocked_overwrites.keys())
            .copied()
            .collect::<Vec<_>>()
        {
            if backup::job(conn, id)
                .await?
                .is_none_or(|job| job.result.is_some())
            {
                self.failed_on.remove(&id);
                self.blocked_overwrites.remove(&id);
            }
        }
        let queued = backup::ready_jobs(conn, &self.cursor, QUEUE_PAGE).await?;
        let last = queued.last().filter(|_| queued.len() as u64 == QUEUE_PAGE);
        let after = self.cursor.parse::<Uuid>().ok();
        self.waits
            .retain(|id, _| Some(*id) <= after || last.is_some_and(|last| *id > last.id));
        self.cursor = last.map_or_default(|job| job.id.to_string());
        self.long_queue = last.map(|_| now);
        let (mut started, mut catalogue_jobs) = (BTreeSet::new(), Vec::new());
        for job in queued {
            if matches!(job.task, JobTask::Backup(_)) && job.backup.volume == CATALOGUE_VOLUME {
                self.waits.insert(
                    job.id,
                    format!(
                        "the leader is uploading a catalogue backup to remote {}",
                        job.remote
                    ),
                );
                catalogue_jobs.push(job);
                continue;
            }
            // The query sees a job's effect on the others of its volume only in the next pass.
            if started.contains(&job.backup.volume) {
                continue;
            }
            let chosen = match job.overwrite() {
                Some(task) => self
                    .overwrite_node(conn, (job.id, task), observed, now)
                    .await?
                    .map_err(Failure::Final),
                None => self.choose_node(conn, &job, observed, &slots).await?,
            };
            match chosen {
                Ok(Some(node)) => {
                    take_slot(&mut slots, &node, &job);
                    started.insert(job.backup.volume.clone());
                    actions.push(assign(&job, Some(node)));
                }
                Ok(None) => {}
                Err(failure) => actions.push(finish(conn, &job, Err(failure)).await?),
            }
        }
        Ok((actions, catalogue_jobs))
    }

    async fn check_running(
        &mut self,
        conn: &mut SqliteConnection,
        job: &Job,
        node: &str,
        observed: &Observations,
    ) -> sqlx::Result<Option<Action>> {
        if let Some(task) = job.overwrite()
            && !overwrites::has_engine(conn, task).await?
        {
            self.failed_on
                .entry(job.id)
                .or_default()
                .push((node.to_owned(), "the volume's engine has stopped".to_owned()));
            return Ok(Some(assign(job, None)));
        }
        let Some(status) = observed
            .node(node)
            .and_then(|report| report.backup_jobs.get(&job.id))
            .filter(|status| job.overwrite().is_none_or(|task| task.epoch == status.epoch))
        else {
            return Ok((observed.silence(node) >= REASSIGN_AFTER).then(|| assign(job, None)));
        };
        let result = match status.state() {
            BackupJobState::Running => return Ok(None),
            BackupJobState::FailedLocally => {
                self.failed_on
                    .entry(job.id)
                    .or_default()
                    .push((node.to_owned(), status.error.clone()));
                return Ok(Some(assign(job, None)));
            }
            BackupJobState::Failed => Err(Failure::reported(job, observed, status.error.clone())),
            BackupJobState::Done => serde_json::from_slice::<Summary>(&status.summary)
                .map_err(|error| Failure::Final(format!("node {node} reported an invalid result: {error}"))),
        };
        finish(conn, job, result).await.map(Some)
    }

    /// Like [`Self::choose_node`], for a restore into an existing volume.
    async fn overwrite_node(
        &mut self,
        conn: &mut SqliteConnection,
        (id, task): (Uuid, &Overwrite),
        observed: &Observations,
        now: Instant,
    ) -> sqlx::Result<Result<Option<String>, String>> {
        if let Some((_, reason)) = self
            .failed_on
            .get(&id)
            .and_then(|failed| failed.get(MAX_OVERWRITE_ATTEMPTS - 1))
        {
            return Ok(Err(reason.clone()));
        }
        let since = self.blocked_overwrites.remove(&id).unwrap_or(now);
        let (wait, obstacle) = match overwrites::node(conn, (id, task), observed, NODE_TIMEOUT).await? {
            Err(reason) => return Ok(Err(reason)),
            Ok(Next::Run(node)) => return Ok(Ok(Some(node))),
            Ok(Next::Blocked(reason)) => (format!("waiting, because {reason}"), Some(reason)),
            Ok(Next::Queue) if !self.is_overwriting => {
                ("waiting for an engine".to_owned(), Some(overwrites::NO_ENGINE))
            }
            Ok(Next::Queue) => ("waiting for an engine, while other restores run".to_owned(), None),
            Ok(Next::Wait(awaited)) => (format!("waiting for {awaited}"), None),
        };
        self.waits.insert(id, wait);
        let Some(reason) = obstacle else {
            return Ok(Ok(None));
        };
        self.blocked_overwrites.insert(id, since);
        Ok(if now.duration_since(since) < BLOCKED_TIMEOUT {
            Ok(None)
        } else {
            Err(format!(
                "{reason} in {} minutes; storctl status shows why",
                BLOCKED_TIMEOUT.as_secs() / 60
            ))
        })
    }

    /// Chooses the least busy node for a job. Returns `None` if the job must wait, or the reason why it fails.
    async fn choose_node(
        &mut self,
        conn: &mut SqliteConnection,
        job: &Job,
        observed: &Observations,
        slots: &Slots,
    ) -> sqlx::Result<Result<Option<String>, Failure>> {
        let mut nodes = match candidates(conn, job, observed).await? {
            Ok(Some(nodes)) => nodes,
            Ok(None) => {
                self.waits.insert(job.id, "waiting for its snapshot".to_owned());
                return Ok(Ok(None));
            }
            Err(failure) => return Ok(Err(failure)),
        };
        let failed = self.failed_on.get(&job.id);
        nodes.retain(|node| failed.is_none_or(|failed| failed.iter().all(|(other, _)| other != node)));
        let may_return =
            |node: &String| observed.node(node).is_none() && observed.silence(node) < NODE_TIMEOUT;
        if !nodes
            .iter()
            .any(|node| observed.node(node).is_some() || may_return(node))
        {
            return Ok(Err(Failure::Final(
                match failed.and_then(|failed| failed.last()) {
                    Some((_, reason)) => reason.clone(),
                    None => "the nodes that could run the job are offline".to_owned(),
                },
            )));
        }
        nodes.retain(|node| observed.node(node).is_some());
        let remotes = |node: &String| slots.get(node).map_or_default(Vec::as_slice);
        let has_slot = |node: &&String| {
            let same = remotes(node)
                .iter()
                .filter(|remote| **remote == job.remote)
                .count();
            same == 0 || same < MAX_JOBS_PER_REMOTE && remotes(node).len() < MAX_JOBS_PER_NODE
        };
        let chosen = nodes
            .iter()
            .filter(has_slot)
            .min_by_key(|node| remotes(node).len());
        if chosen.is_none() {
            let reason = if nodes.is_empty() {
                "waiting for a storage node: those that could run it are offline".to_owned()
            } else {
                format!("waiting for the running jobs of remote {}", job.remote)
            };
            self.waits.insert(job.id, reason);
        }
        Ok(Ok(chosen.cloned()))
    }
}

/// The nodes that have what a job needs. Returns `None` while its snapshot is being created, or the reason why
/// the job fails.
async fn candidates(
    conn: &mut SqliteConnection,
    job: &Job,
    observed: &Observations,
) -> sqlx::Result<Result<Option<Vec<String>>, Failure>> {
    let JobTask::Backup(description) = &job.task else {
        let storage = node::nodes(conn)
            .await?
            .into_iter()
            .filter(|node| node.kind == NodeKind::Storage);
        return Ok(Ok(Some(storage.map(|node| node.name).collect())));
    };
    let Some(snapshot) = snapshot::snapshot(conn, SnapshotId(description.snapshot_id)).await? else {
        return Ok(Err(Failure::Final("the snapshot was deleted".to_owned())));
    };
    Ok(match snapshot.phase {
        SnapshotPhase::Creating | SnapshotPhase::Taken => Ok(None),
        SnapshotPhase::Failed => Err(Failure::NotStarted(format!(
            "the snapshot failed: {}",
            snapshot.reason
        ))),
        SnapshotPhase::Deleting => Err(Failure::Final("the snapshot was deleted".to_owned())),
        SnapshotPhase::Ready => {
            let volume = volume::volume(conn, snapshot.volume).await?;
            // Of equally busy nodes, the first is chosen.
            let readers = readers(&snapshot, volume.as_ref(), observed);
            Ok(Some(readers.iter().map(|one| one.copy.node.clone()).collect()))
        }
    })
}

fn assign(job: &Job, to: Option<String>) -> Action {
    Action::AssignBackupJob(AssignBackupJob {
        id: job.id,
        from: job.node.clone(),
        to,
    })
}

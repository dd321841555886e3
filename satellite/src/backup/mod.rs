//! The backup jobs of a storage node. The leader sends the complete list, and the node keeps it only in memory,
//! because it contains credentials. Jobs continue while no controller is reachable.
//!
//! ```text
//!   waiting for its pool or engine ---> running on its own thread ---> ended; reported until it leaves the list
//! ```

pub mod engine_target;
mod fill;
mod outcome;
pub(crate) mod request;
mod snapshot_source;
#[cfg(test)]
mod tests;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use stor_backup::job::{Assignment, Task};
use stor_proto::satellite as proto;
use stor_replication::ids::{SnapshotId, VolumeId};
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_storage::pool::snapshots::SnapshotAction;
use stor_satellite_storage::pool::store::ReplicaStore;
use tokio::time::Instant;
use uuid::Uuid;

use crate::desired::Desired;
use crate::desired::snapshots::decode_rebuild;
use crate::snapshot_reader::Others;
use crate::state_dir::Paths;
use fill::{Fills, Remote};
use outcome::{JobError, Outcome, STALL_TIMEOUT};
use snapshot_source::SnapshotLocation;
use worker::{Work, Worker};

#[derive(Debug)]
enum State {
    /// The data that the job needs is not available on this node.
    Waiting {
        since: Instant,
        reason: String,
    },
    Running(Worker),
    Ended(Outcome),
}

#[derive(Debug)]
struct Job {
    assignment: Assignment,
    state: State,
    /// The other replicas of the snapshot that a backup reads.
    others: Others,
}

/// The jobs of this node.
#[derive(Debug)]
pub(crate) struct BackupJobs {
    paths: Paths,
    peers: Peers,
    jobs: BTreeMap<Uuid, Job>,
    /// The jobs that fill new volumes.
    pub(crate) fills: Fills,
    /// Jobs that have left the list and are stopping.
    stopping: Vec<Worker>,
    remotes: BTreeMap<String, Arc<Remote>>,
}

impl BackupJobs {
    pub(crate) fn new(paths: Paths, peers: Peers) -> Self {
        Self {
            fills: Fills::new(paths.node(), peers.clone()),
            paths,
            peers,
            jobs: BTreeMap::new(),
            stopping: Vec::new(),
            remotes: BTreeMap::new(),
        }
    }

    /// Replaces the list of jobs.
    pub(crate) fn set(&mut self, list: &proto::BackupJobs) {
        let (mut old, mut fills, mut remotes) = (std::mem::take(&mut self.jobs), Vec::new(), BTreeSet::new());
        for encoded in &list.jobs {
            // The error is not logged, because it may quote a secret.
            let Ok(assignment) = serde_json::from_slice::<Assignment>(encoded) else {
                tracing::error!("cannot decode a backup job from the controller; upgrade this satellite");
                continue;
            };
            let remote = self.remotes.entry(assignment.remote.clone()).or_default();
            remote.throttle.set(assignment.max_bytes_per_second);
            remotes.insert(assignment.remote.clone());
            if assignment.task.filled_volume().is_some() {
                let plan = list.fills.iter().find(|one| one.job == assignment.id.to_string());
                fills.push((assignment, plan.cloned().unwrap_or_default(), Arc::clone(remote)));
                continue;
            }
            // With another engine the job starts again, and what it did with the previous one does not count.
            let continues = old
                .get(&assignment.id)
                .is_some_and(|job| epoch(&job.assignment.task) == epoch(&assignment.task));
            let job = match continues.then(|| old.remove(&assignment.id)).flatten() {
                Some(job) => {
                    if let State::Running(worker) = &job.state {
                        worker.set_settings(&assignment.settings);
                    }
                    Job { assignment, ..job }
                }
                None => Job {
                    assignment,
                    state: State::Waiting {
                        since: Instant::now(),
                        reason: String::new(),
                    },
                    others: Others::new(&self.peers, None),
                },
            };
            let sources = list
                .sources
                .iter()
                .find(|one| one.job == job.assignment.id.to_string());
            if let Some(Ok(spec)) = sources.and_then(|one| one.others.clone()).map(decode_rebuild) {
                job.others.renew(&spec);
            }
            self.jobs.insert(job.assignment.id, job);
        }
        for job in old.into_values() {
            if let State::Running(worker) = job.state {
                worker.job.stop();
                self.stopping.push(worker);
            }
        }
        self.fills.set(fills);
        self.remotes.retain(|name, _| remotes.contains(name));
    }

    /// Starts the jobs whose data is available and collects those that have ended. `stores` holds the open pools.
    /// Returns whether a job has changed its state.
    pub(crate) fn reconcile(&mut self, desired: &Desired, stores: &BTreeMap<String, ReplicaStore>) -> bool {
        let stopping = self.stopping.len();
        self.stopping.retain(|worker| worker.job.is_running());
        let mut changed = self.stopping.len() < stopping;
        let mut overwritten = self.overwritten_volumes();
        for job in self.jobs.values_mut() {
            let superseded = superseded(&job.assignment.task, desired);
            let next = match &mut job.state {
                State::Ended(_) => continue,
                State::Running(worker) => {
                    let outcome = worker.outcome().or_else(|| superseded.map(Err));
                    let Some(outcome) = outcome else { continue };
                    State::Ended(outcome)
                }
                State::Waiting { since, reason } => {
                    match work((&job.assignment.task, &job.others), desired, stores, &self.paths) {
                        Ok(work) if work.volume().is_some_and(|volume| overwritten.contains(&volume)) => {
                            "another job is still writing to the volume".clone_into(reason);
                            continue;
                        }
                        Ok(work) => {
                            overwritten.extend(work.volume());
                            let remote = self.remotes.entry(job.assignment.remote.clone()).or_default();
                            State::Running(Worker::start(&job.assignment, work, Arc::clone(&remote.throttle)))
                        }
                        Err(missing) if superseded.is_some() || since.elapsed() >= STALL_TIMEOUT => {
                            State::Ended(Err(superseded.unwrap_or_else(|| JobError::local(missing))))
                        }
                        Err(missing) => {
                            *reason = missing;
                            continue;
                        }
                    }
                }
            };
            if let State::Running(worker) = std::mem::replace(&mut job.state, next) {
                worker.job.stop();
                // After a stall, blocked I/O can outlast the job.
                self.stopping.push(worker);
            }
            changed = true;
        }
        changed
    }

    /// The volumes to which a restore in place may still write.
    fn overwritten_volumes(&self) -> BTreeSet<Uuid> {
        let running = self.jobs.values().filter_map(|job| match &job.state {
            State::Running(worker) => Some(worker),
            State::Waiting { .. } | State::Ended(_) => None,
        });
        running
            .chain(&self.stopping)
            .filter_map(|worker| worker.work().volume())
            .collect()
    }

    /// The status of every job.
    pub(crate) fn status(&self) -> Vec<proto::BackupJobStatus> {
        self.jobs
            .values()
            .map(Job::status)
            .chain(self.fills.status())
            .collect()
    }
}

impl Job {
    fn status(&self) -> proto::BackupJobStatus {
        let mut status = proto::BackupJobStatus {
            id: self.assignment.id.to_string(),
            epoch: epoch(&self.assignment.task).unwrap_or(0),
            ..Default::default()
        };
        match &self.state {
            State::Waiting { reason, .. } => status.error.clone_from(reason),
            State::Running(worker) => {
                (status.done_bytes, status.total_bytes) = worker.progress();
                status.error = worker.last_error();
                status.summary = serde_json::to_vec(&worker.summary()).unwrap_or_default();
            }
            State::Ended(outcome) => outcome::report(outcome, &mut status),
        }
        status
    }
}

/// The epoch of the engine through which a task writes.
fn epoch(task: &Task) -> Option<u64> {
    match task {
        Task::Overwrite(overwrite) => Some(overwrite.epoch),
        Task::Backup(_) | Task::Restore { .. } | Task::Verify(_) | Task::Delete(_) | Task::Import(_) => None,
    }
}

/// The failure of a task whose engine has been replaced. An epoch never returns, so waiting is pointless.
fn superseded(task: &Task, desired: &Desired) -> Option<JobError> {
    let Task::Overwrite(overwrite) = task else {
        return None;
    };
    let engine = desired.engines.get(&VolumeId(overwrite.target))?;
    (engine.volume.row.view.epoch.0 > overwrite.epoch)
        .then(|| JobError::local("the volume's engine has restarted during the restore"))
}

/// Finds the local data of a task. The error says what is missing.
fn work(
    (task, others): (&Task, &Others),
    desired: &Desired,
    stores: &BTreeMap<String, ReplicaStore>,
    paths: &Paths,
) -> Result<Work, String> {
    let store = |pool: &String| {
        stores
            .get(pool)
            .cloned()
            .ok_or_else(|| format!("pool {pool} is not available"))
    };
    Ok(match task {
        Task::Backup(description) => {
            let (volume, snapshot) = (
                VolumeId(description.volume_id),
                SnapshotId(description.snapshot_id),
            );
            let kept = || {
                let all = desired.snapshot_replicas.iter();
                all.filter(|(key, one)| key.0 == volume && one.action == SnapshotAction::Keep)
            };
            let (key, replica) = kept()
                .find(|(key, _)| key.1 == snapshot)
                .ok_or("the node has no replica of the snapshot")?;
            let bases = kept().filter(|(_, other)| other.pool == replica.pool);
            let location = SnapshotLocation {
                store: store(&replica.pool)?,
                key: *key,
                bases: bases.map(|(key, base)| (key.1.0, (*key, base.size))).collect(),
                others: others.clone(),
                checksums: replica.checksums,
                unverified: Arc::default(),
            };
            Work::Backup(Box::new(description.clone()), Box::new(location))
        }
        Task::Restore { .. } | Task::Import(_) => return Err("the job fills a volume".to_owned()),
        Task::Overwrite(overwrite) => {
            let volume = VolumeId(overwrite.target);
            desired
                .engines
                .get(&volume)
                .filter(|engine| !engine.transport.has_clients() && !engine.stop)
                .filter(|engine| engine.volume.row.view.epoch.0 == overwrite.epoch)
                .ok_or("the node has no maintenance engine for the volume")?;
            Work::Overwrite(overwrite.clone(), paths.control_socket(volume))
        }
        Task::Verify(record) => Work::Verify(Box::new(record.clone())),
        Task::Delete(deletion) => Work::Delete(deletion.clone()),
    })
}

//! The jobs that fill new replicas from a backup or an NBD export, while those replicas serve.
//!
//! ```text
//!   source --> the first node's log of downloads --> its own replica
//!                                                `-> the jobs of the other nodes --> their replicas
//! ```
//!
//! The replica decides what it takes (F1), so a piece may arrive late, twice, or from any node. Everything here only saves
//! time and traffic: a node that reaches no other one downloads by itself.

mod download;
mod filler;
mod log;
pub(crate) mod nbd;
mod peers;
mod source;
mod state;
mod sweep;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stor_backup::Throttle;
use stor_backup::job::{Assignment, Summary};
use stor_proto::satellite as proto;
use stor_replication::ids::VolumeId;
use stor_replication::metadata_format::Source;
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_server::replica_server::Server;
use stor_satellite_storage::pool::backing::{Key, replica_keys};
use tokio::sync::Semaphore;
use uuid::Uuid;

use crate::backup::outcome::{self, JobError};
use crate::desired::{Desired, DesiredReplica, ReplicaAction};
use crate::job::{Job, Retry};
use filler::{Filler, Plan};

/// The number of volumes for which a node downloads from one remote in the background.
const MAX_SWEEPS: usize = 4;
/// The bounds of the delay before a job starts again that has failed although its replica serves.
const RESTART_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_mins(1));

/// What the jobs of one remote share.
#[derive(Debug)]
pub(crate) struct Remote {
    pub(crate) throttle: Arc<Throttle>,
    sweeps: Semaphore,
}

impl Default for Remote {
    fn default() -> Self {
        Self {
            throttle: Arc::default(),
            sweeps: Semaphore::new(MAX_SWEEPS),
        }
    }
}

#[derive(Debug)]
struct Fill {
    assignment: Assignment,
    plan: proto::FillPlan,
    remote: Arc<Remote>,
    /// Present once the desired state has the replica.
    run: Option<Run>,
    restart: Retry,
}

#[derive(Debug)]
struct Run {
    key: Key,
    filler: Arc<Filler>,
    job: Job<Box<Summary>, JobError>,
    /// Whether the source was open, and whether the job had ended, when the agent last looked.
    seen: (bool, bool),
}

/// The fills of this node, by job ID.
#[derive(Debug)]
pub(crate) struct Fills {
    node: String,
    peers: Peers,
    all: BTreeMap<Uuid, Fill>,
    /// Whether the replica server has the current jobs.
    is_published: bool,
}

impl Fills {
    pub(crate) fn new(node: &str, peers: Peers) -> Self {
        Self {
            node: node.to_owned(),
            peers,
            all: BTreeMap::new(),
            is_published: true,
        }
    }

    /// Replaces the list of jobs.
    pub(crate) fn set(&mut self, jobs: Vec<(Assignment, proto::FillPlan, Arc<Remote>)>) {
        let mut old = std::mem::take(&mut self.all);
        for (assignment, plan, remote) in jobs {
            let (run, restart) = old
                .remove(&assignment.id)
                .map_or_default(|old| (old.run, old.restart));
            self.all.insert(
                assignment.id,
                Fill {
                    assignment,
                    plan,
                    remote,
                    run,
                    restart,
                },
            );
        }
        self.is_published &= old.is_empty();
    }

    /// Starts the jobs whose replicas are desired. Returns whether a replica may now be created, or a job has ended.
    pub(crate) fn reconcile(&mut self, desired: &Desired, server: &Server) -> bool {
        let mut changed = false;
        for fill in self.all.values_mut() {
            let volume = VolumeId(fill.assignment.task.filled_volume().unwrap_or_default());
            let mut replicas = desired.replicas.range(replica_keys(volume));
            let replica = replicas.find(|(_, one)| one.action != ReplicaAction::Delete);
            // A replica that has moved to another pool of this node starts again.
            let is_over = |run: &mut Run| match replica {
                Some((key, wanted)) if *key == run.key => {
                    !wanted.awaits_data && matches!(run.job.outcome(), Some(Err(_)))
                }
                _ => true,
            };
            if fill.restart.is_due() && fill.run.take_if(is_over).is_some() {
                fill.restart.postpone(RESTART_DELAYS);
                self.is_published = false;
            }
            let Some((key, wanted)) = replica else { continue };
            let plan = fill.plan(&self.node, wanted);
            let run = fill.run.get_or_insert_with(|| {
                self.is_published = false;
                let remote = Arc::clone(&fill.remote);
                let (filler, job) =
                    Filler::start(&fill.assignment, (*key, server), (&self.peers, remote), &plan);
                Run {
                    key: *key,
                    filler,
                    job,
                    seen: (false, false),
                }
            });
            run.filler.set_plan(plan);
            let seen = (run.filler.has_opened(), !run.job.is_running());
            changed |= std::mem::replace(&mut run.seen, seen) != seen;
        }
        if !std::mem::replace(&mut self.is_published, true) {
            server.set_fetchers(
                self.runs()
                    .map(|run| (run.key.0, Arc::clone(&run.filler) as _))
                    .collect(),
            );
        }
        changed
    }

    fn runs(&self) -> impl Iterator<Item = &Run> {
        self.all.values().filter_map(|fill| fill.run.as_ref())
    }

    fn run_of(&self, key: Key) -> Option<&Run> {
        self.runs().find(|run| run.key == key)
    }

    /// The source of a replica that may be created, because that source could be opened.
    pub(crate) fn source_of(&self, key: Key) -> Option<Source> {
        self.run_of(key)
            .filter(|run| run.seen.0)
            .map(|run| run.filler.origin.identity())
    }

    /// Whether a job is about to let its replica be created.
    pub(crate) fn any_opening(&self) -> bool {
        self.all
            .values()
            .any(|fill| fill.run.as_ref().is_none_or(|run| run.seen == (false, false)))
    }

    /// Done and total bytes of the job that fills a replica.
    pub(crate) fn progress_of(&self, key: Key) -> Option<(u64, u64)> {
        let status = self
            .run_of(key)
            .filter(|run| run.job.is_running())?
            .filler
            .status();
        Some((status.done_bytes, status.total_bytes))
    }

    /// The status of every job.
    pub(crate) fn status(&self) -> impl Iterator<Item = proto::BackupJobStatus> {
        self.all.values().map(|fill| {
            let mut status = fill.run.as_ref().map_or_default(|run| run.filler.status());
            status.id = fill.assignment.id.to_string();
            if let Some(outcome) = fill.run.as_ref().and_then(|run| run.job.outcome()) {
                outcome::report(outcome, &mut status);
            }
            status
        })
    }
}

impl Fill {
    fn plan(&self, own: &str, wanted: &DesiredReplica) -> Plan {
        let mut nodes: Vec<_> = self
            .plan
            .nodes
            .iter()
            .map(|node| (node.name != own).then(|| node.clone()))
            .collect();
        if !nodes.contains(&None) {
            nodes.push(None);
        }
        Plan {
            settings: self.assignment.settings.clone(),
            nodes,
            is_view: self.plan.is_view,
            accepts_damage: self.plan.accepts_damage,
            is_new: wanted.awaits_data,
            serves_early: wanted.serves_early,
        }
    }
}

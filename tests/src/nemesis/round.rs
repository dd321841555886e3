//! Nemesis rounds. A [`Scenario`] is a dedicated volume with a running workload and a final verification. A
//! [`Round`] applies a fault schedule to a scenario.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};

use stor_api::calls;

use super::injector::FaultInjector;
use super::schedule::{Fault, schedule};
use crate::cluster::{Cluster, STORAGE};
use crate::registers::{RegisterWorkload, WorkloadResult};
use crate::volume::Volume;

/// Size of a round's volume in bytes. A disk fits two, because the next volume is created while the previous
/// one is being deleted.
const SIZE: u64 = 96 << 20;
/// Number of completed requests that prove that the volume is being served.
const PROGRESS_REQUESTS: u64 = 300;
/// First client id for the final verification reads, which go through the volume and then directly to each
/// replica's file.
const VERIFIER_CLIENT_ID: u16 = 60_000;

/// The parameters of one round.
#[derive(Clone, Copy, Debug)]
pub struct Round {
    /// The seed of the schedule.
    pub seed: u64,
    /// How long faults are injected.
    pub length: Duration,
    /// The index of the round on its cluster.
    pub number: u16,
}

/// The statistics of a completed round.
#[derive(Debug, Default)]
pub struct Report {
    /// Number of injected faults.
    pub faults: u32,
    /// Number of forced takeovers among the faults.
    pub taken_over: u32,
    /// Number of completed client requests.
    pub completed: u64,
    /// Block operations: the total, the number with an unknown outcome, and the maximum on one block.
    pub operations: (usize, usize, usize),
    /// Number of client reconnects.
    pub reconnects: u64,
    /// The longest request latency.
    pub max_latency: Duration,
    /// Number of removals from the in-sync set, by reason.
    pub removals: BTreeMap<String, u32>,
    /// Time from the end of the faults until every replica was in sync.
    pub recovery_time: Duration,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (operations, unknown, max_per_block) = self.operations;
        write!(
            f,
            "{} faults, {} takeovers; {} requests completed, {} reconnects, maximum latency {:.1} s; \
             {operations} block operations ({unknown} with unknown outcome, at most {max_per_block} on one block), \
             all linearizable; replicas removed {:?}; in sync {:.1} s after the last fault, replicas \
             identical",
            self.faults,
            self.taken_over,
            self.completed,
            self.reconnects,
            self.max_latency.as_secs_f32(),
            self.removals,
            self.recovery_time.as_secs_f32()
        )
    }
}

impl Round {
    /// Runs the round. Prints the seed first, so that a failure can be reproduced.
    pub fn run(self, cluster: &Cluster) -> anyhow::Result<Report> {
        // Use three replicas, or two replicas with a minimum of one in sync.
        let nodes: &[&str] = match self.seed % 3 {
            0 => &STORAGE,
            1 => &["s1", "s2"],
            _ => &["s2", "s3"],
        };
        self.run_on(cluster, nodes)
    }

    /// Like [`Self::run`], with a replica on each of `nodes`.
    pub fn run_on(self, cluster: &Cluster, nodes: &[&str]) -> anyhow::Result<Report> {
        let mut steps = schedule(self.seed, self.length);
        // This fault ends with the removal of a replica.
        steps.retain(|step| nodes.len() > 1 || !matches!(step.fault, Fault::TakeOverSplit { .. }));
        println!("seed {}, {} faults:", self.seed, steps.len());
        for step in &steps {
            println!("  {step}");
        }
        let scenario = Scenario::start(cluster, self.number, nodes)?;
        let mut injector = FaultInjector::new(cluster, scenario.volume(), &scenario.workload)?;
        injector.run(&steps)?;
        let recovery_time = Instant::now();
        scenario.volume().wait_in_sync()?;
        let recovery_time = recovery_time.elapsed();
        let result = scenario
            .finish(injector.node())
            .with_context(|| format!("seed {}", self.seed))?;
        let removals = removals(cluster, &scenario.name)?;
        cluster.run(cluster.client().send(calls::delete_volume(&scenario.name, false)))?;
        Ok(Report {
            faults: injector.faults,
            taken_over: injector.taken_over,
            completed: result.completed,
            operations: result.record.counts(),
            reconnects: result.reconnects,
            max_latency: result.max_latency,
            removals,
            recovery_time,
        })
    }
}

/// Counts a volume's removals from the in-sync set by reason.
fn removals(cluster: &Cluster, name: &str) -> anyhow::Result<BTreeMap<String, u32>> {
    let mut reasons = BTreeMap::new();
    let object = format!("volume/{name}");
    for event in cluster.run(cluster.client().events(0))? {
        if event.kind == "replica-removed" && event.object == object {
            let reason = event.message.rsplit(": ").next().unwrap_or_default();
            *reasons
                .entry(reason.trim_end_matches('.').to_owned())
                .or_default() += 1;
        }
    }
    Ok(reasons)
}

/// A volume with a running workload.
#[derive(Debug)]
pub struct Scenario<'a> {
    cluster: &'a Cluster,
    name: String,
    /// The clients that use the volume.
    pub workload: RegisterWorkload,
}

impl<'a> Scenario<'a> {
    /// Creates the volume on these nodes, attaches it to the first client node, and starts the workload.
    pub fn start(cluster: &'a Cluster, number: u16, nodes: &[&str]) -> anyhow::Result<Self> {
        let name = format!("r{number}");
        let volume = Volume::create(cluster, &name, SIZE, nodes)?;
        let workload = RegisterWorkload::new(number + 1, SIZE);
        workload.start_clients(&volume.attach_socket()?)?;
        workload.wait_for(PROGRESS_REQUESTS)?;
        Ok(Self {
            cluster,
            name,
            workload,
        })
    }

    /// The volume.
    pub fn volume(&self) -> Volume<'_> {
        Volume::of(self.cluster, &self.name)
    }

    /// Runs the final verification. All faults must be reverted, and the volume must be attached to `node`.
    /// The volume must serve I/O and get in sync. Its content, each replica's file and all completed requests
    /// must form one linearizable history.
    pub fn finish(&self, node: &str) -> anyhow::Result<WorkloadResult> {
        let volume = self.volume();
        volume.wait_in_sync()?;
        self.workload.wait_for(PROGRESS_REQUESTS)?;
        let mut done = self.workload.stop()?;
        let (workload, record) = (&self.workload, &mut done.record);
        let mut handle = volume.medium(&volume.wait_attached(node)?)?.open()?;
        workload.read_all(record, VERIFIER_CLIENT_ID, |offset, into| {
            Ok(handle.read(offset, into)?)
        })?;
        drop(handle);
        volume.check_scrub_is_clean()?;
        volume.detach(node)?;
        // A removal that was proposed while the cluster had no leader may have been committed only now. Wait
        // until that replica has rejoined.
        volume.wait_in_sync()?;
        for (client, replica) in (VERIFIER_CLIENT_ID + 1..).zip(volume.get()?.replicas) {
            let (data, _) = volume.files(&replica.node)?;
            let file = File::open(&data)?;
            let length = file.metadata()?.len();
            let read = |offset: u64, into: &mut [u8]| {
                let available = usize::try_from(length.saturating_sub(offset))?.min(into.len());
                Ok(file.read_exact_at(into.get_mut(..available).unwrap_or_default(), offset)?)
            };
            workload
                .read_all(record, client, read)
                .with_context(|| format!("cannot verify the replica on {}", replica.node))?;
        }
        let file = format!("stor-tests-history-{}-{}", std::process::id(), self.name);
        let (operations, ..) = record.counts();
        ensure!(operations > 0, "no operations were recorded");
        record.check(&std::env::temp_dir().join(file))?;
        volume.check_replicas_identical()?;
        self.cluster.wait_healthy()?;
        Ok(done)
    }
}

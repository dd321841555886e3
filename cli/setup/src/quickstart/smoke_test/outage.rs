//! Node failure step of the smoke test: a storage node is killed under write load and restarted later.
//! Measures the I/O stall, and compares the bytes resynced with the bytes that the node missed.

use std::cell::Cell;
use std::time::{Duration, Instant};

use stor_api::objects::{Replica, Volume, VolumeState};
use stor_api::size;

use super::super::cluster::Cluster;
use super::load::{Load, Written};
use super::volume_access::VolumeAccess;
use super::{SIZE, StepResult, VOLUME};
use crate::duration::seconds;
use crate::error::Failure;
use crate::quickstart::topology::CLIENT;
use crate::wait::{GoalState, until};

/// Time allowed for the replica to be removed from the in-sync set.
const EJECTION_TIMEOUT: Duration = Duration::from_mins(1);
const RESYNC_TIMEOUT: Duration = Duration::from_mins(3);
/// Delay between filling the volume and starting the load. Regions written in the last 5 s may differ between
/// replicas and are also resynced. The delay excludes the fill, so that only missed writes are measured.
const SETTLE_DELAY: Duration = Duration::from_secs(7);
/// Time allowed for the resync counter to be reported and to stabilize.
const COUNTER_TIMEOUT: Duration = Duration::from_secs(20);
/// A counter that has not changed for this long is final.
const COUNTER_STABLE_PERIOD: Duration = Duration::from_millis(2500);
/// Duration of the load before the kill, and after the replica has been ejected.
const LOAD_BEFORE: Duration = Duration::from_secs(2);
const LOAD_AFTER: Duration = Duration::from_secs(3);

/// A killed node and the write load that keeps running.
pub(super) struct Outage {
    load: Load,
    node: String,
    /// Number of acknowledged writes when the node was killed.
    writes: u64,
    /// Bytes resynced before the node was killed.
    resynced: u64,
}

async fn resynced(cluster: &Cluster) -> Result<u64, Failure> {
    let volume = cluster.client().volume(VOLUME).await?;
    let found = volume.attachments.first().map(|a| a.counters.resynced_bytes);
    found.ok_or_else(|| Failure::failed(format!("volume {VOLUME} is no longer attached")))
}

/// Waits until the resync counter stops growing, and returns its increase over `before`. The node reports its
/// counters about once per second.
async fn resynced_since(cluster: &Cluster, before: u64) -> Result<u64, Failure> {
    let last = Cell::new((0, Instant::now()));
    until(
        &cluster.context(COUNTER_TIMEOUT),
        "count of resynced bytes",
        || async {
            let current = resynced(cluster).await?.saturating_sub(before);
            let (previous, since) = last.get();
            if current != previous {
                last.set((current, Instant::now()));
            } else if current > 0 && since.elapsed() > COUNTER_STABLE_PERIOD {
                return Ok(GoalState::Done(current));
            }
            Ok(GoalState::Pending(format!("{current} so far"), None))
        },
    )
    .await
}

/// Kills a node that holds a replica, under write load.
pub(super) async fn kill(cluster: &Cluster, volume: &Volume, access: &VolumeAccess) -> StepResult<Outage> {
    if volume.replicas.len() < 2 {
        return Err(
            Failure::failed("cannot test a node failure on a volume with only one replica")
                .help("run with --nodes 2 or more"),
        );
    }
    let victim = volume.replicas.iter().find(|r| r.in_sync && r.node != CLIENT);
    let node = victim
        .map(|r| r.node.clone())
        .ok_or_else(|| Failure::failed("no replica is in sync"))?;
    let satellite = cluster.satellite(&node)?;
    tokio::time::sleep(SETTLE_DELAY).await;
    let mut load = access.load().await?;
    tokio::time::sleep(LOAD_BEFORE).await;
    let resynced = resynced(cluster).await?;
    let baseline = load.progress()?;
    let pid = satellite.pid().ok_or_else(|| satellite.exit_failure())?;
    satellite.signal(rustix::process::Signal::KILL);
    until(
        &cluster.context(EJECTION_TIMEOUT),
        &format!("removal of the replica on {node}"),
        || async {
            let volume = cluster.client().volume(VOLUME).await?;
            let in_set = volume.replicas.iter().any(|r| r.node == node && r.in_sync);
            Ok(if in_set {
                GoalState::Pending("the replica is still in the in-sync set".to_owned(), None)
            } else {
                GoalState::Done(())
            })
        },
    )
    .await?;
    let writes_at_ejection = load.progress()?.writes;
    tokio::time::sleep(LOAD_AFTER).await;
    let after = load.progress()?;
    if after.writes <= writes_at_ejection {
        return Err(Failure::failed("no write was acknowledged after the node was killed").detail(format!(
            "{writes_at_ejection} writes were acknowledged before its replica left the in-sync set, and none in the \
             following {}",
            seconds(LOAD_AFTER)
        )));
    }
    let summary = format!(
        "{node} (process {pid}); {} writes acknowledged, none failed, longest stall {} ms (before the \
         kill: {} ms)",
        after.writes,
        after.longest.as_millis(),
        baseline.longest.as_millis(),
    );
    let outage = Outage {
        load,
        node,
        writes: baseline.writes,
        resynced,
    };
    Ok((outage, summary))
}

/// Restarts the node and waits until its replica is resynced.
pub(super) async fn restart_node(cluster: &Cluster, outage: Outage) -> StepResult<Written> {
    let Outage {
        mut load,
        node,
        writes,
        resynced,
    } = outage;
    let missed = load.progress()?.bytes_since(writes);
    let begin = Instant::now();
    cluster.satellite(&node)?.start(&[]).await?;
    wait_until_in_sync(cluster).await?;
    let took = begin.elapsed();
    let written = load.finish().await?;
    let resynced = resynced_since(cluster, resynced).await?;
    let summary = format!(
        "in sync after {}; {} written during the outage, {} of {} resynced",
        seconds(took),
        size::format(missed),
        size::format(resynced),
        size::format(SIZE),
    );
    if resynced >= SIZE {
        return Err(
            Failure::failed("the whole volume was resynced instead of only the changed blocks")
                .detail(summary),
        );
    }
    Ok((written, summary))
}

/// Waits until every replica is in sync.
async fn wait_until_in_sync(cluster: &Cluster) -> Result<Volume, Failure> {
    until(&cluster.context(RESYNC_TIMEOUT), "resync", || async {
        let volume = cluster.client().volume(VOLUME).await?;
        if volume.state == VolumeState::Healthy && volume.replicas.iter().all(|r| r.in_sync) {
            return Ok(GoalState::Done(volume));
        }
        let describe = |r: &Replica| format!("{}: {:?} {}", r.node, r.state, r.reason);
        Ok(GoalState::Pending(
            volume
                .replicas
                .iter()
                .map(describe)
                .collect::<Vec<_>>()
                .join(", "),
            None,
        ))
    })
    .await
}

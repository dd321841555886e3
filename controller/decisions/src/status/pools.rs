//! Health checks of pools: failures, space, changes by hand, and storage that cannot be released.

use stor_api::objects::{Check, Pool, PoolState, Severity};
use stor_api::size;
use stor_catalogue::volume::Volume;
use stor_proto::MIN_POOL_FREE_BYTES;
use stor_proto::satellite::PoolStatus;

use super::check::check;
use crate::observed::Observations;
use crate::observed::failures::has_failed;

/// Fill levels, in percent, at which a pool is reported. From the last level, no new replicas are placed in
/// it.
const FULL_THRESHOLDS: [u128; 3] = [80, 90, 95];
/// Fill level, in percent, at which the metadata of a thin pool is reported. From 90 %, no new replicas are
/// placed in it.
const METADATA_FULL_PERCENT: u128 = 75;

pub(super) fn checks(pools: &[Pool], rows: &[Volume], observed: &Observations) -> Vec<Check> {
    let mut checks = Vec::new();
    for pool in pools {
        let report = observed
            .node(&pool.node)
            .and_then(|node| node.pools.get(&pool.name));
        match pool.state {
            PoolState::Failed => checks.push(failed(pool, report)),
            PoolState::Ready if pool.capacity_bytes > 0 => {
                checks.extend(
                    metadata(pool)
                        .into_iter()
                        .chain(full(pool, expendable_bytes(pool, rows, observed))),
                );
            }
            PoolState::Ready | PoolState::Pending | PoolState::Offline => {}
        }
        checks.extend(report.into_iter().flat_map(|report| &report.drift).map(|drift| {
            let (problem, remedy) = drift.rsplit_once("; ").unwrap_or((drift, "revert the change"));
            let message = format!("pool {} on {}: {problem}", pool.name, pool.node);
            let remedy = format!("on {}, {remedy}", pool.node);
            check("POOL_CHANGED", Severity::Warning, message, object(pool), &remedy)
        }));
    }
    checks.extend(unreleased(observed));
    checks
}

fn object(pool: &Pool) -> String {
    format!("pool/{}/{}", pool.name, pool.node)
}

/// How to give the pool more space.
fn enlarge(pool: &Pool) -> String {
    let command = format!("storctl pool extend {} --node {}", pool.name, pool.node);
    if pool.kind == "file" {
        "enlarge the pool's file system".to_owned()
    } else if pool.devices.is_empty() {
        format!("take free space of the volume group with `{command} --by SIZE`, add a disk with --device")
    } else {
        format!("add a disk with `{command} --device DEV`")
    }
}

fn metadata_percent(pool: &Pool) -> u128 {
    u128::from(pool.metadata_used_bytes) * 100 / u128::from(pool.metadata_capacity_bytes.max(1))
}

fn failed(pool: &Pool, report: Option<&PoolStatus>) -> Check {
    let storage_failed = report.is_some_and(|report| report.storage_failed);
    let Pool { name, node, .. } = pool;
    let is_full = pool.capacity_bytes > 0 && pool.free_bytes < MIN_POOL_FREE_BYTES;
    // The disk of a pool that is only full works, and must not be replaced.
    let remedy = if is_full || !storage_failed && metadata_percent(pool) >= METADATA_FULL_PERCENT {
        format!(
            "{}, delete volumes or snapshots in the pool, or move replicas to other pools: storctl rebalance",
            enlarge(pool)
        )
    } else if report.is_some_and(|report| !has_failed(report)) {
        // `pool replace` refuses such a pool.
        format!("its replicas still work; fix the reported cause on {node}")
    } else {
        format!(
            "check the pool's directory or volume group, and its disk, on the node; if the disk is dead, install a new \
             one and run: storctl pool replace {name} --node {node}{}",
            if pool.kind == "file" { "" } else { " --device DEV" }
        )
    };
    let message = format!("pool {name} on {node} is unusable: {}", pool.error);
    check("POOL_FAILED", Severity::Error, message, object(pool), &remedy)
}

/// The space that the default trash would give back.
fn expendable_bytes(pool: &Pool, rows: &[Volume], observed: &Observations) -> u64 {
    let deleted = rows.iter().filter(|row| row.is_expendable());
    let replicas = deleted.flat_map(|row| row.locations.iter().map(|(id, at)| (row.row.volume, *id, at)));
    replicas
        .filter(|(.., at)| at.pool == pool.name)
        .filter_map(|(volume, id, _)| observed.replica(&pool.node, volume, id))
        .fold(0, |sum, report| sum.saturating_add(report.allocated_bytes))
}

fn full(pool: &Pool, expendable: u64) -> Option<Check> {
    let used = u128::from(
        pool.capacity_bytes
            .saturating_sub(pool.free_bytes.saturating_add(expendable)),
    ) * 100
        / u128::from(pool.capacity_bytes);
    let level = FULL_THRESHOLDS.iter().rev().find(|level| used >= **level)?;
    let severity = if *level >= 90 {
        Severity::Error
    } else {
        Severity::Warning
    };
    let (name, node, free) = (&pool.name, &pool.node, size::format(pool.free_bytes));
    let remedy = format!(
        "{}, add a pool on another node, or delete volumes and purge those in the trash; at 95 % no new replicas are \
         placed in the pool",
        enlarge(pool)
    );
    let message = format!("pool {name} on {node} is {used} % full ({free} free)");
    Some(check("POOL_FULL", severity, message, object(pool), &remedy))
}

/// Checks the metadata usage of a thin pool. Metadata fills up before data only with many snapshots, but the
/// consequences are worse.
fn metadata(pool: &Pool) -> Option<Check> {
    let (name, node, used) = (&pool.name, &pool.node, metadata_percent(pool));
    (used >= METADATA_FULL_PERCENT).then(|| {
        check(
            "POOL_METADATA_FULL",
            Severity::Error,
            format!(
                "the metadata of pool {name} on {node} is {used} % full; when it is full, its replicas fail"
            ),
            object(pool),
            &format!("{}, or delete snapshots", enlarge(pool)),
        )
    })
}

/// Checks for deleted pools whose disks have not been released.
fn unreleased(observed: &Observations) -> impl Iterator<Item = Check> {
    let online = observed.nodes().filter(|(node, _)| observed.node(node).is_some());
    let unreleased =
        online.flat_map(|(node, report)| report.unreleased_pools.iter().map(move |pool| (node, pool)));
    unreleased.map(|(node, pool)| {
        check(
            "POOL_LEFT",
            Severity::Warning,
            format!(
                "pool {} was deleted, but node {node} cannot release its storage: {}",
                pool.name, pool.error
            ),
            format!("pool/{}/{node}", pool.name),
            "fix the reported error; the node retries every few seconds",
        )
    })
}

//! Crash tests for the satellite's LVM operations. The satellite crashes between two LVM changes, and the
//! requested operation must complete after it restarts.

use std::fs::File;
use std::io::Read as _;
use std::time::Instant;

use anyhow::ensure;
use stor_api::client::Error;
use stor_api::objects::{PoolState, SnapshotState, VolumeState};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{self, Cluster};
use stor_tests::vm::EVERY_STEP;
use stor_tests::volume::Volume;
use stor_tests::{block, wait};

use super::thin::{Disk, POOL, PoolLocation, data_lv_name};

/// The node whose satellite crashes.
const NODE: &str = "s3";
const LOCATION: PoolLocation = PoolLocation(NODE, Disk::E, "vgc/thin");
/// Number of blocks written to each volume: more than one chunk of the pool.
const WRITTEN: usize = 64;
/// Upper bound on the number of LVM changes in one operation.
const MAX_LVM_CHANGES: usize = 12;

/// Whether to crash at every step, which takes 15 minutes or more.
fn is_exhaustive() -> bool {
    std::env::var_os(EVERY_STEP).is_some()
}

/// Checks whether an operation has completed. The error describes the current state.
type CompletionCheck = fn(&Cluster) -> Result<(), String>;
type Operation<'a> = (&'a [&'a str], CompletionCheck);

/// Creates a pool on the disk, uses it and deletes it, crashing the satellite during each operation.
pub(crate) fn check_crash_recovery(cluster: &Cluster) -> anyhow::Result<()> {
    let PoolLocation(_, disk, thin) = LOCATION;
    let disk = disk.path();
    let create_args = [
        "pool",
        "create",
        POOL,
        "--node",
        NODE,
        "--device",
        disk,
        "--lvm-thin",
        thin,
    ];
    let create_pool: Operation<'_> = (&create_args, |cluster| has_pool(cluster, true));
    let delete_pool: Operation<'_> = (&["pool", "delete", POOL, "--node", NODE, "--yes"], |cluster| {
        has_pool(cluster, false)
    });
    let create_volume: Operation<'_> = (
        &["volume", "create", "v", "8Mi", "--pool", POOL, "--replicas", "1"],
        |cluster| is_healthy(cluster, "v", 8),
    );
    let delete_volume: Operation<'_> = (&["volume", "delete", "v", "--yes"], |cluster| {
        is_deleted(cluster, "v")
    });
    let create_snapshot: Operation<'_> = (&["snapshot", "create", "v@s"], is_snapshot_ready);
    let delete_snapshot: Operation<'_> = (&["snapshot", "delete", "v@s", "--yes"], has_no_snapshot);
    let restore: Operation<'_> = (&["volume", "create", "c", "--from-snapshot", "v@s"], |cluster| {
        is_healthy_with_data(cluster, "c", 8)
    });
    let delete_restored: Operation<'_> = (&["volume", "delete", "c", "--yes"], |cluster| {
        is_deleted(cluster, "c")
    });
    let rollback: Operation<'_> = (&["snapshot", "rollback", "v@s", "--yes"], |cluster| {
        is_healthy_with_data(cluster, "v", 8)
    });
    let resize: Operation<'_> = (&["volume", "resize", "v", "16Mi"], |cluster| {
        is_healthy_with_data(cluster, "v", 16)
    });

    let mut crashes = crash_at_each_step(cluster, &[create_pool, delete_pool], 2)?;
    run_without_crash(cluster, create_pool)?;
    crashes += crash_at_each_step(cluster, &[create_volume, delete_volume], 2)?;
    run_without_crash(cluster, create_volume)?;
    Volume::of(cluster, "v").fill_and_detach(WRITTEN)?;
    // Each of these operations makes one LVM change.
    crashes += crash_at_each_step(cluster, &[create_snapshot, delete_snapshot], 1)?;
    run_without_crash(cluster, create_snapshot)?;
    crashes += crash_at_each_step(cluster, &[restore, delete_restored], 1)?;
    crashes += crash_at_each_step(cluster, &[rollback], 1)?;
    // A resize also makes one change.
    crashes += usize::from(run_with_crash(cluster, resize, 1)?);
    crashes += crash_during_replica_changes(cluster)?;
    println!("{crashes} crashes between LVM changes");
    // There are ten crashes without those of the snapshot operations.
    let min_crashes = if is_exhaustive() { 30 } else { 11 };
    ensure!(
        crashes >= min_crashes,
        "only {crashes} crashes: are failpoints enabled?"
    );

    cluster.check_no_orphans()?;
    for operation in [delete_snapshot, delete_volume] {
        run_without_crash(cluster, operation)?;
    }
    wait::that(
        wait::LONG,
        "only the thin pool remains in its volume group",
        || {
            let left = run_ok("lvm", &["lvs", "--noheadings", "-o", "lv_name", LOCATION.group()])?;
            Ok(if left.trim() == "thin" { Ok(()) } else { Err(left) })
        },
    )?;
    run_without_crash(cluster, delete_pool)
}

/// Adds, moves and removes a second replica of a volume on s1, using the thin pool and the file pool of the
/// same node. Returns the number of crashes.
fn crash_during_replica_changes(cluster: &Cluster) -> anyhow::Result<usize> {
    const FILE_POOL: &str = cluster::POOL;
    Volume::create(cluster, "w", 8 << 20, &["s1"])?.fill_and_detach(WRITTEN)?;
    for (node, pool) in [("s2", FILE_POOL), (NODE, FILE_POOL), (NODE, POOL)] {
        cluster.storctl_ok(&["pool", "set", pool, "--node", node, "--tag", "for-w"])?;
    }
    let added: Operation<'_> = (
        &["replica", "add", "w", "--node", NODE, "--pool", POOL],
        |cluster| has_replicas_in(cluster, &[("s1", FILE_POOL), (NODE, POOL)]),
    );
    let moved: Operation<'_> = (
        &[
            "replica", "move", "w", "--from", NODE, "--to", NODE, "--pool", FILE_POOL,
        ],
        |cluster| has_replicas_in(cluster, &[("s1", FILE_POOL), (NODE, FILE_POOL)]),
    );
    let moved_back: Operation<'_> = (
        &[
            "replica", "move", "w", "--from", NODE, "--to", NODE, "--pool", POOL,
        ],
        |cluster| has_replicas_in(cluster, &[("s1", FILE_POOL), (NODE, POOL)]),
    );
    let removed: Operation<'_> = (&["replica", "remove", "w", "--node", NODE, "--yes"], |cluster| {
        has_replicas_in(cluster, &[("s1", FILE_POOL)])
    });
    let drained: Operation<'_> = (&["node", "drain", NODE], |cluster| {
        has_replicas_in(cluster, &[("s1", FILE_POOL), ("s2", FILE_POOL)])
    });
    let returned: Operation<'_> = (
        &[
            "replica", "move", "w", "--from", "s2", "--to", NODE, "--pool", POOL,
        ],
        |cluster| has_replicas_in(cluster, &[("s1", FILE_POOL), (NODE, POOL)]),
    );
    let mut crashes = 0;
    if is_exhaustive() {
        crashes += crash_at_each_step(cluster, &[added, removed], 1)?;
        run_without_crash(cluster, added)?;
        crashes += crash_at_each_step(cluster, &[moved, moved_back], 1)?;
        for nth in 1..=MAX_LVM_CHANGES {
            let crashed = run_with_crash(cluster, drained, nth)?;
            cluster.storctl_ok(&["node", "undrain", NODE])?;
            run_without_crash(cluster, returned)?;
            crashes += usize::from(crashed);
            if !crashed {
                break;
            }
        }
        run_without_crash(cluster, removed)?;
    } else {
        crashes += crash_at_each_step(cluster, &[added, moved], 1)?;
    }
    run_without_crash(
        cluster,
        (&["volume", "delete", "w", "--yes"], |cluster| {
            is_deleted(cluster, "w")
        }),
    )?;
    Ok(crashes)
}

/// Runs the operations in order, with a crash after the first change of each, then after the second, and so
/// on until no crash occurs. Unless the run is exhaustive, crashes only after change `default_step`. Returns
/// the number of crashes.
fn crash_at_each_step(
    cluster: &Cluster,
    operations: &[Operation<'_>],
    default_step: usize,
) -> anyhow::Result<usize> {
    let mut crashes = 0;
    if !is_exhaustive() {
        for operation in operations {
            crashes += usize::from(run_with_crash(cluster, *operation, default_step)?);
        }
        return Ok(crashes);
    }
    for nth in 1..=MAX_LVM_CHANGES {
        let before = crashes;
        for operation in operations {
            crashes += usize::from(run_with_crash(cluster, *operation, nth)?);
        }
        if crashes == before {
            return Ok(crashes);
        }
    }
    anyhow::bail!(
        "the operation makes too many LVM changes: {:?}",
        operations.first().map(|(run, _)| run)
    )
}

/// Runs the operation with a satellite crash after the nth LVM change. Returns whether the operation made
/// that many changes.
fn run_with_crash(cluster: &Cluster, operation: Operation<'_>, nth: usize) -> anyhow::Result<bool> {
    let begun = Instant::now();
    cluster.crash_at(NODE, &format!("lvm-changed {nth}"))?;
    let mut crashed = run(cluster, operation)?;
    if cluster.has_crashed(NODE)? && !crashed {
        // The crash came after the last change, when the operation already appeared complete.
        wait::until(wait::LONG, "the satellite has exited", || {
            Ok(cluster.pid(NODE).is_none())
        })?;
        cluster.start_again(&[NODE])?;
        crashed = true;
    }
    let (command, is_complete) = operation;
    wait::that(wait::LONG, &format!("{command:?} is still complete"), || {
        Ok(is_complete(cluster))
    })?;
    let outcome = if crashed { "crashed after" } else { "did not reach" };
    println!(
        "{}: {outcome} change {nth}, {:.0?}",
        command.join(" "),
        begun.elapsed()
    );
    Ok(crashed)
}

fn run_without_crash(cluster: &Cluster, operation: Operation<'_>) -> anyhow::Result<()> {
    let crashed = run(cluster, operation)?;
    ensure!(!crashed, "{:?}: the satellite crashed", operation.0);
    Ok(())
}

/// Runs the operation to completion. Returns whether the satellite had to be restarted.
fn run(cluster: &Cluster, (command, is_complete): Operation<'_>) -> anyhow::Result<bool> {
    // Retry, because a released disk is reported with a short delay.
    wait::that(wait::LONG, &format!("{command:?} is accepted"), || {
        let (status, _, stderr) = cluster.storctl(&[command, &["--no-wait"]].concat())?;
        Ok(if status == 0 { Ok(()) } else { Err(stderr) })
    })?;
    let mut crashed = false;
    wait::that(wait::LONG, &format!("{command:?} is complete"), || {
        if cluster.pid(NODE).is_none() {
            crashed = true;
            cluster.start_again(&[NODE])?;
        }
        Ok(is_complete(cluster))
    })?;
    Ok(crashed)
}

fn has_pool(cluster: &Cluster, expected: bool) -> Result<(), String> {
    let found = cluster.run(cluster.client().pool(POOL, NODE));
    let disks = run_ok("lvm", &["pvs", "--noheadings"]).map_err(|error| error.to_string())?;
    match found {
        Ok(pool) if expected && pool.state == PoolState::Ready => Ok(()),
        Err(Error::NotFound { .. }) if !expected && disks.trim().is_empty() => Ok(()),
        other => Err(format!("{other:?}, {disks}")),
    }
}

fn is_healthy(cluster: &Cluster, name: &str, mebibytes: u64) -> Result<(), String> {
    match cluster.run(cluster.client().volume(name)) {
        Ok(volume) if volume.state == VolumeState::Healthy && volume.size_bytes == mebibytes << 20 => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

fn is_healthy_with_data(cluster: &Cluster, name: &str, mebibytes: u64) -> Result<(), String> {
    is_healthy(cluster, name, mebibytes)?;
    verify_replicas(Volume::of(cluster, name)).map_err(|error| format!("{error:#}"))
}

/// Checks that every replica contains the data that [`Volume::fill_and_detach`] wrote.
fn verify_replicas(volume: Volume<'_>) -> anyhow::Result<()> {
    let written: Vec<u8> = (0..WRITTEN as u64)
        .flat_map(|slot| block::fill(slot, 1))
        .collect();
    for one in volume.get()?.replicas {
        let path = if one.pool == POOL {
            format!("/dev/{}/{}", LOCATION.group(), data_lv_name(volume, LOCATION)?).into()
        } else {
            volume.files(&one.node)?.0
        };
        let mut found = vec![0; written.len()];
        File::open(&path)?.read_exact(&mut found)?;
        ensure!(found == written, "{} lacks the written data", path.display());
    }
    Ok(())
}

/// Checks that volume `w` has replicas in exactly these pools, all in sync and with the written data.
fn has_replicas_in(cluster: &Cluster, expected: &[(&str, &str)]) -> Result<(), String> {
    let volume = cluster.run(cluster.client().volume("w"));
    let volume = volume.map_err(|error| error.to_string())?;
    let replicas = volume.replicas.iter();
    let mut locations: Vec<_> = replicas
        .clone()
        .map(|one| (one.node.as_str(), one.pool.as_str()))
        .collect();
    locations.sort_unstable();
    if locations == expected && replicas.clone().all(|one| one.in_sync) {
        verify_replicas(Volume::of(cluster, "w")).map_err(|error| format!("{error:#}"))
    } else {
        Err(format!("{volume:?}"))
    }
}

fn is_deleted(cluster: &Cluster, name: &str) -> Result<(), String> {
    match cluster.run(cluster.client().volume(name)) {
        Err(Error::NotFound { .. }) => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

/// Checks that the snapshot is ready. A failed snapshot is requested again.
fn is_snapshot_ready(cluster: &Cluster) -> Result<(), String> {
    match cluster.run(cluster.client().snapshot("v", "s")) {
        Ok(one) if one.state == SnapshotState::Ready => Ok(()),
        Ok(one) if one.state == SnapshotState::Failed => {
            cluster
                .storctl_ok(&["snapshot", "create", "v@s", "--no-wait"])
                .map_err(|error| error.to_string())?;
            Err(format!("{one:?}"))
        }
        other => Err(format!("{other:?}")),
    }
}

fn has_no_snapshot(cluster: &Cluster) -> Result<(), String> {
    match cluster.run(cluster.client().snapshot("v", "s")) {
        Err(Error::NotFound { .. }) => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

//! Every step of what a satellite does by LVM: it dies between two changes, and what was asked for is done when it is back.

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

use super::thin::{Disk, POOL, Place, replica, storctl};

/// Whose satellite dies.
const NODE: &str = "s3";
const PLACE: Place = Place(NODE, Disk::E, "vgc/thin");
/// Blocks that are written to each volume: more than a chunk of the pool.
const WRITTEN: usize = 64;
/// More changes than any operation needs.
const MOST: usize = 12;

/// All deaths take a quarter of an hour and more.
fn is_whole() -> bool {
    std::env::var_os(EVERY_STEP).is_some()
}

/// Whether it is over; if not, what there is.
type Look = fn(&Cluster) -> Result<(), String>;
type Operation<'a> = (&'a [&'a str], Look);

/// Makes a pool of the disk, uses it, and gives it back.
pub(crate) fn each_is_survived(cluster: &Cluster) -> anyhow::Result<()> {
    let Place(_, disk, thin) = PLACE;
    let disk = disk.path();
    let make = [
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
    let pool: Operation<'_> = (&make, |cluster| has_pool(cluster, true));
    let no_pool: Operation<'_> = (&["pool", "delete", POOL, "--node", NODE, "--yes"], |cluster| {
        has_pool(cluster, false)
    });
    let volume: Operation<'_> = (
        &["volume", "create", "v", "8Mi", "--pool", POOL, "--replicas", "1"],
        |cluster| is_well(cluster, "v", 8),
    );
    let no_volume: Operation<'_> = (&["volume", "delete", "v", "--yes"], |cluster| {
        is_gone(cluster, "v")
    });
    let snapshot: Operation<'_> = (&["snapshot", "create", "v@s"], is_decided);
    let no_snapshot: Operation<'_> = (&["snapshot", "delete", "v@s", "--yes"], has_no_snapshot);
    let restored: Operation<'_> = (&["volume", "create", "c", "--from-snapshot", "v@s"], |cluster| {
        is_well_and_holds(cluster, "c", 8)
    });
    let not_restored: Operation<'_> = (&["volume", "delete", "c", "--yes"], |cluster| {
        is_gone(cluster, "c")
    });
    let back: Operation<'_> = (&["snapshot", "rollback", "v@s", "--yes"], |cluster| {
        is_well_and_holds(cluster, "v", 8)
    });
    let grown: Operation<'_> = (&["volume", "resize", "v", "16Mi"], |cluster| {
        is_well_and_holds(cluster, "v", 16)
    });

    let mut deaths = at_each_step(cluster, &[pool, no_pool], 2)?;
    undisturbed(cluster, pool)?;
    deaths += at_each_step(cluster, &[volume, no_volume], 2)?;
    undisturbed(cluster, volume)?;
    Volume::of(cluster, "v").fill_and_detach(WRITTEN)?;
    // Each of these is one change.
    deaths += at_each_step(cluster, &[snapshot, no_snapshot], 1)?;
    undisturbed(cluster, snapshot)?;
    deaths += at_each_step(cluster, &[restored, not_restored], 1)?;
    deaths += at_each_step(cluster, &[back], 1)?;
    // One change, too.
    deaths += usize::from(dies_in(cluster, grown, 1)?);
    deaths += replicas_come_and_go(cluster)?;
    println!("{deaths} deaths between two changes by LVM");
    // Ten without those around a snapshot.
    let least = if is_whole() { 30 } else { 11 };
    ensure!(deaths >= least, "only {deaths} deaths: are there failure points?");

    cluster.leaves_nothing()?;
    for operation in [no_snapshot, no_volume] {
        undisturbed(cluster, operation)?;
    }
    wait::that(wait::LONG, "only the pool is left in its group", || {
        let left = run_ok("lvm", &["lvs", "--noheadings", "-o", "lv_name", PLACE.group()])?;
        Ok(if left.trim() == "thin" { Ok(()) } else { Err(left) })
    })?;
    undisturbed(cluster, no_pool)
}

/// A volume on s1 has a replica in the pool, another pool of its node, and neither.
fn replicas_come_and_go(cluster: &Cluster) -> anyhow::Result<usize> {
    const FILES: &str = cluster::POOL;
    Volume::create(cluster, "w", 8 << 20, &["s1"])?.fill_and_detach(WRITTEN)?;
    for (node, pool) in [("s2", FILES), (NODE, FILES), (NODE, POOL)] {
        storctl(cluster, &["pool", "set", pool, "--node", node, "--tag", "for-w"])?;
    }
    let added: Operation<'_> = (
        &["replica", "add", "w", "--node", NODE, "--pool", POOL],
        |cluster| is_in(cluster, &[("s1", FILES), (NODE, POOL)]),
    );
    let moved: Operation<'_> = (
        &[
            "replica", "move", "w", "--from", NODE, "--to", NODE, "--pool", FILES,
        ],
        |cluster| is_in(cluster, &[("s1", FILES), (NODE, FILES)]),
    );
    let back: Operation<'_> = (
        &[
            "replica", "move", "w", "--from", NODE, "--to", NODE, "--pool", POOL,
        ],
        |cluster| is_in(cluster, &[("s1", FILES), (NODE, POOL)]),
    );
    let removed: Operation<'_> = (&["replica", "remove", "w", "--node", NODE, "--yes"], |cluster| {
        is_in(cluster, &[("s1", FILES)])
    });
    let drained: Operation<'_> = (&["node", "drain", NODE], |cluster| {
        is_in(cluster, &[("s1", FILES), ("s2", FILES)])
    });
    let returned: Operation<'_> = (
        &[
            "replica", "move", "w", "--from", "s2", "--to", NODE, "--pool", POOL,
        ],
        |cluster| is_in(cluster, &[("s1", FILES), (NODE, POOL)]),
    );
    let mut deaths = 0;
    if is_whole() {
        deaths += at_each_step(cluster, &[added, removed], 1)?;
        undisturbed(cluster, added)?;
        deaths += at_each_step(cluster, &[moved, back], 1)?;
        for nth in 1..=MOST {
            let died = dies_in(cluster, drained, nth)?;
            storctl(cluster, &["node", "undrain", NODE])?;
            undisturbed(cluster, returned)?;
            deaths += usize::from(died);
            if !died {
                break;
            }
        }
        undisturbed(cluster, removed)?;
    } else {
        deaths += at_each_step(cluster, &[added, moved], 1)?;
    }
    undisturbed(
        cluster,
        (&["volume", "delete", "w", "--yes"], |cluster| {
            is_gone(cluster, "w")
        }),
    )?;
    Ok(deaths)
}

/// Does these one after the other, with a death after the first change of each, then after the second, until nobody dies
/// any more, or after change `some` only; how many deaths there were.
fn at_each_step(cluster: &Cluster, operations: &[Operation<'_>], some: usize) -> anyhow::Result<usize> {
    let mut deaths = 0;
    if !is_whole() {
        for operation in operations {
            deaths += usize::from(dies_in(cluster, *operation, some)?);
        }
        return Ok(deaths);
    }
    for nth in 1..=MOST {
        let before = deaths;
        for operation in operations {
            deaths += usize::from(dies_in(cluster, *operation, nth)?);
        }
        if deaths == before {
            return Ok(deaths);
        }
    }
    anyhow::bail!(
        "there is no end of changes: {:?}",
        operations.first().map(|(run, _)| run)
    )
}

/// Has the satellite die after the nth change; whether there were so many.
fn dies_in(cluster: &Cluster, operation: Operation<'_>, nth: usize) -> anyhow::Result<bool> {
    let begun = Instant::now();
    cluster.die_at(NODE, &format!("lvm-changed {nth}"))?;
    let mut died = run(cluster, operation)?;
    if cluster.has_died(NODE)? && !died {
        // By the last change, when all was done for everybody else.
        wait::until(wait::LONG, "the satellite is gone", || {
            Ok(cluster.pid(NODE).is_none())
        })?;
        cluster.start_again(&[NODE])?;
        died = true;
    }
    let (command, over) = operation;
    wait::that(wait::LONG, &format!("{command:?} is still done"), || {
        Ok(over(cluster))
    })?;
    let fate = if died { "died after" } else { "there is no" };
    println!(
        "{}: {fate} change {nth}, {:.0?}",
        command.join(" "),
        begun.elapsed()
    );
    Ok(died)
}

fn undisturbed(cluster: &Cluster, operation: Operation<'_>) -> anyhow::Result<()> {
    let died = run(cluster, operation)?;
    ensure!(!died, "{:?}: the satellite died", operation.0);
    Ok(())
}

/// Runs it to its end; whether the satellite had to be started for that.
fn run(cluster: &Cluster, (command, over): Operation<'_>) -> anyhow::Result<bool> {
    // A disk that was given back is told of a moment later.
    wait::that(wait::LONG, &format!("{command:?} is taken"), || {
        let (status, _, complained) = cluster.storctl(&[command, &["--no-wait"]].concat())?;
        Ok(if status == 0 { Ok(()) } else { Err(complained) })
    })?;
    let mut died = false;
    wait::that(wait::LONG, &format!("{command:?} is done"), || {
        if cluster.pid(NODE).is_none() {
            died = true;
            cluster.start_again(&[NODE])?;
        }
        Ok(over(cluster))
    })?;
    Ok(died)
}

fn has_pool(cluster: &Cluster, wanted: bool) -> Result<(), String> {
    let found = cluster.run(cluster.client().pool(POOL, NODE));
    let disks = run_ok("lvm", &["pvs", "--noheadings"]).map_err(|error| error.to_string())?;
    match found {
        Ok(pool) if wanted && pool.state == PoolState::Ready => Ok(()),
        Err(Error::NotFound { .. }) if !wanted && disks.trim().is_empty() => Ok(()),
        other => Err(format!("{other:?}, {disks}")),
    }
}

fn is_well(cluster: &Cluster, name: &str, mebibytes: u64) -> Result<(), String> {
    match cluster.run(cluster.client().volume(name)) {
        Ok(volume) if volume.state == VolumeState::Healthy && volume.size_bytes == mebibytes << 20 => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

fn is_well_and_holds(cluster: &Cluster, name: &str, mebibytes: u64) -> Result<(), String> {
    is_well(cluster, name, mebibytes)?;
    holds(Volume::of(cluster, name)).map_err(|error| format!("{error:#}"))
}

/// Every replica has what [`Volume::fill_and_detach`] wrote.
fn holds(volume: Volume<'_>) -> anyhow::Result<()> {
    let written: Vec<u8> = (0..WRITTEN as u64)
        .flat_map(|slot| block::fill(slot, 1))
        .collect();
    for one in volume.shown()?.replicas {
        let path = if one.pool == POOL {
            format!("/dev/{}/{}", PLACE.group(), replica(volume, PLACE)?).into()
        } else {
            volume.files(&one.node)?.0
        };
        let mut found = vec![0; written.len()];
        File::open(&path)?.read_exact(&mut found)?;
        ensure!(found == written, "{} lacks what was written", path.display());
    }
    Ok(())
}

/// `w` has replicas in these pools, all in sync and with what was written, and no others.
fn is_in(cluster: &Cluster, wanted: &[(&str, &str)]) -> Result<(), String> {
    let volume = cluster.run(cluster.client().volume("w"));
    let volume = volume.map_err(|error| error.to_string())?;
    let replicas = volume.replicas.iter();
    let mut places: Vec<_> = replicas
        .clone()
        .map(|one| (one.node.as_str(), one.pool.as_str()))
        .collect();
    places.sort_unstable();
    if places == wanted && replicas.clone().all(|one| one.in_sync) {
        holds(Volume::of(cluster, "w")).map_err(|error| format!("{error:#}"))
    } else {
        Err(format!("{volume:?}"))
    }
}

fn is_gone(cluster: &Cluster, name: &str) -> Result<(), String> {
    match cluster.run(cluster.client().volume(name)) {
        Err(Error::NotFound { .. }) => Ok(()),
        other => Err(format!("{other:?}")),
    }
}

/// Made. One that was given up is asked for again.
fn is_decided(cluster: &Cluster) -> Result<(), String> {
    match cluster.run(cluster.client().snapshot("v", "s")) {
        Ok(one) if one.state == SnapshotState::Ready => Ok(()),
        Ok(one) if one.state == SnapshotState::Failed => {
            storctl(cluster, &["snapshot", "create", "v@s", "--no-wait"])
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

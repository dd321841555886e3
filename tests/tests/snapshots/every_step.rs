//! Crash tests for every step of the satellites' operations. Each operation must complete or be rolled back,
//! every replica must hold the written data, and nothing may be left behind.
//!
//! An operation first runs without a crash, to record the failpoints that it passes. It then runs once with a
//! leader crash after the request is accepted, and once for each recorded failpoint. By default, a failpoint
//! is tested only in the first operation that passes it. `STOR_EVERY_STEP=1` tests every failpoint of every
//! node in every operation. `STOR_EVERY_STEP=pool` does the same, but only for operations that have that word
//! in their name.
//!
//! Each group of operations is a test with its own cluster. By default, a test first runs the operations of
//! the earlier groups without crashes, to find out which failpoints those groups cover.

mod operations;

use std::collections::BTreeSet;
use std::fs;
use std::io::{Cursor, Read as _};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use stor_api::client::Filter;
use stor_api::objects::{SnapshotState, VolumeState};
use stor_tests::cluster::{CLIENT, Cluster, Setup};
use stor_tests::history::History;
use stor_tests::volume::Volume;
use stor_tests::{reflink, skip, wait};

use self::operations::{CREATE_VOLUME, DELETE_VOLUME, OPERATIONS, Operation, extra_pool_dir, run};
use super::consistency::{compare_replicas, create_snapshot, delete_all_and_check_no_leaks};

/// Initial size of each volume.
const SIZE: u64 = 8 << 20;
/// Blocks written to each volume.
const SLOTS: usize = 512;
/// Three controllers, because the leader is killed in every operation. The resync backoff is short, because a
/// satellite crash during an offline resync makes the controller back off.
const SETUP: Setup = Setup::THREE_CONTROLLERS.with_timeouts("resync-backoff=2");

/// A run of consecutive entries of [`OPERATIONS`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Group {
    Volumes,
    Snapshots,
    Replicas,
    NodesAndPools,
}

#[test]
fn crashed_volume_operation_completes_or_rolls_back() -> anyhow::Result<()> {
    kill_at_every_step(Group::Volumes)
}

#[test]
fn crashed_snapshot_operation_completes_or_rolls_back() -> anyhow::Result<()> {
    kill_at_every_step(Group::Snapshots)
}

#[test]
fn crashed_resize_or_replica_operation_completes_or_rolls_back() -> anyhow::Result<()> {
    kill_at_every_step(Group::Replicas)
}

#[test]
fn crashed_node_or_pool_operation_completes_or_rolls_back() -> anyhow::Result<()> {
    kill_at_every_step(Group::NodesAndPools)
}

fn kill_at_every_step(group: Group) -> anyhow::Result<()> {
    if let Some(missing) = reflink::XFS.missing() {
        skip::skipped(&format!("every step of the operations of {group:?}"), &missing);
        return Ok(());
    }
    let cluster = Cluster::start_prepared(SETUP, |dir| {
        Cluster::enable_failpoints(dir)?;
        reflink::XFS.mount(dir)
    })?;
    let result = run_group(&cluster, group).and_then(|()| cluster.check_no_orphans());
    if result.is_err() {
        cluster.keep_logs();
    }
    result
}

fn run_group(cluster: &Cluster, group: Group) -> anyhow::Result<()> {
    let exhaustive = std::env::var("STOR_EVERY_STEP").ok();
    let name_filter = exhaustive.as_deref().filter(|word| *word != "1");
    let exhaustive = exhaustive.is_some();
    fs::create_dir(extra_pool_dir(cluster))?;
    let base = Volume::create(cluster, "base", SIZE, &["s1", "s2"])?;
    // Make sure that `v` is initially placed on the same nodes.
    Volume::create(cluster, "v", SIZE, &["s1", "s2"])?;
    run(cluster, DELETE_VOLUME)?;
    let history = base.fill_and_detach(SLOTS)?;
    create_snapshot(cluster, "base", "kept")?;
    let mut tried = BTreeSet::new();
    for operation in OPERATIONS
        .iter()
        .filter(|operation| !exhaustive && operation.group < group)
    {
        let passed = round(cluster, operation, &history, Crash::None)
            .with_context(|| format!("{}, without a crash", operation.name))?;
        tried.extend(passed.into_iter().map(|(_, point)| point));
    }
    let is_selected = |operation: &&Operation| {
        operation.group == group && name_filter.is_none_or(|word| operation.name.contains(word))
    };
    for operation in OPERATIONS.iter().filter(is_selected) {
        let start = Instant::now();
        let round = |crash| round(cluster, operation, &history, crash);
        let mut points =
            round(Crash::None).with_context(|| format!("{}, without a crash", operation.name))?;
        round(Crash::Leader).with_context(|| format!("{}: leader crash", operation.name))?;
        if !exhaustive {
            points.retain(|(_, point)| tried.insert(point.clone()));
        }
        let (mut missed, count) = (Vec::new(), points.len());
        for (node, point) in &points {
            let context = || format!("{}: {node} crashes at {point}", operation.name);
            let run_with_crash = || {
                let passed = round(Crash::At(node, point)).with_context(context)?;
                anyhow::Ok(passed.contains(&(node.clone(), point.clone())))
            };
            // Try twice. A failpoint can be missed because the engine may start on another node, and because
            // pools are only polled periodically.
            if !run_with_crash()? && !run_with_crash()? {
                missed.push(format!("{node} {point}"));
            }
        }
        println!(
            "{}: {count} failpoints, {:?}; not reached again: {missed:?}",
            operation.name,
            start.elapsed()
        );
        ensure!(missed.len() * 2 <= count, "{}: {missed:?}", operation.name);
        if exhaustive {
            cluster
                .check_no_orphans()
                .with_context(|| operation.name.to_owned())?;
        }
    }
    // Only the last group has recorded the failpoints of all operations.
    if group != Group::NodesAndPools {
        cluster.wait_healthy()?;
        return delete_all_and_check_no_leaks(cluster);
    }
    ensure!(tried.len() >= 18 || exhaustive, "{tried:?}");
    let history = undo_interrupted_rollback(cluster, &base, history)?;
    cluster.wait_healthy()?;
    base.check_replicas_identical()?;
    base.verify_replicas(&history)?;
    delete_all_and_check_no_leaks(cluster)
}

/// A node crashes and stays down during a rollback to a snapshot. Undoing the rollback returns the volume to
/// its previous state, including the data written since the snapshot.
fn undo_interrupted_rollback(
    cluster: &Cluster,
    base: &Volume<'_>,
    mut history: History,
) -> anyhow::Result<History> {
    let medium = base.attach_socket()?;
    let mut connection = medium.open()?;
    for slot in history.slots().step_by(7) {
        let number = history.send(slot)?;
        connection.write(slot * 4096, &stor_tests::block::fill(slot, number))?;
        history.acknowledged(slot, number)?;
    }
    connection.flush()?;
    drop(connection);
    base.detach(CLIENT)?;
    cluster.crash_at("s2", "restore-shared")?;
    run(
        cluster,
        &["snapshot", "rollback", "base@kept", "--yes", "--no-wait"],
    )?;
    wait::until(EXIT_TIMEOUT, "the node has exited", || {
        Ok(cluster.pid("s2").is_none())
    })?;
    let state = base.get()?.state;
    ensure!(state == VolumeState::Creating, "{state:?}");
    run(cluster, &["snapshot", "rollback", "base@kept", "--undo"])?;
    cluster.start_again(&["s2"])?;
    base.wait_in_sync()?;
    Ok(history)
}

/// Checks that every replica of every volume and snapshot holds the written data. `v` must hold zeroes unless
/// it was `filled`.
fn check_all_content(cluster: &Cluster, history: &History, filled: bool) -> anyhow::Result<()> {
    let (blank, all) = (History::new(0, history.slots().count()), Filter::default());
    for volume in cluster.run(cluster.client().volumes(&all))? {
        let history = if volume.name == "v" && !filled {
            &blank
        } else {
            history
        };
        Volume::of(cluster, &volume.name).verify_replicas(history)?;
    }
    for snapshot in cluster.run(cluster.client().snapshots(&all))? {
        if snapshot.state == SnapshotState::Ready {
            let mut bytes = Cursor::new(compare_replicas(cluster, &snapshot)?);
            let read = |offset, into: &mut [u8]| {
                bytes.set_position(offset);
                Ok(bytes.read_exact(into)?)
            };
            let checked = history.clone().check(read);
            checked.with_context(|| format!("{}@{}", snapshot.volume, snapshot.name))?;
        }
    }
    Ok(())
}

/// The process that crashes during an operation.
#[derive(Clone, Copy)]
enum Crash<'a> {
    None,
    /// The leader, after it has accepted the request.
    Leader,
    /// The named satellite, at the named failpoint.
    At(&'a str, &'a str),
}

/// Runs an operation to completion with the given crash. Returns the failpoints that it passed, as (node,
/// failpoint) pairs.
fn round(
    cluster: &Cluster,
    operation: &Operation,
    history: &History,
    crash: Crash<'_>,
) -> anyhow::Result<BTreeSet<(String, String)>> {
    let _device = lock_device_name(operation)?;
    if !operation.prepare.is_empty() {
        // A replica that rejoins after the previous round's crash would abort a snapshot that the preparation
        // takes.
        Volume::of(cluster, "base").wait_in_sync()?;
    }
    for command in operation.prepare {
        run(cluster, command)?;
        if *command == CREATE_VOLUME {
            Volume::of(cluster, "v").fill_and_detach(SLOTS)?;
        }
    }
    cluster.failpoints_passed()?;
    if let Crash::At(node, point) = crash {
        cluster.crash_at(node, point)?;
    }
    let leader = cluster.leader()?;
    run(cluster, operation.run)?;
    if let Crash::Leader = crash {
        cluster.kill(&[&leader])?;
        cluster.start_again(&[&leader])?;
    }
    let mut crashed = false;
    wait::that(wait::LONG, "the operation has finished", || {
        if let Crash::At(node, _) = crash
            && !crashed
            && cluster.pid(node).is_none()
        {
            crashed = true;
            cluster.start_again(&[node])?;
        }
        Ok((operation.finished)(cluster))
    })?;
    if let Crash::At(node, _) = crash {
        // The node may crash at its last step, when the rest of the cluster already considers the operation
        // finished.
        if !crashed && cluster.has_crashed(node)? {
            wait::until(EXIT_TIMEOUT, "the node has exited", || {
                Ok(cluster.pid(node).is_none())
            })?;
            cluster.start_again(&[node])?;
        }
        wait::that(
            wait::LONG,
            "the operation is still finished after the node has restarted",
            || Ok((operation.finished)(cluster)),
        )?;
    }
    let passed = cluster.failpoints_passed()?;
    check_all_content(cluster, history, operation.prepare.contains(&CREATE_VOLUME))?;
    for command in operation.cleanup {
        run(cluster, command)?;
    }
    Ok(passed)
}

/// The clusters of all groups share `/dev/stor/v`, so only one at a time may run an operation that attaches `v`.
/// The wait is bounded by the deadlines of the round that holds the lock.
fn lock_device_name(operation: &Operation) -> anyhow::Result<Option<fs::File>> {
    let mut commands = operation.prepare.iter().chain([&operation.run]);
    if !commands.any(|command| command.starts_with(&["volume", "attach"])) {
        return Ok(None);
    }
    let file = fs::File::create(Path::new(env!("CARGO_TARGET_TMPDIR")).join("every-step-device.lock"))?;
    file.lock()?;
    Ok(Some(file))
}

/// Maximum time to wait for a crashing process to exit, which it normally does immediately.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

//! Each operation of the satellites is killed at each of its steps: it completes or is undone, every copy holds what was written,
//! and nothing is left over.
//!
//! An operation runs once, to learn by which failure points it leads; once with a leader that dies when it has taken the wish; then
//! once for each of these points. By default a point is
//! tried in the first operation that passes it; `STOR_EVERY_STEP=1` tries every point of every node in every operation, and
//! `STOR_EVERY_STEP=pool` in those only that have that word in their name.
//!
//! Each group of operations is a test with its own cluster. By default a test first runs the operations of the earlier
//! groups undisturbed, to learn which points those groups try.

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

use self::operations::{GONE, NEW, OPERATIONS, Operation, directory, run};
use super::copies::{equal, make, nothing_leaks};

/// Of a volume, at first.
const SIZE: u64 = 8 << 20;
/// Blocks written to each volume.
const SLOTS: usize = 512;
/// The leader dies in every operation. A satellite that dies in an offline resync makes the controller back off.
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
fn a_killed_volume_operation_completes_or_is_undone() -> anyhow::Result<()> {
    kill_at_every_step(Group::Volumes)
}

#[test]
fn a_killed_snapshot_operation_completes_or_is_undone() -> anyhow::Result<()> {
    kill_at_every_step(Group::Snapshots)
}

#[test]
fn a_killed_resize_or_replica_operation_completes_or_is_undone() -> anyhow::Result<()> {
    kill_at_every_step(Group::Replicas)
}

#[test]
fn a_killed_node_or_pool_operation_completes_or_is_undone() -> anyhow::Result<()> {
    kill_at_every_step(Group::NodesAndPools)
}

fn kill_at_every_step(group: Group) -> anyhow::Result<()> {
    if let Some(missing) = reflink::XFS.missing() {
        skip::skipped(&format!("every step of the operations of {group:?}"), &missing);
        return Ok(());
    }
    let cluster = Cluster::start_prepared(SETUP, |dir| {
        Cluster::prepare_points(dir)?;
        reflink::XFS.mount(dir)
    })?;
    let done = run_group(&cluster, group).and_then(|()| cluster.leaves_nothing());
    if done.is_err() {
        cluster.keep_logs();
    }
    done
}

fn run_group(cluster: &Cluster, group: Group) -> anyhow::Result<()> {
    let every = std::env::var("STOR_EVERY_STEP").ok();
    let only = every.as_deref().filter(|word| *word != "1");
    let every = every.is_some();
    fs::create_dir(directory(cluster))?;
    let base = Volume::create(cluster, "base", SIZE, &["s1", "s2"])?;
    // `v` begins on the same nodes.
    Volume::create(cluster, "v", SIZE, &["s1", "s2"])?;
    run(cluster, GONE)?;
    let held = base.fill_and_detach(SLOTS)?;
    make(cluster, "base", "kept")?;
    let mut tried = BTreeSet::new();
    for operation in OPERATIONS
        .iter()
        .filter(|operation| !every && operation.group < group)
    {
        let passed = round(cluster, operation, &held, Death::None)
            .with_context(|| format!("{}, undisturbed", operation.name))?;
        tried.extend(passed.into_iter().map(|(_, point)| point));
    }
    let asked = |operation: &&Operation| {
        operation.group == group && only.is_none_or(|word| operation.name.contains(word))
    };
    for operation in OPERATIONS.iter().filter(asked) {
        let begun = Instant::now();
        let round = |death| round(cluster, operation, &held, death);
        let mut points = round(Death::None).with_context(|| format!("{}, undisturbed", operation.name))?;
        round(Death::Leader).with_context(|| format!("{}: the leader dies", operation.name))?;
        if !every {
            points.retain(|(_, point)| tried.insert(point.clone()));
        }
        let (mut missed, count) = (Vec::new(), points.len());
        for (node, point) in &points {
            let at = || format!("{}: {node} dies at {point}", operation.name);
            let dies = || {
                let passed = round(Death::At(node, point)).with_context(at)?;
                anyhow::Ok(passed.contains(&(node.clone(), point.clone())))
            };
            // An engine may have been started on another node, and pools are looked at now and then.
            if !dies()? && !dies()? {
                missed.push(format!("{node} {point}"));
            }
        }
        println!(
            "{}: {count} points, {:?}; not reached again: {missed:?}",
            operation.name,
            begun.elapsed()
        );
        ensure!(missed.len() * 2 <= count, "{}: {missed:?}", operation.name);
        if every {
            cluster
                .leaves_nothing()
                .with_context(|| operation.name.to_owned())?;
        }
    }
    // Only the last group has seen the points of all operations.
    if group != Group::NodesAndPools {
        cluster.wait_healthy()?;
        return nothing_leaks(cluster);
    }
    ensure!(tried.len() >= 18 || every, "{tried:?}");
    let held = kept(cluster, &base, held)?;
    cluster.wait_healthy()?;
    base.copies_are_equal()?;
    base.copies_hold(&held)?;
    nothing_leaks(cluster)
}

/// A node dies for good, as it seems, while the volume goes back to a snapshot: it is again what it was, with what was written
/// since the snapshot.
fn kept(cluster: &Cluster, base: &Volume<'_>, mut held: History) -> anyhow::Result<History> {
    let medium = base.attach_socket()?;
    let mut open = medium.open()?;
    for slot in held.slots().step_by(7) {
        let number = held.send(slot)?;
        open.write(slot * 4096, &stor_tests::block::fill(slot, number))?;
        held.acknowledged(slot, number)?;
    }
    open.flush()?;
    drop(open);
    base.detach(CLIENT)?;
    cluster.die_at("s2", "restore-shared")?;
    run(
        cluster,
        &["snapshot", "rollback", "base@kept", "--yes", "--no-wait"],
    )?;
    wait::until(LATE, "the node is gone", || Ok(cluster.pid("s2").is_none()))?;
    let state = base.shown()?.state;
    ensure!(state == VolumeState::Creating, "{state:?}");
    run(cluster, &["snapshot", "rollback", "base@kept", "--undo"])?;
    cluster.start_again(&["s2"])?;
    base.wait_in_sync()?;
    Ok(held)
}

/// Every copy of every volume and snapshot holds what was written; `v` zeroes, unless it was `filled`.
fn all_hold(cluster: &Cluster, held: &History, filled: bool) -> anyhow::Result<()> {
    let (blank, all) = (History::new(0, held.slots().count()), Filter::default());
    for shown in cluster.run(cluster.client().volumes(&all))? {
        let held = if shown.name == "v" && !filled {
            &blank
        } else {
            held
        };
        Volume::of(cluster, &shown.name).copies_hold(held)?;
    }
    for one in cluster.run(cluster.client().snapshots(&all))? {
        if one.state == SnapshotState::Ready {
            let mut bytes = Cursor::new(equal(cluster, &one)?);
            let read = |offset, into: &mut [u8]| {
                bytes.set_position(offset);
                Ok(bytes.read_exact(into)?)
            };
            let checked = held.clone().check(read);
            checked.with_context(|| format!("{}@{}", one.volume, one.name))?;
        }
    }
    Ok(())
}

/// Who dies in an operation.
#[derive(Clone, Copy)]
enum Death<'a> {
    None,
    /// When it has taken the wish.
    Leader,
    /// This satellite, at this point.
    At(&'a str, &'a str),
}

/// Runs an operation to its end, with a death in it; the points that it passed.
fn round(
    cluster: &Cluster,
    operation: &Operation,
    held: &History,
    death: Death<'_>,
) -> anyhow::Result<BTreeSet<(String, String)>> {
    let _device = lock_device_name(operation)?;
    if !operation.prepare.is_empty() {
        // A replica that rejoins after the last round's death would void a snapshot that the preparation takes.
        Volume::of(cluster, "base").wait_in_sync()?;
    }
    for command in operation.prepare {
        run(cluster, command)?;
        if *command == NEW {
            Volume::of(cluster, "v").fill_and_detach(SLOTS)?;
        }
    }
    cluster.points_passed()?;
    if let Death::At(node, point) = death {
        cluster.die_at(node, point)?;
    }
    let leader = cluster.leader()?;
    run(cluster, operation.run)?;
    if let Death::Leader = death {
        cluster.kill(&[&leader])?;
        cluster.start_again(&[&leader])?;
    }
    let mut died = false;
    wait::that(wait::LONG, "it is over", || {
        if let Death::At(node, _) = death
            && !died
            && cluster.pid(node).is_none()
        {
            died = true;
            cluster.start_again(&[node])?;
        }
        Ok((operation.over)(cluster))
    })?;
    if let Death::At(node, _) = death {
        // It may be the last step that kills it, when all is done for everybody else.
        if !died && cluster.has_died(node)? {
            wait::until(LATE, "the node is gone", || Ok(cluster.pid(node).is_none()))?;
            cluster.start_again(&[node])?;
        }
        wait::that(wait::LONG, "it is still so when the node is back", || {
            Ok((operation.over)(cluster))
        })?;
    }
    let passed = cluster.points_passed()?;
    all_hold(cluster, held, operation.prepare.contains(&NEW))?;
    for command in operation.clear {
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

/// A process that was killed ends at once.
const LATE: Duration = Duration::from_secs(20);

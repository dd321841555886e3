//! Snapshots in LVM thin pools under verifying writers: their content, the pause of writes, and satellite
//! crashes between the kernel's steps.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use stor_api::objects::{SnapshotCopyState, SnapshotState};
use stor_tests::block::{self, BLOCK};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::medium::Medium;
use stor_tests::vm::SNAPSHOTS;
use stor_tests::volume::Volume;
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::thin::{
    FIRST, MIB, PoolLocation, SECOND, check_replicas_identical, create, create_pool, data_lv_name,
    delete_all, with,
};
use super::thin_life::snapshot;

/// Number of blocks that the random writer uses, at the start of the volume.
const RANDOM_SLOTS: usize = 256;
/// Number of blocks after those that the ordered writer overwrites in turn. They span two chunks.
const ORDERED_SLOTS: u64 = 20;
/// Delay between ordered writes. It keeps the VM's only CPU mostly idle.
const WRITE_INTERVAL: Duration = Duration::from_millis(50);
const FAILPOINTS: [&str; 4] = [
    "placeholder-detached",
    "placeholder-deleted",
    "origin-suspended",
    "placeholder-filled",
];

/// A writer that starts each write after the previous one was acknowledged, and verifies the block that it
/// overwrites. A crash-consistent snapshot contains a prefix of its writes.
#[derive(Default)]
struct OrderedWriter {
    acknowledged: AtomicU64,
    longest_ms: AtomicU64,
    stop: AtomicBool,
}

fn slot_of(number: u64) -> u64 {
    RANDOM_SLOTS as u64 + number % ORDERED_SLOTS
}

impl OrderedWriter {
    fn run(&self, medium: &Medium) -> anyhow::Result<()> {
        let mut open = medium.open()?;
        while !self.stop.load(Ordering::SeqCst) {
            let number = self.acknowledged() + 1;
            let slot = slot_of(number);
            let (offset, mut old) = (slot * BLOCK as u64, [0; BLOCK]);
            let start = Instant::now();
            open.read(offset, &mut old)?;
            let found = block::number(slot, &old)?;
            ensure!(
                found == number.saturating_sub(ORDERED_SLOTS),
                "slot {slot} has write {found} before write {number}"
            );
            open.write(offset, &block::fill(slot, number))?;
            self.acknowledged.store(number, Ordering::SeqCst);
            self.longest_ms
                .fetch_max(start.elapsed().as_millis().try_into()?, Ordering::SeqCst);
            std::thread::sleep(WRITE_INTERVAL);
        }
        Ok(())
    }

    fn acknowledged(&self) -> u64 {
        self.acknowledged.load(Ordering::SeqCst)
    }

    /// Waits until every slot has been overwritten.
    fn wait_for_round(&self) -> anyhow::Result<()> {
        let goal = self.acknowledged() + ORDERED_SLOTS;
        wait::until(wait::LONG, "the ordered writer has made a round", || {
            Ok(self.acknowledged() >= goal)
        })
    }
}

/// Reads the written part of a snapshot's replica in one pool.
fn read_replica(cluster: &Cluster, name: &str, location: PoolLocation) -> anyhow::Result<Vec<u8>> {
    let id = cluster
        .run(cluster.client().snapshot("db1", name))?
        .id
        .replace('-', "");
    let lv = data_lv_name(Volume::of(cluster, "db1"), location)?.replace(".data", "");
    let (volume, replica) = lv.rsplit_once('.').context("the name has no replica number")?;
    let path = format!("/dev/{}/{volume}.s{id}.{replica}", location.group());
    let mut bytes = vec![0; (RANDOM_SLOTS + usize::try_from(ORDERED_SLOTS)?) * BLOCK];
    File::open(&path).context(path)?.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}

/// Checks that both replicas of the snapshot are identical, and contain exactly the first N ordered writes for
/// an N in `first..=last`.
fn check_content(cluster: &Cluster, name: &str, first: u64, last: u64) -> anyhow::Result<()> {
    wait::that(wait::LONG, "the snapshot has two replicas", || {
        let one = cluster.run(cluster.client().snapshot("db1", name))?;
        let present = one
            .copies
            .iter()
            .filter(|copy| copy.state == SnapshotCopyState::Present);
        Ok(if present.count() == 2 {
            Ok(())
        } else {
            Err(format!("{one:?}"))
        })
    })?;
    let bytes = read_replica(cluster, name, FIRST)?;
    ensure!(
        bytes == read_replica(cluster, name, SECOND)?,
        "the replicas of {name} differ"
    );
    let numbers = (0..)
        .zip(bytes.chunks(BLOCK))
        .map(|(slot, bytes)| block::number(slot, bytes));
    let numbers = numbers.collect::<anyhow::Result<Vec<_>>>()?;
    let (random, ordered) = numbers.split_at(RANDOM_SLOTS);
    ensure!(
        !random.contains(&0),
        "{name} lacks data that was written before it"
    );
    let newest = ordered.iter().copied().max().unwrap_or(0);
    ensure!(
        (first..=last).contains(&newest) && ordered.iter().all(|number| number + ORDERED_SLOTS > newest),
        "{name} should end with a write in {first}..={last}, but has {ordered:?}"
    );
    Ok(())
}

/// Takes snapshots of db1, alone or in a group with db2, and checks them after the volume was overwritten.
fn check_under_load(
    cluster: &Cluster,
    ordered: &OrderedWriter,
    volumes: &[&str],
    rounds: usize,
) -> anyhow::Result<()> {
    let counters = || anyhow::Ok(Volume::of(cluster, "db1").attachment(CLIENT)?.counters);
    let (mut pauses, mut latencies) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let names: Vec<_> = volumes.iter().map(|volume| format!("{volume}@load")).collect();
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        let (count, first) = (counters()?.snapshots, ordered.acknowledged());
        ordered.longest_ms.store(0, Ordering::SeqCst);
        snapshot(cluster, &names)?;
        let last = ordered.acknowledged() + 1;
        ordered.wait_for_round()?;
        latencies.push(ordered.longest_ms.load(Ordering::SeqCst));
        wait::until(wait::LONG, "the engine has reported the snapshot", || {
            Ok(counters()?.snapshots > count)
        })?;
        pauses.push(counters()?.held_last_us / 1000);
        check_content(cluster, "load", first, last)?;
        for name in names {
            cluster.storctl_ok(&["snapshot", "delete", name, "--yes"])?;
        }
    }
    pauses.sort_unstable();
    latencies.sort_unstable();
    println!(
        "snapshots of {volumes:?}: writes quiesced for {pauses:?} ms; longest requests {latencies:?} ms"
    );
    Ok(())
}

/// Crashes a satellite at the failpoint. The snapshot must fail or be correct, and so must the next one.
fn check_crash(cluster: &Cluster, ordered: &OrderedWriter, point: &str) -> anyhow::Result<()> {
    let first = ordered.acknowledged();
    cluster.crash_at(FIRST.0, point)?;
    cluster.storctl_ok(&["snapshot", "create", "db1@crash", "--no-wait"])?;
    wait::until(
        wait::LONG,
        &format!("the satellite has crashed at {point}"),
        || Ok(cluster.pid(FIRST.0).is_none()),
    )?;
    if point == "placeholder-deleted" {
        // As after a reboot, LVM lists an inactive volume that the pool does not have.
        wait::that(wait::LONG, "the volume group is deactivated", || {
            let done = run_ok("lvm", &["vgchange", "-an", FIRST.group()]);
            Ok(done.map(drop).map_err(|error| error.to_string()))
        })?;
    }
    cluster.start_again(&[FIRST.0])?;
    let state = wait::that(wait::LONG, "the snapshot is ready or has failed", || {
        let one = cluster.run(cluster.client().snapshot("db1", "crash"))?;
        Ok(if one.state == SnapshotState::Creating {
            Err(format!("{one:?}"))
        } else {
            Ok(one.state)
        })
    })?;
    println!("crashed at {point}: the snapshot is {state:?}");
    // Writes are not quiesced yet, so the other replica takes the snapshot alone.
    ensure!(
        state == SnapshotState::Ready || !FAILPOINTS[..2].contains(&point),
        "writes have waited at {point}"
    );
    ordered.wait_for_round()?;
    Volume::of(cluster, "db1").wait_in_sync()?;
    if state != SnapshotState::Ready {
        snapshot(cluster, &["db1@crash"])?;
    }
    check_content(cluster, "crash", first, ordered.acknowledged() + 1)?;
    cluster
        .storctl_ok(&["snapshot", "delete", "db1@crash", "--yes"])
        .map(drop)
}

fn check_all(cluster: &Cluster, ordered: &OrderedWriter, medium: &Medium) -> anyhow::Result<()> {
    let (volume, other) = (Volume::of(cluster, "db1"), Volume::of(cluster, "db2"));
    let rounds = std::env::var(SNAPSHOTS).map_or(Ok(1), |text| text.parse())?;
    let filled = volume.fill(medium, RANDOM_SLOTS)?;
    ordered.wait_for_round()?;
    check_under_load(cluster, ordered, &["db1"], rounds)?;
    other.attach_socket()?;
    check_under_load(cluster, ordered, &["db1", "db2"], rounds.div_ceil(3))?;
    other.detach(CLIENT)?;
    for point in FAILPOINTS {
        check_crash(cluster, ordered, point)?;
    }
    println!("with four more writers, which saturate the CPU:");
    let writer = Writer::resume(medium, OnLoss::Fail, filled)?;
    check_under_load(cluster, ordered, &["db1"], 1)?;
    volume.verify(medium, &mut writer.stop()?)
}

#[test]
fn snapshots_under_load_are_consistent_and_survive_crashes() -> anyhow::Result<()> {
    let test = "thin_snapshots::snapshots_under_load_are_consistent_and_survive_crashes";
    with(
        test,
        &[300 * MIB, 300 * MIB],
        || Ok(()),
        |cluster| {
            let cluster = &*cluster;
            create_pool(cluster, FIRST)?;
            create_pool(cluster, SECOND)?;
            let volume = create(cluster, "db1", "8Mi")?;
            create(cluster, "db2", "8Mi")?;
            let medium = volume.attach_socket()?;
            let ordered = OrderedWriter::default();
            std::thread::scope(|scope| {
                let thread = scope.spawn(|| ordered.run(&medium));
                let checked = check_all(cluster, &ordered, &medium);
                ordered.stop.store(true, Ordering::SeqCst);
                let written = thread
                    .join()
                    .map_err(|_| anyhow!("the ordered writer panicked"))?;
                written.and(checked)
            })?;
            volume.detach(CLIENT)?;
            volume.wait_in_sync()?;
            check_replicas_identical(volume)?;
            delete_all(cluster, &["db1", "db2"], &[FIRST, SECOND])
        },
    )
}

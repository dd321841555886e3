//! Scrub tests with silent corruption of replica files. A scrub finds exactly the corrupt blocks, repairs
//! them and reports them, whether or not the volume is in use, and even if processes are killed meanwhile.

use std::fs::{self, File, OpenOptions};
use std::os::unix::fs::FileExt as _;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::objects::{Event, Scrub, ScrubSpec, ScrubState};
use stor_tests::block::BLOCK;
use stor_tests::cluster::{self, CLIENT, Cluster, Setup};
use stor_tests::lossy::{self, Disk};
use stor_tests::medium::Medium;
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, SLOTS, Writer};
use stor_tests::{maps, process, skip, wait};

const MIB: u64 = 1 << 20;
/// The range that is written once and then left unchanged. It lies beyond the writer's slots.
const STATIC_RANGE: std::ops::Range<u64> = 16 * MIB..40 * MIB;
/// A scrub rate in bytes per second that is high enough not to limit. Only tests that interrupt a scrub use a
/// lower rate.
const FAST_RATE: u64 = 4 << 30;

fn pattern(offset: u64) -> Vec<u8> {
    let word = (offset ^ 0x5bd1_e995).to_le_bytes();
    word.iter().copied().cycle().take(BLOCK).collect()
}

/// Writes the pattern to the static range.
fn write_static_range(medium: &Medium) -> anyhow::Result<()> {
    let mut open = medium.open()?;
    for offset in STATIC_RANGE.step_by(BLOCK) {
        open.write(offset, &pattern(offset))?;
    }
    Ok(open.flush()?)
}

fn verify_static_range(medium: &Medium) -> anyhow::Result<()> {
    let mut open = medium.open()?;
    let mut bytes = vec![0; BLOCK];
    for offset in STATIC_RANGE.step_by(BLOCK) {
        open.read(offset, &mut bytes)?;
        ensure!(
            bytes == pattern(offset),
            "the block at offset {offset} differs from the written data"
        );
    }
    Ok(())
}

/// Flips one bit in the data file of a replica.
fn flip_bit(volume: Volume<'_>, node: &str, offset: u64) -> anyhow::Result<()> {
    let (data, _) = volume.files(node)?;
    let file = OpenOptions::new().read(true).write(true).open(&data)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset)?;
    file.write_all_at(&[byte[0] ^ 0x10], offset)?;
    file.sync_all().context("flushing the corrupted file")
}

fn scrub_of(volume: Volume<'_>) -> anyhow::Result<Scrub> {
    volume.get()?.scrub.context("the volume has no scrub status")
}

fn start_scrub(cluster: &Cluster, volume: Volume<'_>, rate: u64, check_only: bool) -> anyhow::Result<u64> {
    let spec = ScrubSpec {
        check_only,
        prefer: None,
        bytes_per_second: Some(rate),
    };
    let info = cluster.run(cluster.client().send(calls::scrub(volume.name, &spec)))?;
    Ok(info.scrub.context("no scrub was started")?.run)
}

fn wait_finished(volume: Volume<'_>, run: u64) -> anyhow::Result<Scrub> {
    wait::that(wait::LONG, "the scrub has finished", || {
        Ok(match volume.get() {
            Err(error) => Err(error.to_string()),
            Ok(info) => match info.scrub {
                Some(scrub) if scrub.run == run && scrub.state != ScrubState::Running => Ok(scrub),
                other => Err(format!("{other:?}")),
            },
        })
    })
}

/// The events of the given kinds, in the order in which they were recorded.
fn events_of_kinds(cluster: &Cluster, kinds: &[&str]) -> anyhow::Result<Vec<Event>> {
    let mut events = cluster.run(cluster.client().events(0))?;
    events.retain(|event| kinds.contains(&event.kind.as_str()));
    Ok(events)
}

fn checks(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    let status = cluster.status()?.context("no controller responds")?;
    let checks = status.checks.into_iter().map(|check| check.code);
    Ok(checks.filter(|code| code.starts_with("SCRUB")).collect())
}

/// Whether `event` reports a mismatch on `node` in the block that contains `offset`.
fn reports_mismatch(event: &Event, offset: u64, node: &str) -> bool {
    let extent = format!("{BLOCK} bytes at offset {}:", offset - offset % BLOCK as u64);
    let mismatched = event.message.split_once("mismatch on ");
    let mismatched = mismatched.and_then(|(_, rest)| rest.split([',', ';']).next());
    event.message.contains(&extent)
        && mismatched.is_some_and(|replicas| replicas.ends_with(&format!("on node {node}")))
}

#[test]
fn corruption_is_found_repaired_and_reported_under_load() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::without_checksums(cluster, "db1", volume::SIZE, &["s1", "s2", "s3"])?;
        let medium = volume.attach_socket()?;
        write_static_range(&medium)?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(300)?;

        let run = start_scrub(cluster, volume, FAST_RATE, false)?;
        let intact = wait_finished(volume, run)?;
        ensure!(
            (intact.state, intact.found, intact.compared_bytes) == (ScrubState::Complete, 0, volume::SIZE),
            "{intact:?}"
        );
        // Corrupt two written blocks and one hole, each on a different replica.
        let corruptions = [
            (17 * MIB + 5000, "s1"),
            (30 * MIB + 70_000, "s2"),
            (50 * MIB, "s3"),
        ];
        for (offset, node) in corruptions {
            flip_bit(volume, node, offset)?;
        }
        let run = start_scrub(cluster, volume, FAST_RATE, false)?;
        let repaired = wait_finished(volume, run)?;
        ensure!(
            (
                repaired.found,
                repaired.mended,
                repaired.remaining,
                repaired.chosen
            ) == (3, 3, 0, 0),
            "{repaired:?}"
        );
        let events = events_of_kinds(
            cluster,
            &["scrub-mismatch", "scrub-unreadable", "scrub-not-mended"],
        )?;
        ensure!(events.len() == corruptions.len(), "{events:?}");
        for ((offset, node), event) in corruptions.into_iter().zip(&events) {
            ensure!(
                reports_mismatch(event, offset, node),
                "{event:?} does not report offset {offset} on {node}"
            );
        }
        ensure!(checks(cluster)? == ["SCRUB_FOUND"], "{:?}", checks(cluster)?);
        verify_static_range(&medium)?;

        let run = start_scrub(cluster, volume, FAST_RATE, false)?;
        let clean = wait_finished(volume, run)?;
        ensure!((clean.found, clean.unacknowledged) == (0, 0), "{clean:?}");
        ensure!(
            checks(cluster)?.is_empty(),
            "a clean scrub did not clear the health check"
        );
        writer.wait_for(300)?;
        println!("longest wait {:?}", writer.max_latency());
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

/// Runs `test` on a cluster in which storage node s2 has its own disk, on which sectors can be made
/// unreadable.
fn with_faulty_disk(test: impl FnOnce(&Cluster, &Disk) -> anyhow::Result<()>) -> anyhow::Result<()> {
    // Declared first, so that the disk is dropped after the processes that use it.
    let mut disk = None;
    let cluster = Cluster::start_prepared(Setup::ONE_CONTROLLER, |dir| {
        let point = dir.join("s2");
        fs::create_dir(&point)?;
        disk = Some(Disk::mount(&point)?);
        Ok(())
    })?;
    let faulty = disk.as_ref().context("the disk was not mounted")?;
    let done = test(&cluster, faulty).and_then(|()| cluster.check_no_orphans());
    if done.is_err() {
        cluster.keep_logs();
    }
    done
}

#[test]
fn unreadable_sector_is_repaired_from_intact_replica_and_reported() -> anyhow::Result<()> {
    if let Some(missing) = lossy::missing() {
        skip::skipped(
            "unreadable_sector_is_repaired_from_intact_replica_and_reported",
            missing,
        );
        return Ok(());
    }
    with_faulty_disk(|cluster, disk| {
        let volume = Volume::without_checksums(cluster, "db1", volume::SIZE, &["s1", "s2", "s3"])?;
        let medium = volume.attach_socket()?;
        write_static_range(&medium)?;
        let (data, _) = volume.files("s2")?;
        let (offset, mut bytes) = (20 * MIB + 3 * BLOCK as u64, vec![0; BLOCK]);
        disk.mark_unreadable(&data, offset)?;
        let read = File::open(&data)?.read_exact_at(&mut bytes, offset);
        ensure!(read.is_err(), "the sector is still readable");

        let run = start_scrub(cluster, volume, FAST_RATE, false)?;
        let repaired = wait_finished(volume, run)?;
        ensure!(
            (
                repaired.found,
                repaired.mended,
                repaired.remaining,
                repaired.chosen
            ) == (1, 1, 0, 0),
            "{repaired:?}"
        );
        let events = events_of_kinds(
            cluster,
            &["scrub-mismatch", "scrub-unreadable", "scrub-not-mended"],
        )?;
        let extent = format!("{BLOCK} bytes at offset {offset}: ");
        ensure!(
            matches!(events.as_slice(), [event] if event.kind == "scrub-unreadable"
                && event.message.contains(&extent)
                && event.message.contains("unreadable on replica ")
                && event.message.contains("on node s2; repairing from")),
            "{events:?}"
        );
        ensure!(checks(cluster)? == ["SCRUB_FOUND"], "{:?}", checks(cluster)?);
        File::open(&data)?.read_exact_at(&mut bytes, offset)?;
        ensure!(
            bytes == pattern(offset),
            "the sector was repaired with wrong data"
        );

        let run = start_scrub(cluster, volume, FAST_RATE, false)?;
        let clean = wait_finished(volume, run)?;
        ensure!((clean.found, clean.unacknowledged) == (0, 0), "{clean:?}");
        verify_static_range(&medium)?;
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()
    })
}

/// Checks that replicas cannot be moved while they differ: the correct replica could be replaced by a copy of
/// the corrupt one.
fn check_moves_are_blocked(cluster: &Cluster) -> anyhow::Result<()> {
    let (status, _, stderr) =
        cluster.storctl(&["pool", "set", "sp01", "--node", "s3", "--tag", "for-db1"])?;
    ensure!(status == 0, "{stderr}");
    let (status, _, stderr) = cluster.storctl(&["replica", "move", "db1", "--from", "s1", "--to", "s3"])?;
    ensure!(status == 4 && stderr.contains("differ in 1 extent"), "{stderr}");
    let (status, _, stderr) = cluster.storctl(&["replica", "remove", "db1", "--node", "s1", "--yes"])?;
    ensure!(status == 4 && stderr.contains("only correct replica"), "{stderr}");
    let (_, stdout, stderr) = cluster.storctl(&["node", "drain", "s1", "--dry-run"])?;
    ensure!(stdout.contains("differ in 1 extent"), "{stdout}{stderr}");
    Ok(())
}

#[test]
fn two_differing_replicas_are_kept_until_operator_prefers_one() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::without_checksums(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let history = volume.fill(&medium, SLOTS)?;
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()?;
        // Wait for clean dirty maps, because the next engine would resync dirty regions without a scrub.
        for node in ["s1", "s2"] {
            let (_, metadata) = volume.files(node)?;
            wait::until(wait::LONG, "no region is dirty", || {
                Ok(maps::dirty_regions(&metadata)? == 0)
            })?;
        }
        // The engine for a detached volume runs on the node of the first replica and serves reads from it.
        flip_bit(volume, "s2", MIB)?;

        let run = start_scrub(cluster, volume, FAST_RATE, true)?;
        let checked = wait_finished(volume, run)?;
        ensure!(
            (checked.found, checked.mended, checked.remaining) == (1, 0, 1),
            "{checked:?}"
        );
        ensure!(
            volume.check_replicas_identical().is_err(),
            "a check-only scrub changed a replica"
        );

        let scrub = ["volume", "scrub", "db1", "--wait", "--rate", "4Gi"];
        let (status, stdout, stderr) = cluster.storctl(&scrub)?;
        println!("{stdout}{stderr}");
        ensure!(status == 1 && stderr.contains("--prefer"), "{stdout}{stderr}");
        let unresolved = scrub_of(volume)?;
        ensure!(
            (
                unresolved.found,
                unresolved.chosen,
                unresolved.mended,
                unresolved.remaining
            ) == (1, 0, 0, 1),
            "{unresolved:?}"
        );
        ensure!(
            volume.check_replicas_identical().is_err(),
            "one of the two replicas was overwritten"
        );

        check_moves_are_blocked(cluster)?;

        let (status, _, stderr) = cluster.storctl(&[&scrub[..], &["--prefer", "s3", "--yes"]].concat())?;
        ensure!(
            status != 0 && stderr.contains("has no in-sync replica"),
            "{stderr}"
        );
        let (status, stdout, stderr) =
            cluster.storctl(&[&scrub[..], &["--prefer", "s1", "--yes"]].concat())?;
        ensure!(status == 0, "{stdout}{stderr}");
        println!("{stdout}");
        let repaired = scrub_of(volume)?;
        ensure!(
            (
                repaired.found,
                repaired.chosen,
                repaired.mended,
                repaired.remaining
            ) == (1, 1, 1, 0),
            "{repaired:?}"
        );
        let events = events_of_kinds(cluster, &["scrub-mismatch"])?;
        ensure!(
            events.len() == 3 && events.iter().all(|event| reports_mismatch(event, MIB, "s2")),
            "{events:?}"
        );
        ensure!(
            events.iter().all(|event| event
                .message
                .contains("no majority shows which replica is correct")),
            "{events:?}"
        );
        wait::until(wait::LONG, "the scrub's engine has exited", || {
            Ok(volume.engines("s1")?.is_empty() && volume.engines("s2")?.is_empty())
        })?;
        volume.check_replicas_identical()?;
        volume.verify_replicas(&history)?;
        ensure!(checks(cluster)? == ["SCRUB_FOUND"], "{:?}", checks(cluster)?);
        let (status, stdout, stderr) = cluster.storctl(&["volume", "scrub", "db1", "--acknowledge"])?;
        ensure!(status == 0, "{stdout}{stderr}");
        ensure!(
            checks(cluster)?.is_empty(),
            "the health check remains after the acknowledgement"
        );
        for args in [&["volume", "describe", "db1"][..], &["event", "list"]] {
            println!("{}", cluster.storctl(args)?.1);
        }
        Ok(())
    })
}

#[test]
fn scrub_resumes_after_engine_agent_and_leader_crash() -> anyhow::Result<()> {
    /// Progress is reported every ten seconds, which is every 10 MiB at this rate.
    const SLOW_RATE: u64 = MIB;
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::without_checksums(cluster, "db1", volume::SIZE, &["s1", "s2", "s3"])?;
        let medium = volume.attach_socket()?;
        write_static_range(&medium)?;
        flip_bit(volume, "s2", STATIC_RANGE.start + 100)?;
        flip_bit(volume, "s3", STATIC_RANGE.end - 100)?;
        let run = start_scrub(cluster, volume, SLOW_RATE, false)?;
        let wait_progress = |min_bytes: u64| {
            wait::that(wait::LONG, "the scrub makes progress", || {
                Ok(match volume.get() {
                    Err(error) => Err(error.to_string()),
                    Ok(info) => match info.scrub {
                        Some(scrub) if scrub.compared_bytes >= min_bytes => Ok(scrub.compared_bytes),
                        other => Err(format!("{other:?}")),
                    },
                })
            })
        };
        wait_progress(STATIC_RANGE.start + 12 * MIB)?;
        process::kill(volume.engine(CLIENT)?, &cluster.dir())?;
        volume.wait_attached(CLIENT)?;
        let after = wait_progress(1)?;
        ensure!(
            after > STATIC_RANGE.start,
            "the next engine resumed at offset {after}"
        );
        // The engine continues without its agent, but its progress is reported only after the agent restarts.
        cluster.kill(&[CLIENT])?;
        std::thread::sleep(std::time::Duration::from_secs(2));
        cluster.start_again(&[CLIENT])?;
        wait_progress(after + 2 * MIB)?;
        let leader = cluster.leader()?;
        cluster.kill(&[leader.as_str()])?;
        let ended = wait_finished(volume, run)?;
        cluster.start_again(&[leader.as_str()])?;
        ensure!(
            (ended.state, ended.found, ended.mended) == (ScrubState::Complete, 2, 2),
            "{ended:?}"
        );
        let events = events_of_kinds(cluster, &["scrub-mismatch"])?;
        ensure!(
            events.len() == 2,
            "expected each mismatch to be reported exactly once: {events:?}"
        );
        verify_static_range(&medium)?;
        volume.wait_in_sync()?;
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()
    })
}

#[test]
fn cancelled_scrub_is_followed_by_a_new_run() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        write_static_range(&medium)?;
        let run = start_scrub(cluster, volume, MIB, false)?;
        let (status, stdout, stderr) = cluster.storctl(&["volume", "scrub", "db1", "--cancel"])?;
        ensure!(
            status == 0 && stdout.contains("cancelled after"),
            "{stdout}{stderr}"
        );
        ensure!(wait_finished(volume, run)?.state == ScrubState::Cancelled);
        let next = start_scrub(cluster, volume, FAST_RATE, false)?;
        ensure!(next == run + 1, "run {next} followed run {run}");
        ensure!(wait_finished(volume, next)?.state == ScrubState::Complete);
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()
    })
}

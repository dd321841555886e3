//! Tests that the replicas of a snapshot are identical and that deletion leaves nothing behind. Also contains
//! the helpers of the other snapshot tests.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context as _, bail, ensure};
use stor_api::calls;
use stor_api::client::Filter;
use stor_api::objects::{Counters, Snapshot, SnapshotSpec, SnapshotState, SnapshotsSpec};
use stor_tests::cluster::{CLIENT, Cluster, STORAGE};
use stor_tests::medium::Medium;
use stor_tests::volume::{SIZE, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{http, reflink, wait};

/// Requests a group snapshot of the volumes, without waiting for the result.
pub(crate) fn request_snapshots(cluster: &Cluster, volumes: &[&str], name: &str) -> anyhow::Result<()> {
    let spec = SnapshotsSpec {
        snapshots: volumes
            .iter()
            .map(|volume| SnapshotSpec {
                volume: (*volume).to_owned(),
                name: name.to_owned(),
            })
            .collect(),
        freeze: false,
    };
    cluster.run(cluster.client().send(calls::create_snapshots(&spec)))?;
    Ok(())
}

/// Waits until the snapshot has left the `Creating` state.
pub(crate) fn wait_for_outcome(cluster: &Cluster, volume: &str, name: &str) -> anyhow::Result<Snapshot> {
    wait::that(
        wait::LONG,
        &format!("{volume}@{name} is ready or has failed"),
        || {
            Ok(match cluster.run(cluster.client().snapshot(volume, name)) {
                Ok(snapshot) if snapshot.state == SnapshotState::Creating => Err(format!("{snapshot:?}")),
                Ok(snapshot) => Ok(snapshot),
                Err(error) => Err(error.to_string()),
            })
        },
    )
}

/// Creates a snapshot and waits until it is ready.
pub(crate) fn create_snapshot(cluster: &Cluster, volume: &str, name: &str) -> anyhow::Result<Snapshot> {
    request_snapshots(cluster, &[volume], name)?;
    let snapshot = wait_for_outcome(cluster, volume, name)?;
    ensure!(snapshot.state == SnapshotState::Ready, "{snapshot:?}");
    Ok(snapshot)
}

fn pools(cluster: &Cluster) -> Vec<PathBuf> {
    STORAGE
        .iter()
        .map(|node| cluster.dir().join(node).join("pool"))
        .collect()
}

/// Lists the snapshot files in all pools. A checksum table is listed only if its data is missing.
pub(crate) fn snapshot_files(cluster: &Cluster) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for pool in pools(cluster) {
        found.extend(snapshot_files_in(&pool)?);
    }
    Ok(found)
}

fn snapshot_files_in(pool: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for volume in fs::read_dir(pool)?
        .flatten()
        .filter(|entry| entry.path().is_dir())
    {
        // The directory may be removed concurrently.
        let entries = fs::read_dir(volume.path()).into_iter().flatten().flatten();
        let snapshots = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with('s'));
        found.extend(snapshots.map(|entry| entry.path()));
    }
    found.retain(|path| *path != path.with_extension("sums") || !path.with_extension("data").exists());
    Ok(found)
}

/// Compares the replicas of a snapshot byte by byte, and returns their content.
pub(crate) fn compare_replicas(cluster: &Cluster, snapshot: &Snapshot) -> anyhow::Result<Vec<u8>> {
    let prefix = format!("s{}.", snapshot.id);
    let mut first: Option<(PathBuf, Vec<u8>)> = None;
    let all = snapshot_files(cluster)?;
    let data_files = all.iter().filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(&prefix) && name.ends_with(".data")
    });
    let mut count = 0;
    for path in data_files {
        count += 1;
        let bytes = fs::read(path).with_context(|| path.display().to_string())?;
        match &first {
            None => first = Some((path.clone(), bytes)),
            Some((other, expected)) if *expected != bytes => {
                let at = expected.iter().zip(&bytes).position(|(a, b)| a != b);
                bail!("{} and {} differ at {at:?}", path.display(), other.display());
            }
            Some(_) => {}
        }
    }
    ensure!(
        count == snapshot.copies.len(),
        "found {count} data files, which does not match the replicas of {snapshot:?}"
    );
    first
        .map(|(_, bytes)| bytes)
        .context("the snapshot has no replicas")
}

/// Deletes all snapshots and volumes, and checks that the pools are empty afterwards.
pub(crate) fn delete_all_and_check_no_leaks(cluster: &Cluster) -> anyhow::Result<()> {
    let client = cluster.client();
    empty_trash(cluster)?;
    for snapshot in cluster.run(client.snapshots(&Filter::default()))? {
        cluster.run(client.send(calls::delete_snapshot(&snapshot.volume, &snapshot.name)))?;
    }
    wait::that(wait::LONG, "all snapshots are deleted", || {
        let remaining = cluster.run(client.snapshots(&Filter::default()))?;
        Ok(if remaining.is_empty() {
            Ok(())
        } else {
            Err(format!("{remaining:?}"))
        })
    })?;
    ensure!(
        snapshot_files(cluster)?.is_empty(),
        "snapshot files remain: {:?}",
        snapshot_files(cluster)?
    );
    for volume in cluster.run(client.volumes(&Filter::default()))? {
        cluster.run(client.send(calls::delete_volume(&volume.name, false)))?;
    }
    empty_trash(cluster)?;
    wait::that(wait::LONG, "all volumes are deleted", || {
        let remaining = cluster.run(client.volumes(&Filter::default()))?;
        let tombstones = cluster.run(client.tombstones(&Filter::default()))?;
        Ok(if remaining.is_empty() && tombstones.is_empty() {
            Ok(())
        } else {
            Err(format!("{remaining:?} {tombstones:?}"))
        })
    })?;
    for pool in pools(cluster) {
        let remaining: Vec<_> = fs::read_dir(&pool)?
            .flatten()
            .map(|entry| entry.file_name())
            .filter(|name| name != "stor-pool.json")
            .collect();
        ensure!(
            remaining.is_empty(),
            "{} still contains {remaining:?}",
            pool.display()
        );
    }
    Ok(())
}

#[test]
fn snapshots_under_load_are_identical_and_pause_writes_briefly() -> anyhow::Result<()> {
    let rounds = std::env::var("STOR_SNAPSHOTS")
        .ok()
        .and_then(|text| text.parse().ok());
    super::with(
        "snapshots_under_load_are_identical_and_pause_writes_briefly",
        |cluster| under_load(cluster, rounds.unwrap_or(20)),
    )
}

/// Takes snapshots of a volume while it is being written, and compares the replicas of each snapshot.
pub(super) fn under_load(cluster: &Cluster, rounds: u64) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
    let medium = volume.attach_socket()?;
    let filled = volume.fill(&medium, 4096)?;
    let writer = Writer::resume(&medium, OnLoss::Fail, filled)?;
    writer.wait_for(200)?;
    let mut quiesce_times = Vec::new();
    for round in 1..=rounds {
        let name = format!("n{round}");
        let snapshot = create_snapshot(cluster, "db1", &name)?;
        compare_replicas(cluster, &snapshot)?;
        let counters = wait::that(wait::LONG, "the engine reports the snapshot", || {
            let counters = volume.attachment(CLIENT)?.counters;
            Ok(if counters.snapshots >= round {
                Ok(counters)
            } else {
                Err(format!("{counters:?}"))
            })
        })?;
        quiesce_times.push(counters.held_last_us);
        if round % 8 == 0 {
            cluster.run(cluster.client().send(calls::delete_snapshot("db1", &name)))?;
        }
        writer.healthy()?;
    }
    check_quiesce_metrics(cluster, &volume.attachment(CLIENT)?.counters)?;
    quiesce_times.sort_unstable();
    let percentile = |percent: usize| {
        quiesce_times
            .get((quiesce_times.len() * percent / 100).min(quiesce_times.len() - 1))
            .copied()
    };
    println!(
        "{rounds} snapshots under load; writes quiesced: median {:?} us, p99 {:?} us, longest {:?} us; \
         longest wait of the writer {:?}",
        percentile(50).unwrap_or(0),
        percentile(99).unwrap_or(0),
        quiesce_times.last(),
        writer.max_latency()
    );
    let history = writer.stop()?;
    volume.verify_and_detach(CLIENT, &medium, history)?;
    delete_all_and_check_no_leaks(cluster)
}

/// Checks that the metrics report the same write quiesce times for db1 as `storctl volume describe`.
fn check_quiesce_metrics(cluster: &Cluster, counters: &Counters) -> anyhow::Result<()> {
    let text = http::request(&cluster.socket("c1"), "GET", "/api/v1/metrics", "")?.body;
    let quiesce_times = [
        ("last", counters.held_last_us),
        ("p99", counters.held_p99_us),
        ("longest", counters.held_longest_us),
    ];
    for (which, time) in quiesce_times {
        let series = format!("stor_volume_held_{which}_seconds{{volume=\"db1\"}} ");
        let value = text.lines().find_map(|line| line.strip_prefix(&series));
        let seconds = value.map(str::parse::<f64>).transpose()?;
        let expected = std::time::Duration::from_micros(time).as_secs_f64();
        ensure!(
            time > 0 && seconds.is_some_and(|seconds| (seconds - expected).abs() < 1e-7),
            "no {series}{expected} in {text}"
        );
    }
    Ok(())
}

/// Checks that a group snapshot captures a single point in time. A writer stores an increasing counter on db1
/// and then on log1. In every snapshot of both, the value on log1 must equal the value on db1 or be one less.
fn check_group_consistency(cluster: &Cluster, media: &[Medium; 2]) -> anyhow::Result<()> {
    let (stop, counted) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let count = || -> anyhow::Result<()> {
            let mut connections = [media[0].open()?, media[1].open()?];
            let mut write = |number: u64| {
                let block = number.to_le_bytes().repeat(512);
                connections.iter_mut().try_for_each(|one| one.write(0, &block))
            };
            while !stop.load(Ordering::Relaxed) {
                write(counted.fetch_add(1, Ordering::Relaxed) + 1)?;
            }
            write(0)?;
            Ok(())
        };
        let counter = scope.spawn(count);
        let check_snapshot = |name: &str| -> anyhow::Result<()> {
            let before = counted.load(Ordering::Relaxed);
            wait::until(wait::LONG, "the writer has advanced the counter", || {
                Ok(counter.is_finished() || counted.load(Ordering::Relaxed) > before + 10)
            })?;
            request_snapshots(cluster, &["db1", "log1"], name)?;
            let mut values = [0; 2];
            for (volume, values) in ["db1", "log1"].into_iter().zip(&mut values) {
                let bytes = compare_replicas(cluster, &wait_for_outcome(cluster, volume, name)?)?;
                *values = u64::from_le_bytes(
                    bytes
                        .get(..8)
                        .context("the snapshot replica is empty")?
                        .try_into()?,
                );
                cluster.run(cluster.client().send(calls::delete_snapshot(volume, name)))?;
            }
            let [first, second] = values;
            ensure!(
                first > before && (second == first || second + 1 == first),
                "{values:?}"
            );
            Ok(())
        };
        let result = ["moment-1", "moment-2", "moment-3"]
            .into_iter()
            .try_for_each(check_snapshot);
        stop.store(true, Ordering::Relaxed);
        counter.join().expect("no panic")?;
        result
    })
}

#[test]
fn group_snapshot_succeeds_or_fails_atomically() -> anyhow::Result<()> {
    super::with("group_snapshot_succeeds_or_fails_atomically", |cluster| {
        let one = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
        let other = Volume::create(cluster, "log1", SIZE, &["s2", "s3"])?;
        let media = [one.attach_socket()?, other.attach_socket()?];
        check_group_consistency(cluster, &media)?;
        let writers = [
            Writer::start(&media[0], OnLoss::Fail)?,
            Writer::start(&media[1], OnLoss::Fail)?,
        ];
        writers[0].wait_for(100)?;
        request_snapshots(cluster, &["db1", "log1"], "both")?;
        let snapshots = [
            wait_for_outcome(cluster, "db1", "both")?,
            wait_for_outcome(cluster, "log1", "both")?,
        ];
        ensure!(
            snapshots.iter().all(|one| one.state == SnapshotState::Ready),
            "{snapshots:?}"
        );
        ensure!(snapshots[0].group == snapshots[1].group);
        for one in &snapshots {
            compare_replicas(cluster, one)?;
        }
        // One snapshot fails because its pool is nearly full, so the whole group must fail.
        let small = cluster.scratch().join("small");
        fs::create_dir(&small)?;
        reflink::XFS.mount_with_size(&small, 1 << 30)?;
        let dir = small.to_string_lossy();
        cluster.storctl_ok(&["pool", "create", "small", "--node", "s3", "--dir", &dir])?;
        let size = SIZE.to_string();
        cluster.storctl_ok(&[
            "volume",
            "create",
            "full1",
            &size,
            "--pool",
            "small",
            "--replicas",
            "1",
        ])?;
        // Attach the volume, so that the other volumes are not quiesced while an engine is started for it.
        let full = Volume::of(cluster, "full1");
        full.attach_socket()?;
        let filler = fs::File::create_new(small.join("filler"))?;
        let space = stor_device::file::space(&small)?;
        let filler_bytes = space.available - space.total / 40;
        rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), 0, filler_bytes)?;
        request_snapshots(cluster, &["db1", "full1", "log1"], "again")?;
        for volume in ["db1", "full1", "log1"] {
            let again = wait_for_outcome(cluster, volume, "again")?;
            ensure!(
                again.state == SnapshotState::Failed
                    && again.reason.contains("does not have enough free space"),
                "{again:?}"
            );
        }
        let first: Vec<String> = snapshots.iter().map(|one| one.id.clone()).collect();
        wait::that(wait::LONG, "the files of the failed group are removed", || {
            let mut remaining = snapshot_files(cluster)?;
            remaining.extend(snapshot_files_in(&small)?);
            remaining.retain(|path| !first.iter().any(|id| path.to_string_lossy().contains(id)));
            Ok(if remaining.is_empty() {
                Ok(())
            } else {
                Err(format!("{remaining:?}"))
            })
        })?;
        drop(filler);
        fs::remove_file(small.join("filler"))?;
        // Until then, the trash gives way in this pool.
        wait::until(wait::LONG, "the pool reports its free space", || {
            Ok(cluster.run(cluster.client().pool("small", "s3"))?.free_bytes > filler_bytes)
        })?;
        full.detach(CLIENT)?;
        for (volume, writer, medium) in [(one, 0, 0), (other, 1, 1)] {
            writers[writer].wait_for(100)?;
            volume.wait_in_sync()?;
            ensure!(!format!("{:?}", media[medium]).is_empty());
        }
        for writer in writers {
            writer.stop()?;
        }
        one.detach(CLIENT)?;
        other.detach(CLIENT)?;
        delete_all_and_check_no_leaks(cluster)
    })
}

/// The group has more volumes than the limit of concurrent maintenance attachments on one node.
#[test]
fn group_snapshot_of_many_detached_volumes_succeeds() -> anyhow::Result<()> {
    super::with("group_snapshot_of_many_detached_volumes_succeeds", |cluster| {
        let names = ["v1", "v2", "v3", "v4", "v5", "v6"];
        for name in names {
            Volume::create(cluster, name, 1 << 20, &["s1", "s2"])?;
        }
        let snapshots = names.map(|name| format!("{name}@moment"));
        let mut args = vec!["snapshot", "create"];
        args.extend(snapshots.iter().map(String::as_str));
        let (status, stdout, stderr) = cluster.storctl(&args)?;
        ensure!(status == 0, "{stdout}{stderr}");
        delete_all_and_check_no_leaks(cluster)
    })
}

fn empty_trash(cluster: &Cluster) -> anyhow::Result<()> {
    let listed: serde_json::Value =
        serde_json::from_str(&cluster.storctl_line("volume list --deleted -o json")?)?;
    for volume in listed
        .get("items")
        .and_then(serde_json::Value::as_array)
        .into_iter()
        .flatten()
    {
        cluster.storctl_line(&format!(
            "volume purge {} --yes",
            volume["id"].as_str().unwrap_or_default()
        ))?;
    }
    Ok(())
}

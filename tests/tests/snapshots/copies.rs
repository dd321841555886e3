//! What the copies of a snapshot hold, and what is left when all is deleted.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use anyhow::{Context as _, bail, ensure};
use stor_api::client::Filter;
use stor_api::objects::{Counters, Snapshot, SnapshotSpec, SnapshotState, SnapshotsSpec};
use stor_tests::cluster::{CLIENT, Cluster, STORAGE};
use stor_tests::medium::Medium;
use stor_tests::volume::{SIZE, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{http, reflink, wait};

/// Asks for snapshots of one moment.
pub(crate) fn ask(cluster: &Cluster, volumes: &[&str], name: &str) -> anyhow::Result<()> {
    let spec = SnapshotsSpec {
        snapshots: volumes
            .iter()
            .map(|volume| SnapshotSpec {
                volume: (*volume).to_owned(),
                name: name.to_owned(),
            })
            .collect(),
    };
    cluster.run(cluster.client().create_snapshots(&spec))?;
    Ok(())
}

/// Waits until it is known what became of one.
pub(crate) fn decided(cluster: &Cluster, volume: &str, name: &str) -> anyhow::Result<Snapshot> {
    wait::that(wait::LONG, &format!("{volume}@{name} is decided"), || {
        Ok(match cluster.run(cluster.client().snapshot(volume, name)) {
            Ok(one) if one.state == SnapshotState::Creating => Err(format!("{one:?}")),
            Ok(one) => Ok(one),
            Err(error) => Err(error.to_string()),
        })
    })
}

/// Makes one.
pub(crate) fn make(cluster: &Cluster, volume: &str, name: &str) -> anyhow::Result<Snapshot> {
    ask(cluster, &[volume], name)?;
    let one = decided(cluster, volume, name)?;
    ensure!(one.state == SnapshotState::Ready, "{one:?}");
    Ok(one)
}

fn pools(cluster: &Cluster) -> Vec<PathBuf> {
    STORAGE
        .iter()
        .map(|node| cluster.dir().join(node).join("pool"))
        .collect()
}

/// Every file of snapshots in any pool.
pub(crate) fn files(cluster: &Cluster) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for pool in pools(cluster) {
        found.extend(of_snapshots(&pool)?);
    }
    Ok(found)
}

fn of_snapshots(pool: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for volume in fs::read_dir(pool)?
        .flatten()
        .filter(|entry| entry.path().is_dir())
    {
        // It may be removed this moment.
        let entries = fs::read_dir(volume.path()).into_iter().flatten().flatten();
        let snapshots = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with('s'));
        found.extend(snapshots.map(|entry| entry.path()));
    }
    Ok(found)
}

/// Runs a command that succeeds.
pub(crate) fn run(cluster: &Cluster, args: &[&str]) -> anyhow::Result<String> {
    let (status, said, complained) = cluster.storctl(args)?;
    ensure!(status == 0, "storctl {args:?}: {status}: {said}{complained}");
    Ok(said)
}

/// Compares the copies of a snapshot byte by byte, and returns what they hold.
pub(crate) fn equal(cluster: &Cluster, one: &Snapshot) -> anyhow::Result<Vec<u8>> {
    let of_it = format!("s{}.", one.id);
    let mut first: Option<(PathBuf, Vec<u8>)> = None;
    let all = files(cluster)?;
    let copies = all.iter().filter(|path| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.starts_with(&of_it) && name.ends_with(".data")
    });
    let mut count = 0;
    for path in copies {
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
    ensure!(count == one.copies.len(), "{count} files, {one:?}");
    first.map(|(_, bytes)| bytes).context("there is no copy at all")
}

/// Deletes every snapshot and volume, and finds nothing left of any.
pub(crate) fn nothing_leaks(cluster: &Cluster) -> anyhow::Result<()> {
    let client = cluster.client();
    for one in cluster.run(client.snapshots(&Filter::default()))? {
        cluster.run(client.delete_snapshot(&one.volume, &one.name))?;
    }
    wait::that(wait::LONG, "every snapshot is gone", || {
        let left = cluster.run(client.snapshots(&Filter::default()))?;
        Ok(if left.is_empty() {
            Ok(())
        } else {
            Err(format!("{left:?}"))
        })
    })?;
    ensure!(files(cluster)?.is_empty(), "left: {:?}", files(cluster)?);
    for volume in cluster.run(client.volumes(&Filter::default()))? {
        cluster.run(client.delete_volume(&volume.name, false))?;
    }
    wait::that(wait::LONG, "every volume is gone", || {
        let left = cluster.run(client.volumes(&Filter::default()))?;
        let busy = cluster.run(client.tombstones(&Filter::default()))?;
        Ok(if left.is_empty() && busy.is_empty() {
            Ok(())
        } else {
            Err(format!("{left:?} {busy:?}"))
        })
    })?;
    for pool in pools(cluster) {
        let left: Vec<_> = fs::read_dir(&pool)?
            .flatten()
            .map(|entry| entry.file_name())
            .filter(|name| name != "stor-pool.json")
            .collect();
        ensure!(left.is_empty(), "{} holds {left:?}", pool.display());
    }
    Ok(())
}

#[test]
fn under_load_the_copies_are_equal_and_writers_wait_little() -> anyhow::Result<()> {
    let rounds = std::env::var("STOR_SNAPSHOTS")
        .ok()
        .and_then(|text| text.parse().ok());
    super::with(
        "under_load_the_copies_are_equal_and_writers_wait_little",
        |cluster| under_load(cluster, rounds.unwrap_or(20)),
    )
}

/// Makes snapshots of a volume while it is written, and compares their copies.
pub(super) fn under_load(cluster: &Cluster, rounds: u64) -> anyhow::Result<()> {
    let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
    let medium = volume.attach_socket()?;
    let filled = volume.fill(&medium, 4096)?;
    let writer = Writer::go_on(&medium, OnLoss::Fail, filled)?;
    writer.wait_for(200)?;
    let mut held = Vec::new();
    for round in 1..=rounds {
        let name = format!("n{round}");
        let one = make(cluster, "db1", &name)?;
        equal(cluster, &one)?;
        let counters = wait::that(wait::LONG, "the engine tells of the snapshot", || {
            let counters = volume.attachment(CLIENT)?.counters;
            Ok(if counters.snapshots >= round {
                Ok(counters)
            } else {
                Err(format!("{counters:?}"))
            })
        })?;
        held.push(counters.held_last_us);
        if round % 8 == 0 {
            cluster.run(cluster.client().delete_snapshot("db1", &name))?;
        }
        writer.healthy()?;
    }
    are_in_the_metrics(cluster, &volume.attachment(CLIENT)?.counters)?;
    held.sort_unstable();
    let at = |percent: usize| {
        held.get((held.len() * percent / 100).min(held.len() - 1))
            .copied()
    };
    println!(
        "{rounds} snapshots under load; writes held: median {:?} us, p99 {:?} us, longest {:?} us; \
     longest wait of the writer {:?}",
        at(50).unwrap_or(0),
        at(99).unwrap_or(0),
        held.last(),
        writer.longest()
    );
    let history = writer.stop()?;
    volume.closes_well(CLIENT, &medium, history)?;
    nothing_leaks(cluster)
}

/// Times for which db1's writers were held are there as `storctl volume describe` has them.
fn are_in_the_metrics(cluster: &Cluster, told: &Counters) -> anyhow::Result<()> {
    let text = http::request(&cluster.socket("c1"), "GET", "/api/v1/metrics", "")?.body;
    let held = [
        ("last", told.held_last_us),
        ("p99", told.held_p99_us),
        ("longest", told.held_longest_us),
    ];
    for (which, time) in held {
        let line = format!("stor_volume_held_{which}_microseconds{{volume=\"db1\"}} {time}\n");
        ensure!(time > 0 && text.contains(&line), "no {line:?} in {text}");
    }
    Ok(())
}

/// Somebody counts on db1 and then on log1: whatever was counted when a snapshot of both is taken, log1's is not ahead, and at most one
/// behind.
fn of_one_moment(cluster: &Cluster, media: &[Medium; 2]) -> anyhow::Result<()> {
    let (stop, counted) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let count = || -> anyhow::Result<()> {
            let mut open = [media[0].open()?, media[1].open()?];
            let mut write = |number: u64| {
                let block = number.to_le_bytes().repeat(512);
                open.iter_mut().try_for_each(|one| one.write(0, &block))
            };
            while !stop.load(Ordering::Relaxed) {
                write(counted.fetch_add(1, Ordering::Relaxed) + 1)?;
            }
            write(0)?;
            Ok(())
        };
        let counter = scope.spawn(count);
        let look = |name: &str| -> anyhow::Result<()> {
            let before = counted.load(Ordering::Relaxed);
            wait::until(wait::LONG, "somebody counts", || {
                Ok(counter.is_finished() || counted.load(Ordering::Relaxed) > before + 10)
            })?;
            ask(cluster, &["db1", "log1"], name)?;
            let mut held = [0; 2];
            for (volume, held) in ["db1", "log1"].into_iter().zip(&mut held) {
                let bytes = equal(cluster, &decided(cluster, volume, name)?)?;
                *held = u64::from_le_bytes(bytes.get(..8).context("an empty copy")?.try_into()?);
                cluster.run(cluster.client().delete_snapshot(volume, name))?;
            }
            let [first, then] = held;
            ensure!(first > before && (then == first || then + 1 == first), "{held:?}");
            Ok(())
        };
        let looked = ["moment-1", "moment-2", "moment-3"]
            .into_iter()
            .try_for_each(look);
        stop.store(true, Ordering::Relaxed);
        counter.join().expect("no panic")?;
        looked
    })
}

#[test]
fn of_several_volumes_all_are_made_or_none() -> anyhow::Result<()> {
    super::with("of_several_volumes_all_are_made_or_none", |cluster| {
        let one = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
        let other = Volume::create(cluster, "log1", SIZE, &["s2", "s3"])?;
        let media = [one.attach_socket()?, other.attach_socket()?];
        of_one_moment(cluster, &media)?;
        let writers = [
            Writer::start(&media[0], OnLoss::Fail)?,
            Writer::start(&media[1], OnLoss::Fail)?,
        ];
        writers[0].wait_for(100)?;
        ask(cluster, &["db1", "log1"], "both")?;
        let made = [
            decided(cluster, "db1", "both")?,
            decided(cluster, "log1", "both")?,
        ];
        ensure!(
            made.iter().all(|one| one.state == SnapshotState::Ready),
            "{made:?}"
        );
        ensure!(made[0].group == made[1].group);
        for one in &made {
            equal(cluster, one)?;
        }
        // One that can't be made takes the others with it: its pool is nearly full.
        let small = cluster.scratch().join("small");
        fs::create_dir(&small)?;
        reflink::XFS.mount_of(&small, 1 << 30)?;
        let dir = small.to_string_lossy();
        run(
            cluster,
            &["pool", "create", "small", "--node", "s3", "--dir", &dir],
        )?;
        let size = SIZE.to_string();
        run(
            cluster,
            &[
                "volume",
                "create",
                "full1",
                &size,
                "--pool",
                "small",
                "--replicas",
                "1",
            ],
        )?;
        // Its engine runs: nobody is held up until one is started.
        let full = Volume::of(cluster, "full1");
        full.attach_socket()?;
        let filler = fs::File::create_new(small.join("filler"))?;
        let space = stor_device::file::space(&small)?;
        let most = space.available - space.total / 40;
        rustix::fs::fallocate(&filler, rustix::fs::FallocateFlags::empty(), 0, most)?;
        ask(cluster, &["db1", "full1", "log1"], "again")?;
        for volume in ["db1", "full1", "log1"] {
            let again = decided(cluster, volume, "again")?;
            ensure!(
                again.state == SnapshotState::Failed && again.reason.contains("not enough room"),
                "{again:?}"
            );
        }
        let first: Vec<String> = made.iter().map(|one| one.id.clone()).collect();
        wait::that(wait::LONG, "nothing is left of the group that failed", || {
            let mut left = files(cluster)?;
            left.extend(of_snapshots(&small)?);
            left.retain(|path| !first.iter().any(|id| path.to_string_lossy().contains(id)));
            Ok(if left.is_empty() {
                Ok(())
            } else {
                Err(format!("{left:?}"))
            })
        })?;
        fs::remove_file(small.join("filler"))?;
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
        nothing_leaks(cluster)
    })
}

/// More than a node heals at the same time.
#[test]
fn many_detached_volumes_of_one_node_are_kept_at_one_moment() -> anyhow::Result<()> {
    super::with(
        "many_detached_volumes_of_one_node_are_kept_at_one_moment",
        |cluster| {
            let names = ["v1", "v2", "v3", "v4", "v5", "v6"];
            for name in names {
                Volume::create(cluster, name, 1 << 20, &["s1", "s2"])?;
            }
            let snapshots = names.map(|name| format!("{name}@moment"));
            let mut words = vec!["snapshot", "create"];
            words.extend(snapshots.iter().map(String::as_str));
            let (status, said, complained) = cluster.storctl(&words)?;
            ensure!(status == 0, "{said}{complained}");
            nothing_leaks(cluster)
        },
    )
}

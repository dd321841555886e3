//! LVM thin pools that fill up: what is said, and what is done, at each level of data and of metadata.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, ensure};
use stor_api::objects::{Check, ReplicaState, VolumeState};
use stor_device::device_mapper;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::medium::Open;
use stor_tests::volume::Volume;
use stor_tests::{http, wait};

use super::thin::{
    Disk, FIRST, MIB, POOL, Place, SECOND, are_equal, create, make, pool, replica, storctl, take_away, with,
};

/// A thin pool made by hand, with the least metadata that there can be.
const BY_HAND: &str = "byhand";

/// Waits until the status has a check about the pool on a node.
fn told(cluster: &Cluster, node: &str, code: &str, word: &str) -> anyhow::Result<Check> {
    let object = format!("pool/{POOL}/{node}");
    wait::that(
        wait::LONG,
        &format!("{code} with {word:?} about {object}"),
        || {
            let checks = cluster.status()?.map(|status| status.checks).unwrap_or_default();
            let about = |check: &&Check| check.objects.contains(&object);
            let found = checks
                .iter()
                .filter(about)
                .find(|check| check.code == code && check.message.contains(word));
            Ok(found.cloned().ok_or_else(|| format!("{checks:?}")))
        },
    )
}

/// Nothing new is placed in a pool on two nodes, of which one is `why`.
fn is_refused(cluster: &Cluster, why: &str) -> anyhow::Result<()> {
    let more = [
        "volume",
        "create",
        "more",
        "10Mi",
        "--pool",
        POOL,
        "--replicas",
        "2",
    ];
    let (status, _, complained) = cluster.storctl(&more)?;
    ensure!(status != 0 && complained.contains(why), "{status} {complained}");
    Ok(())
}

#[test]
fn a_pool_that_fills_up_says_so_and_loses_its_replica_until_there_is_room() -> anyhow::Result<()> {
    let test = "thin_full::a_pool_that_fills_up_says_so_and_loses_its_replica_until_there_is_room";
    // Above 95 % there is still more free than is called full.
    let disks = [600, 1024, 300, 256].map(|size| size * MIB);
    with(
        test,
        &disks,
        || Ok(()),
        |cluster| {
            make(cluster, FIRST)?;
            let single = [
                "volume",
                "create",
                "db2",
                "8Mi",
                "--pool",
                POOL,
                "--replicas",
                "1",
            ];
            storctl(cluster, &single)?;
            let only = Volume::of(cluster, "db2");
            let single = only.attach_socket()?.open()?;
            make(cluster, SECOND)?;
            let volume = create(cluster, "db1", "100Mi")?;
            let medium = volume.attach_socket()?;
            // Somebody else's volume in the same pool takes the space.
            let group = FIRST.group();
            run_ok(
                "lvm",
                &[
                    "lvcreate",
                    "-q",
                    "-y",
                    "-V",
                    "1G",
                    "--thinpool",
                    "thin",
                    "-n",
                    "ballast",
                    group,
                ],
            )?;
            let of = format!("of=/dev/{group}/ballast");
            let mut filled = 0;
            for (percent, severity) in [(80, "warning"), (90, "error"), (95, "error")] {
                let now = pool(cluster, "s1")?;
                let own = now.capacity_bytes - now.free_bytes - filled * MIB;
                let wanted = (now.capacity_bytes * percent / 100 - own) / MIB + 1;
                let (skip, count) = (format!("seek={filled}"), format!("count={}", wanted - filled));
                run_ok(
                    "dd",
                    &["if=/dev/zero", &of, "bs=1M", "oflag=direct", &skip, &count],
                )?;
                filled = wanted;
                let check = told(cluster, "s1", "POOL_FULL", &format!("{percent} % full"))?;
                ensure!(
                    format!("{:?}", check.severity).to_lowercase() == severity,
                    "{check:?}"
                );
            }
            is_refused(cluster, "95 % full")?;

            let mut open = medium.open()?;
            let written = vec![0x5c; usize::try_from(MIB)?];
            for at in 0..100 {
                open.write(at * MIB, &written)?;
            }
            open.flush()?;
            let shown = volume.wait_member("s1", false)?;
            let lost = shown.replicas.iter().find(|replica| replica.node == "s1");
            let lost = lost.context("the replica is gone")?;
            ensure!(
                lost.state != ReplicaState::InSync && lost.reason.contains("no-space"),
                "{lost:?}"
            );
            told(cluster, "s1", "POOL_FAILED", "is full")?;
            is_refused(cluster, "is full")?;
            let waiting = waits_for_room(only, single)?;
            // Room, made by hand as an administrator would.
            run_ok("lvm", &["vgextend", "-y", group, Disk::D.path()])?;
            run_ok("lvm", &["lvextend", "-l", "+100%FREE", FIRST.2])?;
            let written = waiting.join();
            let mut single = written.map_err(|_| anyhow::anyhow!("the writer panicked"))??;
            a_further_disk_is_no_lost_cache(cluster, &mut single)?;
            drop(single);
            only.detach(CLIENT)?;
            volume.wait_in_sync()?;
            drop(open);
            volume.detach(CLIENT)?;
            volume.wait_in_sync()?;
            are_equal(volume)?;
            run_ok("lvm", &["lvremove", "-q", "-y", &format!("{group}/ballast")])?;
            metadata_fills_up(cluster)?;
            take_away(cluster, &["db2", "db1"], &[FIRST, SECOND])
        },
    )
}

/// Begins to write where the only copy has no space yet, in a pool that is full: the writer waits and gets no error, and the volume
/// says for what.
fn waits_for_room(only: Volume<'_>, mut open: Open) -> anyhow::Result<JoinHandle<anyhow::Result<Open>>> {
    let writer = thread::spawn(move || {
        let (written, mut read) = ([0xd1; 4096], [0; 4096]);
        open.write(5 * MIB, &written)?;
        open.flush()?;
        open.read(5 * MIB, &mut read)?;
        ensure!(read == written, "a write that waited is gone");
        Ok(open)
    });
    wait::that(wait::LONG, "the volume says that it waits for room", || {
        let shown = only.shown()?;
        let told = shown.state == VolumeState::Suspended && shown.reason.contains("no-space");
        Ok(if told { Ok(()) } else { Err(format!("{shown:?}")) })
    })?;
    ensure!(!writer.is_finished(), "the writer does not wait");
    Ok(writer)
}

/// What a client has written to the only copy and not flushed is still there when the satellite is started anew, and so is its device.
fn a_further_disk_is_no_lost_cache(cluster: &Cluster, only: &mut Open) -> anyhow::Result<()> {
    let written = [0xd2; 4096];
    only.write(0, &written)?;
    cluster.kill(&[FIRST.0])?;
    cluster.start_again(&[FIRST.0])?;
    let mut read = [0; 4096];
    only.read(0, &mut read)?;
    ensure!(read == written, "a write is gone");
    only.write(MIB, &written)?;
    Ok(only.flush()?)
}

/// A pool that was there is taken with consent. Its metadata fills up until the kernel makes it read-only, and has room again.
fn metadata_fills_up(cluster: &Cluster) -> anyhow::Result<()> {
    let thin = format!("{BY_HAND}/pool");
    run_ok(
        "lvm",
        &["vgcreate", "-q", "-y", "-s", "1M", BY_HAND, Disk::E.path()],
    )?;
    let make = [
        "lvcreate",
        "-q",
        "-y",
        "--type",
        "thin-pool",
        "-L",
        "128M",
        "--poolmetadatasize",
        "2M",
        "-n",
        "pool",
        BY_HAND,
    ];
    run_ok("lvm", &make)?;
    run_ok(
        "lvm",
        &[
            "lvcreate",
            "-q",
            "-y",
            "-V",
            "8M",
            "--thinpool",
            "pool",
            "-n",
            "theirs",
            BY_HAND,
        ],
    )?;
    let take = ["pool", "create", POOL, "--node", "s3", "--lvm-thin", &thin];
    let (status, _, complained) = cluster.storctl(&take)?;
    ensure!(
        status != 0 && complained.contains("--adopt"),
        "{status} {complained}"
    );
    let (status, ..) = cluster.storctl(&["pool", "delete", POOL, "--node", "s3", "--yes"])?;
    ensure!(status == 0 || status == 3, "{status}");
    storctl(cluster, &[&take[..], &["--adopt"]].concat())?;
    storctl(cluster, &["replica", "add", "db2", "--node", "s3"])?;
    let volume = Volume::of(cluster, "db2");
    volume.wait_in_sync()?;
    let mut open = volume.attach_socket()?.open()?;

    // A volume without data takes a block of metadata. These are beyond the numbers that LVM gives.
    let mut volumes = 100_000;
    let layer = format!("{BY_HAND}-pool-tpool");
    let mut fill_to = |percent: u64| {
        let (used, all) = metadata()?;
        let wanted = (all * percent).div_ceil(100).saturating_sub(used);
        // It is full when it takes no more.
        for id in volumes..=volumes + wanted {
            if device_mapper::message(&layer, &format!("create_thin {id}")).is_err() {
                break;
            }
        }
        volumes += wanted + 1;
        anyhow::Ok(())
    };
    fill_to(76)?;
    told(cluster, "s3", "POOL_METADATA_FULL", "% full")?;
    ensure!(metric(cluster, "usable")? == 1);
    fill_to(91)?;
    told(cluster, "s3", "POOL_FAILED", "metadata")?;
    // What is made for one who asks serves all for a moment.
    wait::until(wait::LONG, "the metrics tell of it", || {
        let used = metric(cluster, "metadata_used_bytes")?;
        Ok(metric(cluster, "usable")? == 0 && used * 10 >= metric(cluster, "metadata_capacity_bytes")? * 9)
    })?;
    let only = [
        "volume",
        "create",
        "more",
        "10Mi",
        "--pool",
        POOL,
        "--replicas",
        "3",
    ];
    let (status, _, complained) = cluster.storctl(&only)?;
    ensure!(
        status != 0 && complained.contains("metadata"),
        "{status} {complained}"
    );
    fill_to(110)?;
    told(cluster, "s3", "POOL_FAILED", "read-only")?;
    // A chunk that it does not have yet: the replica fails, and the volume goes on.
    let written = [0x5d; 4096];
    open.write(4 * MIB, &written)?;
    open.flush()?;
    volume.wait_member("s3", false)?;

    run_ok("lvm", &["lvextend", "-q", "--poolmetadatasize", "+6M", &thin])?;
    wait::until(wait::LONG, "the pool is of use again", || {
        Ok(pool(cluster, "s3").is_ok())
    })?;
    volume.wait_in_sync()?;
    let name = format!(
        "/dev/{BY_HAND}/{}",
        replica(volume, Place("s3", Disk::E, BY_HAND))?
    );
    let mut back = [0; 4096];
    File::open(name)?.read_exact_at(&mut back, 4 * MIB)?;
    ensure!(back == written, "the replica lacks what it had missed");
    drop(open);
    volume.detach(CLIENT)?;
    storctl(cluster, &["replica", "remove", "db2", "--node", "s3", "--yes"])?;
    // It is given back as it was, with what others have in it, once the satellite has removed the replica.
    wait::that(wait::LONG, "the pool is given back", || {
        let (status, _, why) = cluster.storctl(&["pool", "delete", POOL, "--node", "s3", "--yes"])?;
        Ok(if status == 0 { Ok(()) } else { Err(why) })
    })?;
    wait::that(wait::LONG, "only Stor's tags are gone", || {
        let left = run_ok("lvm", &["lvs", "--noheadings", "-o", "lv_name,lv_tags", BY_HAND])?;
        let gone = left.contains("theirs") && !left.contains("stor");
        Ok(if gone { Ok(()) } else { Err(left) })
    })?;
    run_ok("lvm", &["vgremove", "-q", "-y", "-ff", BY_HAND])?;
    run_ok("lvm", &["pvremove", "-q", "-y", Disk::E.path()]).map(drop)
}

/// A metric of the pool on s3.
fn metric(cluster: &Cluster, name: &str) -> anyhow::Result<u64> {
    let text = http::request(&cluster.socket("c1"), "GET", "/metrics", "")?.body;
    let start = format!("stor_pool_{name}{{node=\"s3\",pool=\"{POOL}\"}} ");
    let value = text.lines().find_map(|line| line.strip_prefix(&start));
    Ok(value.with_context(|| format!("no {start}in {text}"))?.parse()?)
}

/// Blocks of the pool's metadata in use, and all, as the kernel says.
fn metadata() -> anyhow::Result<(u64, u64)> {
    let layer = device_mapper::all(|name| name == format!("{BY_HAND}-pool-tpool"))?;
    let status = &layer
        .first()
        .and_then(|layer| layer.targets.first())
        .context("no pool")?
        .status;
    let part = status.split_ascii_whitespace().nth(1).context("no status")?;
    let (used, all) = part.split_once('/').with_context(|| status.clone())?;
    Ok((used.parse()?, all.parse()?))
}

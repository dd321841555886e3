//! LVM thin pools that fill up: health checks and behaviour at each level of data and metadata usage.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::thread::{self, JoinHandle};

use anyhow::{Context as _, ensure};
use stor_api::objects::{Check, ReplicaState, VolumeState};
use stor_device::device_mapper;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::medium::VolumeHandle;
use stor_tests::volume::Volume;
use stor_tests::{http, wait};

use super::thin::{
    Disk, FIRST, MIB, POOL, PoolLocation, SECOND, check_replicas_identical, create, create_pool,
    data_lv_name, delete_all, pool, with,
};
use super::thin_disks::{create_single, sh};

/// The volume group of a manually created thin pool with the smallest possible metadata volume.
const MANUAL_GROUP: &str = "byhand";

/// Waits for a health check on the node's pool that has `code` and whose message contains `text`.
fn wait_pool_check(cluster: &Cluster, node: &str, code: &str, text: &str) -> anyhow::Result<Check> {
    let object = format!("pool/{POOL}/{node}");
    wait::that(
        wait::LONG,
        &format!("{code} with {text:?} about {object}"),
        || {
            let checks = cluster.status()?.map_or_default(|status| status.checks);
            let about = |check: &&Check| check.objects.contains(&object);
            let found = checks
                .iter()
                .filter(about)
                .find(|check| check.code == code && check.message.contains(text));
            Ok(found.cloned().ok_or_else(|| format!("{checks:?}")))
        },
    )
}

/// Checks that creating a two-replica volume in the pool fails with a message that contains `reason`.
fn check_create_is_rejected(cluster: &Cluster, reason: &str) -> anyhow::Result<()> {
    let create_args = [
        "volume",
        "create",
        "more",
        "10Mi",
        "--pool",
        POOL,
        "--replicas",
        "2",
    ];
    let (status, _, stderr) = cluster.storctl(&create_args)?;
    ensure!(status != 0 && stderr.contains(reason), "{status} {stderr}");
    Ok(())
}

#[test]
fn full_pool_is_reported_and_replica_is_ejected_until_extended() -> anyhow::Result<()> {
    let test = "thin_full::full_pool_is_reported_and_replica_is_ejected_until_extended";
    // The first disk is large enough that the pool does not yet count as full at 95 %.
    let disks = [600, 1024, 300, 256].map(|size| size * MIB);
    with(
        test,
        &disks,
        || Ok(()),
        |cluster| {
            create_pool(cluster, FIRST)?;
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
            cluster.storctl_ok(&single)?;
            let only = Volume::of(cluster, "db2");
            let single = only.attach_socket()?.open()?;
            create_pool(cluster, SECOND)?;
            let volume = create(cluster, "db1", "100Mi")?;
            let medium = volume.attach_socket()?;
            // A volume that does not belong to Stor uses up the space in the same pool.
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
                let target = (now.capacity_bytes * percent / 100 - own) / MIB + 1;
                let (skip, count) = (format!("seek={filled}"), format!("count={}", target - filled));
                run_ok(
                    "dd",
                    &["if=/dev/zero", &of, "bs=1M", "oflag=direct", &skip, &count],
                )?;
                filled = target;
                let check = wait_pool_check(cluster, "s1", "POOL_FULL", &format!("{percent} % full"))?;
                ensure!(
                    format!("{:?}", check.severity).to_lowercase() == severity,
                    "{check:?}"
                );
            }
            check_create_is_rejected(cluster, "95 % full")?;

            let mut open = medium.open()?;
            let written = vec![0x5c; usize::try_from(MIB)?];
            for at in 0..100 {
                open.write(at * MIB, &written)?;
            }
            open.flush()?;
            let info = volume.wait_membership("s1", false)?;
            let lost = info.replicas.iter().find(|replica| replica.node == "s1");
            let lost = lost.context("the replica is missing")?;
            ensure!(
                lost.state != ReplicaState::InSync && lost.reason.contains("no-space"),
                "{lost:?}"
            );
            wait_pool_check(cluster, "s1", "POOL_FAILED", "is full")?;
            check_create_is_rejected(cluster, "is full")?;
            let waiting = start_write_waiting_for_space(only, single)?;
            cluster.storctl_line(&format!(
                "pool extend {POOL} --node s1 --device {}",
                Disk::D.path()
            ))?;
            let written = waiting.join();
            let mut single = written.map_err(|_| anyhow::anyhow!("the writer panicked"))??;
            check_added_disk_is_not_cache_loss(cluster, &mut single)?;
            drop(single);
            only.detach(CLIENT)?;
            volume.wait_in_sync()?;
            drop(open);
            volume.detach(CLIENT)?;
            volume.wait_in_sync()?;
            check_replicas_identical(volume)?;
            run_ok("lvm", &["lvremove", "-q", "-y", &format!("{group}/ballast")])?;
            check_metadata_exhaustion(cluster)?;
            delete_all(cluster, &["db2", "db1"], &[FIRST, SECOND])
        },
    )
}

#[test]
fn fstrim_frees_a_full_pool_while_writes_wait() -> anyhow::Result<()> {
    let test = "thin_full::fstrim_frees_a_full_pool_while_writes_wait";
    with(
        test,
        &[132 * MIB],
        || run_ok("modprobe", &["nbd"]).map(drop),
        |cluster| {
            create_pool(cluster, FIRST)?;
            let volume = create_single(cluster, "db", "256Mi")?;
            let device = volume.attach(CLIENT, "nbd", false)?.device;
            // The pool has about 96 MiB. A deleted file still takes 60 of them, and the next file gets other blocks.
            sh(&format!(
            "mkfs.ext4 -q -b 4096 -N 128 -J size=4 -E lazy_itable_init=0 {device}; mount {device} /srv; cd /srv
             head -c 60M /dev/urandom >/var/tmp/data; fallocate -l 60M new
             dd if=/var/tmp/data of=old bs=1M conv=fsync status=none; rm old; sync -f ."
        ))?;
            let writer =
                thread::spawn(|| sh("dd if=/var/tmp/data of=/srv/new bs=1M conv=notrunc,fsync status=none"));
            wait::until(wait::LONG, "the writes wait", || {
                Ok(volume.get()?.state == VolumeState::Suspended)
            })?;
            let trim = thread::spawn(|| sh("fstrim /srv"));
            wait::until(wait::LONG, "the writer has finished", || {
                Ok(writer.is_finished() && trim.is_finished())
            })?;
            for command in [writer, trim] {
                command
                    .join()
                    .map_err(|_| anyhow::anyhow!("a command has panicked"))??;
            }
            sh("dd if=/srv/new bs=1M iflag=direct status=none | cmp - /var/tmp/data; umount /srv")?;
            volume.detach(CLIENT)
        },
    )
}

/// Starts a write to an unallocated range of a single-replica volume in a full pool. The write must wait
/// without an error, and the volume must report the reason.
fn start_write_waiting_for_space(
    only: Volume<'_>,
    mut open: VolumeHandle,
) -> anyhow::Result<JoinHandle<anyhow::Result<VolumeHandle>>> {
    let writer = thread::spawn(move || {
        let (written, mut read) = ([0xd1; 4096], [0; 4096]);
        open.write(5 * MIB, &written)?;
        open.flush()?;
        open.read(5 * MIB, &mut read)?;
        ensure!(read == written, "the delayed write was lost");
        Ok(open)
    });
    wait::that(
        wait::LONG,
        "the volume reports that it is waiting for space",
        || {
            let info = only.get()?;
            let reported = info.state == VolumeState::Suspended && info.reason.contains("no-space");
            Ok(if reported {
                Ok(())
            } else {
                Err(format!("{info:?}"))
            })
        },
    )?;
    ensure!(!writer.is_finished(), "the write did not wait");
    Ok(writer)
}

/// Checks that adding a disk to the pool is not mistaken for a lost write cache. After a satellite restart,
/// an unflushed write to the only replica is still present and the device still works.
fn check_added_disk_is_not_cache_loss(cluster: &Cluster, only: &mut VolumeHandle) -> anyhow::Result<()> {
    let written = [0xd2; 4096];
    only.write(0, &written)?;
    cluster.kill(&[FIRST.0])?;
    cluster.start_again(&[FIRST.0])?;
    let mut read = [0; 4096];
    only.read(0, &mut read)?;
    ensure!(read == written, "a write was lost");
    only.write(MIB, &written)?;
    Ok(only.flush()?)
}

/// Adopts an existing thin pool, fills its metadata until the kernel makes it read-only, and checks that it
/// recovers when the metadata volume is extended.
fn check_metadata_exhaustion(cluster: &Cluster) -> anyhow::Result<()> {
    let thin = format!("{MANUAL_GROUP}/pool");
    run_ok(
        "lvm",
        &["vgcreate", "-q", "-y", "-s", "1M", MANUAL_GROUP, Disk::E.path()],
    )?;
    let lvcreate = [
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
        MANUAL_GROUP,
    ];
    run_ok("lvm", &lvcreate)?;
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
            MANUAL_GROUP,
        ],
    )?;
    let create_args = ["pool", "create", POOL, "--node", "s3", "--lvm-thin", &thin];
    let (status, _, stderr) = cluster.storctl(&create_args)?;
    ensure!(status != 0 && stderr.contains("--adopt"), "{status} {stderr}");
    let (status, ..) = cluster.storctl(&["pool", "delete", POOL, "--node", "s3", "--yes"])?;
    ensure!(status == 0 || status == 3, "{status}");
    cluster.storctl_ok(&[&create_args[..], &["--adopt"]].concat())?;
    cluster.storctl_ok(&["replica", "add", "db2", "--node", "s3"])?;
    let volume = Volume::of(cluster, "db2");
    volume.wait_in_sync()?;
    let mut open = volume.attach_socket()?.open()?;

    // Each empty thin device uses one metadata block. These ids are above the range that LVM assigns.
    let mut volumes = 100_000;
    let layer = format!("{MANUAL_GROUP}-pool-tpool");
    let mut fill_to = |percent: u64| {
        let (used, all) = metadata()?;
        let needed = (all * percent).div_ceil(100).saturating_sub(used);
        // The metadata is full when creating a device fails.
        for id in volumes..=volumes + needed {
            if device_mapper::message(&layer, &format!("create_thin {id}")).is_err() {
                break;
            }
        }
        volumes += needed + 1;
        anyhow::Ok(())
    };
    fill_to(76)?;
    wait_pool_check(cluster, "s3", "POOL_METADATA_FULL", "% full")?;
    ensure!(metric(cluster, "usable")? == 1);
    fill_to(91)?;
    wait_pool_check(cluster, "s3", "POOL_FAILED", "metadata")?;
    // The metrics page is cached briefly, so poll.
    wait::until(wait::LONG, "the metrics show the metadata usage", || {
        let used = metric(cluster, "metadata_used_bytes")?;
        Ok(metric(cluster, "usable")? == 0 && used * 10 >= metric(cluster, "metadata_capacity_bytes")? * 9)
    })?;
    let create_volume = [
        "volume",
        "create",
        "more",
        "10Mi",
        "--pool",
        POOL,
        "--replicas",
        "3",
    ];
    let (status, _, stderr) = cluster.storctl(&create_volume)?;
    ensure!(status != 0 && stderr.contains("metadata"), "{status} {stderr}");
    fill_to(110)?;
    wait_pool_check(cluster, "s3", "POOL_FAILED", "read-only")?;
    // Write to an unallocated chunk: the replica fails, and the volume keeps working.
    let written = [0x5d; 4096];
    open.write(4 * MIB, &written)?;
    open.flush()?;
    volume.wait_membership("s3", false)?;

    cluster.storctl_line(&format!("pool extend {POOL} --node s3 --by 8Mi"))?;
    wait::until(wait::LONG, "the pool is usable again", || {
        Ok(pool(cluster, "s3").is_ok())
    })?;
    volume.wait_in_sync()?;
    let name = format!(
        "/dev/{MANUAL_GROUP}/{}",
        data_lv_name(volume, PoolLocation("s3", Disk::E, MANUAL_GROUP))?
    );
    let mut back = [0; 4096];
    File::open(name)?.read_exact_at(&mut back, 4 * MIB)?;
    ensure!(back == written, "the replica lacks the write that it missed");
    drop(open);
    volume.detach(CLIENT)?;
    cluster.storctl_ok(&["replica", "remove", "db2", "--node", "s3", "--yes"])?;
    // Once the satellite has deleted the replica, the pool is released in its original state, with its
    // foreign volumes intact.
    wait::that(wait::LONG, "the pool is released", || {
        let (status, _, message) = cluster.storctl(&["pool", "delete", POOL, "--node", "s3", "--yes"])?;
        Ok(if status == 0 { Ok(()) } else { Err(message) })
    })?;
    wait::that(wait::LONG, "only Stor's tags are removed", || {
        let left = run_ok(
            "lvm",
            &["lvs", "--noheadings", "-o", "lv_name,lv_tags", MANUAL_GROUP],
        )?;
        let released = left.contains("theirs") && !left.contains("stor");
        Ok(if released { Ok(()) } else { Err(left) })
    })?;
    run_ok("lvm", &["vgremove", "-q", "-y", "-ff", MANUAL_GROUP])?;
    run_ok("lvm", &["pvremove", "-q", "-y", Disk::E.path()]).map(drop)
}

/// The value of a metric of the pool on s3.
fn metric(cluster: &Cluster, name: &str) -> anyhow::Result<u64> {
    let text = http::request(&cluster.socket("c1"), "GET", "/metrics", "")?.body;
    let start = format!("stor_pool_{name}{{node=\"s3\",pool=\"{POOL}\"}} ");
    let value = text.lines().find_map(|line| line.strip_prefix(&start));
    Ok(value.with_context(|| format!("no {start}in {text}"))?.parse()?)
}

/// The used and total number of metadata blocks of the pool, as the kernel reports them.
fn metadata() -> anyhow::Result<(u64, u64)> {
    let layer = device_mapper::all(|name| name == format!("{MANUAL_GROUP}-pool-tpool"))?;
    let status = &layer
        .first()
        .and_then(|layer| layer.targets.first())
        .context("no pool")?
        .status;
    let part = status.split_ascii_whitespace().nth(1).context("no status")?;
    let (used, all) = part.split_once('/').with_context(|| status.clone())?;
    Ok((used.parse()?, all.parse()?))
}

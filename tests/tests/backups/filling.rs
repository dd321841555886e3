//! Volumes that serve while they fill from a backup, and views of backups.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::objects::{BackupJob, BackupJobState};
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::history::History;
use stor_tests::medium::Medium;
use stor_tests::relay::Relay;
use stor_tests::volume::{SIZE, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::{
    MIB, Target, back_up, check_replicas, digest, files_below, fill, noise, refused, set_limit, wait_for_job,
    wait_until_done, write,
};
use crate::snapshots::damage::flip;

/// The part of a backup that a writer uses.
const SLOTS: usize = 2048;
/// The mebibytes with noise. They lie beyond the extent that a resync needs after a crash.
const NOISE: std::ops::Range<u64> = 64..120;
const SLOW: &str = "512KiB";

/// Backs up `db1@b`, and returns the history of its slots.
fn prepare(cluster: &Cluster, target: &Target, options: &str) -> anyhow::Result<History> {
    target.add_to(cluster)?;
    cluster.storctl_line(&format!("volume create db1 128Mi {options}"))?;
    let volume = Volume::of(cluster, "db1");
    let history = volume.fill_and_detach(SLOTS)?;
    write(volume, NOISE.map(|at| (at * MIB, noise(at, MIB))))?;
    back_up(cluster, "db1@b")?;
    Ok(history)
}

/// Checks all data of `db2`, which is full.
fn verify(cluster: &Cluster, medium: &Medium, history: &mut History) -> anyhow::Result<()> {
    let (volume, mut handle, mut actual) = (Volume::of(cluster, "db2"), medium.open()?, noise(0, MIB));
    volume.wait_in_sync()?;
    for at in NOISE {
        handle.read(at * MIB, &mut actual)?;
        ensure!(actual == noise(at, MIB), "wrong data at {at} MiB");
    }
    drop(handle);
    volume.verify(medium, history)?;
    volume.check_scrub_is_clean()?;
    volume.detach(CLIENT)
}

/// Lets the nodes reach the bucket through a relay.
pub(super) fn relay_to(cluster: &Cluster, target: &Target) -> anyhow::Result<Relay> {
    let endpoint = target.minio.as_ref().context("no bucket")?.endpoint();
    let relay = Relay::start(endpoint.trim_start_matches("http://").parse()?)?;
    cluster.storctl_line(&format!("remote set r --endpoint http://{}", relay.address()))?;
    Ok(relay)
}

/// Restores a backup as `db2`, and returns the job when the volume serves.
pub(crate) fn restore_slowly(cluster: &Cluster, arguments: &str, limit: &str) -> anyhow::Result<String> {
    set_limit(cluster, limit)?;
    cluster.storctl_line(&format!(
        "backup restore {arguments} --remote r --as db2 --background"
    ))?;
    Ok(check_is_filling(cluster)?.id)
}

pub(crate) fn check_is_filling(cluster: &Cluster) -> anyhow::Result<BackupJob> {
    let fill = Volume::of(cluster, "db2")
        .get()?
        .fill
        .context("the volume is already full")?;
    Ok(cluster.run(cluster.client().backup_job(&fill.job))?)
}

pub(crate) fn finish(cluster: &Cluster, job: &str) -> anyhow::Result<BackupJob> {
    set_limit(cluster, "0")?;
    let job = wait_until_done(cluster, job)?;
    ensure!(Volume::of(cluster, "db2").get()?.fill.is_none());
    Ok(job)
}

/// A verifying writer runs while the remote is away, another cluster deletes the backup, and each of `nodes` is killed.
pub(crate) fn check_writer_through_faults(
    cluster: &Cluster,
    options: &str,
    nodes: &[&str],
) -> anyhow::Result<()> {
    let target = Target::directory()?;
    let history = prepare(cluster, &target, options)?;
    let job = restore_slowly(cluster, &format!("db1@b {options}"), SLOW)?;
    let volume = Volume::of(cluster, "db2");
    let medium = volume.attach_socket()?;
    let writer = Writer::resume(&medium, OnLoss::Fail, history)?;
    writer.wait_for(5)?;

    let away = target.path().with_extension("away");
    fs::rename(target.path(), &away)?;
    cluster.wait_check("VOLUME_FILL_BLOCKED")?;
    cluster.storctl_line("wait volume db2 --for state=degraded --timeout 30s")?;
    fs::rename(away, target.path())?;
    writer.wait_for(5)?;

    // The catalogue does not know that this is the same location, so it acts like a second cluster.
    cluster.storctl_line(&format!("remote create other {}", target.arguments()))?;
    cluster.storctl_line("backup delete db1@b --remote other --yes")?;
    if !cluster
        .storctl_line("backup list --remote other --deleted -o name")?
        .is_empty()
    {
        cluster.storctl_line("backup purge db1@b --remote other --yes")?;
    }

    for node in nodes {
        cluster.kill(&[node])?;
        writer.wait_for(10)?;
        cluster.start_again(&[node])?;
        check_is_filling(cluster)?;
        volume.wait_in_sync()?;
    }
    finish(cluster, &job)?;
    writer.wait_for(100)?;
    verify(cluster, &medium, &mut writer.stop()?)
}

#[test]
fn writer_loses_nothing_through_faults_of_nodes_and_of_the_remote() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        check_writer_through_faults(cluster, "--replicas 3", &["s1", "s2", "s3"])?;
        Volume::of(cluster, "db2").check_replicas_identical()
    })
}

#[test]
fn three_replicas_serve_at_once_and_download_once() -> anyhow::Result<()> {
    let Some(target) = Target::s3()? else {
        return Ok(());
    };
    cluster::with(|cluster| {
        let history = prepare(cluster, &target, "--replicas 3")?;
        let relay = relay_to(cluster, &target)?;
        let job = restore_slowly(cluster, "db1@b", SLOW)?;
        let volume = Volume::of(cluster, "db2");
        ensure!(volume.wait_in_sync()?.replicas.len() == 3);
        let medium = volume.attach_socket()?;
        let writer = Writer::resume(&medium, OnLoss::Fail, history)?;
        writer.wait_for(20)?;

        cluster.wait_check("VOLUME_FILLING")?;
        wait_for_job(cluster, &job, |job| {
            job.pace.is_some_and(|pace| pace.seconds_left.is_some())
        })?;
        let description = cluster.storctl_line("volume describe db2")?;
        ensure!(description.contains("backup db1@b in remote r"), "{description}");
        refused(cluster, "snapshot create db2@early", "fill")?;
        refused(cluster, &format!("backup cancel {job} --yes"), "attached")?;

        finish(cluster, &job)?;
        let passed = relay.take_bytes();
        ensure!(passed < SIZE + SIZE / 10, "{passed} bytes for a backup of {SIZE}");
        cluster.storctl_line("snapshot create db2@late")?;
        verify(cluster, &medium, &mut writer.stop()?)?;
        cluster.wait_healthy()
    })
}

#[test]
fn requests_wait_for_a_bucket_that_hangs_and_no_replica_is_removed() -> anyhow::Result<()> {
    let Some(target) = Target::s3()? else {
        return Ok(());
    };
    cluster::with(|cluster| {
        let history = prepare(cluster, &target, "--replicas 3")?;
        let relay = relay_to(cluster, &target)?;
        let job = restore_slowly(cluster, "db1@b", "128KiB")?;
        let volume = Volume::of(cluster, "db2");
        let medium = volume.attach_socket()?;
        let config = volume.wait_in_sync()?.config;
        relay.set_hung(true);
        let writer = Writer::resume(&medium, OnLoss::Fail, history)?;
        cluster.wait_check("VOLUME_FILL_BLOCKED")?;
        writer.check_suspended(Duration::from_secs(5))?;
        relay.set_hung(false);
        finish(cluster, &job)?;
        writer.wait_for(10)?;
        ensure!(volume.get()?.config == config, "the in-sync set has changed");
        verify(cluster, &medium, &mut writer.stop()?)
    })
}

#[test]
fn replica_moves_and_volume_grows_during_a_fill() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        let history = prepare(cluster, &target, "--replicas 1")?;
        let job = restore_slowly(cluster, "db1@b --replicas 1", SLOW)?;
        let volume = Volume::of(cluster, "db2");
        let medium = volume.attach_socket()?;
        let writer = Writer::resume(&medium, OnLoss::Fail, history)?;
        cluster.storctl_line("volume resize db2 +64Mi")?;
        let node = volume.get()?.replicas[0].node.clone();
        cluster.storctl_line(&format!("replica move db2 --from {node} --no-wait"))?;
        writer.wait_for(20)?;
        check_is_filling(cluster)?;
        set_limit(cluster, "16MiB")?;
        wait::until(wait::LONG, "the replica has moved", || {
            Ok(volume.get()?.replicas.iter().all(|one| one.node != node))
        })?;
        finish(cluster, &job)?;
        verify(cluster, &medium, &mut writer.stop()?)
    })
}

/// Lets a written volume fill from a backup with one damaged chunk, which a client then fails to read. `resolve` gets the job
/// and the pack, and returns the number of chunks that stay unreadable.
fn check_damaged_chunk(resolve: fn(&Cluster, &str, &Path) -> anyhow::Result<usize>) -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        cluster.expect_damage()?;
        target.add_to(cluster)?;
        fill(Volume::create(cluster, "db1", SIZE, &["s1"])?, 8, 0)?;
        back_up(cluster, "db1@b")?;
        let mut packs = files_below(&target.path())?;
        packs.retain(|path| path.metadata().is_ok_and(|file| file.len() > MIB));
        flip(&packs[0], MIB / 2)?;
        refused(cluster, "backup restore db1@b --as db2", "is damaged")?;
        let mut handle = Volume::of(cluster, "db2").attach_socket()?.open()?;
        let mut expected: Vec<u8> = (0..8).flat_map(|at| noise(at, MIB)).collect();
        handle.write(8 * MIB, &noise(9, MIB))?;
        handle.flush()?;
        expected.extend(noise(9, MIB));
        let mut count_unreadable = || {
            let (mut actual, mut lost) = (vec![0; 64 << 10], 0);
            for (offset, expected) in (0..).step_by(actual.len()).zip(expected.chunks(actual.len())) {
                match handle.read(offset, &mut actual) {
                    Ok(()) => ensure!(actual == expected, "wrong data at {offset}"),
                    Err(_) => lost += 1,
                }
            }
            Ok(lost)
        };
        ensure!(count_unreadable()? == 1);
        cluster.wait_check("BACKUP_DAMAGED")?;
        ensure!(
            cluster
                .wait_check("VOLUME_FILL_BLOCKED")?
                .remedy
                .contains("backup cancel")
        );
        let lost = resolve(cluster, &check_is_filling(cluster)?.id, &packs[0])?;
        ensure!(count_unreadable()? == lost);
        Ok(())
    })
}

#[test]
fn damaged_chunk_arrives_when_the_backup_is_repaired() -> anyhow::Result<()> {
    check_damaged_chunk(|cluster, job, pack| {
        flip(pack, MIB / 2)?;
        wait_until_done(cluster, job)?;
        cluster.storctl_line("backup verify db1@b")?;
        Volume::of(cluster, "db2").check_scrub_is_clean()?;
        cluster.wait_healthy().map(|()| 0)
    })
}

#[test]
fn damaged_chunk_that_is_given_up_becomes_lost_sectors() -> anyhow::Result<()> {
    check_damaged_chunk(|cluster, job, _| {
        cluster.storctl_line(&format!("backup cancel {job} --yes"))?;
        wait_for_job(cluster, job, |job| job.state == BackupJobState::Failed)?;
        cluster.wait_check("VOLUME_DAMAGED").map(|_| 1)
    })
}

#[test]
fn restored_catalogue_that_has_lost_the_job_says_how_to_go_on() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        target.add_to(cluster)?;
        let original = Volume::create(cluster, "db1", SIZE, &["s1"])?;
        fill(original, 32, 1)?;
        back_up(cluster, "db1@b")?;
        let backup = cluster.scratch().join("catalogue");
        cluster.storctl_line(&format!("controller backup {}", backup.display()))?;
        restore_slowly(cluster, "db1@b", "256KiB")?;
        let adopt = format!("volume adopt db2 --id {}", Volume::of(cluster, "db2").get()?.id);
        cluster.kill(cluster.controllers())?;
        crate::catalogue::restored::restore(cluster, &backup)?;
        wait::until(wait::LONG, "the volume is adopted", || {
            Ok(cluster.storctl_line(&adopt).is_ok())
        })?;
        cluster.wait_check("VOLUME_FILL_LOST")?;
        set_limit(cluster, "0")?;
        cluster.storctl_line("backup restore db1@b --as db2 --if-exists keep")?;
        check_replicas(cluster, "db2", digest(&original.files("s1")?.0)?)
    })
}

#[test]
fn view_downloads_only_what_is_read_and_ends() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        target.add_to(cluster)?;
        fill(Volume::create(cluster, "db1", SIZE, &["s1"])?, 32, 0)?;
        back_up(cluster, "db1@b")?;
        cluster.storctl_line("backup open db1@b --as view --keep 20s")?;
        refused(
            cluster,
            "volume attach view --node k1 --transport socket",
            "read-only",
        )?;
        cluster.storctl_line("volume attach view --node k1 --transport socket --read-only")?;
        let view = Volume::of(cluster, "view");
        let (mut handle, mut actual) = (view.medium(&view.wait_attached(CLIENT)?)?.open()?, noise(99, MIB));
        handle.read(20 * MIB, &mut actual)?;
        ensure!(actual == noise(20, MIB) && handle.write(0, &actual).is_err());
        drop(handle);
        let job = view.get()?.fill.context("no job")?.job;
        let job = wait_for_job(cluster, &job, |job| job.downloaded_bytes >= MIB)?;
        ensure!(job.downloaded_bytes < 4 * MIB, "{job:?}");
        cluster.wait_healthy()?;
        refused(cluster, "volume scrub view", "only a view")?;
        ensure!(!cluster.storctl_line("dump")?.contains("name: view"));
        view.detach(CLIENT)?;
        super::wait_until_gone(cluster, "view")?;
        wait_until_done(cluster, &job.id)?;
        ensure!(cluster.storctl_line("volume list --deleted -o name")?.is_empty());
        cluster.storctl_line("backup delete db1@b --yes")?;
        cluster.storctl_line("backup purge db1@b --yes")?;
        wait::until(wait::LONG, "only the repository file remains", || {
            Ok(files_below(&target.path()).is_ok_and(|files| files.len() == 1))
        })?;
        cluster.check_no_orphans()
    })
}

//! Backups and restores while processes are killed, backups are deleted and data is damaged.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::thread;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::client::BackupRef;
use stor_api::objects::{BackupJob, BackupJobKind, BackupSpec, RestoreSpec};
use stor_test_support::lossy;
use stor_tests::cluster::{self, Cluster};
use stor_tests::volume::Volume;
use stor_tests::{skip, wait};

use super::{
    MIB, Target, back_up, check_replicas, digest, files_below, fill, on_both_targets, refused, set_limit,
    wait_for_job, wait_until_done, wait_until_gone,
};

/// Creates `db1` with `mebibytes` of data, and returns its digest.
fn prepare(cluster: &Cluster, target: &Target, mebibytes: u64) -> anyhow::Result<blake3::Hash> {
    target.add_to(cluster)?;
    let volume = Volume::create(cluster, "db1", 2 * mebibytes * MIB, &["s1", "s2"])?;
    fill(volume, mebibytes, 1)?;
    digest(&volume.files("s1")?.0)
}

/// Starts a slow restore of `db1@b`, and waits until it has made progress.
fn start_restore(cluster: &Cluster, name: &str) -> anyhow::Result<BackupJob> {
    set_limit(cluster, "2MiB")?;
    let spec = RestoreSpec {
        name: name.into(),
        ..RestoreSpec::default()
    };
    let job = cluster.run(
        cluster
            .client()
            .send(calls::restore_backup(BackupRef::new("r", "db1", "b"), &spec)),
    )?;
    wait_for_job(cluster, &job.id, |job| job.done_bytes > 0)
}

on_both_targets!(survive_kills: jobs_on_s3_survive_their_node_and_the_leader, jobs_on_a_directory_survive_their_node_and_the_leader);

fn survive_kills(target: &Target) -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let expected = prepare(cluster, target, 160)?;
        set_limit(cluster, "2MiB")?;
        let job = cluster.run(
            cluster
                .client()
                .send(calls::create_backup("r", &BackupSpec::new("db1", "b"))),
        )?;
        let job = wait_for_job(cluster, &job.id, |job| {
            job.done_bytes > 0 && job.read_bytes > 0 && job.uploaded_bytes > 0
        })?;
        ensure!(
            cluster.storctl_line("backup list --remote r -o name")?.is_empty(),
            "a partial backup is listed"
        );
        let (node, leader) = (&job.nodes[0], cluster.leader()?);
        cluster.kill(&[node, &leader])?;
        wait_for_job(cluster, &job.id, |job| {
            job.nodes.first().is_some_and(|other| other != node)
        })?;
        set_limit(cluster, "0")?;
        wait_until_done(cluster, &job.id)?;
        cluster.start_again(&[node, &leader])?;
        cluster.wait_healthy()?;

        let job = start_restore(cluster, "db2")?;
        let (node, leader) = (&job.nodes[0], cluster.leader()?);
        cluster.kill(&[node, &leader])?;
        cluster.start_again(&[node, &leader])?;
        ensure!(Volume::of(cluster, "db2").get()?.fill.is_some());
        set_limit(cluster, "0")?;
        wait_until_done(cluster, &job.id)?;
        check_replicas(cluster, "db2", expected)
    })
}

on_both_targets!(prune_during_restore: restore_from_s3_survives_pruning, restore_from_a_directory_survives_pruning);

fn prune_during_restore(target: &Target) -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let expected = prepare(cluster, target, 96)?;
        back_up(cluster, "db1@a")?;
        back_up(cluster, "db1@b")?;
        let job = start_restore(cluster, "db2")?;
        // The catalogue does not know that this is the same location, so it acts like a second cluster.
        cluster.storctl_line(&format!("remote create other {}", target.arguments()))?;
        fill(Volume::of(cluster, "db1"), 8, 2)?;
        cluster.storctl_line("backup create db1@c --remote other")?;
        for name in ["a", "b", "c"] {
            cluster.storctl_line(&format!("backup delete db1@{name} --remote other --yes"))?;
        }
        ensure!(
            !cluster
                .run(cluster.client().backup_job(&job.id))?
                .state
                .is_finished(),
            "the restore ended too soon"
        );
        set_limit(cluster, "0")?;
        wait_until_done(cluster, &job.id)?;
        check_replicas(cluster, "db2", expected)
    })
}

#[test]
fn cancelled_restore_leaves_no_volume() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        prepare(cluster, &target, 64)?;
        back_up(cluster, "db1@b")?;
        let job = start_restore(cluster, "db2")?;
        let cancelled = cluster.run(cluster.client().send(calls::cancel_backup_job(&job.id)))?;
        assert_eq!(cancelled.state_name(), "cancelled");
        wait_until_gone(cluster, "db2")?;
        cluster.check_no_orphans()
    })
}

#[test]
fn cancelled_backup_leaves_nothing_in_the_remote() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        prepare(cluster, &target, 64)?;
        set_limit(cluster, "4MiB")?;
        let job = cluster.run(
            cluster
                .client()
                .send(calls::create_backup("r", &BackupSpec::new("db1", "b"))),
        )?;
        let has_packs = || {
            files_below(&target.path()).is_ok_and(|files| {
                files
                    .iter()
                    .any(|path| path.to_string_lossy().contains("/packs/"))
            })
        };
        wait::until(wait::LONG, "the upload of a pack", || Ok(has_packs()))?;
        let cancelled = cluster.run(cluster.client().send(calls::cancel_backup_job(&job.id)))?;
        assert_eq!(cancelled.state_name(), "cancelled");
        wait::until(wait::LONG, "only the repository file remains", || {
            Ok(files_below(&target.path()).is_ok_and(|files| files.len() == 1))
        })
    })
}

on_both_targets!(repair: damaged_chunk_in_s3_is_found_and_repaired, damaged_chunk_in_a_directory_is_found_and_repaired);

fn repair(target: &Target) -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let expected = prepare(cluster, target, 32)?;
        back_up(cluster, "db1@b")?;
        let root = target
            .minio
            .as_ref()
            .map_or(target.path(), |minio| minio.data_dir().to_owned());
        let mut files = files_below(&root)?;
        files.retain(|path| path.to_string_lossy().contains("/packs/"));
        let pack = files
            .into_iter()
            .max_by_key(|path| fs::metadata(path).unwrap().len())
            .context("no pack")?;
        if target.minio.is_some() {
            // MinIO detects a changed byte itself, and then cannot serve the object.
            fs::remove_dir_all(pack.ancestors().nth(2).context("no object")?)?;
        } else {
            fs::OpenOptions::new()
                .write(true)
                .open(pack)?
                .write_all_at(b"damage", MIB)?;
        }
        refused(cluster, "backup verify db1@b --remote r", "damaged")?;
        refused(cluster, "backup restore db1@b --remote r --as db2", "damaged")?;
        let job = super::filling::check_is_filling(cluster)?.id;
        back_up(cluster, "db1@next")?;
        wait_until_done(cluster, &job)?;
        check_replicas(cluster, "db2", expected)?;
        for name in ["b", "next"] {
            cluster.storctl_line(&format!("backup verify db1@{name} --remote r"))?;
            cluster.storctl_line(&format!("backup restore db1@{name} --remote r --as {name}"))?;
            check_replicas(cluster, name, expected)?;
        }
        Ok(())
    })
}

#[test]
fn remote_that_hangs_stops_no_other() -> anyhow::Result<()> {
    if let Some(missing) = lossy::missing() {
        skip::skipped("a remote that hangs", &missing);
        return Ok(());
    }
    let (target, hung) = (Target::directory()?, Target::directory()?);
    cluster::with(|cluster| {
        prepare(cluster, &target, 1)?;
        cluster.storctl_line(&format!("remote create hung file://{}", hung.path().display()))?;
        for number in 0..8 {
            let name = format!("v{number}");
            cluster.storctl_line(&format!("volume create {name} 4Mi --replicas 2"))?;
            cluster.storctl_line(&format!("volume set {name} --property app=x"))?;
        }
        cluster.storctl_ok(&[
            "schedule",
            "create",
            "nightly",
            "--cron",
            "0 0 1 7 *",
            "--keep",
            "2",
            "--remote",
            "hung",
            "-l",
            "app=x",
        ])?;
        let share = lossy::Disk::mount(&hung.path())?;
        share.freeze();
        cluster.storctl_line("schedule run nightly --no-wait")?;
        wait::until(wait::LONG, "a job says that the remote keeps it waiting", || {
            let jobs = cluster.storctl_line("backup jobs -o json")?;
            Ok(jobs.contains("waiting for the running jobs of remote hung"))
        })?;
        // Each request leaves a thread of its node in the share.
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| (0..6).for_each(|_| drop(cluster.storctl_line("backup list --remote hung"))));
            }
        });
        let result = cluster.storctl_line("backup create db1@now --remote r");
        share.release();
        result.map(drop)
    })
}

#[test]
fn backup_under_the_name_of_a_deleted_one_follows_its_purge() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        prepare(cluster, &target, 1)?;
        back_up(cluster, "db1@b")?;
        cluster.storctl_line("backup delete db1@b --remote r --yes")?;
        back_up(cluster, "db1@b")?;
        let jobs: serde_json::Value = serde_json::from_str(&cluster.storctl_line("backup jobs -o json")?)?;
        let jobs: Vec<BackupJob> = serde_json::from_value(jobs.get("items").context("no items")?.clone())?;
        let last = jobs.iter().max_by_key(|job| &job.id).context("no job")?;
        ensure!(last.kind == BackupJobKind::Backup, "{jobs:?}");
        cluster.storctl_line("backup verify db1@b --remote r").map(drop)
    })
}

#[test]
fn job_follows_a_bucket_that_hangs_and_returns_at_another_address() -> anyhow::Result<()> {
    let Some(target) = Target::s3()? else {
        return Ok(());
    };
    let endpoint = target.minio.as_ref().context("no bucket")?.endpoint();
    cluster::with(|cluster| {
        prepare(cluster, &target, 8)?;
        let relay = super::filling::relay_to(cluster, &target)?;
        set_limit(cluster, "1MiB")?;
        let backup = calls::create_backup("r", &BackupSpec::new("db1", "b"));
        let job = cluster.run(cluster.client().send(backup))?;
        wait_for_job(cluster, &job.id, |job| job.read_bytes > 0)?;
        relay.set_hung(true);
        wait_for_job(cluster, &job.id, |job| job.reason.is_some())?;
        cluster.storctl_line(&format!("remote set r --endpoint {endpoint}"))?;
        wait_until_done(cluster, &job.id).map(drop)
    })
}

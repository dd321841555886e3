//! The volumes of one instant come back together or not at all, and a pinned backup outlives its schedule's retention.

use anyhow::ensure;
use stor_api::client::Filter;
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::wait;

use super::{Target, check_replicas, digest, fill, refused};
use crate::consequences::run_all;

const MEMBERS: [&str; 2] = ["db", "log"];

/// Creates the members, with a schedule that keeps one backup of each.
fn shop(cluster: &Cluster, target: &Target) -> anyhow::Result<()> {
    target.add_to(cluster)?;
    for name in MEMBERS {
        Volume::create(cluster, name, SIZE, &["s1", "s2"])?;
        run_all(cluster, &format!("volume set {name} --property app=shop"))?;
    }
    run_all(
        cluster,
        "schedule create shop --cron @yearly --keep 1 --remote r -l app=shop --group",
    )
}

/// Gives the members new contents, and returns their digests.
fn write_all(cluster: &Cluster, seed: u64) -> anyhow::Result<Vec<blake3::Hash>> {
    let write = |(name, seed)| {
        let volume = Volume::of(cluster, name);
        fill(volume, 1, seed)?;
        digest(&volume.files("s1")?.0)
    };
    MEMBERS.into_iter().zip(seed * 10..).map(write).collect()
}

fn check_all(cluster: &Cluster, names: [&str; 2], digests: &[blake3::Hash]) -> anyhow::Result<()> {
    let mut pairs = names.iter().zip(digests);
    pairs.try_for_each(|(name, digest)| check_replicas(cluster, name, *digest))
}

fn backups_of(cluster: &Cluster, volume: &str) -> anyhow::Result<Vec<String>> {
    let all = cluster.run(cluster.client().backups("r", &Filter::volume(volume)))?;
    Ok(all.into_iter().map(|one| one.name).collect())
}

/// Runs the schedule, waits for its pruning, and returns the name of the new backups.
fn run_schedule(cluster: &Cluster) -> anyhow::Result<String> {
    let before = backups_of(cluster, "db")?;
    run_all(cluster, "schedule run shop")?;
    wait::until(wait::LONG, "all jobs have ended", || {
        let jobs = cluster.run(cluster.client().backup_jobs(&Filter::default()))?;
        Ok(jobs.iter().all(|job| job.state.is_finished()))
    })?;
    Ok(backups_of(cluster, "db")?
        .into_iter()
        .find(|name| !before.contains(name))
        .unwrap())
}

fn says(cluster: &Cluster, line: &str, expected: &str) -> anyhow::Result<()> {
    let (status, stdout, stderr) = cluster.storctl(&line.split(' ').collect::<Vec<_>>())?;
    let text = stdout + &stderr;
    ensure!(status == 0 && text.contains(expected), "{line}: {status} {text}");
    Ok(())
}

#[test]
fn snapshots_of_one_instant_are_restored_and_rolled_back_together() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        shop(cluster, &target)?;
        let old = write_all(cluster, 1)?;
        run_all(cluster, "snapshot create db@a log@b\nsnapshot create db@alone")?;
        let new = write_all(cluster, 2)?;

        run_all(cluster, "snapshot restore log@b log-old --group")?;
        check_all(cluster, ["db-old", "log-old"], &old)?;
        refused(cluster, "snapshot restore db@a db-old --group", "already exists")?;
        says(
            cluster,
            "snapshot restore db@a db-old --group --if-exists keep",
            "nothing was copied",
        )?;
        says(cluster, "snapshot restore log@b log-x", "was taken with db@a")?;
        refused(cluster, "snapshot restore db@a db-x --group", "They are log-x")?;
        refused(cluster, "volume describe db-x", "not found")?;
        refused(cluster, "snapshot restore db@a other --group", "with a suffix")?;
        refused(cluster, "snapshot rollback db@alone --group --yes", "no group")?;

        says(
            cluster,
            "snapshot rollback db@a --dry-run",
            "was taken with log@b",
        )?;
        let log = Volume::of(cluster, "log");
        log.attach_socket()?;
        refused(cluster, "snapshot rollback db@a --group --yes", "log")?;
        log.detach(CLIENT)?;
        check_all(cluster, MEMBERS, &new)?;
        says(
            cluster,
            "snapshot rollback db@a --group --yes",
            "volume log rolled back",
        )?;
        check_all(cluster, MEMBERS, &old)?;

        run_all(cluster, "snapshot delete log@b --yes")?;
        refused(cluster, "snapshot rollback db@a --group --yes", "incomplete")
    })
}

#[test]
fn backups_of_one_instant_are_restored_together() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        shop(cluster, &target)?;
        let old = write_all(cluster, 1)?;
        let run = run_schedule(cluster)?;
        let new = write_all(cluster, 2)?;
        let restore = |rest: &str| format!("backup restore db@{run} {rest}");

        says(cluster, &restore("--as x --dry-run"), "--group")?;
        says(
            cluster,
            &restore("--into db --dry-run"),
            "keep their present content",
        )?;
        says(cluster, &restore("--as db-old --group"), "volume log-old created")?;
        check_all(cluster, ["db-old", "log-old"], &old)?;

        // The members are found by their IDs, and not by their former names.
        run_all(
            cluster,
            "volume rename log wal --yes\nvolume create log 8Mi\nvolume set wal --protect",
        )?;
        refused(cluster, &restore("--into db --group --yes"), "protected")?;
        check_all(cluster, ["db", "wal"], &new)?;
        ensure!(!cluster.storctl_line("snapshot list")?.contains("before-restore"));
        run_all(cluster, "volume set wal --no-protect --yes")?;
        says(cluster, &restore("--into db --group --yes"), "into volume wal")?;
        check_all(cluster, ["db", "wal"], &old)?;
        says(
            cluster,
            &restore("--into db-old --group --yes"),
            "into volume log-old",
        )?;

        run_all(cluster, &format!("backup delete log@{run} --yes"))?;
        refused(cluster, &restore("--as db-y --group"), "incomplete")?;
        refused(cluster, "volume describe db-y", "not found")
    })
}

#[test]
fn pinned_backups_are_neither_pruned_nor_deleted() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        shop(cluster, &target)?;
        let old = write_all(cluster, 1)?;
        let first = run_schedule(cluster)?;
        says(
            cluster,
            &format!("backup pin db@{first} --dry-run"),
            "other volumes",
        )?;
        run_all(cluster, &format!("backup pin db@{first} --group"))?;
        refused(cluster, &format!("backup delete log@{first} --yes"), "is pinned")?;

        let mut last = String::new();
        for seed in [2, 3] {
            write_all(cluster, seed)?;
            last = run_schedule(cluster)?;
        }
        for name in MEMBERS {
            ensure!(backups_of(cluster, name)? == [first.clone(), last.clone()]);
        }
        says(
            cluster,
            &format!("backup list --from {}", target.arguments()),
            "PINNED",
        )?;
        run_all(cluster, &format!("backup restore db@{first} --as db-old --group"))?;
        check_all(cluster, ["db-old", "log-old"], &old)?;

        run_all(cluster, &format!("backup unpin log@{first} --group --yes"))?;
        let last = run_schedule(cluster)?;
        for name in MEMBERS {
            ensure!(backups_of(cluster, name)? == [last.as_str()]);
        }
        Ok(())
    })
}

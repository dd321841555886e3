//! Restore of the catalogue from a backup that is older than the data, with real processes. Unsafe operations
//! are rejected, no data is deleted, no stale data is read, and every acknowledged write is present after the
//! volumes are adopted.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, bail, ensure};
use stor_api::calls;
use stor_api::client::Error;
use stor_api::objects::{
    MemberRole, NodeState, SnapshotCopyState, SnapshotState, VolumeAdoption, VolumeState,
};
use stor_tests::block::{self, BLOCK};
use stor_tests::cluster::{self, CLIENT, CONTROLLERS, Cluster, STORAGE};
use stor_tests::history::History;
use stor_tests::medium::Medium;
use stor_tests::skip;
use stor_tests::volume::{SIZE, Volume, attachment_spec};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::commands::wait_check;

/// Number of blocks written to each volume in each pass.
const SLOTS: usize = 256;

/// Writes every slot once more.
fn write_again(medium: &Medium, history: &mut History) -> anyhow::Result<()> {
    let mut open = medium.open()?;
    for slot in history.slots() {
        let number = history.send(slot)?;
        open.write(slot * BLOCK as u64, &block::fill(slot, number))?;
        history.acknowledged(slot, number)?;
    }
    Ok(open.flush()?)
}

/// The paths of all replica files on all nodes.
fn files(cluster: &Cluster) -> anyhow::Result<BTreeSet<PathBuf>> {
    let mut found = BTreeSet::new();
    for node in STORAGE {
        for volume in fs::read_dir(cluster.dir().join(node).join("pool"))? {
            let volume = volume?.path();
            if volume.is_dir() {
                for file in fs::read_dir(&volume)? {
                    found.insert(file?.path());
                }
            }
        }
    }
    Ok(found)
}

fn peer(cluster: &Cluster, controller: &str) -> anyhow::Result<String> {
    let text = fs::read_to_string(cluster.dir().join("quickstart.json"))?;
    let record: serde_json::Value = serde_json::from_str(&text)?;
    let port = record
        .pointer(&format!("/controllers/{controller}/peer"))
        .and_then(serde_json::Value::as_u64)
        .context("no port")?;
    Ok(format!("127.0.0.1:{port}"))
}

/// Restores the first controller from the backup, with its previous directory and addresses. The other
/// controllers join it as new members.
pub(crate) fn restore(cluster: &Cluster, backup: &Path) -> anyhow::Result<()> {
    for name in cluster.controllers() {
        fs::rename(
            cluster.dir().join(name),
            cluster.dir().join(format!("{name}.lost")),
        )?;
    }
    let last = cluster.controllers().last().context("no controller")?;
    let (first, api) = (peer(cluster, "c1")?, cluster.port("c1")?);
    let stdout = cluster.storctl_ok(&[
        "controller",
        "restore",
        backup.to_str().context("path")?,
        "--name",
        "c1",
        "--dir",
        cluster.dir().join("c1").to_str().context("path")?,
        "--peer-listen",
        &first,
        "--api-listen",
        &format!("127.0.0.1:{api}"),
        "--authority",
        cluster
            .dir()
            .join(format!("{last}.lost/authority.pem"))
            .to_str()
            .context("path")?,
        "--yes",
        "--timeout",
        "5s",
    ])?;
    println!("{stdout}");
    cluster.start_again(&["c1"])?;
    for &name in &cluster.controllers()[1..] {
        let output = Command::new(cluster.program("stor-controller"))
            .args(["join", "--name", name, "--seed", &format!("https://{first}")])
            .arg("--join-token-file")
            .arg(cluster.write_token(MemberRole::Controller, name)?)
            .args(["--peer-listen", &peer(cluster, name)?])
            .args(["--api-listen", &format!("127.0.0.1:{}", cluster.port(name)?)])
            .arg("--dir")
            .arg(cluster.dir().join(name))
            .output()?;
        ensure!(output.status.success(), "{name} did not join: {output:?}");
        cluster.start_again(&[name])?;
    }
    Ok(())
}

/// Checks that the volume is locked: attach and delete are rejected with `catalogue-behind`.
fn check_locked(cluster: &Cluster, volume: &Volume<'_>) -> anyhow::Result<()> {
    let info = volume.get()?;
    ensure!(info.state == VolumeState::CatalogueBehind, "{info:?}");
    let client = cluster.client();
    let attach = cluster
        .run(client.send(calls::attach(volume.name, &attachment_spec("s3", "socket", true))))
        .map(drop);
    let delete = cluster.run(client.send(calls::delete_volume(volume.name, true)));
    for result in [attach, delete] {
        match result {
            Err(Error::Conflict(problem)) if problem.code() == "catalogue-behind" => {}
            other => bail!("the operation on {} was not rejected: {other:?}", volume.name),
        }
    }
    Ok(())
}

fn adopt(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    println!("{}", cluster.storctl_ok(&["volume", "adopt", name, "--dry-run"])?);
    println!("{}", cluster.storctl_ok(&["volume", "adopt", name])?);
    Ok(())
}

/// Attaches a volume on the diskless node, verifies all its data, and detaches it.
fn verify(volume: &Volume<'_>, history: &mut History) -> anyhow::Result<()> {
    let medium = volume.attach_socket()?;
    volume.verify(&medium, history)?;
    volume.detach(CLIENT)
}

#[test]
fn restore_of_old_backup_causes_no_data_loss_or_stale_reads() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let advanced = Volume::create(cluster, "went-on", SIZE, &["s1", "s2"])?;
        let moved = Volume::create(cluster, "moved", SIZE, &["s2", "s3"])?;
        let in_use = Volume::create(cluster, "in-use", SIZE, &["s1", "s3"])?;
        let untouched = Volume::create(cluster, "untouched", SIZE, &["s1", "s3"])?;
        let deleted = Volume::create(cluster, "deleted", SIZE, &["s1", "s2"])?;
        let mut histories = Vec::new();
        for volume in [&advanced, &moved, &untouched, &deleted] {
            let medium = volume.attach_socket()?;
            histories.push(volume.fill(&medium, SLOTS)?);
            volume.detach(CLIENT)?;
        }
        let [mut advanced_history, mut moved_history, mut untouched_history, _]: [History; 4] =
            histories.try_into().unwrap();
        let medium_in_use = in_use.attach_socket()?;
        let mut in_use_history = in_use.fill(&medium_in_use, SLOTS)?;

        let backup = cluster.scratch().join("catalogue.backup");
        println!(
            "{}",
            cluster.storctl_ok(&["controller", "backup", backup.to_str().unwrap()])?
        );

        // Changes after the backup: a replica is ejected and misses writes, a volume is attached on another
        // node, a running engine loses a replica and continues, one volume is deleted, and another is
        // created.
        cluster.storctl_line("volume delete deleted --yes")?;
        cluster.storctl_line("volume purge deleted --yes")?;
        let medium = moved.medium(&moved.attach("s1", "socket", false)?)?;
        write_again(&medium, &mut moved_history)?;
        moved.detach("s1")?;
        let later = Volume::create(cluster, "later", SIZE, &["s1", "s3"])?;
        let medium = later.attach_socket()?;
        let mut later_history = later.fill(&medium, SLOTS)?;
        later.detach(CLIENT)?;
        let later_id = later.get()?.id;
        let medium = advanced.attach_socket()?;
        cluster.kill(&["s2"])?;
        write_again(&medium, &mut advanced_history)?;
        advanced.wait_membership("s2", false)?;
        advanced.detach(CLIENT)?;
        cluster.kill(&["s3"])?;
        write_again(&medium_in_use, &mut in_use_history)?;
        in_use.wait_membership("s3", false)?;

        cluster.kill(&CONTROLLERS)?;
        let before = files(cluster)?;
        // Only the storage nodes with stale replicas come online. Node s1, which has the current data, stays
        // offline.
        cluster.kill(&["s1"])?;
        restore(cluster, &backup)?;
        cluster.start_again(&["s2", "s3"])?;
        for node in ["s2", "s3"] {
            cluster.wait_node(node, NodeState::Online)?;
        }
        // Only the replica that missed writes has reported, and it must not be trusted.
        check_locked(cluster, &advanced)?;
        let rejection = cluster.run(
            cluster
                .client()
                .send(calls::adopt_volume("went-on", &VolumeAdoption::default())),
        );
        ensure!(
            matches!(rejection, Err(Error::Conflict(_))),
            "adopted without s1: {rejection:?}"
        );
        cluster.start_again(&["s1"])?;

        wait_check(cluster, "CATALOGUE_BEHIND", "volume/went-on")?;
        wait_check(cluster, "CATALOGUE_BEHIND", "volume/moved")?;
        wait_check(cluster, "CATALOGUE_BEHIND", "volume/in-use")?;
        wait_check(cluster, "VOLUME_GONE", "volume/deleted")?;
        wait_check(cluster, "REPLICA_UNKNOWN", &format!("volume/{later_id}"))?;
        for volume in [&advanced, &moved, &in_use] {
            check_locked(cluster, volume)?;
        }
        // The volume whose row is still correct is unlocked automatically.
        untouched.wait_in_sync()?;
        verify(&untouched, &mut untouched_history)?;
        // The running engine is not disturbed, although its state does not match the restored catalogue.
        write_again(&medium_in_use, &mut in_use_history)?;
        in_use.verify(&medium_in_use, &mut in_use_history)?;
        let after = files(cluster)?;
        ensure!(
            before.is_subset(&after),
            "deleted files: {:?}",
            before.difference(&after)
        );

        adopt(cluster, "went-on")?;
        adopt(cluster, "moved")?;
        verify(&advanced, &mut advanced_history)?;
        verify(&moved, &mut moved_history)?;
        adopt(cluster, "in-use")?;
        let served = in_use.wait_attached(CLIENT)?;
        let medium_in_use = in_use.medium(&served)?;
        in_use.verify(&medium_in_use, &mut in_use_history)?;
        write_again(&medium_in_use, &mut in_use_history)?;
        cluster.storctl_ok(&["volume", "adopt", "found", "--id", &later_id])?;
        let found = Volume::of(cluster, "found");
        verify(&found, &mut later_history)?;
        cluster.storctl_ok(&["volume", "delete", "deleted", "--yes"])?;
        cluster.wait_healthy()?;
        for (volume, history) in [
            (&advanced, &advanced_history),
            (&moved, &moved_history),
            (&found, &later_history),
        ] {
            volume.wait_in_sync()?;
            volume.check_replicas_identical()?;
            volume.verify_replicas(history)?;
        }
        in_use.verify_and_detach(CLIENT, &medium_in_use, in_use_history)
    })
}

#[test]
fn satellites_reject_controllers_from_before_the_restore() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::create(cluster, "db", SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(100)?;
        let backup = cluster.scratch().join("catalogue.backup");
        cluster.storctl_ok(&["controller", "backup", backup.to_str().unwrap()])?;
        // A restore is rejected while the original cluster is running.
        let target = cluster.scratch().join("beside");
        let (status, _, stderr) = cluster.storctl(&[
            "controller",
            "restore",
            backup.to_str().unwrap(),
            "--name",
            "x1",
            "--dir",
            target.to_str().unwrap(),
            "--yes",
        ])?;
        ensure!(
            status == 4 && stderr.contains("the cluster of this backup is still running"),
            "{status} {stderr}"
        );
        ensure!(!target.exists(), "the rejected restore created its directory");
        cluster.kill(&CONTROLLERS)?;
        restore(cluster, &backup)?;
        volume.wait_in_sync()?;
        cluster.wait_healthy()?;
        // The restore has not affected the volume's client.
        writer.wait_for(100)?;
        println!("longest wait {:?}", writer.max_latency());
        volume.verify(&medium, &mut writer.stop()?)?;

        // The old controllers, which have a quorum, replace the restored ones.
        cluster.kill(&CONTROLLERS)?;
        for name in CONTROLLERS {
            fs::rename(
                cluster.dir().join(name),
                cluster.dir().join(format!("{name}.new")),
            )?;
            fs::rename(
                cluster.dir().join(format!("{name}.lost")),
                cluster.dir().join(name),
            )?;
        }
        cluster.start_again(&CONTROLLERS)?;
        wait::that(wait::LONG, "the satellites reject the old controllers", || {
            let rejected = |node: &&str| {
                cluster
                    .log(node)
                    .contains("is not the one that this node follows")
            };
            Ok(if STORAGE.iter().all(rejected) {
                Ok(())
            } else {
                Err("not yet".to_owned())
            })
        })?;
        // A new leader assumes for a while that all nodes are still online.
        wait::that(wait::LONG, "no node is online for the old controllers", || {
            Ok(match cluster.run(cluster.client().nodes()) {
                Ok(nodes) if nodes.iter().all(|node| node.state != NodeState::Online) => Ok(()),
                other => Err(format!("{other:?}")),
            })
        })?;
        cluster.skip_orphan_check();
        Ok(())
    })
}

#[test]
fn restored_schedule_prunes_nothing_until_its_retention_is_confirmed() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let backup = cluster.scratch().join("catalogue.backup");
        for line in [
            "volume create db1 4Mi",
            &format!("remote create r file://{}/remote", cluster.scratch().display()),
            "schedule create h --cron @yearly --keep 1 --remote r --volume db1",
            &format!("controller backup {}", backup.display()),
            "schedule set h --keep 30",
            "schedule run h",
            "schedule run h",
        ] {
            cluster.storctl_line(line)?;
        }
        cluster.kill(&CONTROLLERS)?;
        restore(cluster, &backup)?;
        wait_check(cluster, "RETENTION_UNCONFIRMED", "schedule/h")?;
        wait::until(wait::LONG, "the volume is adopted", || {
            Ok(adopt(cluster, "db1").is_ok())
        })?;
        let count = || anyhow::Ok(cluster.storctl_line("backup list -o name")?.lines().count());
        // A run ends with its pruning, so the second run proves that the first has deleted nothing.
        cluster.storctl_line("schedule run h")?;
        cluster.storctl_line("schedule run h")?;
        ensure!(count()? == 4);
        ensure!(
            cluster
                .storctl_exits("schedule set h --keep 1 --dry-run", 0)?
                .contains("delete the others")
        );
        cluster.storctl_line("schedule set h --keep 1 --yes")?;
        cluster.storctl_line("schedule run h")?;
        wait::until(wait::LONG, "the backups are pruned", || Ok(count()? == 1))?;
        // The snapshots of the lost runs are unknown to the catalogue.
        cluster.skip_orphan_check();
        Ok(())
    })
}

#[test]
fn snapshot_survives_a_backup_that_was_taken_during_its_move() -> anyhow::Result<()> {
    cluster::with_failpoints(|cluster| {
        let backup = cluster.scratch().join("catalogue.backup");
        let run = |line: &str| cluster.storctl_line(line).map(drop);
        let wait_for_only_replica = || {
            wait::until(wait::LONG, "the snapshot is on s2 alone", || {
                let snapshot = cluster.run(cluster.client().snapshot("db1", "a"))?;
                ensure!(snapshot.state == SnapshotState::Ready, "{snapshot:?}");
                let copies = snapshot.copies.iter().map(|copy| (&*copy.node, copy.state));
                Ok(copies.eq([("s2", SnapshotCopyState::Present)]))
            })
        };
        let mut history = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?.fill_and_detach(SLOTS)?;
        run("replica remove db1 --node s2 --yes")?;
        run("snapshot create db1@a")?;
        cluster.pause_at(
            "s2",
            "recopy-flushed",
            || run("replica move db1 --from s1 --to s2 --no-wait"),
            || run(&format!("controller backup {}", backup.display())),
        )?;
        wait_for_only_replica()?;

        cluster.kill(cluster.controllers())?;
        restore(cluster, &backup)?;
        wait::until(wait::LONG, "the volume is unlocked", || {
            let is_unlocked = Volume::of(cluster, "db1")
                .get()
                .is_ok_and(|one| one.state != VolumeState::CatalogueBehind);
            Ok(is_unlocked || adopt(cluster, "db1").is_ok())
        })?;
        wait_for_only_replica()?;
        run("volume create copy --from-snapshot db1@a --replicas 1")?;
        verify(&Volume::of(cluster, "copy"), &mut history)
    })
}

#[test]
fn devices_in_use_see_no_error_at_an_adoption() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        if let Some(missing) = skip::missing_device_recovery(cluster, CLIENT, "fuse")? {
            skip::skipped("the adoption of a device in use", &missing);
            return Ok(());
        }
        check_adoption_in_use(cluster, "fuse")
    })
}

pub(crate) fn check_adoption_in_use(cluster: &Cluster, transport: &str) -> anyhow::Result<()> {
    let busy = Volume::create(cluster, "adopted-busy", SIZE, &["s1", "s2"])?;
    let waiting = Volume::create(cluster, "adopted-waiting", SIZE, &["s1", "s3"])?;
    let backup = cluster.scratch().join("catalogue.backup");
    cluster.storctl_line(&format!("controller backup {}", backup.display()))?;
    let mut users = Vec::new();
    for volume in [waiting, busy] {
        let medium = volume.medium(&volume.attach(CLIENT, transport, false)?)?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(100)?;
        users.push((volume, medium, writer));
    }
    // Nobody can remove the replica on s3, so the writes of its volume wait.
    cluster.kill(&[cluster.controllers(), &["s3"]].concat())?;
    restore(cluster, &backup)?;
    for node in ["s1", "s2", CLIENT] {
        cluster.wait_node(node, NodeState::Online)?;
    }
    for (volume, _, writer) in &users {
        let line = format!("volume adopt {} --force --yes", volume.name);
        wait::until(wait::LONG, "the engine is reported", || {
            let plan = cluster.storctl_line(&format!("{line} --dry-run"));
            Ok(plan.is_ok_and(|plan| plan.contains("keep the volume attached")))
        })?;
        cluster.storctl_line(&line)?;
        volume.wait_attached(CLIENT)?;
        writer.wait_for(100).context(volume.name.to_owned())?;
    }
    cluster.start_again(&["s3"])?;
    users
        .into_iter()
        .try_for_each(|(volume, medium, writer)| volume.verify_and_detach(CLIENT, &medium, writer.stop()?))
}

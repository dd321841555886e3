//! A user who sets no option loses nothing to one mistake, and pays nothing for that.

use std::{fs, thread};

use anyhow::{Context as _, ensure};
use serde_json::Value;
use stor_api::objects::NodeState;
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::content;
use crate::backups::{fill, noise, refused};
use crate::consequences::{json, run_all};

const REMOTE: &str = "remote create r file://{dir}/remote";

fn names(cluster: &Cluster, list: &str) -> anyhow::Result<Vec<String>> {
    let items = json(cluster, list)?["items"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    Ok(items
        .iter()
        .filter_map(|one| one["name"].as_str().map(str::to_owned))
        .collect())
}

fn replicas(cluster: &Cluster, volume: &str) -> anyhow::Result<usize> {
    Ok(Volume::of(cluster, volume).get()?.replicas.len())
}

#[test]
fn a_deletion_and_a_rollback_can_be_undone() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(cluster, &format!("{REMOTE}\nvolume create db 4Mi"))?;
        fill(Volume::of(cluster, "db"), 2, 1)?;
        run_all(cluster, "backup create db@old")?;
        fill(Volume::of(cluster, "db"), 2, 2)?;
        let (old, new) = (content(cluster, "db@old")?, content(cluster, "db")?);

        run_all(cluster, "snapshot rollback db@old --yes")?;
        ensure!(content(cluster, "db")? == old);
        cluster.restart()?;
        for expected in [new, old, new] {
            let mut kept = Volume::of(cluster, "db").get()?.overwritten;
            let name = kept.pop().context("nothing was kept")?.name;
            run_all(cluster, &format!("snapshot rollback db@{name} --yes"))?;
            ensure!(content(cluster, "db")? == expected);
        }

        run_all(
            cluster,
            "backup delete db@old --yes\nvolume delete db --snapshots --yes",
        )?;
        ensure!(names(cluster, "backup list")?.is_empty());
        refused(cluster, "backup restore db@old --as restored", "not found")?;
        run_all(
            cluster,
            "volume undelete db\nbackup undelete db@old\nbackup restore db@old --as restored",
        )?;
        ensure!([content(cluster, "db")?, content(cluster, "restored")?] == [new, old]);

        // A deleted backup does not keep its name.
        run_all(
            cluster,
            "backup delete db@old --yes
             snapshot delete db@old --yes
             backup create db@old
             backup restore db@old --as second",
        )?;
        ensure!(content(cluster, "second")? == new);
        refused(cluster, "backup undelete db@old", "not in the trash")?;
        run_all(cluster, "backup delete db@old --yes\nbackup purge db@old --yes")?;
        ensure!(names(cluster, "backup list --deleted")?.is_empty());

        // Nothing would purge it once its remote is gone.
        run_all(
            cluster,
            "backup create db@last\nbackup delete db@last --yes\nremote delete r --yes",
        )?;
        run_all(cluster, REMOTE)?;
        ensure!(names(cluster, "backup list")?.is_empty());
        cluster.wait_healthy()
    })
}

#[test]
fn overwritten_content_outlasts_a_node_and_lowers_no_redundancy() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let mut kept = Vec::new();
        for (name, nodes) in [("both", &["s1", "s2"][..]), ("one", &["s1"])] {
            let volume = Volume::create(cluster, name, 4 << 20, nodes)?;
            run_all(cluster, &format!("snapshot create {name}@s"))?;
            fill(volume, 1, 1)?;
            let digest = content(cluster, name)?;
            run_all(cluster, &format!("snapshot rollback {name}@s --yes"))?;
            let old = volume.get()?.overwritten.pop().context("nothing was kept")?.name;
            kept.push((format!("{name}@{old}"), digest));
        }
        run_all(
            cluster,
            "pool set sp01 --node s3 --tag for-both,for-one\nnode drain s1 --yes",
        )?;
        cluster.kill(&["s1"])?;
        cluster.wait_node("s1", NodeState::Offline)?;
        refused(
            cluster,
            &format!("snapshot rollback {} --yes", kept[1].0),
            "not available",
        )?;
        // The engine of a move may have been running there.
        let notes = wait::that(wait::LONG, "the node can be deleted", || {
            let plan = json(cluster, "node delete s1 --force --dry-run");
            Ok(plan
                .map(|plan| plan["notes"].to_string())
                .map_err(|error| error.to_string()))
        })?;
        ensure!(
            notes.contains(&kept[1].0) && !notes.contains(&kept[0].0),
            "{notes}"
        );

        run_all(
            cluster,
            &format!(
                "node delete s1 --force --yes\nsnapshot rollback {} --yes",
                kept[0].0
            ),
        )?;
        ensure!(Volume::of(cluster, "both").wait_in_sync()?.replicas.len() == 2);
        ensure!(content(cluster, "both")? == kept[0].1);
        Ok(())
    })
}

#[test]
fn the_default_trash_refuses_nothing() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(
            cluster,
            "tenant create t --volumes 1 --snapshots 1\nclass create gold",
        )?;
        for _ in 0..2 {
            let line = "volume create db 4Mi --class gold --tenant t";
            let (status, _, warnings) = cluster.storctl(&line.split(' ').collect::<Vec<_>>())?;
            ensure!(status == 0 && !warnings.contains("warning"), "{warnings}");
            run_all(
                cluster,
                "snapshot create db@s\nvolume delete db --snapshots --yes",
            )?;
        }
        run_all(cluster, "class delete gold --yes")?;
        ensure!(names(cluster, "volume list --deleted")?.len() == 2);
        run_all(
            cluster,
            "tenant delete t --yes
             volume create other 4Mi
             volume delete other --yes
             node drain s1 --yes
             volume create last 4Mi
             volume delete last --yes
             pool delete sp01 --node s2 --yes",
        )?;
        ensure!(
            cluster
                .storctl_line("event list --limit 0")?
                .contains("trash-purged-early")
        );
        cluster.skip_orphan_check();
        Ok(())
    })
}

#[test]
fn a_run_on_request_displaces_no_scheduled_backup() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(cluster, &format!("{REMOTE}\nvolume create db 4Mi"))?;
        let line = "schedule create often --keep 1 --volume db --remote r --cron";
        cluster.storctl_ok(&line.split(' ').chain(["* * * * *"]).collect::<Vec<_>>())?;
        let scheduled = wait::that(wait::LONG, "the schedule has run", || {
            Ok(names(cluster, "backup list")?
                .pop()
                .ok_or_else(|| "no backup".to_owned()))
        })?;
        run_all(cluster, "schedule set often --cron @yearly")?;
        for _ in 0..2 {
            wait::that(wait::LONG, "the previous run has ended", || {
                Ok(run_all(cluster, "schedule run often").map_err(|error| error.to_string()))
            })?;
        }
        ensure!(names(cluster, "backup list")?.contains(&scheduled));
        ensure!(json(cluster, "schedule describe often")?["verify_every"].as_u64() > Some(0));
        Ok(())
    })
}

#[test]
fn a_copy_under_a_used_name_fails() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(cluster, &format!("{REMOTE}\nvolume create db 4Mi"))?;
        for line in [
            "snapshot create db@s",
            "backup create db@b",
            "volume clone db clone",
            "snapshot restore db@s restored",
            "volume create made --from-snapshot db@s",
            "backup restore db@b --as fetched",
        ] {
            run_all(cluster, line)?;
            cluster.storctl_exits(line, 4)?;
            run_all(cluster, &format!("{line} --if-exists keep"))?;
        }
        run_all(cluster, "volume rename db renamed")?;
        cluster.storctl_exits("backup create renamed@b", 4)?;
        run_all(cluster, "backup create renamed@b --if-exists keep")?;
        ensure!(names(cluster, "backup list")?.len() == 1);
        Ok(())
    })
}

#[test]
fn a_copy_inherits_its_protection_and_no_schedule() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(
            cluster,
            &format!(
                "{REMOTE}
                 class create gold --replicas 2
                 volume create db 4Mi --class gold
                 schedule create nightly --cron @yearly --keep 1 --class gold
                 backup create db@s
                 volume clone db clone
                 snapshot restore db@s restored
                 backup restore db@s --as fetched
                 volume clone db member --class gold"
            ),
        )?;
        for (name, schedules) in [("clone", 0), ("restored", 0), ("fetched", 0), ("member", 1)] {
            let volume = Volume::of(cluster, name).get()?;
            ensure!(
                volume.class.as_deref() == Some("gold") && volume.schedules.len() == schedules,
                "{volume:?}"
            );
        }
        run_all(cluster, "volume set clone --class gold")?;
        let run = json(cluster, "schedule run nightly")?;
        let mut covered: Vec<_> = run["volumes"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
            .collect();
        covered.sort_unstable();
        ensure!(covered == ["clone", "db", "member"], "{run}");
        Ok(())
    })
}

#[test]
fn a_volume_gets_three_replicas_if_three_nodes_can_hold_them() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(
            cluster,
            "volume create three 4Mi\nnode cordon s3\nvolume create two 4Mi\nnode uncordon s3",
        )?;
        run_all(
            cluster,
            "volume create two 4Mi\nclass create plain\nvolume create third 4Mi --class plain",
        )?;
        let counts = [
            replicas(cluster, "three")?,
            replicas(cluster, "two")?,
            replicas(cluster, "third")?,
        ];
        ensure!(counts == [3, 2, 3], "{counts:?}");
        Ok(())
    })
}

#[test]
fn a_plain_detach_fences_no_node_that_still_writes() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(cluster, "volume create db 4Mi")?;
        let mut handle = Volume::of(cluster, "db").attach_socket()?.open()?;
        cluster.kill(&[CLIENT])?;
        cluster.wait_node(CLIENT, NodeState::Offline)?;
        let cluster = &*cluster;
        let status = thread::scope(|scope| {
            let detach = scope.spawn(|| cluster.storctl(&["volume", "detach", "db", "--timeout", "45s"]));
            while !detach.is_finished() {
                handle.write(0, &noise(1, 4096))?;
                thread::sleep(std::time::Duration::from_millis(200));
            }
            anyhow::Ok(detach.join().ok().context("the command panicked")??.0)
        })?;
        ensure!(status != 0, "the detach has succeeded");
        handle.write(0, &noise(2, 4096))?;
        cluster.start_again(&[CLIENT])
    })
}

#[test]
fn an_image_whose_name_and_content_disagree_is_refused() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let file = cluster.scratch().join("vm-000001.vmdk");
        fs::write(&file, noise(1, 1 << 20))?;
        let line = format!("volume import vm {}", file.display());
        refused(cluster, &line, "--format raw")?;
        let raw = file.with_extension("raw");
        fs::write(&raw, [&b"QFI\xfb\0\0\0\x03"[..], &[0; 4088]].concat())?;
        refused(
            cluster,
            &format!("volume import vm {}", raw.display()),
            "qcow2 header",
        )?;
        ensure!(names(cluster, "volume list")?.is_empty());
        run_all(cluster, &format!("{line} --format raw"))
    })
}

//! A name keeps its backups, its trash and its replicas, unless the operator is told first.

use anyhow::ensure;
use stor_api::objects::NodeState;
use stor_tests::cluster::{self, Cluster};
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::{json, run_all, with_file};
use crate::backups::{MIB, fill, refused};

fn has_check(cluster: &Cluster, code: &str) -> anyhow::Result<bool> {
    let checks = cluster.status()?.map_or_default(|status| status.checks);
    Ok(checks.iter().any(|check| check.code == code))
}

#[test]
fn swapped_names_are_reported_until_the_backups_resume_or_are_given_up() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(
            cluster,
            "remote create r file://{dir}/remote
             class create gold --keep-deleted 7d
             volume create db1 4Mi --class gold
             snapshot create db1@good
             schedule create nightly --cron @yearly --keep 7 --volume db1 --remote r
             schedule run nightly
             snapshot restore db1@good db1-new
             volume rename db1 db1-old",
        )?;
        let said = cluster.storctl_exits("volume rename db1-new db1", 0)?;
        ensure!(
            said.contains("warning") && said.contains("the backups of schedule nightly"),
            "{said}"
        );
        ensure!(
            cluster
                .wait_check("BACKUPS_ENDED")?
                .message
                .contains("volume db1 ")
        );

        run_all(cluster, "volume set db1 --property stor/schedule=nightly")?;
        ensure!(!has_check(cluster, "BACKUPS_ENDED")?);
        run_all(cluster, "volume set db1 --property stor/schedule=")?;
        ensure!(has_check(cluster, "BACKUPS_ENDED")?);
        run_all(cluster, "volume set db1 --accept-no-backups")?;
        cluster.wait_healthy()
    })
}

#[test]
fn a_volume_in_the_trash_keeps_its_name_from_apply_and_blocks_no_reboot() -> anyhow::Result<()> {
    const FILE: &str = "classes: [{name: gold, replicas: 1, keep_deleted: 7d}]
volumes: [{name: db1, size: 4Mi, class: gold}]";
    cluster::with(|cluster| {
        ensure!(with_file(cluster, "apply", FILE)?.0 == 0);
        refused(cluster, "class set gold --keep-deleted 1M", "minutes or months")?;
        let node = Volume::of(cluster, "db1").get()?.replicas[0].node.clone();
        refused(cluster, &format!("node ok-to-stop {node}"), "db1")?;
        let said = cluster.storctl_exits("volume delete db1 --yes", 0)?;
        ensure!(said.contains("becomes final in 7d"), "{said}");
        let (status, output) = with_file(cluster, "apply --allow none", FILE)?;
        ensure!(
            status == 4 && output.contains("volume undelete"),
            "{status} {output}"
        );
        run_all(
            cluster,
            &format!("node ok-to-stop {node} --wait\nvolume undelete db1"),
        )
    })
}

#[test]
fn a_move_takes_the_place_of_the_replica_on_a_lost_node() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(cluster, "node cordon s1\nvolume create v 8Mi\nnode uncordon s1")?;
        let volume = Volume::of(cluster, "v");
        fill(volume, 1, 1)?;
        cluster.kill(&["s3"])?;
        cluster.wait_node("s3", NodeState::Offline)?;
        fill(volume, 1, 2)?;
        run_all(cluster, "node drain s2 --no-wait")?;
        wait::until(wait::LONG, "the move has copied the volume", || {
            Ok(volume
                .get()?
                .replicas
                .iter()
                .any(|one| one.node == "s1" && one.in_sync))
        })?;
        run_all(cluster, "node undrain s2\nnode lost s3 --yes")?;
        let replicas = volume.wait_in_sync()?.replicas;
        let mut nodes: Vec<_> = replicas.iter().map(|one| one.node.as_str()).collect();
        nodes.sort_unstable();
        ensure!(nodes == ["s1", "s2"], "{replicas:?}");
        cluster.start_again(&["s3"])
    })
}

#[test]
fn a_deletion_does_not_wait_for_a_lost_node() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        for name in ["gone", "kept"] {
            Volume::create(cluster, name, 4 * MIB, &["s1", "s2", "s3"])?;
            run_all(cluster, &format!("snapshot create {name}@s"))?;
        }
        cluster.kill(&["s3"])?;
        cluster.wait_node("s3", NodeState::Offline)?;
        run_all(
            cluster,
            "node lost s3 --yes --no-wait
             snapshot delete kept@s --yes
             volume delete gone --snapshots --yes
             volume purge gone --yes",
        )?;
        ensure!(json(cluster, "snapshot list")?["items"] == serde_json::json!([]));
        // A node that returns after all still has the snapshots.
        cluster.start_again(&["s3"])?;
        cluster.wait_node("s3", NodeState::Online)?;
        run_all(cluster, "node undrain s3")?;
        Volume::of(cluster, "kept").wait_in_sync()?;
        wait::until(wait::LONG, "both snapshots are listed", || {
            let (_, listed, _) = cluster.storctl(&["pool", "check"])?;
            Ok(listed.matches(".data").count() == 2 && !listed.contains("/r2."))
        })?;
        run_all(cluster, "pool check --remove --yes")
    })
}

#[test]
fn a_preferred_replica_overwrites_only_after_a_confirmation() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        Volume::without_checksums(cluster, "v", 4 * MIB, &["s1", "s2"])?;
        ensure!(
            cluster
                .storctl_exits("volume scrub v --prefer s1", 2)?
                .contains("--yes")
        );
        ensure!(json(cluster, "volume describe v")?["scrub"].is_null());
        run_all(cluster, "volume scrub v --prefer s1 --yes --wait")
    })
}

#[test]
fn a_class_names_the_volumes_that_lack_its_count() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(
            cluster,
            "class create c --replicas 2\nvolume create v 4Mi --class c",
        )?;
        run_all(cluster, "replica remove v --id 0 --yes")?;
        let warns = |count| {
            anyhow::Ok(
                cluster
                    .storctl_exits(&format!("class set c --replicas {count}"), 0)?
                    .contains("warning"),
            )
        };
        ensure!(!warns(1)? && warns(2)?);
        run_all(cluster, "volume set v --class c")?;
        ensure!(Volume::of(cluster, "v").wait_in_sync()?.replicas.len() == 2);
        Ok(())
    })
}

#[test]
fn increases_at_the_same_time_add_up() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let cluster = &*cluster;
        run_all(cluster, "volume create v 4Mi")?;
        std::thread::scope(|scope| {
            let all = [(); 4].map(|()| scope.spawn(|| run_all(cluster, "volume resize v +4Mi")));
            all.into_iter()
                .try_for_each(|one| one.join().map_err(|_| anyhow::anyhow!("panicked"))?)
        })?;
        ensure!(Volume::of(cluster, "v").get()?.size_bytes == 20 * MIB);
        Ok(())
    })
}

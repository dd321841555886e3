//! Commands that are refused or repeated on a healthy cluster.

use anyhow::ensure;
use stor_tests::cluster::{self, CLIENT};
use stor_tests::volume::Volume;

use super::{MIB, ready_snapshots, refused};

#[test]
fn refused_deletion_keeps_volume_and_snapshots() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", MIB, &["s1", "s2"])?;
        volume.attach_socket()?;
        cluster.storctl_line("snapshot create db1@a")?;
        refused(cluster, "volume delete db1 --snapshots", "attached")?;
        refused(cluster, "volume delete db1 --snapshots --force", "attached")?;
        volume.detach(CLIENT)?;

        cluster.storctl_line("volume set db1 --protect")?;
        for options in [
            "",
            " --force",
            " --snapshots",
            " --snapshots --force",
            " --keep-snapshots",
        ] {
            refused(cluster, &format!("volume delete db1{options}"), "--no-protect")?;
        }
        refused(cluster, "snapshot rollback db1@a", "--no-protect")?;
        refused(
            cluster,
            "volume set db1 --no-protect --iops 5 --class absent",
            "not found",
        )?;
        ensure!(volume.get()?.limits.iops.is_none());
        cluster.kill(&["s2"])?;
        refused(cluster, "replica remove db1 --node s1 --force", "--no-protect")?;
        cluster.start_again(&["s2"])?;
        ensure!(ready_snapshots(cluster, "db1")? == ["a"]);

        cluster.storctl_line("volume set db1 --no-protect")?;
        cluster.storctl_line("volume delete db1 --snapshots --yes")?;
        ensure!(cluster.storctl_line("snapshot list -o name")?.is_empty());
        ensure!(cluster.storctl_line("volume list -o name")?.is_empty());
        Ok(())
    })
}

#[test]
fn repeated_create_says_that_nothing_was_done() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        for line in [
            "class create gold",
            "tenant create team",
            "volume create db1 4Mi",
            "snapshot create db1@a",
            "snapshot restore db1@a db2",
            "volume clone db1 db3",
        ] {
            let first = cluster.storctl_line(&format!("{line} --if-exists fail"))?;
            let second = cluster.storctl_line(&format!("{line} --if-exists keep"))?;
            ensure!(
                first.contains("created") && !second.contains("created"),
                "{first}{second}"
            );
            ensure!(
                second.contains("already exists") && second.contains("nothing was copied"),
                "{second}"
            );
            refused(cluster, &format!("{line} --if-exists fail"), "already exists")?;
        }
        cluster.storctl_line("snapshot create db2")?;
        cluster.storctl_line("snapshot create db2")?;
        ensure!(ready_snapshots(cluster, "db2")?.len() == 2);

        cluster.storctl_line("volume resize db1 8Mi")?;
        cluster.storctl_line("volume create db1 4Mi")?;
        cluster.storctl_line("volume create db1 8Mi")?;
        refused(cluster, "volume create db1 6Mi", "its size is 8.0 MiB")
    })
}

#[test]
fn class_change_keeps_a_minimum_that_was_set_later() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        cluster.storctl_line("class create two --replicas 2")?;
        cluster.storctl_line("class create one --replicas 1")?;
        let volume = Volume::create(cluster, "db1", MIB, &["s1", "s2"])?;
        cluster.storctl_line("volume set db1 --min-in-sync 2")?;
        cluster.storctl_line("volume set db1 --class two")?;
        ensure!(volume.get()?.min_in_sync == 2);
        refused(cluster, "volume set db1 --class one", "--min-in-sync 1")?;
        cluster.storctl_line("volume set db1 --class one --min-in-sync 1")?;
        ensure!(volume.get()?.replicas.len() == 1);
        Ok(())
    })
}

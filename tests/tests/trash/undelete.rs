//! A deleted volume comes back with its data, until its time ends or it is purged.

use anyhow::ensure;
use stor_tests::cluster;
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::content;
use crate::backups::{fill, refused};
use crate::consequences::{json, run_all};

#[test]
fn a_deleted_volume_comes_back_with_its_snapshots() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(
            cluster,
            "class create gold --keep-deleted 7d --replicas 2
             tenant create t --volumes 2
             volume create db 4Mi --class gold --tenant t",
        )?;
        fill(Volume::of(cluster, "db"), 2, 1)?;
        run_all(cluster, "snapshot create db@first")?;
        fill(Volume::of(cluster, "db"), 2, 2)?;
        let contents = [content(cluster, "db")?, content(cluster, "db@first")?];
        run_all(cluster, "volume delete db --snapshots --yes")?;
        ensure!(cluster.storctl_line("volume list -o name")?.is_empty());
        ensure!(cluster.storctl_line("snapshot list -o name")?.is_empty());
        ensure!(cluster.storctl_line("status")?.contains("1 volume"));

        // The name is free, and the space still counts.
        run_all(cluster, "volume create db 4Mi --class gold --tenant t")?;
        refused(cluster, "volume create third 4Mi --tenant t", "1 in the trash")?;
        refused(cluster, "volume undelete db", "already in use")?;
        // Its replicas are still looked after.
        let deleted = json(cluster, "volume list --deleted")?["items"][0].clone();
        let node = deleted["replicas"][0]["node"].as_str().unwrap_or_default();
        run_all(cluster, &format!("node drain {node} --yes\nnode undrain {node}"))?;
        cluster.restart()?;

        run_all(cluster, "volume delete db --yes")?;
        refused(cluster, "volume undelete db", "has 2 volumes")?;
        refused(cluster, "volume purge db --yes", "has 2 volumes")?;
        let id = deleted["id"].as_str().unwrap_or_default();
        run_all(cluster, &format!("volume undelete {id} --as old"))?;
        ensure!([content(cluster, "old")?, content(cluster, "old@first")?] == contents);
        refused(cluster, "volume purge db", "--yes")?;
        run_all(cluster, "volume purge db --yes")?;
        ensure!(cluster.storctl_line("volume list --deleted -o name")?.is_empty());
        cluster.wait_healthy()
    })
}

#[test]
fn only_a_volume_whose_time_has_ended_is_purged() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(
            cluster,
            "class create brief --keep-deleted 1s
             class create scratch --keep-deleted off
             volume create plain 4Mi --class scratch
             volume create short 4Mi --class brief
             volume create long 4Mi --class brief
             volume set long --property stor/keep-deleted=1h",
        )?;
        for name in ["plain", "short", "long"] {
            fill(Volume::of(cluster, name), 1, 1)?;
        }
        run_all(
            cluster,
            "volume delete long plain short --yes\nclass set brief --keep-deleted off",
        )?;
        refused(cluster, "volume undelete plain", "plain")?;
        wait::that(wait::LONG, "one volume is left in the trash", || {
            let names = cluster.storctl_line("volume list --deleted -o name")?;
            Ok(if names.lines().count() == 1 {
                Ok(())
            } else {
                Err(names)
            })
        })?;
        run_all(cluster, "volume undelete long")?;
        cluster.wait_healthy()
    })
}

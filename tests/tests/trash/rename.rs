//! `storctl volume rename`.

use anyhow::ensure;
use stor_tests::cluster::{self, CLIENT};
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::content;
use crate::backups::{fill, refused};
use crate::consequences::{json, run_all};

#[test]
fn snapshots_schedules_and_backups_follow_a_renamed_volume() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(
            cluster,
            "remote create r file://{dir}/remote
             volume create old 4Mi
             volume create taken 4Mi
             schedule create nightly --cron @yearly --keep 2 --volume old --remote r",
        )?;
        let volume = Volume::of(cluster, "old");
        fill(volume, 2, 1)?;
        let first = content(cluster, "old")?;
        run_all(
            cluster,
            "snapshot create old@s\nbackup create old@b --remote r\nschedule run nightly",
        )?;
        volume.attach_socket()?;
        refused(cluster, "volume rename old now", "attached")?;
        volume.detach(CLIENT)?;
        refused(cluster, "volume rename old taken", "already in use")?;
        run_all(cluster, "volume set taken --property kubernetes/claim=data")?;
        refused(cluster, "volume rename taken free", "PersistentVolume")?;

        run_all(cluster, "volume rename old now")?;
        fill(Volume::of(cluster, "now"), 2, 2)?;
        ensure!(content(cluster, "now@s")? == first);
        ensure!(json(cluster, "schedule describe nightly")?["target"]["volume"] == "now");
        run_all(cluster, "backup restore now@b --remote r --as restored")?;
        ensure!(content(cluster, "restored")? == first);

        // The schedule's retention counts the backups under both names.
        let scheduled = || {
            let names = cluster.storctl_line("backup list --volume now -o name")?;
            anyhow::Ok(
                names
                    .lines()
                    .filter(|name| name.contains("nightly"))
                    .map(|name| name[..3].to_owned())
                    .collect::<Vec<_>>(),
            )
        };
        run_all(cluster, "schedule run nightly")?;
        let mut both = scheduled()?;
        both.sort();
        ensure!(both == ["now", "old"], "{both:?}");
        run_all(cluster, "schedule run nightly")?;
        wait::that(wait::LONG, "the oldest backup is pruned", || {
            let left = scheduled()?;
            Ok(if left == ["now", "now"] {
                Ok(())
            } else {
                Err(format!("{left:?}"))
            })
        })?;
        cluster.wait_healthy()
    })
}

#[test]
fn a_backup_is_never_guessed_after_two_volumes_have_swapped_names() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run_all(cluster, "remote create r file://{dir}/remote")?;
        let mut volumes = Vec::new();
        for (seed, name) in [(1, "blue"), (2, "green")] {
            let id = json(cluster, &format!("volume create {name} 4Mi"))?["id"].clone();
            fill(Volume::of(cluster, name), 1, seed)?;
            run_all(cluster, &format!("backup create {name}@monday --remote r"))?;
            volumes.push((
                id.as_str().unwrap_or_default().to_owned(),
                content(cluster, name)?,
            ));
        }
        run_all(
            cluster,
            "volume rename blue other\nvolume rename green blue\nvolume rename other green",
        )?;
        refused(cluster, "backup delete blue@monday --yes", "two backups")?;
        for (number, (id, expected)) in volumes.into_iter().enumerate() {
            refused(
                cluster,
                "backup restore blue@monday --as copy",
                &format!("{id}@monday"),
            )?;
            run_all(cluster, &format!("backup restore {id}@monday --as copy{number}"))?;
            ensure!(content(cluster, &format!("copy{number}"))? == expected);
        }
        Ok(())
    })
}

//! What commands report about repeated requests, damaged backups and remotes that are not what they seem.

use std::fs;

use anyhow::ensure;
use stor_tests::cluster::{self, Cluster};
use stor_tests::volume::{SIZE, Volume};

use super::{MIB, Target, back_up, files_below, fill, refused};

/// Runs a test with the remote `r` and the volume `db`, which has 1 MiB of data.
fn with_volume(test: fn(&Cluster, &Target) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        target.add_to(cluster)?;
        fill(Volume::create(cluster, "db", SIZE, &["s1"])?, 1, 1)?;
        test(cluster, &target)
    })
}

#[test]
fn repeated_commands_say_that_nothing_was_copied() -> anyhow::Result<()> {
    with_volume(|cluster, target| {
        for line in [
            "backup create db@daily",
            "backup restore db@daily --as copy",
            "schedule create n --cron 0\t0\t1\t1\t* --keep 1 --volume db",
            &format!("remote create again {}", target.arguments()),
        ] {
            ensure!(cluster.storctl_line(line)?.contains(" created"), "{line}");
            let again = cluster.storctl_line(&format!("{line} --if-exists keep"))?;
            ensure!(
                again.contains("exists (since 2") && again.contains("nothing was copied"),
                "{again}"
            );
            refused(cluster, &format!("{line} --if-exists fail"), "already exists")?;
        }
        ensure!(
            cluster
                .storctl_line("event list -o json")?
                .matches("already complete")
                .count()
                == 1
        );
        refused(cluster, "volume import db /dev/null", "already exists")?;
        ensure!(
            cluster
                .storctl_line("volume import db /dev/null --if-exists keep")?
                .contains("nothing was copied")
        );
        ensure!(back_up(cluster, "db")?.1 < MIB && back_up(cluster, "db --full")?.1 > MIB);
        ensure!(
            cluster
                .storctl_line("backup list --remote r -o name")?
                .matches("db@2")
                .count()
                == 2
        );
        Ok(())
    })
}

#[test]
fn damage_is_shown_until_the_backup_is_repaired_or_deleted() -> anyhow::Result<()> {
    with_volume(|cluster, target| {
        let damage = || {
            let mut packs = files_below(&target.path())?;
            packs.retain(|path| path.metadata().is_ok_and(|file| file.len() > MIB));
            anyhow::Ok(packs.iter().try_for_each(fs::remove_file)?)
        };
        let expect_shown = |expected| {
            let (list, status) = (
                cluster.storctl_line("backup list")?,
                cluster.storctl_line("status -o json")?,
            );
            ensure!(
                [list.contains("damaged"), status.contains("BACKUP_DAMAGED")] == [expected; 2],
                "{list} {status}"
            );
            Ok(())
        };
        back_up(cluster, "db@a")?;
        damage()?;
        refused(cluster, "backup verify db@a", "damaged")?;
        expect_shown(true)?;
        back_up(cluster, "db@b")?;
        cluster.storctl_line("backup verify db@a")?;
        expect_shown(false)?;
        cluster.storctl_line("backup delete db@a --yes")?;
        cluster.storctl_line("backup purge db@a --yes")?;
        damage()?;
        refused(cluster, "backup restore db@b --as copy", "under a new name")?;
        expect_shown(true)?;
        cluster.storctl_line("volume delete copy --yes")?;
        // Another cluster may delete the backup.
        fs::remove_file(target.path().join("backups/db/b.json"))?;
        cluster.storctl_line("backup delete db@b --yes")?;
        expect_shown(false)
    })
}

#[test]
fn damage_that_one_job_finds_reaches_every_backup_that_needs_the_data() -> anyhow::Result<()> {
    with_volume(|cluster, target| {
        for name in ["db@a", "db@b", "db@c"] {
            back_up(cluster, name)?;
        }
        let mut packs = files_below(&target.path())?;
        packs.retain(|path| path.metadata().is_ok_and(|file| file.len() > MIB));
        crate::snapshots::damage::flip(&packs[0], MIB / 2)?;
        refused(cluster, "backup verify db@a", "damaged")?;
        cluster.storctl_line("backup delete db@a --yes")?;
        let shown = || {
            anyhow::Ok((
                cluster.storctl_line("backup list")?.matches("damaged").count(),
                cluster.storctl_line("status -o json")?.contains("BACKUP_DAMAGED"),
                cluster
                    .storctl_line("volume list --no-backup-within 1h -o name")?
                    .contains("db"),
            ))
        };
        ensure!(shown()? == (2, true, true), "{:?}", shown());

        back_up(cluster, "db@d")?;
        ensure!(shown()? == (0, false, false), "{:?}", shown());
        cluster.storctl_line("backup verify db@b").map(drop)
    })
}

#[test]
fn another_repository_at_the_location_of_a_remote_is_refused() -> anyhow::Result<()> {
    with_volume(|cluster, target| {
        fs::remove_dir_all(target.path())?;
        cluster.storctl_line(&format!("remote create other {}", target.arguments()))?;
        refused(
            cluster,
            "backup create db@a --remote r",
            "holds another repository",
        )
    })
}

#[test]
fn catalogue_backups_are_for_administrators_and_downloads_are_audited() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with_three_controllers(|cluster| {
        target.add_to(cluster)?;
        let scratch = cluster.scratch().display().to_string();
        cluster.storctl_line("schedule create meta --cron 0\t0\t1\t1\t* --keep 1 --catalogue --remote r")?;
        cluster.storctl_line(&format!("token create op --role operator --file {scratch}/op"))?;
        for line in ["schedule delete meta", "backup delete _catalogue@x"] {
            refused(
                cluster,
                &format!("{line} --yes --token-file {scratch}/op"),
                "requires the role admin",
            )?;
        }
        for (number, url) in cluster.client().urls().iter().enumerate() {
            cluster.storctl_line(&format!("controller backup {scratch}/{number} --url {url}"))?;
        }
        let audit = cluster.storctl_line("audit list -o json")?;
        ensure!(audit.matches("download-catalogue").count() == 3, "{audit}");
        Ok(())
    })
}

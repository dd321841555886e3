//! Restores into an existing volume.

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::objects::BackupJob;
use stor_tests::cluster::CLIENT;
use stor_tests::volume::Volume;

use super::site::{Site, with_one};
use crate::backups::{MIB, fill, wait_for_job};

const RESTORE: &str = "backup restore db1@good --into db1 --yes";

fn restore(site: &Site, options: &str) -> anyhow::Result<BackupJob> {
    Ok(serde_json::from_str(
        &site.ok(&format!("{RESTORE} -o json {options}"))?,
    )?)
}

#[test]
fn restore_needs_no_key_and_keeps_the_previous_content() -> anyhow::Result<()> {
    with_one(|site| {
        site.install_key("key")?;
        site.ok("volume create db1 32Mi --encrypt --key-file key")?;
        let volume = Volume::of(site, "db1");
        fill(volume, 8, 1)?;
        let (plaintext, ciphertext) = (site.export("db1 --key-file key")?, site.digest("db1")?);
        site.ok("backup create db1@good")?;
        fill(volume, 16, 2)?;
        let previous = site.digest("db1")?;

        volume.attach_socket()?;
        site.refused(RESTORE, "attached")?;
        volume.detach(CLIENT)?;
        site.wait_list("snapshot list", &["db1@good"])?;
        site.check("db1", previous)?;

        std::fs::remove_dir_all(site.dir().join(CLIENT).join("keys"))?;
        let job = restore(site, "")?;
        ensure!(
            job.in_place && (8 * MIB..9 * MIB).contains(&job.downloaded_bytes),
            "{job:?}"
        );
        site.check("db1", ciphertext)?;
        ensure!(site.export("db1 --key-file key")? == plaintext);
        volume.check_scrub_is_clean()?;
        site.ok(&format!(
            "snapshot rollback db1@{} --yes",
            job.snapshot.context("no snapshot")?
        ))?;
        site.check("db1", previous)
    })
}

#[test]
fn cancelled_restore_blocks_attaching_until_it_is_rolled_back_or_repeated() -> anyhow::Result<()> {
    with_one(|site| {
        let volume = Volume::create(site, "db1", 64 * MIB, &["s1", "s2"])?;
        fill(volume, 64, 1)?;
        let good = site.digest("db1")?;
        site.ok("backup create db1@good")?;
        fill(volume, 64, 2)?;
        let previous = site.digest("db1")?;
        for expected in [previous, good] {
            site.set_slow(true)?;
            let id = restore(site, "--no-wait")?.id;
            site.wait_changed("db1", previous)?;
            site.refuses_to_attach("db1", "restore")?;
            site.run(site.client().send(calls::cancel_backup_job(&id)))?;
            let job = wait_for_job(site, &id, |job| job.state.is_finished())?;
            site.wait_check("RESTORE_INCOMPLETE")?;
            site.storctl_exits("wait volume db1 --for state=healthy --timeout 1s", 7)?;
            ensure!(site.digest("db1")? != good, "the restore ended too soon");
            site.refuses_to_attach("db1", "restore")?;
            site.set_slow(false)?;
            if expected == previous {
                site.ok(&format!(
                    "snapshot rollback db1@{} --yes",
                    job.snapshot.context("no snapshot")?
                ))?;
            } else {
                let snapshot = restore(site, "")?.snapshot.context("no snapshot")?;
                ensure!(site.export(&format!("db1@{snapshot}"))? == previous);
            }
            volume.attach_socket()?;
            volume.detach(CLIENT)?;
            site.check("db1", expected)?;
            site.wait_healthy()?;
        }
        Ok(())
    })
}

#[test]
fn restore_whose_snapshot_fails_advises_no_rollback_to_it() -> anyhow::Result<()> {
    with_one(|site| {
        Volume::create_with(site, "db1", 8 * MIB, &["s1", "s2"], |request| {
            request.min_in_sync = Some(2);
        })?;
        site.ok("backup create db1@good")?;
        site.kill(&["s1"])?;
        let (status, _, error) = site.storctl(&RESTORE.split(' ').collect::<Vec<_>>())?;
        ensure!(
            status != 0 && error.contains("nothing was written") && !error.contains("rollback"),
            "{error}"
        );
        site.start_again(&["s1"])
    })
}

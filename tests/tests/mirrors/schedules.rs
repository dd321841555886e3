//! Edited schedules, and the protection that a volume shows.

use anyhow::ensure;
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::site::{Pools, SCHEDULE, mirrored, with_one, with_two};
use crate::backups::{MIB, fill};

#[test]
fn edited_schedule_prunes_its_earlier_backups_and_verifies() -> anyhow::Result<()> {
    const UNPROTECTED: &str = "volume list --no-backup-within 24h";
    with_one(|site| {
        fill(Volume::create(site, "db1", 8 * MIB, &["s1", "s2"])?, 4, 1)?;
        site.ok("volume create other 8Mi")?;
        site.ok(&format!("{SCHEDULE} --keep 3 --volume db1"))?;
        ensure!(site.details("db1")?.schedules == ["dr"]);
        site.wait_list(UNPROTECTED, &["db1", "other"])?;
        let (first, second) = (site.run_schedule("db1")?, site.run_schedule("db1")?);
        site.wait_list("backup list", &[&first, &second])?;
        site.wait_list(UNPROTECTED, &["other"])?;

        site.ok(
            "schedule set dr --cron '30 2 29 2 *' --time-zone Europe/Vienna --keep 2 --verify-every 1 --yes",
        )?;
        let third = site.run_schedule("db1")?;
        site.wait_list("backup list", &[&second, &third])?;
        wait::until(wait::LONG, "the new backup is verified", || {
            let jobs: serde_json::Value = serde_json::from_str(&site.ok("backup jobs -o json")?)?;
            let mut jobs = jobs["items"].as_array().into_iter().flatten();
            let name = third.trim_start_matches("db1@");
            Ok(jobs.any(|job| job["kind"] == "verify" && job["state"] == "done" && job["name"] == name))
        })?;

        site.ok("schedule set dr --verify-every 0 --full-every 1")?;
        site.ok("schedule pause dr")?;
        site.relay.take_bytes();
        let fourth = site.run_schedule("db1")?;
        ensure!(site.relay.take_bytes() > 4 * MIB, "the backup was not a full one");
        site.wait_list("backup list", &[&third, &fourth])?;
        site.wait_list("snapshot list", &[&fourth])
    })
}

#[test]
fn snapshots_of_a_mirror_do_not_fill_the_quota_that_a_schedule_needs() -> anyhow::Result<()> {
    with_two(Pools::Host, |a, b| {
        for site in [a, b] {
            site.ok("tenant create t --snapshots 2")?;
            site.ok("remote grant offsite t")?;
        }
        a.ok("volume create db1 8Mi --tenant t")?;
        a.ok(&format!("{SCHEDULE} --keep 8 --volume db1"))?;
        a.run_schedule("db1")?;
        b.ok("remote hand-over offsite t")?;
        b.ok("mirror create db1 --source db1")?;
        for (from, to) in [(a, b), (b, a)] {
            from.ok("mirror demote db1")?;
            to.ok("mirror promote db1")?;
            to.wait_announced("db1")?;
            wait::until(wait::LONG, "the promotion's snapshot is deleted", || {
                Ok(!to.ok("snapshot list")?.contains("promoted-"))
            })?;
            to.run_schedule("db1")?;
        }
        a.run_schedule("db1").map(drop)
    })
}

#[test]
fn standby_in_the_trash_is_named_with_a_remedy_that_works() -> anyhow::Result<()> {
    with_two(Pools::Host, |a, b| {
        for site in [a, b] {
            site.ok("class create gold --keep-deleted 7d")?;
        }
        a.ok("volume create db1 8Mi --class gold")?;
        a.ok("backup create db1")?;
        b.ok("mirror create db1 --source db1")?;
        b.ok("mirror delete db1 --yes")?;
        b.ok("volume delete db1 --snapshots --yes")?;
        b.refused("mirror create db1 --source db1", "volume purge")?;
        b.ok("volume purge db1 --yes")?;
        b.ok("mirror create db1 --source db1").map(drop)
    })
}

#[test]
fn name_that_leaves_its_standby_behind_is_reported_until_it_has_a_new_one() -> anyhow::Result<()> {
    with_two(Pools::Host, |a, b| {
        mirrored(a, b, 2)?;
        a.ok("volume clone db1 copy")?;
        a.ok("volume rename db1 old")?;
        wait::until(wait::LONG, "the plan names the standby", || {
            Ok(a.ok("volume rename copy db1 --dry-run")?.contains("a standby"))
        })?;
        a.ok("volume rename copy db1")?;
        a.ok("schedule set dr --volume db1")?;
        let backup = a.run_schedule("db1")?;
        a.wait_check("STANDBY_LEFT_BEHIND")?;
        a.ok("volume set db1 --property stor/standby=none")?;
        a.wait_healthy()?;
        a.ok("volume set db1 --property stor/standby=")?;
        a.wait_check("STANDBY_LEFT_BEHIND")?;
        b.ok("volume rename db1 old")?;
        b.ok("mirror create db1 --source db1")?;
        b.wait_applied("db1", &backup)?;
        a.wait_healthy()
    })
}

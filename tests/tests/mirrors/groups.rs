//! A group as a whole: its drills, its differences, and the demotions that its standbys could not answer.

use anyhow::{Context as _, ensure};
use stor_api::objects::MirrorState;
use stor_tests::cluster::Setup;
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::site::{Pools, SCHEDULE, Site, mirrored, with_sites, with_two};
use crate::backups::fill;

fn add_member(site: &Site, name: &str) -> anyhow::Result<()> {
    site.ok(&format!("volume create {name} 4Mi"))?;
    site.ok(&format!(
        "volume set {name} --property app=shop,kubernetes/namespace=shop,kubernetes/claim={name}"
    ))?;
    fill(Volume::of(site, name), 1, 1)
}

fn wait_difference(site: &Site, text: &str) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("the health has {text:?}"), || {
        let message = site.wait_check("MIRROR_GROUP_DIFFERS")?.message;
        Ok(message.contains(text).then_some(()).ok_or(message))
    })
}

/// Runs a test on the group `dr` of `db1` and `log1` in the first site, which the second one follows.
fn with_group(test: fn(&Site, &Site) -> anyhow::Result<()>) -> anyhow::Result<()> {
    let setup = Setup::ONE_CONTROLLER.with_timeouts("mirror-poll=1");
    with_sites(&["a", "b"], setup, Pools::Host, &|sites| {
        let (a, b) = (&sites[0], &sites[1]);
        add_member(a, "db1")?;
        add_member(a, "log1")?;
        b.refused("mirror create --group dr", "not found")?;
        a.ok(&format!("{SCHEDULE} --keep 2 -l app=shop --group"))?;
        a.run_schedule("db1")?;
        b.ok("mirror create --group dr")?;
        test(a, b)
    })
}

#[test]
fn drill_clones_all_members_or_none_and_the_mirrors_go_on() -> anyhow::Result<()> {
    with_group(|a, b| {
        let old = a.digest("db1")?;
        b.ok("volume create log1-drill 1Mi")?;
        b.refused("mirror drill --group dr", "log1-drill")?;
        b.wait_list("volume list", &["db1", "log1", "log1-drill"])?;
        b.refused("mirror drill --group dr --suffix A/B", "suffix")?;

        let claims = b.ok("mirror drill --group dr --suffix test")?;
        for part in ["volumeHandle: db1-test", "namespace: shop-test", "name: log1"] {
            ensure!(claims.contains(part), "{claims}");
        }
        fill(Volume::of(a, "db1"), 1, 2)?;
        b.wait_applied("db1", &a.run_schedule("db1")?)?;
        b.check("db1-test", old)?;
        b.check("db1", a.digest("db1")?)?;

        b.refused("remote delete offsite --yes", "mirror")?;
        b.ok("mirror delete --group dr --yes")?;
        b.wait_list("mirror list", &[])?;
        b.wait_list("mirror groups", &[])?;
        b.check("db1", a.digest("db1")?)
    })
}

#[test]
fn former_primary_follows_its_group_again_from_nothing() -> anyhow::Result<()> {
    with_group(|a, b| {
        a.ok("schedule delete dr --yes")?;
        wait_difference(b, "no longer has the group")?;
        a.ok(&format!("{SCHEDULE} --keep 2 -l app=shop --group"))?;
        b.wait_applied("db1", &a.run_schedule("db1")?)?;
        a.ok("volume delete db1 log1 --snapshots --yes")?;
        b.ok("mirror promote --all --force --yes")?;
        b.run_schedule("db1")?;
        a.ok("mirror create --group dr")?;
        a.check("db1", b.digest("db1")?)?;
        a.check("log1", b.digest("log1")?)
    })
}

#[test]
fn rejoin_finds_a_conflict_before_the_next_poll() -> anyhow::Result<()> {
    with_two(Pools::Host, |a, b| {
        let source = mirrored(a, b, 1)?;
        fill(source, 1, 2)?;
        b.relay.set_cut(true);
        a.ok("mirror demote db1")?;
        b.ok("mirror promote db1 --force --yes")?;
        b.relay.set_cut(false);
        b.run_schedule("db1")?;
        ensure!(
            a.ok("mirror rejoin db1 --yes")?
                .contains("keeps its diverged data")
        );
        a.check("db1", b.digest("db1")?)
    })
}

#[test]
fn commands_do_not_report_what_they_could_not_read() -> anyhow::Result<()> {
    with_two(Pools::Host, |a, b| {
        mirrored(a, b, 1)?;
        b.relay.set_cut(true);
        b.refused("mirror rejoin db1 --yes", "remote offsite")?;
        b.relay.set_cut(false);
        b.ok("mirror promote db1 --force --yes")?;
        b.relay.set_cut(true);
        let promoted = b.ok("mirror promote db1 2>&1")?;
        ensure!(promoted.contains("may have taken it over"), "{promoted}");
        Ok(())
    })
}

#[test]
fn member_without_a_standby_is_named_and_stops_a_planned_switch() -> anyhow::Result<()> {
    with_group(|a, b| {
        b.ok("volume create idx1 1Mi")?;
        add_member(a, "idx1")?;
        a.run_schedule("db1")?;
        wait_difference(b, "idx1 already exists")?;
        b.refused("mirror drill --group dr", "idx1")?;
        a.refused("mirror demote --group dr", "has no standby of idx1")?;
        a.wait_list("mirror list", &[])?;
        a.ok("mirror demote --group dr --force")?;
        b.refused("mirror promote --group dr", "member idx1 has no standby")?;

        b.ok("volume delete idx1 --yes")?;
        b.wait_state("idx1", MirrorState::Standby)?;
        b.ok("mirror promote --group dr")?;
        b.check("idx1", a.digest("idx1")?)?;
        add_member(b, "idx2")?;
        a.wait_applied("idx2", &b.run_schedule("idx2")?)?;
        a.wait_healthy()?;
        b.wait_healthy()
    })
}

#[test]
fn member_stays_one_without_its_grant_and_is_named_when_it_leaves() -> anyhow::Result<()> {
    with_group(|a, b| {
        for site in [a, b] {
            site.ok("tenant create t1")?;
            site.ok("remote grant offsite t1")?;
        }
        a.ok("volume create idx1 4Mi --tenant t1")?;
        a.ok("volume set idx1 --property app=shop")?;
        let first = a.run_schedule("idx1")?;
        wait::until(wait::LONG, "the namesake is not taken for the owner", || {
            Ok(b.ok("status -o json")?
                .contains("the tenant t1 of another cluster"))
        })?;
        b.refused("mirror create --group dr", "remote hand-over offsite t1")?;
        b.ok("remote hand-over offsite t1")?;
        b.wait_applied("idx1", &first)?;
        a.ok("remote revoke offsite t1 --yes")?;
        ensure!(a.ok("mirror demote --group dr")?.contains("idx1 is a standby"));
        b.ok("mirror promote --group dr")?;
        b.wait_state("idx1", MirrorState::Primary)?;

        // Its standby has only the final backup.
        b.ok("volume set log1 --property app= --yes")?;
        wait_difference(a, "log1 is no longer a member")
    })
}

#[test]
fn standby_with_the_name_of_another_member_must_be_renamed() -> anyhow::Result<()> {
    with_group(|a, b| {
        for name in ["x", "y"] {
            a.ok(&format!("volume create {name} 1Mi"))?;
            a.ok(&format!("volume set {name} --property app=shop"))?;
        }
        let backup = a.run_schedule("x")?;
        b.wait_applied("x", &backup)?;
        b.wait_applied("y", &backup.replacen('x', "y", 1))?;
        let rename = |site: &Site| {
            site.ok("volume rename x old")
                .and_then(|_| site.ok("volume rename y x"))
        };
        rename(a)?;
        wait_difference(b, "standby x has the name of another member")?;
        a.ok("mirror demote --group dr")?;
        b.refused("mirror promote --group dr", "the data of old")?;
        for name in ["x", "y"] {
            b.wait_mirror(name, "is complete", &|one| {
                one.backup.as_ref().is_some_and(|name| name.contains("@final-"))
            })?;
        }
        rename(b)?;
        b.ok("mirror promote --group dr").map(drop)
    })
}

#[test]
fn time_in_the_future_has_no_age_and_stops_no_schedule() -> anyhow::Result<()> {
    if let Some(missing) = stor_tests::cluster::Cluster::missing_faketime() {
        stor_tests::skip::skipped("a wrong clock", &missing);
        return Ok(());
    }
    with_group(|a, b| {
        let restart = |seconds| {
            for daemon in a.daemons() {
                a.terminate(daemon)?;
                a.start_with_wall_clock(daemon, seconds)?;
            }
            wait::until(wait::LONG, "the nodes are back", || {
                Ok(a.status()?
                    .is_some_and(|status| status.checks.iter().all(|one| !one.code.starts_with("NODE_O"))))
            })
        };
        // MinIO refuses a clock that is 15 minutes ahead.
        restart(780)?;
        let future = a.run_schedule("db1")?;
        restart(0)?;
        b.wait_applied("db1", &future)?;
        b.wait_check("MIRROR_BEHIND")?;
        ensure!(b.ok("mirror list")?.contains("unknown age"));
        a.wait_list("volume list --no-backup-within 1h", &["db1", "log1"])?;

        fill(Volume::of(a, "db1"), 1, 2)?;
        a.ok("schedule set dr --cron '* * * * *' --yes")?;
        b.wait_mirror("db1", "has a planned run", &|one| {
            one.backup.as_ref() != Some(&future)
        })?;
        a.ok("schedule set dr --cron '0 0 29 2 *'")?;
        b.check("db1", a.digest("db1")?)?;
        b.wait_healthy()?;
        wait::until(wait::LONG, "the schedule is idle", || {
            Ok(!a.ok("schedule list")?.contains("running"))
        })?;
        let planned = a.details("db1")?.last_backup.context("no last backup")?.name;
        let last = a.run_schedule("db1")?;
        a.wait_list("backup list --volume db1", &[&format!("db1@{planned}"), &last])
    })
}

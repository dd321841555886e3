//! Two sites of which only one is upgraded, and an upgrade in the middle of a switch.

use anyhow::Context as _;
use stor_tests::cluster::{self, Cluster, Setup};
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::release::programs;
use crate::backups::{check_replicas, digest, fill};

const VOLUMES: [&str; 2] = ["db1", "log1"];

fn ok(cluster: &Cluster, line: &str) -> anyhow::Result<String> {
    cluster.storctl_exits(&format!("{line} --timeout 150s"), 0)
}

fn write(cluster: &Cluster, seed: u64) -> anyhow::Result<()> {
    VOLUMES
        .iter()
        .try_for_each(|name| fill(Volume::of(cluster, name), 1, seed))
}

fn check_equal(left: &Cluster, right: &Cluster) -> anyhow::Result<()> {
    for name in VOLUMES {
        let volume = Volume::of(left, name);
        let node = volume.get()?.replicas.pop().context("no replica")?.node;
        check_replicas(right, name, digest(&volume.files(&node)?.0)?)?;
    }
    Ok(())
}

/// Runs the group in `primary`, and waits until `standby` has that instant.
fn follow(primary: &Cluster, standby: &Cluster, seed: u64) -> anyhow::Result<()> {
    write(primary, seed)?;
    let run = ok(primary, "schedule run shop")?;
    wait::until(wait::LONG, "the standbys have the run", || {
        let mirrors = standby.run(standby.client().mirrors())?;
        Ok(mirrors.iter().all(|one| {
            one.backup
                .as_ref()
                .is_some_and(|backup| run.contains(&format!("{backup} ")))
        }))
    })?;
    check_equal(primary, standby)
}

#[test]
fn group_moves_between_the_previous_release_and_this_one() -> anyhow::Result<()> {
    cluster::with_programs(Setup::ONE_CONTROLLER, &programs()?, |old| {
        cluster::with(|new| {
            let remote = format!(
                "remote create r file://{}",
                new.scratch().join("remote").display()
            );
            ok(old, &remote)?;
            ok(new, &remote)?;
            for name in VOLUMES {
                ok(old, &format!("volume create {name} 4Mi"))?;
                ok(old, &format!("volume set {name} --property app=shop"))?;
            }
            ok(
                old,
                "schedule create shop --cron @yearly --keep 3 --remote r -l app=shop --group",
            )?;
            ok(old, "schedule run shop")?;
            ok(new, "mirror create --group shop")?;

            for (seed, from, to) in [(1, &*old, &*new), (3, &*new, &*old)] {
                follow(from, to, seed)?;
                write(from, seed + 1)?;
                ok(from, "mirror demote --group shop")?;
                ok(to, "mirror promote --group shop")?;
                check_equal(from, to)?;
            }
            follow(old, new, 5)?;
            new.wait_healthy()?;

            write(old, 6)?;
            ok(old, "mirror demote --group shop")?;
            old.install_this_build()?;
            old.restart()?;
            old.wait_healthy()?;
            ok(old, "mirror promote --group shop")?;
            follow(old, new, 7)?;
            ok(old, "mirror demote --group shop")?;
            ok(new, "mirror promote --group shop")?;
            follow(new, old, 8)?;
            old.wait_healthy()?;
            new.wait_healthy()
        })
    })
}

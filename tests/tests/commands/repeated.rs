//! A command that finds its object accepts it only if that has the settings which it asks for.

use anyhow::ensure;
use stor_tests::cluster;

use super::{MIB, noise};
use crate::backups::{Target, refused};
use crate::consequences::{json, run_all};

#[test]
fn an_existing_copy_with_other_settings_is_refused() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let image = cluster.scratch().join("image");
        std::fs::write(&image, noise(1, 4 * MIB))?;
        let import = |name| format!("volume import {name} {}", image.display());
        run_all(
            cluster,
            &format!(
                "{} --replicas 2\nclass create gold\nsnapshot create a@s",
                import("a")
            ),
        )?;
        run_all(
            cluster,
            "volume clone a b --replicas 2\nsnapshot restore a@s c --class gold --replicas 2",
        )?;
        for line in [
            &import("a"),
            "volume clone a b",
            "snapshot restore a@s c --class gold",
        ] {
            run_all(cluster, &format!("{line} --if-exists keep --replicas 2"))?;
            for other in [
                "--replicas 3",
                "--replicas 2 --size 1Gi",
                "--replicas 2 --tag nvme",
            ] {
                refused(cluster, &format!("{line} --if-exists keep {other}"), "exists")?;
            }
        }
        run_all(cluster, "volume create empty 4Mi")?;
        refused(
            cluster,
            &format!("{} --if-exists keep", import("empty")),
            "no imported data",
        )
    })
}

#[test]
fn a_schedule_that_verifies_nothing_stays_so_through_a_dump() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        target.add_to(cluster)?;
        run_all(
            cluster,
            "schedule create n --cron @daily --keep 1 --remote r -l a=b --verify-every 0",
        )?;
        std::fs::write(cluster.scratch().join("dump.yaml"), cluster.storctl_line("dump")?)?;
        run_all(cluster, "schedule delete n --yes\napply -f {dir}/dump.yaml --yes")?;
        let schedule = json(cluster, "schedule describe n")?;
        ensure!(schedule["verify_every"].is_null(), "{schedule}");
        Ok(())
    })
}

//! Orphaned data is removed only after confirmation, and is reported as removed only if the removal
//! succeeded.

use std::fs::{self, File};

use anyhow::ensure;
use stor_api::objects::{NodeState, Plan};
use stor_tests::{cluster, wait};

#[test]
fn pool_check_removes_orphans_when_confirmed_and_reports_failures() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let check = |args: &[&str]| cluster.storctl(&[&["pool", "check"], args].concat());
        let mut orphans = Vec::new();
        for (node, name) in [("s1", "r1.data"), ("s1", "r2.data"), ("s2", "r3.data")] {
            let dir = cluster
                .dir()
                .join(node)
                .join("pool")
                .join(uuid::Uuid::from_u128(1).to_string());
            fs::create_dir_all(&dir)?;
            fs::write(dir.join(name), "all that is left")?;
            orphans.push(dir.join(name));
        }
        let existing = || orphans.iter().map(|path| path.exists()).collect::<Vec<_>>();
        wait::until(wait::LONG, "all orphaned files are found", || {
            Ok(check(&[])?.1.matches(".data").count() == 3)
        })?;

        let (status, _, stderr) = check(&["--remove"])?;
        ensure!(status != 0 && stderr.contains("--yes"), "{stderr}");
        let (status, stdout, stderr) = check(&["--remove", "--yes", "--dry-run", "-o", "json"])?;
        ensure!(status == 0 && existing() == [true; 3], "{stdout}{stderr}");
        ensure!(
            serde_json::from_str::<Plan>(&stdout)?.steps.len() == 3,
            "{stdout}"
        );

        let locked = File::open(&orphans[0])?;
        locked.lock()?;
        for _ in 0..2 {
            let (status, _, stderr) = check(&["--remove", "--yes"])?;
            let reported = stderr.contains("r1.data in sp01 on s1: the file is locked by a process");
            ensure!(
                status == 1 && reported && existing() == [true, false, false],
                "{status} {stderr}"
            );
        }
        drop(locked);
        let (status, _, stderr) = check(&["--remove", "--yes"])?;
        ensure!(status == 0 && existing() == [false; 3], "{stderr}");

        cluster.kill(&["s3"])?;
        cluster.wait_node("s3", NodeState::Offline)?;
        let (status, _, stderr) = check(&[])?;
        ensure!(
            status == 1 && stderr.contains("cannot check these pools: sp01 on s3"),
            "{stderr}"
        );
        cluster.start_again(&["s3"])
    })
}

#[test]
fn orphan_is_removed_after_a_command_that_changed_nothing_for_its_node() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let orphan = cluster
            .dir()
            .join(format!("s1/pool/{}/r1.data", uuid::Uuid::from_u128(1)));
        fs::create_dir_all(orphan.with_file_name(""))?;
        fs::write(&orphan, "all that is left")?;
        wait::until(wait::LONG, "the orphan is found", || {
            Ok(cluster.storctl(&["pool", "check"])?.1.contains("r1.data"))
        })?;
        cluster.kill(&["s3"])?;
        cluster.wait_node("s3", NodeState::Offline)?;
        // This makes the controller load the desired state of every node again.
        cluster.storctl_line("node lost s3 --yes")?;
        cluster.start_again(&["s3"])?;
        cluster.storctl_line("node undrain s3")?;
        wait::until(wait::LONG, "every pool can be checked", || {
            Ok(!cluster.storctl(&["pool", "check"])?.2.contains("cannot check"))
        })?;
        cluster.storctl_line("pool check --remove --yes")?;
        ensure!(!orphan.exists());
        Ok(())
    })
}

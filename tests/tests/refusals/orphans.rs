//! What belongs to nothing is removed only when that is meant, and is said to be removed only when it is.

use std::fs::{self, File};

use anyhow::ensure;
use stor_api::objects::{NodeState, Plan};
use stor_tests::{cluster, wait};

#[test]
fn pool_check_removes_what_it_is_told_to_and_says_what_it_could_not() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let check = |words: &[&str]| cluster.storctl(&[&["pool", "check"], words].concat());
        let mut strays = Vec::new();
        for (node, name) in [("s1", "r1.data"), ("s1", "r2.data"), ("s2", "r3.data")] {
            let dir = cluster
                .dir()
                .join(node)
                .join("pool")
                .join(uuid::Uuid::from_u128(1).to_string());
            fs::create_dir_all(&dir)?;
            fs::write(dir.join(name), "all that is left")?;
            strays.push(dir.join(name));
        }
        let there = || strays.iter().map(|path| path.exists()).collect::<Vec<_>>();
        wait::until(wait::LONG, "all are found", || {
            Ok(check(&[])?.1.matches(".data").count() == 3)
        })?;

        let (status, _, complaint) = check(&["--remove"])?;
        ensure!(status != 0 && complaint.contains("--yes"), "{complaint}");
        let (status, said, complaint) = check(&["--remove", "--yes", "--dry-run", "-o", "json"])?;
        ensure!(status == 0 && there() == [true; 3], "{said}{complaint}");
        ensure!(serde_json::from_str::<Plan>(&said)?.steps.len() == 3, "{said}");

        let used = File::open(&strays[0])?;
        used.lock()?;
        for _ in 0..2 {
            let (status, _, complaint) = check(&["--remove", "--yes"])?;
            let told = complaint.contains("r1.data in sp01 on s1: a process has it locked");
            ensure!(
                status == 1 && told && there() == [true, false, false],
                "{status} {complaint}"
            );
        }
        drop(used);
        let (status, _, complaint) = check(&["--remove", "--yes"])?;
        ensure!(status == 0 && there() == [false; 3], "{complaint}");

        cluster.kill(&["s3"])?;
        cluster.wait_node("s3", NodeState::Offline)?;
        let (status, _, complaint) = check(&[])?;
        ensure!(
            status == 1 && complaint.contains("not checked: sp01 on s3"),
            "{complaint}"
        );
        cluster.start_again(&["s3"])
    })
}

//! The change of a remote's passphrase.

use std::fs;

use anyhow::ensure;
use stor_tests::cluster;
use stor_tests::volume::Volume;

use super::{fill, refused};

#[test]
fn new_passphrase_opens_the_old_backups() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let dir = cluster.scratch().display().to_string();
        let run = |line: &str| cluster.storctl_line(&line.replace("DIR", &dir));
        for name in ["old", "new", "third"] {
            fs::write(cluster.scratch().join(name), name)?;
        }
        // The second name stands for another cluster.
        for name in ["r", "other"] {
            run(&format!(
                "remote create {name} file://DIR/repository --passphrase-file DIR/old"
            ))?;
        }
        run("volume create db 16Mi")?;
        fill(Volume::of(cluster, "db"), 4, 1)?;
        run("backup create db@x --remote r")?;
        let objects = || {
            cluster
                .shell("find repository/volumes repository/backups -type f -printf '%p %T@\n' | sort")
                .output()
        };
        let before = objects()?.stdout;
        run("remote set r --passphrase-file DIR/new --dry-run")?;
        run("backup list --remote other")?;
        run("remote set r --passphrase-file DIR/new")?;
        ensure!(!before.is_empty() && objects()?.stdout == before);
        run("backup verify db@x --remote r")?;
        refused(
            cluster,
            "backup list --remote other",
            "remote set --passphrase-file",
        )?;
        refused(
            cluster,
            &format!("remote set other --passphrase-file {dir}/third"),
            "passphrase is wrong",
        )?;
        run("remote set other --passphrase-file DIR/new")?;
        run("backup restore db@x --remote other --as again")?;
        run("remote create plain file://DIR/plain")?;
        refused(
            cluster,
            &format!("remote set plain --passphrase-file {dir}/new"),
            "not encrypted",
        )
    })
}

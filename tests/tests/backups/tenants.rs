//! What tenants may do with remotes and backups.

use std::fs;

use anyhow::ensure;
use stor_tests::cluster::{self, Cluster};
use stor_tests::wait;

use super::Target;

/// Creates a tenant with one volume, and returns the path of its token.
fn tenant(cluster: &Cluster, name: &str) -> anyhow::Result<String> {
    let file = cluster.scratch().join(name);
    cluster.storctl_line(&format!("tenant create {name}"))?;
    cluster.storctl_line(&format!("tenant token {name} --file {}", file.display()))?;
    cluster.storctl_line(&format!(
        "volume create {name}-db 16MiB --token-file {}",
        file.display()
    ))?;
    Ok(file.display().to_string())
}

#[test]
fn tenants_see_only_their_own_backups() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        target.add_to(cluster)?;
        let (a, b) = (tenant(cluster, "a")?, tenant(cluster, "b")?);
        let run = |token: &str, line: &str| cluster.storctl_line(&format!("{line} --token-file {token}"));
        let refused = |token: &str, line: &str, expected| {
            super::refused(cluster, &format!("{line} --token-file {token}"), expected)
        };
        refused(
            &a,
            &format!("remote create own {}", target.arguments()),
            "permission denied",
        )?;
        refused(&a, "backup create a-db@x --remote r", "remote r not found")?;
        cluster.storctl_line("remote grant r a b")?;
        ensure!(!run(&a, "remote list -o json")?.contains("file://"));
        run(&a, "backup create a-db@x --remote r")?;
        run(&b, "backup create b-db@x --remote r")?;
        ensure!(run(&b, "backup list --remote r -o name")? == "b-db@x\n");
        ensure!(run(&b, "backup list --remote r --tenant a -o name")?.is_empty());
        ensure!(!run(&b, "backup jobs -o json")?.contains("a-db"));
        for command in [
            "describe",
            "verify",
            "delete --yes",
            "restore --as stolen",
            "restore --as stolen --tenant a",
            "create",
        ] {
            refused(&b, &format!("backup {command} a-db@x --remote r"), "not found")?;
        }
        run(&a, "backup restore a-db@x --remote r --as again")?;
        ensure!(run(&a, "volume list -o name")? == "a-db\nagain\n");
        ensure!(cluster.storctl_line("backup list --remote r -o name")? == "a-db@x\nb-db@x\n");
        let schedule = [
            "schedule",
            "create",
            "n",
            "--cron",
            "0 0 1 1 *",
            "--keep=1",
            "--remote=r",
            "--volume=b-db",
        ];
        ensure!(cluster.storctl(&schedule)?.0 == 0);
        cluster.storctl_line("remote revoke r a")?;
        run(&b, "volume set b-db --property stor/schedule=n")?;
        refused(
            &a,
            "volume set a-db --property stor/schedule=n",
            "schedule n not found",
        )?;
        refused(&a, "backup list --remote r", "remote r not found")?;

        // Another team gets the name, and later a third.
        let replace = || {
            cluster.storctl_line("volume delete a-db again --snapshots --yes")?;
            cluster.storctl_line("tenant delete a --yes")?;
            fs::remove_file(&a)?;
            tenant(cluster, "a")?;
            cluster.storctl_line("remote grant r a")
        };
        replace()?;
        ensure!(run(&a, "backup list -o name")?.is_empty() && run(&a, "backup jobs -o name")?.is_empty());
        for command in ["describe", "verify", "delete --yes", "restore --as stolen"] {
            refused(&a, &format!("backup {command} a-db@x"), "not found")?;
        }
        cluster.storctl_line("backup restore a-db@x --as again")?;
        ensure!(run(&a, "volume list -o name")? == "a-db\n");
        run(&a, "backup create a-db@y")?;
        replace()?;
        super::refused(cluster, "remote hand-over r a", "Several tenants had that name")?;
        refused(&a, "remote hand-over r a --like a-db@x", "permission denied")?;
        cluster.storctl_line("remote hand-over r a --like a-db@x")?;
        ensure!(run(&a, "backup list -o name")? == "a-db@x\n");
        run(&a, "backup restore a-db@x --as again").map(drop)
    })
}

#[test]
fn selector_backs_up_only_the_tenants_that_were_granted_the_remote() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        target.add_to(cluster)?;
        for name in ["a", "b"] {
            let token = tenant(cluster, name)?;
            cluster.storctl_line(&format!(
                "volume set {name}-db --property tier=db --token-file {token}"
            ))?;
        }
        cluster.storctl_line("remote grant r b")?;
        cluster.storctl_line("schedule create n --cron *\t*\t*\t*\t* --keep 1 --remote r -l tier=db")?;
        let jobs = || cluster.storctl_line("backup jobs -o json");
        wait::until(wait::LONG, "the first run", || Ok(jobs()?.contains("b-db")))?;
        ensure!(!jobs()?.contains("a-db"));
        ensure!(
            cluster
                .storctl_line("schedule describe n -o json")?
                .contains("not granted to tenant a")
        );
        Ok(())
    })
}

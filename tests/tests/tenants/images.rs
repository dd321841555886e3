//! Snapshots that are granted to tenants, and volumes that change their tenant.

use anyhow::{Context as _, ensure};
use stor_api::client::Filter;
use stor_tests::cluster::{self, CLIENT};
use stor_tests::volume::Volume;

use super::tenant;
use crate::backups::{Target, refused};

#[test]
fn grant_allows_only_a_clone() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let run = |line: &str| cluster.storctl_line(line);
        let (a, b) = (tenant(cluster, "a")?, tenant(cluster, "b")?);
        run("class create images --replicas 1")?;
        run("volume create debian 16Mi --class images")?;
        let history = Volume::of(cluster, "debian").fill_and_detach(64)?;
        run("snapshot create debian@13")?;
        refused(
            cluster,
            &format!("snapshot restore debian@13 a.vm {a}"),
            "not found",
        )?;
        refused(
            cluster,
            "volume create a.vm --from-snapshot debian@13 --tenant a",
            "snapshot grant",
        )?;
        refused(
            cluster,
            &format!("snapshot grant debian@13 a {a}"),
            "permission denied",
        )?;
        run("snapshot grant debian@13 a")?;
        ensure!(run(&format!("snapshot list --granted -o name {a}"))? == "debian@13\n");
        ensure!(run(&format!("snapshot list --granted -o name {b}"))?.is_empty());
        refused(
            cluster,
            &format!("snapshot restore debian@13 b.vm {b}"),
            "not found",
        )?;
        refused(
            cluster,
            &format!("volume create x --from-snapshot debian@13 --tenant a {b}"),
            "another tenant",
        )?;
        for line in [
            "snapshot delete debian@13 --yes",
            "snapshot rollback debian@13 --yes",
            "volume clone debian a.x",
        ] {
            refused(cluster, &format!("{line} {a}"), "not found")?;
        }
        run(&format!("snapshot restore debian@13 a.vm {a}"))?;
        let clone = Volume::of(cluster, "a.vm");
        let found = clone.wait_in_sync()?;
        ensure!(
            found.tenant.as_deref() == Some("a") && found.class.is_none() && found.replicas.len() == 3,
            "{found:?}"
        );

        run("tenant set b --quota 1Mi")?;
        run("snapshot grant debian@13 b")?;
        ensure!(!run(&format!("snapshot list --granted -o json {a}"))?.contains("\"b\""));
        refused(cluster, &format!("snapshot restore debian@13 b.vm {b}"), "quota")?;
        // A tenant that may not use the image's pool gets a copy.
        let other = cluster.scratch().join("other");
        std::fs::create_dir(&other)?;
        run(&format!("pool create other --node s1 --dir {}", other.display()))?;
        run("tenant set b --quota 0 --pool other")?;
        run(&format!("snapshot restore debian@13 b.vm --replicas 1 {b}"))?;
        run("volume delete b.vm --yes")?;
        run("snapshot revoke debian@13 a")?;
        refused(
            cluster,
            &format!("snapshot restore debian@13 a.more {a}"),
            "not found",
        )?;
        run("tenant delete b --yes")?;
        tenant(cluster, "b")?;
        ensure!(run("snapshot list --granted -o name")?.is_empty());
        run("snapshot grant debian@13 a")?;
        run("volume delete debian --snapshots --yes")?;
        let trash = cluster.run(cluster.client().deleted_volumes(&Filter::default()))?;
        refused(
            cluster,
            &format!(
                "snapshot restore {}@13 a.late {a}",
                trash.first().context("the trash is empty")?.name
            ),
            "not found",
        )?;
        clone.verify_and_detach(CLIENT, &clone.attach_socket()?, history)
    })
}

#[test]
fn given_volume_takes_its_snapshots_and_leaves_its_backups() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        let run = |line: &str| cluster.storctl_line(line);
        let (a, b) = (tenant(cluster, "a")?, tenant(cluster, "b")?);
        target.add_to(cluster)?;
        run("remote grant r a b")?;
        run(&format!("volume create a.db 16Mi {a}"))?;
        run("volume set a.db --property kubernetes/namespace=secret --property kubernetes/claim=db")?;
        let old = Volume::of(cluster, "a.db");
        let history = old.fill(&old.attach_socket()?, 64)?;
        refused(cluster, "volume give a.db b --yes", "attached")?;
        old.detach(CLIENT)?;
        run("schedule create n --cron @yearly --keep 1 --remote r --volume a.db")?;
        run("schedule run n")?;
        run("snapshot create a.db@monday")?;
        let backups = run(&format!("backup list --remote r -o name {a}"))?;
        refused(
            cluster,
            &format!("volume give a.db b --yes {a}"),
            "permission denied",
        )?;
        run("tenant set b --quota 1Mi")?;
        refused(cluster, "volume give a.db b --yes", "quota")?;
        run("tenant set b --quota 0")?;
        refused(cluster, "volume give a.db b --name a.db --yes", "another tenant")?;
        ensure!(run("volume give a.db b --dry-run")?.contains("Claim secret/db loses"));
        run("snapshot grant a.db@monday a")?;
        run("volume give a.db b --yes")?;
        ensure!(run("snapshot list --granted -o name")?.is_empty());

        ensure!(
            run(&format!("volume list -o name {a}"))?.is_empty()
                && run(&format!("snapshot list -o name {a}"))?.is_empty()
        );
        let shown = run(&format!("volume describe b.db -o json {b}"))?;
        ensure!(!shown.contains("secret") && !shown.contains("a.db"), "{shown}");
        run(&format!("snapshot restore b.db@monday b.copy {b}"))?;
        // The second run prunes.
        for _ in 0..2 {
            std::thread::sleep(std::time::Duration::from_secs(1));
            run("schedule run n")?;
        }
        ensure!(!run(&format!("backup list --remote r -o name {b}"))?.contains("a.db"));
        ensure!(run(&format!("backup list --remote r -o name {a}"))? == backups);
        run(&format!("backup verify {} --remote r {a}", backups.trim()))?;
        let new = Volume::of(cluster, "b.db");
        new.verify_and_detach(CLIENT, &new.attach_socket()?, history)
    })
}

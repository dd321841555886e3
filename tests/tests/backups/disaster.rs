//! Recovery with nothing but the remote, and the errors of a remote that cannot be used.

use std::process::Command;

use anyhow::{Context as _, ensure};
use stor_tests::cluster::{self, CLIENT};
use stor_tests::secrets::Secrets;
use stor_tests::volume::{SIZE, Volume};
use stor_tests::writer::{OnLoss, Writer};

use super::{PASSPHRASE, Target, back_up, check_replicas, digest, on_both_targets, refused};
use crate::snapshots::consistency::snapshot_files;

on_both_targets!(recover: new_cluster_restores_every_byte_from_s3, new_cluster_restores_every_byte_from_a_directory);

fn recover(target: &Target) -> anyhow::Result<()> {
    let mut expected = None;
    cluster::with(|cluster| {
        target.add_to(cluster)?;
        let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
        cluster.storctl_line("volume set db1 --property team=billing")?;
        let writer = Writer::start(&volume.attach_socket()?, OnLoss::Fail)?;
        for name in ["db1@first", "db1@second"] {
            writer.wait_for(300)?;
            back_up(cluster, name)?;
        }
        writer.stop()?;
        volume.detach(CLIENT)?;
        // The second backup must not depend on the first.
        cluster.storctl_line("backup delete db1@first --remote r --yes")?;
        cluster.storctl_line("backup purge db1@first --remote r --yes")?;
        let id = cluster.run(cluster.client().snapshot("db1", "second"))?.id;
        let file = snapshot_files(cluster)?
            .into_iter()
            .find(|path| path.to_string_lossy().contains(&id));
        expected = Some(digest(&file.context("the snapshot has no file")?)?);

        let mut secrets = Secrets::default();
        secrets.add("the passphrase", PASSPHRASE.as_bytes());
        if let Some(minio) = &target.minio {
            secrets.add("the secret key", minio.secret_key().as_bytes());
        }
        for line in [
            "remote list -o json",
            "backup jobs -o json",
            "event list -o json",
            "audit list -o json",
        ] {
            secrets.check_not_in(line, cluster.storctl_line(line)?.as_bytes())?;
        }
        for daemon in ["c1", "s1", "s2", "s3"] {
            secrets.check_not_in(daemon, cluster.log(daemon).as_bytes())?;
        }
        for node in cluster::STORAGE {
            let is_state = |path: &std::path::Path| {
                path.extension()
                    .is_none_or(|extension| extension != "data" && extension != "meta")
            };
            ensure!(secrets.check_not_below(&cluster.dir().join(node), &is_state)? > 0);
        }
        Ok(())
    })?;
    let expected = expected.context("the first cluster did not run")?;

    let image = target.dir.path().join("image");
    let line = format!(
        "backup export db1@second {} --from {}",
        image.display(),
        target.arguments()
    );
    let output = Command::new(cluster::built("storctl")?)
        .env_clear()
        .args(line.split(' '))
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    ensure!(digest(&image)? == expected, "the exported image differs");

    cluster::with(|cluster| {
        target.add_to(cluster)?;
        ensure!(cluster.storctl_line("backup list --remote r -o name")? == "db1@second\n");
        cluster.storctl_line("backup verify db1@second --remote r")?;
        cluster.storctl_line("backup restore db1@second --remote r --as db2")?;
        check_replicas(cluster, "db2", expected)?;
        let restored = Volume::of(cluster, "db2");
        let volume = restored.get()?;
        ensure!(
            volume.replicas.len() == 2 && volume.properties["team"] == "billing",
            "{volume:?}"
        );
        restored.attach_socket()?.open()?.write(0, &[1; 4096])?;
        Ok(())
    })
}

#[test]
fn default_volume_is_restored_while_one_of_three_nodes_is_down() -> anyhow::Result<()> {
    let target = Target::directory()?;
    cluster::with(|cluster| {
        target.add_to(cluster)?;
        cluster.storctl_line("volume create db1 8Mi")?;
        back_up(cluster, "db1@b")?;
        let check_copies = |suffix: &str, replicas: usize| {
            for (name, command) in [
                ("backup", "backup restore db1@b --as"),
                ("snapshot", "snapshot restore db1@b"),
            ] {
                let name = format!("{name}-{suffix}");
                cluster.storctl_line(&format!("{command} {name}"))?;
                let copy = Volume::of(cluster, &name).get()?;
                ensure!(copy.replicas.len() == replicas, "{copy:?}");
            }
            Ok(())
        };
        check_copies("whole", 3)?;
        cluster.kill(&["s3"])?;
        cluster.storctl_line("wait node s3 --for state=offline")?;
        check_copies("reduced", 2)?;
        // A count that was asked for is not reduced.
        cluster.storctl_exits("backup restore db1@b --as three --replicas 3", 1)?;
        cluster.start_again(&["s3"])?;
        cluster
            .storctl_line("backup restore db1@b --as backup-reduced --if-exists keep")
            .map(drop)
    })
}

#[test]
fn unusable_remotes_are_refused_with_their_cause() -> anyhow::Result<()> {
    let Some(target) = Target::s3()? else {
        return Ok(());
    };
    cluster::with(|cluster| {
        let (good, minio) = (target.arguments(), target.minio.as_ref().unwrap());
        let create =
            |arguments: &str, expected| refused(cluster, &format!("remote create bad {arguments}"), expected);
        create(
            &good.replace(&format!("s3://{}/", minio.bucket()), "s3://missing/"),
            "bucket",
        )?;
        create(
            &good.replace(
                minio.endpoint(),
                &format!("http://127.0.0.1:{}", cluster.spare_port(0)),
            ),
            "cannot access",
        )?;
        create(
            &format!("file://{}/not/mounted", target.path().display()),
            "cannot access",
        )?;
        target.add_to(cluster)?;
        std::fs::write(target.dir.path().join("passphrase"), "another")?;
        create(&good, "passphrase")?;
        std::fs::write(
            target.dir.path().join("credentials"),
            format!("{}:wrong-secret", minio.access_key()),
        )?;
        create(&good, "credentials")?;
        ensure!(cluster.storctl_line("remote list -o name")? == "r\n");
        Ok(())
    })
}

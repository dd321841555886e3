//! Adoption of encrypted volumes that the catalogue does not know, or whose key is newer than the catalogue.

use std::fs;
use std::os::unix::fs::FileExt as _;

use anyhow::ensure;
use stor_api::objects::{NodeState, VolumeState};
use stor_tests::cluster::{self, CLIENT, CONTROLLERS, Cluster, STORAGE};
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::{Image, PASSPHRASE, create, install_key, key_file};
use crate::catalogue::commands::wait_check;
use crate::catalogue::disks_only::{add_storage, reinstall};
use crate::catalogue::restored::restore;

const NEW_PASSPHRASE: &str = "another";

/// Changes the key of `db1`, and waits until its replicas record it.
fn rekey(cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
    let (old, new) = (
        key_file(cluster, "key", PASSPHRASE)?,
        key_file(cluster, "new", NEW_PASSPHRASE)?,
    );
    cluster.storctl_line(&format!("volume rekey db1 --key-file {old} --new-key-file {new}"))?;
    let key = cluster.run(cluster.client().volume("db1"))?.wrapped_key.unwrap();
    for replica in volume.get()?.replicas {
        let meta = fs::File::open(volume.files(&replica.node)?.1)?;
        wait::until(wait::LONG, "both superblocks have the new key", || {
            let mut pages = [0; 8192];
            meta.read_exact_at(&mut pages, 0)?;
            Ok(pages
                .windows(key.len())
                .filter(|part| *part == key.as_bytes())
                .count()
                == 2)
        })?;
    }
    Ok(())
}

#[test]
fn restored_catalogue_keeps_a_later_rekey() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let (volume, mut image) = (create(cluster, 512)?, Image::new());
        install_key(cluster, CLIENT, PASSPHRASE)?;
        image.write(&volume.attach_socket()?, 512, 4096)?;
        volume.detach(CLIENT)?;
        let backup = cluster.scratch().join("catalogue.backup");
        cluster.storctl_line(&format!("controller backup {}", backup.display()))?;
        rekey(cluster, volume)?;
        install_key(cluster, CLIENT, NEW_PASSPHRASE)?;

        cluster.kill(&CONTROLLERS)?;
        restore(cluster, &backup)?;
        wait::that(wait::LONG, "the replicas' key keeps the volume locked", || {
            let info = volume.get()?;
            ensure!(info.state == VolumeState::CatalogueBehind, "{info:?}");
            let checks = format!("{:?}", cluster.status()?.map(|status| status.checks));
            Ok(checks.contains("another wrapped key").then_some(()).ok_or(checks))
        })?;
        let (old, third) = (
            key_file(cluster, "key", PASSPHRASE)?,
            key_file(cluster, "third", "3")?,
        );
        let (status, _, error) = cluster.storctl(&[
            "volume",
            "rekey",
            "db1",
            "--key-file",
            &old,
            "--new-key-file",
            &third,
        ])?;
        ensure!(
            status != 0 && error.contains("volume adopt db1"),
            "{status} {error}"
        );
        cluster.storctl_line("volume adopt db1")?;
        cluster.wait_node(CLIENT, NodeState::Online)?;
        image.check(&volume.attach_socket()?)?;
        volume.detach(CLIENT)
    })
}

#[test]
fn adopted_volume_keeps_its_format_and_its_key() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let backup = cluster.scratch().join("catalogue.backup");
        cluster.storctl_line(&format!("controller backup {}", backup.display()))?;
        let (volume, mut image) = (create(cluster, 512)?, Image::new());
        install_key(cluster, CLIENT, PASSPHRASE)?;
        let medium = volume.attach_socket()?;
        image.write(&medium, 512, 4096)?;
        let before = cluster.run(cluster.client().volume("db1"))?;
        // As under Kubernetes, the node has no key file.
        fs::remove_dir_all(cluster.dir().join(CLIENT).join("keys"))?;

        cluster.kill(&CONTROLLERS)?;
        restore(cluster, &backup)?;
        wait_check(cluster, "REPLICA_UNKNOWN", &format!("volume/{}", before.id))?;
        cluster.wait_node(CLIENT, NodeState::Online)?;
        cluster.storctl_line(&format!("volume adopt db1 --id {}", before.id))?;
        let after = cluster.run(cluster.client().volume("db1"))?;
        ensure!(
            (after.sector_size, &after.wrapped_key) == (512, &before.wrapped_key),
            "{after:?}"
        );
        volume.wait_attached(CLIENT)?;
        image.write(&medium, 8704, 512)?;
        image.check(&medium)?;
        volume.detach(CLIENT)?;
        image.check_replicas(cluster, volume)
    })
}

#[test]
fn pools_alone_provide_the_sector_size_and_the_current_key() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let (volume, mut image) = (create(cluster, 512)?, Image::new());
        install_key(cluster, CLIENT, PASSPHRASE)?;
        image.write(&volume.attach_socket()?, 512, 4096)?;
        volume.detach(CLIENT)?;
        cluster.storctl_line("volume clone db1 copy")?;
        rekey(cluster, volume)?;
        let copy = Volume::of(cluster, "copy");
        let volumes = [
            (volume, volume.get()?.id, NEW_PASSPHRASE),
            (copy, copy.get()?.id, PASSPHRASE),
        ];

        cluster.kill(&["c1", "s1", "s2", "s3", CLIENT])?;
        reinstall(cluster)?;
        STORAGE.iter().try_for_each(|node| add_storage(cluster, node))?;
        for (volume, id, passphrase) in volumes {
            let (status, _, error) = cluster.storctl(&[
                "volume",
                "adopt",
                volume.name,
                "--id",
                &id,
                "--sector-size",
                "4096",
            ])?;
            ensure!(status == 4 && error.contains("contradict"), "{status} {error}");
            cluster.storctl_line(&format!("volume adopt {} --id {id}", volume.name))?;
            install_key(cluster, CLIENT, passphrase)?;
            image.check(&volume.attach_socket()?)?;
            volume.detach(CLIENT)?;
        }
        Ok(())
    })
}

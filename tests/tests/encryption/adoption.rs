//! An encrypted volume that is in use while the catalogue is restored from a backup that lacks it.

use std::fs;

use anyhow::ensure;
use stor_tests::cluster::{self, CLIENT, CONTROLLERS};

use super::{Image, PASSPHRASE, create, install_key};
use crate::backups::storctl;
use crate::catalogue::commands::wait_check;
use crate::catalogue::restored::restore;

#[test]
fn adopted_volume_keeps_its_format_and_its_key() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let backup = cluster.scratch().join("catalogue.backup");
        storctl(cluster, &format!("controller backup {}", backup.display()))?;
        let (volume, mut image) = (create(cluster, 512)?, Image::new());
        install_key(cluster, CLIENT, PASSPHRASE)?;
        let medium = volume.attach_socket()?;
        image.write(&medium, 512, 4096)?;
        let before = cluster.run(cluster.client().volume_details("db1"))?;
        // As under Kubernetes, the node has no key file.
        fs::remove_dir_all(cluster.dir().join(CLIENT).join("keys"))?;

        cluster.kill(&CONTROLLERS)?;
        restore(cluster, &backup)?;
        wait_check(cluster, "REPLICA_UNKNOWN", &format!("volume/{}", before.id))?;
        cluster.wait_node(CLIENT, stor_api::objects::NodeState::Online)?;
        storctl(cluster, &format!("volume adopt db1 --id {}", before.id))?;
        let after = cluster.run(cluster.client().volume_details("db1"))?;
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

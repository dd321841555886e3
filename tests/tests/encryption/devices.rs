//! A check of encrypted volumes on the kernel's drivers, for the `kernel` suite.

use std::fs;

use anyhow::ensure;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::process;

use super::{Image, PASSPHRASE, PLAINTEXT, create, install_key};

/// Writes partial and whole blocks to a device with 512-byte sectors, before and after an engine crash.
pub(crate) fn check_device(cluster: &Cluster, transport: &str) -> anyhow::Result<()> {
    let (volume, mut image) = (create(cluster, 512)?, Image::new());
    install_key(cluster, CLIENT, PASSPHRASE)?;
    let device = volume.medium(&volume.attach(CLIENT, transport, false)?)?;
    image.write(&device, 512, 512)?;
    image.write(&device, (1 << 20) - 512, 2 << 20)?;
    process::kill(volume.engine(CLIENT)?, &cluster.dir())?;
    image.write(&device, 7680, 64 << 10)?;
    image.check(&device)?;
    let replicas = volume.wait_in_sync()?.replicas;
    volume.detach(CLIENT)?;

    for replica in replicas {
        let stored = fs::read(volume.files(&replica.node)?.0)?;
        let has_plaintext = stored.chunks(PLAINTEXT.len()).any(|part| part == PLAINTEXT);
        ensure!(!has_plaintext, "the replica on {} has plaintext", replica.node);
    }
    image.check(&volume.attach_socket()?)?;
    volume.detach(CLIENT)?;
    volume.check_replicas_identical()
}

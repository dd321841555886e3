//! What is stored and who can read it.

use std::fs;

use anyhow::{Context as _, ensure};
use stor_encryption::{DataKey, Passphrase};
use stor_tests::cluster::{self, CLIENT, Cluster, STORAGE};
use stor_tests::secrets::{Processes, Secrets};
use stor_tests::volume::Volume;
use stor_tests::{skip, wait};

use super::{Image, PASSPHRASE, PLAINTEXT, create, install_key, stored_key};

fn secrets_of(cluster: &Cluster, volume: &str) -> anyhow::Result<Secrets> {
    let wrapped = cluster.run(cluster.client().volume(volume))?.wrapped_key;
    let passphrase = Passphrase::new(PASSPHRASE.as_bytes())?;
    let key = DataKey::unwrap(&wrapped.context("no wrapped key")?, &passphrase)?.expose();
    let raw: Vec<u8> = (0..64)
        .map(|at| u8::from_str_radix(&key[2 * at..][..2], 16).unwrap())
        .collect();
    let mut secrets = Secrets::default();
    secrets.add("the plaintext", PLAINTEXT);
    secrets.add("the passphrase", PASSPHRASE.as_bytes());
    for part in key.as_bytes().chunks(64).chain(raw.chunks(32)) {
        secrets.add("the data key", part);
    }
    secrets.add(
        "the data key (debug format)",
        format!("{:?}", &raw[..8]).trim_matches(['[', ']']).as_bytes(),
    );
    Ok(secrets)
}

fn attach_shared(cluster: &Cluster, node: &str) -> anyhow::Result<stor_tests::medium::Medium> {
    install_key(cluster, node, PASSPHRASE)?;
    cluster.storctl_line(&format!(
        "volume attach db1 --node {node} --shared --transport socket"
    ))?;
    let volume = Volume::of(cluster, "db1");
    volume.medium(&volume.attachment(node)?)
}

#[test]
fn only_the_clients_see_plaintext_or_keys() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let processes = Processes::watch();
        let (volume, mut image) = (create(cluster, 4096)?, Image::new());
        let replicas = volume.get()?.replicas;
        let is_free = |node: &&str| replicas.iter().all(|replica| replica.node != *node);
        let second = STORAGE.into_iter().find(is_free).context("no node is free")?;
        let (primary, secondary) = (attach_shared(cluster, CLIENT)?, attach_shared(cluster, second)?);
        image.write(&primary, 0, 1 << 20)?;
        image.write(&secondary, 512 << 10, 1 << 20)?;
        image.zero(&primary, 4096, 8192, false)?;
        image.zero(&secondary, 256 << 10, 128 << 10, true)?;
        image.check(&primary)?;
        image.check(&secondary)?;

        let (remote, exported) = (cluster.scratch().join("remote"), cluster.scratch().join("image"));
        let url = format!("file://{}", remote.display());
        cluster.storctl_line(&format!("remote create r {url}"))?;
        cluster.storctl_line("backup create db1@a --remote r")?;
        let export = format!("backup export db1@a {} --force --from {url}", exported.display());
        let (_, _, remark) = cluster.storctl(&export.split(' ').collect::<Vec<_>>())?;
        ensure!(remark.contains("ciphertext"), "{remark}");

        let secrets = secrets_of(cluster, "db1")?;
        let mut allowed = Vec::new();
        for node in [CLIENT, second] {
            allowed.extend([
                stored_key(volume, node)?,
                cluster.dir().join(node).join("keys/tenant"),
            ]);
        }
        for path in &allowed {
            ensure!(
                secrets
                    .check_not_below(path.parent().unwrap(), &|file| file == path)
                    .is_err(),
                "the scan misses {}",
                path.display()
            );
        }
        secrets.check_not_below(&cluster.dir(), &|path| !allowed.iter().any(|known| known == path))?;
        ensure!(secrets.check_not_below(&remote, &|_| true)? > 1 << 20);
        secrets.check_not_in("the exported backup", &fs::read(&exported)?)?;
        secrets.check_not_in(
            "the status",
            cluster.storctl_line("volume describe db1 -o json")?.as_bytes(),
        )?;
        secrets.check_not_in("a command line", &processes.end()?.concat())?;

        cluster.storctl_line(&format!(
            "{export} --key-file {}",
            cluster.scratch().join("key").display()
        ))?;
        ensure!(fs::read(&exported)? == image.0, "the decrypted export differs");

        // The secondary is promoted, and keeps encrypting.
        cluster.storctl_line(&format!("volume detach db1 --node {CLIENT}"))?;
        image.write(&secondary, 3 << 20, 4096)?;
        image.check(&secondary)?;
        volume.detach(second)?;
        for node in [CLIENT, second] {
            let path = stored_key(volume, node)?;
            wait::until(wait::LONG, "the data key is removed", || Ok(!path.exists()))?;
        }
        image.check_replicas(cluster, volume)
    })
}

#[test]
fn small_sectors_are_encrypted_separately_on_sockets_and_devices() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let (volume, mut image) = (create(cluster, 512)?, Image::new());
        install_key(cluster, CLIENT, PASSPHRASE)?;
        let socket = volume.attach_socket()?;
        image.write(&socket, 512, 512)?;
        image.write(&socket, 7680, 64 << 10)?;
        image.zero(&socket, 8704, 1024, false)?;
        image.check(&socket)?;
        volume.detach(CLIENT)?;
        if let Some(missing) = skip::missing_transport(cluster, CLIENT, "fuse")? {
            skip::skipped("an encrypted block device", &missing);
        } else {
            let device = volume.medium(&volume.attach(CLIENT, "fuse", false)?)?;
            image.write(&device, (1 << 20) - 512, 2 << 20)?;
            image.check(&device)?;
            volume.detach(CLIENT)?;
        }
        image.check_replicas(cluster, volume)
    })
}

//! When a key is needed, and when it is not.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::ensure;
use stor_api::calls;
use stor_api::objects::AttachmentState;
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::volume::{Volume, attachment_spec};
use stor_tests::{process, wait};

use super::{Image, PASSPHRASE, SIZE, create, install_key, key_file, stored_key};
use crate::backups::Target;

/// Runs a command that must exit with `status` and print `message`.
fn expect(cluster: &Cluster, line: &str, status: i32, message: &str) -> anyhow::Result<()> {
    let output = cluster.storctl(&line.split(' ').collect::<Vec<_>>())?;
    let text = format!("{} {}", output.1, output.2);
    let words: Vec<_> = text.split_whitespace().collect();
    ensure!(
        output.0 == status && words.join(" ").contains(message),
        "{line}: {output:?}"
    );
    Ok(())
}

fn kill_engine(cluster: &Cluster, volume: Volume<'_>, with_satellite: bool) -> anyhow::Result<()> {
    let (engine, epoch) = (volume.engine(CLIENT)?, volume.attachment(CLIENT)?.epoch);
    let satellites = if with_satellite { &[CLIENT][..] } else { &[] };
    cluster.kill(satellites)?;
    process::kill(engine, &cluster.dir())?;
    cluster.start_again(satellites)?;
    wait::until(wait::LONG, "the next engine is serving", || {
        Ok(volume.wait_attached(CLIENT)?.epoch > epoch)
    })
}

#[test]
fn each_attachment_needs_the_current_key_once() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let (volume, mut image) = (create(cluster, 4096)?, Image::new());
        let old = key_file(cluster, "old", &format!("{PASSPHRASE}\n"))?;
        let (new, empty) = (
            key_file(cluster, "new", "a new passphrase")?,
            key_file(cluster, "empty", "\n")?,
        );
        let again = format!("volume create db1 {SIZE} --replicas 2 --encrypt --key-file");
        expect(cluster, &format!("{again} {old}"), 0, "already exists")?;
        expect(cluster, &format!("{again} {new}"), 4, "is not the key of")?;
        expect(cluster, &format!("{again} {empty}"), 2, "the key is empty")?;

        let attach = format!("volume attach db1 --node {CLIENT} --transport socket");
        expect(cluster, &attach, 1, &format!("{CLIENT}/keys"))?;
        install_key(cluster, CLIENT, "another passphrase")?;
        expect(cluster, &format!("{attach} --shared"), 1, "is wrong")?;
        ensure!(volume.get()?.attachments.is_empty());
        install_key(cluster, CLIENT, PASSPHRASE)?;
        let medium = volume.attach_socket()?;
        image.write(&medium, 0, 64 << 10)?;
        let stored = stored_key(volume, CLIENT)?;
        ensure!(fs::metadata(&stored)?.permissions().mode() & 0o777 == 0o600);

        let rekey = |from: &str, to: &str| format!("volume rekey db1 --key-file {from} --new-key-file {to}");
        expect(
            cluster,
            &rekey(&new, &key_file(cluster, "third", "x")?),
            5,
            "is not the key of",
        )?;
        cluster.storctl_line(&format!("{} --dry-run", rekey(&old, &new)))?;
        let before = volume.get()?;
        expect(cluster, &rekey(&old, &new), 0, "clones and backups")?;
        let after = volume.get()?;
        ensure!(after.key_name.is_some_and(|name| new.ends_with(&name)));
        ensure!(before.key_since.is_some() && after.key_since > before.key_since);
        expect(cluster, &rekey(&old, &new), 0, "nothing was changed")?;
        for with_satellite in [false, true] {
            kill_engine(cluster, volume, with_satellite)?;
            image.check(&medium)?;
        }

        // The satellite misses the detach, so it still has the data key of the earlier attachment.
        cluster.kill(&[CLIENT])?;
        process::kill(volume.engine(CLIENT)?, &cluster.dir())?;
        cluster.run(cluster.client().send(calls::detach("db1", CLIENT, true)))?;
        cluster.run(
            cluster
                .client()
                .send(calls::attach("db1", &attachment_spec(CLIENT, "socket", true))),
        )?;
        cluster.start_again(&[CLIENT])?;
        wait::until(wait::LONG, "the attachment waits for its key", || {
            Ok(volume.attachment(CLIENT)?.state == AttachmentState::Failed)
        })?;
        ensure!(!stored.exists() && volume.engines(CLIENT)?.is_empty());
        install_key(cluster, CLIENT, "a new passphrase")?;
        volume.wait_attached(CLIENT)?;
        image.check(&medium)
    })
}

#[test]
fn resync_scrub_clone_and_restore_need_no_key() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let (volume, mut image) = (create(cluster, 4096)?, Image::new());
        install_key(cluster, CLIENT, PASSPHRASE)?;
        let (medium, stale) = (volume.attach_socket()?, volume.get()?.replicas.remove(0).node);
        cluster.kill(&[&stale])?;
        image.write(&medium, 8192, 1 << 20)?;
        volume.detach(CLIENT)?;
        fs::remove_dir_all(cluster.dir().join(CLIENT).join("keys"))?;
        cluster.start_again(&[&stale])?;
        image.check_replicas(cluster, volume)?;

        let target = Target::directory()?;
        target.add_to(cluster)?;
        for line in [
            "volume scrub db1",
            "volume clone db1 clone",
            "backup create db1@a --remote r",
            "backup restore db1@a --remote r --as restored",
        ] {
            cluster.storctl_line(line)?;
        }
        install_key(cluster, CLIENT, PASSPHRASE)?;
        for name in ["clone", "restored"] {
            let (copy, source) = (
                Volume::of(cluster, name).get()?,
                Volume::of(cluster, "db1").get()?,
            );
            ensure!(
                copy.key_name.is_some()
                    && (copy.key_name, copy.key_since) == (source.key_name, source.key_since)
            );
            image.check(&Volume::of(cluster, name).attach_socket()?)?;
        }
        Ok(())
    })
}

#[test]
fn key_command_opens_volumes_and_one_command_rekeys_those_of_a_key() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let (old, new) = (key_file(cluster, "old", "old")?, key_file(cluster, "new", "new")?);
        let other = key_file(cluster, "other", "other")?;
        for (name, key) in [("a", &old), ("b", &old), ("c", &other)] {
            cluster.storctl_line(&format!("volume create {name} 4Mi --encrypt --key-file {key}"))?;
        }
        cluster.storctl_line("volume create plain 4Mi")?;
        cluster.kill(&[CLIENT])?;
        cluster.start_one(CLIENT, &[("STOR_KEY_COMMAND", &format!("cat {new}"))])?;
        cluster.wait_healthy()?;
        let attach = |name| format!("volume attach {name} --node {CLIENT} --transport socket");
        expect(
            cluster,
            &attach("a"),
            1,
            "the key command has printed a wrong key",
        )?;

        let rekey = format!("volume rekey --all --key-file {old} --new-key-file {new}");
        ensure!(cluster.storctl_line(&rekey)?.matches("has the new key").count() == 2);
        expect(cluster, &rekey, 0, "volume b already has the new key")?;
        expect(cluster, &attach("a"), 0, "")?;
        expect(cluster, &attach("b"), 0, "")?;
        expect(cluster, &attach("c"), 1, "wrong key")
    })
}

//! Tests of encrypted volumes on running clusters.

#![allow(clippy::unwrap_used, clippy::indexing_slicing, reason = "tests")]

mod adoption;
pub(crate) mod devices;
mod keys;
mod secrecy;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};
use stor_tests::cluster::Cluster;
use stor_tests::medium::Medium;
use stor_tests::volume::Volume;

const SIZE: usize = 4 << 20;
const PASSPHRASE: &str = "the passphrase of the tenant";
/// Every write consists of this text.
const PLAINTEXT: &[u8; 32] = b"plaintext of the tenant's volume";

/// Writes a key file outside the cluster's directory, and returns its path.
fn key_file(cluster: &Cluster, name: &str, content: &str) -> anyhow::Result<String> {
    let path = cluster.scratch().join(name);
    fs::write(&path, content)?;
    Ok(path.display().to_string())
}

/// Puts a key into the key directory of a node, as an editor on Windows would save it.
fn install_key(cluster: &Cluster, node: &str, passphrase: &str) -> anyhow::Result<()> {
    let dir = cluster.dir().join(node).join("keys");
    fs::create_dir_all(&dir)?;
    Ok(fs::write(
        dir.join("tenant"),
        format!("\u{feff}{passphrase}\r\n"),
    )?)
}

/// The file in which a node keeps the data key of an attached volume.
fn stored_key(volume: Volume<'_>, node: &str) -> anyhow::Result<PathBuf> {
    Ok(format!("/run/stor/keys/{}.{node}", volume.get()?.id).into())
}

/// Creates `db1` with two replicas and the key file `key`.
fn create(cluster: &Cluster, sector_size: usize) -> anyhow::Result<Volume<'_>> {
    let key = key_file(cluster, "key", PASSPHRASE)?;
    cluster.storctl_line(&format!(
        "volume create db1 {SIZE} --replicas 2 --sector-size {sector_size} --encrypt --key-file {key}"
    ))?;
    Ok(Volume::of(cluster, "db1"))
}

/// The expected content of a volume.
struct Image(Vec<u8>);

impl Image {
    fn new() -> Self {
        Self(vec![0; SIZE])
    }

    fn write(&mut self, medium: &Medium, offset: usize, len: usize) -> anyhow::Result<()> {
        let data = PLAINTEXT.repeat(len / PLAINTEXT.len());
        let mut handle = medium.open()?;
        handle.write(offset as u64, &data)?;
        self.0[offset..offset + len].copy_from_slice(&data);
        Ok(handle.flush()?)
    }

    fn zero(&mut self, medium: &Medium, offset: usize, len: usize, trim: bool) -> anyhow::Result<()> {
        let mut handle = medium.open()?;
        handle.zero(offset as u64, len, trim)?;
        self.0[offset..offset + len].fill(0);
        Ok(handle.flush()?)
    }

    fn check(&self, medium: &Medium) -> anyhow::Result<()> {
        let mut actual = vec![1; SIZE];
        medium.open()?.read(0, &mut actual)?;
        ensure!(actual == self.0, "{medium:?} has other data than was written");
        Ok(())
    }

    /// Decrypts every replica with `decrypt.py`, which shares no code with Stor.
    fn check_replicas(&self, cluster: &Cluster, volume: Volume<'_>) -> anyhow::Result<()> {
        let json = cluster.storctl_line(&format!("volume describe {} -o json", volume.get()?.name))?;
        let json: serde_json::Value = serde_json::from_str(&json)?;
        let image = cluster.scratch().join("decrypted");
        for replica in volume.wait_in_sync()?.replicas {
            let output = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("encryption/decrypt.py"))
                .args([
                    "--wrapped-key",
                    json["wrapped_key"].as_str().context("no wrapped key")?,
                ])
                .args(["--sector-size", &json["sector_size"].to_string()])
                .arg("--key-file")
                .args([
                    &cluster.scratch().join("key"),
                    &volume.files(&replica.node)?.0,
                    &image,
                ])
                .output()?;
            ensure!(output.status.success(), "{output:?}");
            ensure!(
                fs::read(&image)? == self.0,
                "the replica on {} decrypts to other data",
                replica.node
            );
            fs::remove_file(&image)?;
        }
        Ok(())
    }
}

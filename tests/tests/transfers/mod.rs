//! Imports and exports with `storctl`.

mod downloads;
mod faults;
mod images;
pub(crate) mod nbd;
mod tenants;

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use stor_tests::cluster::Cluster;

use crate::backups::{MIB, noise};

/// A command that runs in the cluster's scratch directory, and can reach the cluster.
fn command(cluster: &Cluster, program: impl AsRef<std::ffi::OsStr>) -> Command {
    let mut command = Command::new(program);
    let path = format!(
        "{}:{}",
        cluster.program("").display(),
        std::env::var("PATH").unwrap_or_default()
    );
    command
        .current_dir(cluster.scratch())
        .env("STOR_URL", cluster.client().urls().join(","))
        .env("TMPDIR", cluster.scratch())
        .env("PATH", path)
        .stdin(Stdio::null());
    command
}

/// Runs a script that stops at its first error. Returns whether it succeeded, and all its output.
fn try_shell(cluster: &Cluster, script: &str) -> anyhow::Result<(bool, String)> {
    let output = command(cluster, "bash")
        .args(["-euo", "pipefail", "-c", script])
        .output()?;
    let text = [output.stdout, output.stderr].concat();
    Ok((
        output.status.success(),
        String::from_utf8_lossy(&text).into_owned(),
    ))
}

fn shell(cluster: &Cluster, script: &str) -> anyhow::Result<String> {
    let (succeeded, output) = try_shell(cluster, script)?;
    ensure!(succeeded, "{script}: {output}");
    Ok(output)
}

fn refused(cluster: &Cluster, script: &str, expected: &str) -> anyhow::Result<()> {
    let (succeeded, output) = try_shell(cluster, script)?;
    ensure!(!succeeded && output.contains(expected), "{script}: {output}");
    Ok(())
}

fn checksum(output: &str) -> anyhow::Result<&str> {
    let found = output
        .lines()
        .find_map(|line| line.strip_prefix("verified checksum: "));
    found.with_context(|| format!("no checksum in {output}"))
}

/// Creates a sparse image with about 3 MiB of data, some of it at the very end.
fn create_image(cluster: &Cluster, name: &str, length: u64) -> anyhow::Result<()> {
    let file = File::create(cluster.scratch().join(name))?;
    file.write_all_at(&noise(1, 2 * MIB + 700), MIB + 512)?;
    file.write_all_at(&vec![0; 2 << 20], 4 * MIB)?;
    Ok(file.write_all_at(&noise(2, MIB), length - MIB)?)
}

fn has_qemu_img() -> bool {
    Command::new("qemu-img").arg("--version").output().is_ok()
}

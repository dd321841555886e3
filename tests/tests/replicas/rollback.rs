//! Storage nodes that restart with an earlier state of their disk: a cloned VM, or a reverted VM snapshot.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::medium::Medium;
use stor_tests::volume::{self, Volume};
use stor_tests::wait;

const LENGTH: usize = 1 << 20;

fn write(medium: &Medium, byte: u8) -> anyhow::Result<()> {
    let mut open = medium.open()?;
    open.write(0, &vec![byte; LENGTH])?;
    Ok(open.flush()?)
}

fn expect_data(medium: &Medium, byte: u8) -> anyhow::Result<()> {
    let mut bytes = vec![0; LENGTH];
    medium.open()?.read(0, &mut bytes)?;
    ensure!(
        bytes.iter().all(|read| *read == byte),
        "read {:#x}, wrote {byte:#x}",
        bytes[0]
    );
    Ok(())
}

/// Keeps holes, because a metadata file has gigabytes of them.
fn copy(from: &Path, to: &Path) -> anyhow::Result<()> {
    ensure!(
        Command::new("cp").args([from, to]).status()?.success(),
        "cannot copy {}",
        from.display()
    );
    Ok(())
}

/// A point-in-time copy of the files of one replica.
struct DiskCopy {
    node: &'static str,
    files: Vec<(PathBuf, tempfile::TempPath)>,
}

impl DiskCopy {
    fn take(volume: &Volume<'_>, node: &'static str) -> anyhow::Result<Self> {
        let (data, meta) = volume.files(node)?;
        let read = |path: PathBuf| {
            let saved = tempfile::NamedTempFile::new()?.into_temp_path();
            copy(&path, &saved)?;
            Ok((path, saved))
        };
        let files = [meta, data]
            .into_iter()
            .map(read)
            .collect::<anyhow::Result<_>>()?;
        Ok(Self { node, files })
    }

    fn roll_back(&self, cluster: &Cluster) -> anyhow::Result<()> {
        cluster.kill(&[self.node])?;
        for (path, saved) in &self.files {
            copy(saved, path)?;
        }
        cluster.start_again(&[self.node])
    }
}

/// Leaves the volume detached and containing 0x22. Returns copies of the replicas on `nodes` from before that
/// last write.
fn detach_after_copying(volume: &Volume<'_>, nodes: &[&'static str]) -> anyhow::Result<Vec<DiskCopy>> {
    let medium = volume.attach_socket()?;
    write(&medium, 0x11)?;
    // Wait for the milestones that follow a first write, so that only the detach reveals that the copy is
    // old.
    std::thread::sleep(Duration::from_secs(3));
    let copies = nodes.iter().map(|node| DiskCopy::take(volume, node)).collect();
    write(&medium, 0x22)?;
    volume.detach(CLIENT)?;
    copies
}

#[test]
fn replica_older_than_last_clean_detach_is_never_a_source() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        detach_after_copying(&volume, &["s1"])?[0].roll_back(cluster)?;
        cluster.kill(&["s2"])?;
        let reason = volume.check_not_served(CLIENT, Duration::from_secs(5))?;
        println!("not served: {reason}");

        cluster.start_again(&["s2"])?;
        let medium = volume.medium(&volume.wait_attached(CLIENT)?)?;
        volume.wait_in_sync()?;
        expect_data(&medium, 0x22)?;
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()
    })
}

#[test]
fn rolled_back_replica_of_detached_volume_is_rebuilt() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        detach_after_copying(&volume, &["s1"])?[0].roll_back(cluster)?;
        wait::that(wait::LONG, "the replica was removed and added again", || {
            let config = volume.get()?.config;
            Ok(if config >= 2 {
                Ok(())
            } else {
                Err(format!("config {config}"))
            })
        })?;
        cluster.wait_healthy()?;
        expect_data(&volume.attach_socket()?, 0x22)?;
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()
    })
}

#[test]
fn operator_can_accept_older_data_if_all_replicas_rolled_back() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        for copy in detach_after_copying(&volume, &["s1", "s2"])? {
            copy.roll_back(cluster)?;
        }
        let check = cluster.wait_check("REPLICA_ROLLED_BACK")?;
        ensure!(
            check.remedy.contains("storctl volume adopt db1 --force"),
            "{check:?}"
        );
        let (code, _, stderr) = cluster.storctl(&["volume", "adopt", "db1"])?;
        ensure!(code != 0 && stderr.contains("would lose data"), "{stderr}");
        let (code, _, stderr) = cluster.storctl(&["volume", "adopt", "db1", "--force", "--yes"])?;
        ensure!(code == 0, "{stderr}");

        let medium = volume.attach_socket()?;
        volume.wait_in_sync()?;
        expect_data(&medium, 0x11)?;
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()?;
        expect_data(&volume.attach_socket()?, 0x11)?;
        volume.detach(CLIENT)
    })
}

//! Storage nodes that come back as an earlier copy of themselves: a cloned VM, or a reverted VM snapshot.

use std::path::PathBuf;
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

/// The files of one replica at one moment.
struct DiskCopy {
    node: &'static str,
    files: Vec<(PathBuf, Vec<u8>)>,
}

impl DiskCopy {
    fn take(volume: &Volume<'_>, node: &'static str) -> anyhow::Result<Self> {
        let (data, meta) = volume.files(node)?;
        let read = |path: PathBuf| Ok((path.clone(), std::fs::read(path)?));
        let files = [meta, data]
            .into_iter()
            .map(read)
            .collect::<anyhow::Result<_>>()?;
        Ok(Self { node, files })
    }

    fn roll_back(&self, cluster: &Cluster) -> anyhow::Result<()> {
        cluster.kill(&[self.node])?;
        for (path, bytes) in &self.files {
            std::fs::write(path, bytes)?;
        }
        cluster.start_again(&[self.node])
    }
}

/// Leaves a detached volume that holds 0x22, and returns copies of `nodes` from one write earlier.
fn detach_after_copying(volume: &Volume<'_>, nodes: &[&'static str]) -> anyhow::Result<Vec<DiskCopy>> {
    let medium = volume.attach_socket()?;
    write(&medium, 0x11)?;
    // Long enough for the milestones that follow a first write, so that only the detach can tell the copy's age.
    std::thread::sleep(Duration::from_secs(3));
    let copies = nodes.iter().map(|node| DiskCopy::take(volume, node)).collect();
    write(&medium, 0x22)?;
    volume.detach(CLIENT)?;
    copies
}

#[test]
fn a_replica_older_than_the_last_clean_detach_is_neither_served_nor_copied() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        detach_after_copying(&volume, &["s1"])?[0].roll_back(cluster)?;
        cluster.kill(&["s2"])?;
        let why = volume.is_not_served(CLIENT, Duration::from_secs(5))?;
        println!("not served: {why}");

        cluster.start_again(&["s2"])?;
        let medium = volume.medium(&volume.wait_attached(CLIENT)?)?;
        volume.wait_in_sync()?;
        expect_data(&medium, 0x22)?;
        volume.detach(CLIENT)?;
        volume.copies_are_equal()
    })
}

#[test]
fn a_rolled_back_replica_of_a_detached_volume_is_rebuilt() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        detach_after_copying(&volume, &["s1"])?[0].roll_back(cluster)?;
        wait::that(wait::LONG, "the replica was removed and added again", || {
            let config = volume.shown()?.config;
            Ok(if config >= 2 {
                Ok(())
            } else {
                Err(format!("config {config}"))
            })
        })?;
        cluster.wait_healthy()?;
        expect_data(&volume.attach_socket()?, 0x22)?;
        volume.detach(CLIENT)?;
        volume.copies_are_equal()
    })
}

#[test]
fn an_operator_can_accept_the_older_data_when_every_replica_was_rolled_back() -> anyhow::Result<()> {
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
        let (code, _, said) = cluster.storctl(&["volume", "adopt", "db1"])?;
        ensure!(code != 0 && said.contains("would lose data"), "{said}");
        let (code, _, said) = cluster.storctl(&["volume", "adopt", "db1", "--force", "--yes"])?;
        ensure!(code == 0, "{said}");

        let medium = volume.attach_socket()?;
        volume.wait_in_sync()?;
        expect_data(&medium, 0x11)?;
        volume.detach(CLIENT)?;
        volume.copies_are_equal()?;
        expect_data(&volume.attach_socket()?, 0x11)?;
        volume.detach(CLIENT)
    })
}

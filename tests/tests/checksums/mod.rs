//! Checksums at rest: the tests change replica files behind the satellites' backs, as a failing disk does.

#![allow(clippy::indexing_slicing)]

mod conversion;
mod healing;
mod load;
pub(crate) mod log;
mod lost;
mod snapshots;
mod table;
mod verdicts;

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use stor_tests::cluster::{self, Cluster};
use stor_tests::maps::TABLE;
use stor_tests::volume::Volume;
use stor_tests::{maps, wait};

const SECTOR: u64 = 4096;
const SIZE: u64 = 8 << 20;
/// Number of sectors that most tests write.
const SLOTS: usize = 256;
const BOTH: [&str; 2] = ["s1", "s2"];

fn with_damage(test: impl FnOnce(&Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    cluster::with(|cluster| cluster.expect_damage().and_then(|()| test(cluster)))
}

fn read(path: &Path, sector: u64) -> anyhow::Result<[u8; 4096]> {
    let mut bytes = [0; 4096];
    File::open(path)?.read_exact_at(&mut bytes, sector * SECTOR)?;
    Ok(bytes)
}

fn write(path: &Path, sector: u64, bytes: &[u8]) -> anyhow::Result<()> {
    let file = File::options().write(true).open(path)?;
    file.write_all_at(bytes, sector * SECTOR)?;
    Ok(file.sync_all()?)
}

fn flip(path: &Path, sector: u64) -> anyhow::Result<()> {
    let mut bytes = read(path, sector)?;
    bytes[1000] ^= 0x10;
    write(path, sector, &bytes)
}

/// The data file of a snapshot on a node.
fn snapshot_file(cluster: &Cluster, volume: &str, name: &str, node: &str) -> anyhow::Result<PathBuf> {
    let id = cluster.run(cluster.client().snapshot(volume, name))?.id;
    let entries = fs::read_dir(Volume::of(cluster, volume).files(node)?.0.with_file_name(""))?;
    let mut paths = entries.flatten().map(|entry| entry.path());
    paths
        .find(|path| {
            path.to_string_lossy().contains(&id) && path.extension().is_some_and(|one| one == "data")
        })
        .context("the snapshot has no data file")
}

/// Waits until no region is dirty, so that the tables are stored and the next engine copies nothing.
fn wait_clean(volume: Volume<'_>) -> anyhow::Result<()> {
    for replica in volume.get()?.replicas {
        let (_, metadata) = volume.files(&replica.node)?;
        wait::until(wait::LONG, "no region is dirty", || {
            Ok(maps::dirty_regions(&metadata)? == 0)
        })?;
    }
    Ok(())
}

/// Waits until a health check names the object, or no longer does.
fn wait_reported(cluster: &Cluster, code: &str, object: &str, expected: bool) -> anyhow::Result<()> {
    wait::until(wait::LONG, &format!("{code} for {object} is {expected}"), || {
        Ok(cluster.status()?.is_some_and(|status| {
            status
                .checks
                .iter()
                .any(|check| check.code == code && check.objects.iter().any(|one| one == object))
                == expected
        }))
    })
}

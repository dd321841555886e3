//! Volumes with many extents, snapshots and clones. Shared blocks are read and stored once.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, ensure};
use stor_api::objects::Snapshot;
use stor_tests::block::BLOCK;
use stor_tests::clients::run_ok;
use stor_tests::cluster::{Cluster, Setup};
use stor_tests::medium::VolumeHandle;
use stor_tests::volume::Volume;
use stor_tests::writer::{OnLoss, SLOTS, Writer};
use stor_tests::{reflink, wait};

use super::consistency::{compare_replicas, create_snapshot, snapshot_files};
use super::damage::flip;
use super::rebuild::wait_for_snapshot_replicas;
use super::with_file_system;

const MIB: usize = 1 << 20;
const SIZE: usize = 32 * MIB;

/// An attached volume, and what it holds.
pub(crate) struct Aged {
    pub(crate) handle: VolumeHandle,
    pub(crate) content: Vec<u8>,
    writes: usize,
}

impl Aged {
    /// Creates and fills the volume db1.
    pub(crate) fn create(cluster: &Cluster, nodes: &[&str]) -> anyhow::Result<Self> {
        let mut handle = Volume::create(cluster, "db1", SIZE as u64, nodes)?
            .attach_socket()?
            .open()?;
        let content: Vec<u8> = (1..=SIZE / BLOCK)
            .flat_map(|block| block.to_le_bytes().repeat(BLOCK / 8))
            .collect();
        for (offset, part) in (0..).step_by(MIB).zip(content.chunks(MIB)) {
            handle.write(offset, part)?;
        }
        Ok(Self {
            handle,
            content,
            writes: 0,
        })
    }

    /// Overwrites single blocks all over the volume, and discards a few.
    pub(crate) fn scatter(&mut self, count: usize) -> anyhow::Result<()> {
        for _ in 0..count {
            self.writes += 1;
            let offset = self.writes * 1237 * BLOCK % SIZE;
            let block = self
                .content
                .get_mut(offset..offset + BLOCK)
                .context("no such block")?;
            if self.writes.is_multiple_of(10) {
                block.fill(0);
                self.handle.zero(offset as u64, BLOCK, true)?;
            } else {
                block.copy_from_slice(&(!self.writes).to_le_bytes().repeat(BLOCK / 8));
                self.handle.write(offset as u64, block)?;
            }
        }
        Ok(self.handle.flush()?)
    }

    /// Takes snapshots with writes between them. Returns each with its content.
    fn history(&mut self, cluster: &Cluster, count: usize) -> anyhow::Result<Vec<(Snapshot, Vec<u8>)>> {
        let mut all = Vec::new();
        for number in 0..count {
            all.push((
                create_snapshot(cluster, "db1", &format!("s{number}"))?,
                self.content.clone(),
            ));
            self.scatter(70)?;
        }
        Ok(all)
    }
}

/// The bytes that were read from the file system of all pools.
fn bytes_read(cluster: &Cluster) -> anyhow::Result<usize> {
    let device = run_ok("findmnt", &["-no", "SOURCE", &cluster.dir().to_string_lossy()])?;
    let name = Path::new(device.trim()).file_name().context("no device")?;
    let statistics = fs::read_to_string(Path::new("/sys/class/block").join(name).join("stat"))?;
    Ok(statistics
        .split_whitespace()
        .nth(2)
        .context("no statistics")?
        .parse::<usize>()?
        * 512)
}

fn bytes_used(cluster: &Cluster) -> anyhow::Result<u64> {
    rustix::fs::syncfs(fs::File::open(cluster.dir())?)?;
    let space = rustix::fs::statvfs(cluster.dir())?;
    Ok((space.f_blocks - space.f_bfree) * space.f_frsize)
}

fn on_both(name: &str, test: impl Fn(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    [reflink::XFS, reflink::BTRFS].into_iter().try_for_each(|kind| {
        with_file_system(name, Setup::ONE_CONTROLLER, kind, &test).with_context(|| format!("{kind:?}"))
    })
}

#[test]
fn fragmented_volume_is_shared_after_the_pause_and_under_writes() -> anyhow::Result<()> {
    on_both(
        "fragmented_volume_is_shared_after_the_pause_and_under_writes",
        |cluster| {
            let mut aged = Aged::create(cluster, &["s1", "s2"])?;
            aged.history(cluster, 1)?;
            aged.scatter(2000)?;
            let volume = Volume::of(cluster, "db1");
            let medium = volume.medium(&volume.wait_attached(stor_tests::cluster::CLIENT)?)?;
            aged.handle.zero(0, SLOTS * BLOCK, true)?;
            let (before, writer) = (bytes_used(cluster)?, Writer::start(&medium, OnLoss::Fail)?);
            for round in 0..3 {
                writer.wait_for(200)?;
                let content = compare_replicas(
                    cluster,
                    &create_snapshot(cluster, "db1", &format!("busy{round}"))?,
                )?;
                ensure!(
                    content.get(SLOTS * BLOCK..) == aged.content.get(SLOTS * BLOCK..),
                    "wrong content"
                );
            }
            let mut history = writer.stop()?;
            volume.verify(&medium, &mut history)?;
            let added = bytes_used(cluster)?.saturating_sub(before);
            ensure!(
                added < 3 * SIZE as u64,
                "three snapshots on two nodes took {added} bytes"
            );
            cluster.wait_logged("s1", "copy-on-write snapshot is complete", 3)?;
            volume.check_scrub_is_clean()?;
            cluster.check_no_checksum_errors()
        },
    )
}

#[test]
fn scrub_and_move_read_shared_blocks_once() -> anyhow::Result<()> {
    on_both("scrub_and_move_read_shared_blocks_once", |cluster| {
        let history = Aged::create(cluster, &["s1", "s2"])?.history(cluster, 6)?;
        let before = bytes_read(cluster)?;
        Volume::of(cluster, "db1").check_scrub_is_clean()?;
        let read = bytes_read(cluster)? - before;
        ensure!(
            read < 2 * SIZE * 13 / 10,
            "the scrub of two replicas read {read} bytes"
        );

        cluster.storctl_line("pool set sp01 --node s3 --tag for-db1")?;
        let (before, used) = (bytes_read(cluster)?, bytes_used(cluster)?);
        cluster.storctl_line("replica add db1 --node s3")?;
        let mut rebuilt = Vec::new();
        for (snapshot, _) in &history {
            rebuilt.push(wait_for_snapshot_replicas(
                cluster,
                "db1",
                &snapshot.name,
                &["s1", "s2", "s3"],
            )?);
        }
        let (read, added) = (
            bytes_read(cluster)? - before,
            bytes_used(cluster)?.saturating_sub(used),
        );
        ensure!(read < SIZE * 5 / 2, "the new replica took {read} bytes of reads");
        ensure!(added < SIZE as u64 * 3 / 2, "the new replica takes {added} bytes");
        for (snapshot, (_, content)) in rebuilt.iter().zip(&history) {
            ensure!(
                compare_replicas(cluster, snapshot)? == *content,
                "{} has other content",
                snapshot.name
            );
        }
        Volume::of(cluster, "db1").check_scrub_is_clean()?;
        cluster.check_no_checksum_errors()
    })
}

#[test]
fn only_replica_moves_without_reading_each_snapshot() -> anyhow::Result<()> {
    super::with("only_replica_moves_without_reading_each_snapshot", |cluster| {
        let history = Aged::create(cluster, &["s1"])?.history(cluster, 20)?;
        cluster.storctl_line("pool set sp01 --node s2 --tag for-db1")?;
        let before = bytes_read(cluster)?;
        cluster.storctl_line("replica move db1 --from s1 --to s2")?;
        for (snapshot, _) in &history {
            wait_for_snapshot_replicas(cluster, "db1", &snapshot.name, &["s2"])?;
        }
        let read = bytes_read(cluster)? - before;
        ensure!(read < 5 * SIZE, "the move took {read} bytes of reads");
        cluster.check_no_checksum_errors()
    })
}

#[test]
fn scrub_repairs_every_snapshot_that_shares_a_damaged_block() -> anyhow::Result<()> {
    super::with(
        "scrub_repairs_every_snapshot_that_shares_a_damaged_block",
        |cluster| {
            let history = Aged::create(cluster, &["s1", "s2"])?.history(cluster, 4)?;
            let mut files = snapshot_files(cluster)?;
            files.retain(|path| path.starts_with(cluster.dir().join("s1")));
            files.sort();
            let [oldest, second, third, newest] = files.as_slice() else {
                anyhow::bail!("{files:?}");
            };
            let (live, _) = Volume::of(cluster, "db1").files("s1")?;
            // Each list of files comes to share one damaged block.
            let sharing = [
                vec![&live, newest, third, second, oldest],
                vec![third, second],
                vec![oldest],
            ];
            for (offset, files) in (0..).step_by(2 * BLOCK).zip(sharing) {
                let damaged = files.first().context("no file")?;
                flip(damaged, offset)?;
                for other in files.iter().skip(1) {
                    let other = fs::File::options().write(true).open(other)?;
                    stor_device::file::clone_range(
                        &other,
                        fs::File::open(damaged)?,
                        offset..offset + BLOCK as u64,
                    )?;
                }
            }
            cluster.storctl(&["volume", "scrub", "db1", "--wait", "--rate", "4Gi"])?;
            for (snapshot, content) in &history {
                wait::until(wait::LONG, &format!("{} is repaired", snapshot.name), || {
                    Ok(compare_replicas(cluster, snapshot).is_ok_and(|found| found == *content))
                })?;
            }
            Ok(())
        },
    )
}

#[test]
fn scrub_finds_shared_damage_that_the_replica_has_taken_for_data() -> anyhow::Result<()> {
    super::with(
        "scrub_finds_shared_damage_that_the_replica_has_taken_for_data",
        |cluster| {
            let mut aged = Aged::create(cluster, &["s1"])?;
            create_snapshot(cluster, "db1", "s")?;
            let (live, _) = Volume::of(cluster, "db1").files("s1")?;
            flip(&live, 0)?;
            let snapshot = snapshot_files(cluster)?.pop().context("no snapshot file")?;
            stor_device::file::clone_range(
                fs::File::options().write(true).open(snapshot)?,
                fs::File::open(live)?,
                0..BLOCK as u64,
            )?;
            // After the crash, the replica takes the checksums of the whole region from its data.
            aged.handle.write(2 * BLOCK as u64, &[1; BLOCK])?;
            cluster.kill(&["s1"])?;
            cluster.start_again(&["s1"])?;
            aged.handle.flush()?;
            let (status, ..) = cluster.storctl(&["volume", "scrub", "db1", "--wait", "--rate", "4Gi"])?;
            ensure!(status == 1, "the scrub has exited with {status}");
            cluster.wait_check("SNAPSHOT_DAMAGED").map(drop)
        },
    )
}

#[test]
fn clones_that_move_to_one_pool_share_their_image() -> anyhow::Result<()> {
    on_both("clones_that_move_to_one_pool_share_their_image", |cluster| {
        let mut image = Aged::create(cluster, &["s1"])?;
        create_snapshot(cluster, "db1", "golden")?;
        let (golden, before) = (image.content.clone(), bytes_used(cluster)?);
        let mut clones = Vec::new();
        for name in ["vm1", "vm2", "vm3"] {
            cluster.storctl_line(&format!("volume create {name} --from-snapshot db1@golden"))?;
            (image.handle, image.content) =
                (Volume::of(cluster, name).attach_socket()?.open()?, golden.clone());
            image.scatter(50)?;
            clones.push((Volume::of(cluster, name), image.content.clone()));
        }
        cluster.storctl_line("pool set sp01 --node s2 --tag for-db1")?;
        for (clone, content) in &clones {
            cluster.storctl_line(&format!("replica add {} --node s2", clone.name))?;
            clone.wait_membership("s2", true)?;
            ensure!(
                fs::read(clone.files("s2")?.0)? == *content,
                "{} has other content",
                clone.name
            );
        }
        let added = bytes_used(cluster)?.saturating_sub(before);
        ensure!(
            added < SIZE as u64 * 2,
            "three clones in a new pool take {added} bytes"
        );
        clones
            .iter()
            .try_for_each(|(clone, _)| clone.check_scrub_is_clean())
    })
}

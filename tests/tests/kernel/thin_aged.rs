//! Volumes with many snapshots and clones in LVM thin pools. Shared chunks are read and stored once.

use std::fs;

use anyhow::{Context as _, ensure};
use stor_api::objects::SnapshotCopyState;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::medium::VolumeHandle;
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::thin::{FIRST, MIB, POOL, SECOND, create_pool, used_bytes, with};
use super::thin_disks::sh;

/// This is no multiple of LVM's extents.
const SIZE: usize = 30 << 20;
const STEP: usize = 1 << 20;

/// An attached volume, and what it holds.
struct Known {
    handle: VolumeHandle,
    content: Vec<u8>,
}

impl Known {
    fn attach(cluster: &Cluster, name: &str, content: Vec<u8>) -> anyhow::Result<Self> {
        let handle = Volume::of(cluster, name).attach_socket()?.open()?;
        Ok(Self { handle, content })
    }

    /// Creates both pools, and a full volume in the first.
    fn create(cluster: &Cluster, name: &str) -> anyhow::Result<Self> {
        create_pool(cluster, FIRST)?;
        cluster.storctl_line(&format!("volume create {name} {SIZE} --pool {POOL} --replicas 1"))?;
        create_pool(cluster, SECOND)?;
        let mut known = Self::attach(cluster, name, vec![0; SIZE])?;
        for (offset, byte) in (0..SIZE).step_by(STEP).zip(1..) {
            known.fill(offset, STEP, byte)?;
        }
        Ok(known)
    }

    /// Zero discards the range.
    fn fill(&mut self, offset: usize, len: usize, byte: u8) -> anyhow::Result<()> {
        let part = self
            .content
            .get_mut(offset..offset + len)
            .context("no such range")?;
        part.fill(byte);
        match byte {
            0 => self.handle.zero(offset as u64, len, true)?,
            _ => self.handle.write(offset as u64, part)?,
        }
        Ok(self.handle.flush()?)
    }

    fn verify(&mut self, name: &str) -> anyhow::Result<()> {
        let mut found = vec![0; STEP];
        for (offset, expected) in (0..).step_by(STEP).zip(self.content.chunks(STEP)) {
            self.handle.read(offset, &mut found)?;
            ensure!(found == expected, "{name} has other content at {offset}");
        }
        Ok(())
    }
}

/// The bytes that were read from the data devices of both pools.
fn bytes_read() -> anyhow::Result<usize> {
    let mut sectors = 0;
    for group in [FIRST.group(), SECOND.group()] {
        let device = sh(&format!(
            "dmsetup info -c --noheadings -o blkdevname {group}-thin_tdata"
        ))?;
        let statistics = fs::read_to_string(format!("/sys/block/{}/stat", device.trim()))?;
        let read = statistics.split_whitespace().nth(2).context("no statistics")?;
        sectors += read.parse::<usize>()?;
    }
    Ok(sectors * 512)
}

#[test]
fn clones_that_a_drain_moves_share_their_image() -> anyhow::Result<()> {
    let body = |cluster: &mut Cluster| {
        let image = Known::create(cluster, "golden")?.content;
        Volume::of(cluster, "golden").detach(CLIENT)?;
        cluster.storctl_line("snapshot create golden@v1")?;
        cluster.storctl_line("node cordon s2")?;
        let mut clones = Vec::new();
        for (number, name) in ["vm1", "vm2", "vm3"].into_iter().enumerate() {
            cluster.storctl_line(&format!("volume create {name} --from-snapshot golden@v1"))?;
            let mut clone = Known::attach(cluster, name, image.clone())?;
            clone.fill(number * STEP, 4096, 0xff)?;
            // The relatives have data here.
            clone.fill((10 + number) * STEP + 4096, STEP / 2, 0)?;
            clones.push((name, clone));
        }
        cluster.storctl_line("node uncordon s2")?;
        cluster.storctl_line("node drain s1 --yes --timeout 10m")?;
        let used = used_bytes(cluster, "s2")?;
        println!("an image of {SIZE} bytes and three clones take {used}");
        ensure!(used < 2 * SIZE as u64, "the new pool holds {used} bytes");
        for (name, clone) in &mut clones {
            clone.verify(name)?;
            Volume::of(cluster, name).check_scrub_is_clean()?;
        }
        cluster.check_no_checksum_errors()
    };
    let test = "thin_aged::clones_that_a_drain_moves_share_their_image";
    with(test, &[1024 * MIB; 2], || Ok(()), body)
}

#[test]
fn scrub_and_move_read_shared_chunks_once() -> anyhow::Result<()> {
    const SNAPSHOTS: u8 = 8;
    let body = |cluster: &mut Cluster| {
        let mut known = Known::create(cluster, "db1")?;
        for number in 0..SNAPSHOTS {
            cluster.storctl_line(&format!("snapshot create db1@s{number}"))?;
            known.fill(usize::from(number) * STEP, 4096, 0x80 + number)?;
        }
        let before = bytes_read()?;
        Volume::of(cluster, "db1").check_scrub_is_clean()?;
        let (scrub, before) = (bytes_read()? - before, bytes_read()?);
        cluster.storctl_line("replica add db1 --node s2")?;
        for number in 0..SNAPSHOTS {
            wait::until(wait::LONG, "the snapshot has two replicas", || {
                let snapshot = cluster.run(cluster.client().snapshot("db1", &format!("s{number}")))?;
                let present = snapshot
                    .copies
                    .iter()
                    .filter(|one| one.state == SnapshotCopyState::Present);
                Ok(present.count() == 2)
            })?;
        }
        let copy = bytes_read()? - before;
        println!(
            "of {SIZE} bytes with {SNAPSHOTS} snapshots, a scrub reads {scrub} and a new replica {copy}"
        );
        ensure!(scrub < SIZE * 3 / 2, "the scrub read {scrub} bytes");
        ensure!(copy < SIZE * 3, "the new replica took {copy} bytes of reads");
        known.verify("db1")?;
        cluster.check_no_checksum_errors()
    };
    let test = "thin_aged::scrub_and_move_read_shared_chunks_once";
    with(test, &[1024 * MIB; 2], || Ok(()), body)
}

//! Damage in snapshot replicas reaches no clone, backup, export or rebuild, and is repaired.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use rustix::fs::{FallocateFlags, fallocate};
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::consistency::{create_snapshot, delete_all_and_check_no_leaks, snapshot_files};
use super::rebuild::wait_for_snapshot_replicas;
use crate::backups::{MIB, Target, back_up, noise, refused, write};

const SIZE: u64 = 8 * MIB;
const NODES: [&str; 2] = ["s1", "s2"];

/// Flips one bit of a file or device.
pub(crate) fn flip(path: &Path, offset: u64) -> anyhow::Result<()> {
    let (file, mut byte) = (File::options().read(true).write(true).open(path)?, [0]);
    file.read_exact_at(&mut byte, offset)?;
    file.write_all_at(&byte.map(|byte| byte ^ 1), offset)?;
    Ok(file.sync_all()?)
}

/// The snapshot `db1@s`, with its content and its file on each node.
struct Fixture<'a> {
    cluster: &'a Cluster,
    content: Vec<u8>,
    files: [PathBuf; 2],
}

impl<'a> Fixture<'a> {
    fn new(cluster: &'a Cluster) -> anyhow::Result<Self> {
        cluster.expect_damage()?;
        let volume = Volume::create(cluster, "db1", SIZE, &NODES)?;
        // One table page is on disk at the time of the snapshot, and the others only in memory.
        let (old, new) = (noise(1, SIZE / 2), noise(2, SIZE / 2));
        write(volume, [(0, old.clone())].into_iter())?;
        let mut handle = volume.attach_socket()?.open()?;
        handle.write(SIZE / 2, &new)?;
        create_snapshot(cluster, "db1", "s")?;
        handle.write(0, &noise(3, SIZE))?;
        drop(handle);
        volume.detach(CLIENT)?;
        wait_for_snapshot_replicas(cluster, "db1", "s", &NODES)?;
        let files = snapshot_files(cluster)?
            .try_into()
            .ok()
            .context("expected two snapshot files")?;
        Ok(Self {
            cluster,
            content: [old, new].concat(),
            files,
        })
    }

    /// Damages each snapshot replica in another place.
    fn damage_both(&self) -> anyhow::Result<()> {
        let [first, second] = &self.files;
        flip(first, MIB)?;
        punch(second)
    }

    fn wait_for_repair(&self) -> anyhow::Result<()> {
        wait::until(wait::LONG, "the snapshot replicas are repaired", || {
            Ok(self
                .files
                .iter()
                .all(|file| fs::read(file).is_ok_and(|bytes| bytes == self.content)))
        })
    }

    fn scrub(&self) -> anyhow::Result<()> {
        // The exit status depends on whether the repair is faster than the scrub.
        self.cluster.storctl(&["volume", "scrub", "db1", "--wait"])?;
        self.wait_for_repair()
    }

    /// Checks a volume's content. Only the sector at `lost` must fail.
    fn check(&self, name: &str, lost: Option<u64>) -> anyhow::Result<()> {
        let volume = Volume::of(self.cluster, name);
        volume.wait_in_sync()?;
        let (mut handle, mut actual) = (volume.attach_socket()?.open()?, [0; 4096]);
        for (offset, expected) in (0..).step_by(4096).zip(self.content.chunks(4096)) {
            let read = handle.read(offset, &mut actual);
            ensure!(
                read.is_err() == (lost == Some(offset)),
                "{name} at {offset}: {read:?}"
            );
            ensure!(read.is_err() || actual == expected, "{name} differs at {offset}");
        }
        drop(handle);
        volume.detach(CLIENT)
    }
}

fn punch(path: &Path) -> anyhow::Result<()> {
    let hole = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(fallocate(
        File::options().write(true).open(path)?,
        hole,
        6 * MIB,
        64 << 10,
    )?)
}

fn clone_roll_back_and_scrub(cluster: &mut Cluster) -> anyhow::Result<()> {
    let fixture = Fixture::new(cluster)?;
    fixture.damage_both()?;
    cluster.storctl_line("volume create db2 --from-snapshot db1@s")?;
    fixture.check("db2", None)?;
    cluster.storctl_line("snapshot rollback db1@s --yes")?;
    fixture.check("db1", None)?;
    fixture.scrub()?;
    delete_all_and_check_no_leaks(cluster)
}

#[test]
fn clone_rollback_and_scrub_heal_a_damaged_reflink_snapshot() -> anyhow::Result<()> {
    super::with(
        "clone_rollback_and_scrub_heal_a_damaged_reflink_snapshot",
        clone_roll_back_and_scrub,
    )
}

#[test]
fn clone_rollback_and_scrub_heal_a_damaged_copy_on_write_snapshot() -> anyhow::Result<()> {
    cluster::with(clone_roll_back_and_scrub)
}

#[test]
fn truncated_replica_repairs_the_other_and_is_repaired_by_it() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let fixture = Fixture::new(cluster)?;
        let [first, second] = &fixture.files;
        flip(second, MIB)?;
        File::options().write(true).open(first)?.set_len(SIZE - 5000)?;
        wait::until(wait::LONG, "the file has its length again", || {
            Ok(fs::metadata(first).is_ok_and(|file| file.len() == SIZE))
        })?;
        fixture.scrub()
    })
}

#[test]
fn backup_and_export_use_the_intact_replica_or_fail() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let (fixture, target) = (Fixture::new(cluster)?, Target::directory()?);
        target.add_to(cluster)?;
        let image = cluster.scratch().join("image.raw");
        let export = format!("volume export db1@s {}", image.display());
        for (file, restored) in fixture.files.iter().zip(["db2", "db3"]) {
            punch(file)?;
            cluster.storctl_line(&export)?;
            ensure!(fs::read(&image)? == fixture.content, "the export differs");
            fs::remove_file(&image)?;
            fixture.scrub()?;

            punch(file)?;
            back_up(cluster, "db1@s")?;
            cluster.storctl_line(&format!("backup restore db1@s --remote r --as {restored}"))?;
            // The restore has built a table.
            let volume = Volume::of(cluster, restored);
            for replica in volume.wait_in_sync()?.replicas {
                flip(&volume.files(&replica.node)?.0, MIB)?;
            }
            fixture.check(restored, Some(MIB))?;
            cluster.storctl_line("backup delete db1@s --remote r --yes")?;
            fixture.scrub()?;
        }
        for (file, offset) in fixture.files.iter().zip([0, 8192]) {
            flip(file, offset)?;
        }
        cluster.storctl_line(&export)?;
        ensure!(
            fs::read(&image)? == fixture.content,
            "the export of two damaged replicas differs"
        );
        fs::remove_file(&image)?;
        fixture.scrub()?;

        fixture.files.iter().try_for_each(|file| flip(file, MIB))?;
        refused(cluster, "backup create db1@s --remote r", "damaged")?;
        refused(cluster, &export, "damaged")?;
        wait::until(wait::LONG, "a rollback is refused", || {
            Ok(refused(cluster, "snapshot rollback db1@s --dry-run", "is damaged").is_ok())
        })
    })
}

#[test]
fn rebuild_finishes_without_a_good_copy_and_keeps_the_sector_damaged() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let fixture = Fixture::new(cluster)?;
        let [first, second] = &fixture.files;
        flip(first, MIB)?;
        fs::remove_file(second)?;
        wait::until(wait::LONG, "the snapshot replica is rebuilt", || {
            Ok(second.exists())
        })?;
        wait::until(
            wait::LONG,
            "both snapshot replicas are known to be damaged",
            || Ok(cluster.run(cluster.client().snapshot("db1", "s"))?.reason == "damaged on s1 and s2"),
        )?;
        cluster.storctl_line("volume create db2 --from-snapshot db1@s")?;
        fixture.check("db2", Some(MIB))?;

        // The disk returns the right data again.
        flip(first, MIB)?;
        fixture.wait_for_repair()
    })
}

#[test]
fn damage_that_a_reader_finds_in_a_snapshot_is_repaired_in_its_volume_too() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let fixture = Fixture::new(cluster)?;
        let volume = Volume::of(cluster, "db1");
        let mut replicas = Vec::new();
        for ((node, snapshot), offset) in NODES.iter().zip(&fixture.files).zip([0, 8192]) {
            let data = volume.files(node)?.0;
            flip(&data, offset)?;
            flip(snapshot, offset)?;
            replicas.push(data);
        }
        cluster.storctl_line(&format!(
            "volume export db1@s {}/image",
            cluster.scratch().display()
        ))?;
        let content = noise(3, SIZE);
        wait::until(wait::LONG, "the volume is repaired", || {
            Ok(volume.get()?.scrub.is_some()
                && replicas
                    .iter()
                    .all(|file| fs::read(file).is_ok_and(|bytes| bytes == content)))
        })
    })
}

#[test]
fn scrub_confirms_a_snapshot_whose_replicas_agree() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        cluster.expect_damage()?;
        let (volume, content) = (Volume::create(cluster, "db1", 128 * MIB, &NODES)?, noise(1, SIZE));
        let mut handle = volume.attach_socket()?.open()?;
        // The engine confirms these regions in order, for longer than it takes to create the snapshot.
        for index in 0..16 {
            handle.write(index * SIZE, &content)?;
        }
        cluster.kill(&NODES)?;
        cluster.start_again(&NODES)?;
        handle.write(0, &content)?;
        volume.wait_in_sync()?;
        create_snapshot(cluster, "db1", "s")?;
        wait_for_snapshot_replicas(cluster, "db1", "s", &NODES)?;
        let scrub = || cluster.storctl_line("volume scrub db1 --wait --rate 1Gi");
        ensure!(!scrub()?.contains("not fully verified"));

        let files = snapshot_files(cluster)?;
        flip(&files[0], 127 * MIB)?;
        flip(&files[1], 126 * MIB)?;
        ensure!(scrub()?.contains("2 snapshot replicas repaired"));
        for file in files {
            ensure!(fs::read(file)? == content.repeat(16));
        }

        cluster.storctl_line("volume create db2 8Mi --checksums off")?;
        create_snapshot(cluster, "db2", "s")?;
        cluster.storctl_line("volume set db2 --checksums on --wait")?;
        let summary = cluster.storctl_line("volume scrub db2 --wait")?;
        ensure!(!summary.contains("not fully verified"), "{summary}");
        Ok(())
    })
}

//! Real databases on a file system on a replicated volume, while the storage processes below them are killed.
//! After each fault, the test runs the database's integrity checks and fsck, and verifies every committed
//! transaction.

#![allow(clippy::print_stdout)]

use std::path::Path;

use stor_tests::cluster::{self, CLIENT, CONTROLLERS, Cluster, STORAGE};
use stor_tests::database::{self, Committed, Database, Postgres, Sessions, Sqlite, WRITERS};
use stor_tests::filesystem::{FileSystem, Kind};
use stor_tests::medium::Medium;
use stor_tests::volume::Volume;
use stor_tests::{process, skip, wait};

/// xfs needs at least 300 MiB.
const SIZE: u64 = 384 << 20;
/// Number of transactions to wait for between two test steps.
const TRANSACTIONS_PER_STEP: u64 = 60;

/// Verifies the database, stops it to run fsck, restarts it and verifies it again.
fn check_database_and_file_system<D: Database>(
    disk: &FileSystem,
    database: &mut D,
    committed: &mut [Committed],
) -> anyhow::Result<()> {
    database::verify(database, committed)?;
    database.stop()?;
    disk.unmount()?;
    disk.check()?;
    disk.mount()?;
    database.start()?;
    database::verify(database, committed)
}

/// Simulates a power cut by killing all daemons, the engine and the database at once. The storage nodes
/// restart with a new write cache id, so they report that unflushed data is lost.
fn power_cut<D: Database>(
    cluster: &Cluster,
    volume: Volume<'_>,
    disk: &FileSystem,
    (database, sessions): (&mut D, Sessions),
) -> anyhow::Result<Vec<Committed>> {
    let engine = volume.engine(CLIENT)?;
    let daemons: Vec<&str> = CONTROLLERS.into_iter().chain(STORAGE).chain([CLIENT]).collect();
    cluster.kill(&daemons)?;
    process::kill(engine, &cluster.dir())?;
    database.kill();
    let committed = sessions.stop()?;
    // Unmount now. While the failed file system is still referenced, the next mount would reuse it.
    disk.unmount()?;
    cluster.start_again(&CONTROLLERS)?;
    for node in STORAGE {
        cluster.start_one(node, &[("STOR_TEST_CACHE_ID", "after-the-cut")])?;
    }
    cluster.start_again(&[CLIENT])?;
    cluster.wait_healthy()?;
    volume.wait_attached(CLIENT)?;
    Ok(committed)
}

fn run_fault_sequence<D: Database>(kind: Kind, test: &str) -> anyhow::Result<()> {
    if let Some(missing) = D::missing() {
        skip::skipped(test, &missing);
        return Ok(());
    }
    cluster::with_three_controllers(|cluster| {
        if let Some(missing) = skip::missing_device_recovery(cluster, CLIENT, "fuse")? {
            skip::skipped(test, &missing);
            return Ok(());
        }
        // All clusters on a machine share one device directory, so the volume name must be unique.
        let name = format!("t{}", std::process::id());
        let volume = Volume::create(cluster, &name, SIZE, &["s1", "s2"])?;
        let Medium::Device(device) = volume.medium(&volume.attach(CLIENT, "fuse", false)?)? else {
            anyhow::bail!("the volume is attached, but has no device");
        };
        let disk = FileSystem::create(kind, &device, cluster.scratch().join("tree"))?;
        let mut database = D::create(disk.mount_point())?;
        let mut committed = vec![Committed::default(); WRITERS];

        let sessions = Sessions::start(&database, &committed)?;
        sessions.wait_for(TRANSACTIONS_PER_STEP)?;
        cluster.kill(&["s2"])?;
        sessions.wait_for(TRANSACTIONS_PER_STEP)?;
        volume.wait_membership("s2", false)?;
        cluster.start_again(&["s2"])?;
        volume.wait_in_sync()?;
        sessions.wait_for(TRANSACTIONS_PER_STEP)?;
        committed = sessions.stop()?;
        check_database_and_file_system(&disk, &mut database, &mut committed)?;
        println!("{test}: s2 was killed and has recovered");

        let sessions = Sessions::start(&database, &committed)?;
        sessions.wait_for(TRANSACTIONS_PER_STEP)?;
        process::kill(volume.engine(CLIENT)?, &cluster.dir())?;
        sessions.wait_for(TRANSACTIONS_PER_STEP)?;
        committed = sessions.stop()?;
        check_database_and_file_system(&disk, &mut database, &mut committed)?;
        println!("{test}: the engine was killed");

        let sessions = Sessions::start(&database, &committed)?;
        sessions.wait_for(TRANSACTIONS_PER_STEP)?;
        committed = power_cut(cluster, volume, &disk, (&mut database, sessions))?;
        recover_and_check(&disk, &mut database, &mut committed, &device)?;
        println!("{test}: the power was cut");

        let sessions = Sessions::start(&database, &committed)?;
        sessions.wait_for(TRANSACTIONS_PER_STEP)?;
        committed = sessions.stop()?;
        check_database_and_file_system(&disk, &mut database, &mut committed)?;
        database.stop()?;
        disk.unmount()?;
        volume.wait_in_sync()?;
        volume.detach(CLIENT)?;
        volume.check_replicas_identical()
    })
}

/// Recovers after a power cut: mounts once to replay the journal, runs fsck, and lets the database run its
/// own recovery.
fn recover_and_check<D: Database>(
    disk: &FileSystem,
    database: &mut D,
    committed: &mut [Committed],
    device: &Path,
) -> anyhow::Result<()> {
    wait::until(wait::LONG, "the device exists", || Ok(device.exists()))?;
    disk.mount()?;
    disk.unmount()?;
    disk.check()?;
    disk.mount()?;
    database.start()?;
    database::verify(database, committed)
}

#[test]
fn postgresql_on_ext4_keeps_every_transaction() -> anyhow::Result<()> {
    run_fault_sequence::<Postgres>(Kind::Ext4, "PostgreSQL on ext4")
}

#[test]
fn sqlite_on_xfs_keeps_every_transaction() -> anyhow::Result<()> {
    run_fault_sequence::<Sqlite>(Kind::Xfs, "SQLite on xfs")
}

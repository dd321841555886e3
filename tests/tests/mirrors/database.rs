//! PostgreSQL through the loss of its site and a failback, with crashes in every step.

use std::fs::File;
use std::io::Write as _;

use anyhow::{Context as _, ensure};
use stor_api::objects::MirrorState;
use stor_tests::cluster::{CLIENT, Setup};
use stor_tests::database::{self, Committed, Database as _, Postgres, Sessions, WRITERS};
use stor_tests::filesystem::{FileSystem, Kind};
use stor_tests::skip;
use stor_tests::volume::Volume;

use super::site::{Pools, SCHEDULE, Site, with_sites};
use crate::backups::{MIB, noise};

const TEST: &str = "PostgreSQL in two sites";

/// Crashes the leader and a storage node, restarts them, and lifts the bandwidth limit.
fn crash_with_leader(site: &Site, node: &str) -> anyhow::Result<()> {
    let leader = site.leader()?;
    site.crash(&[node, &leader])?;
    site.start_again(&[node, &leader])?;
    site.leader()?;
    site.set_slow(false)
}

/// Starts a command, crashes the node of its job and the leader, and waits for the command's result.
fn interrupt(site: &Site, name: &str, command: &str, result: MirrorState) -> anyhow::Result<()> {
    site.set_slow(true)?;
    site.ok(&format!("mirror {command} {name} --no-wait"))?;
    let job = site.wait_job(name)?;
    let state = site.run(site.client().mirror(name))?.state;
    ensure!(state != result, "{command} ended before the crash");
    crash_with_leader(site, &job.nodes[0])?;
    site.wait_state(name, result).map(drop)
}

/// Writes enough for the next slow transfer to last until it is interrupted.
fn write_ballast(disk: &FileSystem, seed: u64) -> anyhow::Result<()> {
    let mut file = File::create(disk.mount_point().join(format!("ballast-{seed}")))?;
    file.write_all(&noise(seed, 32 * MIB))?;
    Ok(file.sync_all()?)
}

fn insert_rows(postgres: &Postgres, committed: &[Committed]) -> anyhow::Result<Vec<Committed>> {
    let sessions = Sessions::start(postgres, committed)?;
    sessions.wait_for(100)?;
    sessions.stop()
}

fn shut_down(postgres: &mut Postgres, disk: &FileSystem, volume: Volume<'_>) -> anyhow::Result<()> {
    postgres.stop()?;
    disk.unmount()?;
    disk.check()?;
    volume.wait_in_sync()?;
    volume.detach(CLIENT)
}

fn fail_over_and_back(a: &Site, b: &Site) -> anyhow::Result<()> {
    // All clusters on a machine share one device directory, so the volume names must be unique.
    let [in_a, in_b] = &["a", "b"].map(|site| format!("pg{}{site}", std::process::id()));
    let (first, second) = (
        Volume::create(a, in_a, 512 * MIB, &["s1", "s2"])?,
        Volume::of(b, in_b),
    );
    let tree = a.scratch().join("tree");
    let start_on = |volume: Volume<'_>, postgres: &mut Postgres, committed: &mut [Committed]| {
        let device = volume.attach(CLIENT, "fuse", false)?.device;
        let disk = FileSystem::mount_existing(Kind::Ext4, device.as_ref(), tree.clone())?;
        postgres.start()?;
        database::verify(postgres, committed)?;
        postgres.check_pgbench().map(|()| disk)
    };
    let device = first.attach(CLIENT, "fuse", false)?.device;
    let disk = FileSystem::create(Kind::Ext4, device.as_ref(), tree.clone())?;
    let mut postgres = Postgres::create(&tree)?;
    let mut pgbench = postgres.start_pgbench()?;
    a.ok(&format!("{SCHEDULE} --keep 2 --volume {in_a}"))?;
    a.run_schedule(in_a)?;
    interrupt(b, in_b, &format!("create --source {in_a}"), MirrorState::Standby)?;

    let saved = insert_rows(&postgres, &[Committed::default(); WRITERS])?;
    let sessions = Sessions::start(&postgres, &saved)?;
    write_ballast(&disk, 1)?;
    b.set_slow(true)?;
    let backup = a.run_schedule(in_a)?;
    crash_with_leader(b, &b.wait_job(in_b)?.nodes[0])?;
    b.wait_applied(in_b, &backup)?;

    write_ballast(&disk, 2)?;
    ensure!(pgbench.try_wait()?.is_none(), "pgbench has ended");
    a.crash(&a.daemons())?;
    postgres.kill();
    pgbench.wait()?;
    let progress = saved.iter().zip(sessions.stop()?);
    let mut committed: Vec<_> = progress.map(|(saved, last)| saved.up_to(last)).collect();
    disk.unmount()?;

    let node = second.wait_in_sync()?.replicas.pop().context("no replica")?.node;
    b.ok(&format!("mirror promote {in_b} --force --yes --no-wait"))?;
    crash_with_leader(b, &node)?;
    b.wait_state(in_b, MirrorState::Primary)?;
    let promoted = b.export(in_b)?;
    let disk = start_on(second, &mut postgres, &mut committed)?;
    committed = insert_rows(&postgres, &committed)?;

    a.recover()?;
    first.wait_in_sync()?;
    first.detach(CLIENT)?;
    ensure!(
        a.export(&backup)? == promoted,
        "the promoted volume was not {backup}"
    );
    interrupt(a, in_a, "rejoin --yes", MirrorState::Standby)?;
    committed = insert_rows(&postgres, &committed)?;
    write_ballast(&disk, 3)?;
    shut_down(&mut postgres, &disk, second)?;
    let expected = b.digest(in_b)?;
    a.set_slow(true)?;
    interrupt(b, in_b, "demote", MirrorState::Standby)?;
    interrupt(a, in_a, "promote", MirrorState::Primary)?;
    a.check(in_a, expected)?;
    let disk = start_on(first, &mut postgres, &mut committed)?;
    shut_down(&mut postgres, &disk, first)
}

#[test]
fn postgresql_survives_the_loss_of_its_site_and_fails_back() -> anyhow::Result<()> {
    if let Some(missing) = Postgres::missing() {
        skip::skipped(TEST, &missing);
        return Ok(());
    }
    with_sites(&["a", "b"], Setup::THREE_CONTROLLERS, Pools::Xfs, &|sites| {
        if let Some(missing) = skip::missing_transport(&sites[0], CLIENT, "fuse")? {
            skip::skipped(TEST, &missing);
            return Ok(());
        }
        fail_over_and_back(&sites[0], &sites[1])
    })
}

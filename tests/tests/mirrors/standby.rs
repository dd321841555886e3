//! A standby through the changes of its source, and through its own deletion.

use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, ensure};
use stor_api::objects::MirrorState;
use stor_tests::cluster::CLIENT;
use stor_tests::volume::Volume;
use stor_tests::{http, wait};

use super::site::{Pools, SCHEDULE, mirrored, with_two};
use super::{PRIMARY_METRICS, STANDBY_METRICS};
use crate::backups::{MIB, fill, noise, write};

#[test]
fn standby_follows_discard_resize_rekey_and_pruning() -> anyhow::Result<()> {
    with_two(Pools::Host, |a, b| {
        a.install_key("key")?;
        a.ok("volume create db1 32Mi --encrypt --key-file key")?;
        let (source, standby) = (Volume::of(a, "db1"), Volume::of(b, "copy"));
        let check_applied = |backup: &str| {
            let snapshot = b.wait_applied("copy", backup)?.snapshot.context("no snapshot")?;
            b.wait_list("snapshot list", &[&format!("copy@{snapshot}")])?;
            b.check("copy", a.digest("db1")?)
        };
        fill(source, 24, 1)?;
        a.ok(&format!("{SCHEDULE} --keep 2 --volume db1"))?;
        let backup = a.run_schedule("db1")?;
        b.ok("mirror create copy --source db1")?;
        check_applied(&backup)?;
        b.refuses_to_attach("copy", "standby")?;
        b.refused("mirror promote copy", "demote")?;

        source.attach_socket()?.open()?.zero(4 * MIB, 16 << 20, true)?;
        source.detach(CLIENT)?;
        check_applied(&a.run_schedule("db1")?)?;
        let file = standby.files(&standby.get()?.replicas[0].node)?.0;
        let allocated = file.metadata()?.blocks() * 512;
        ensure!(allocated < 12 * MIB, "the standby still has {allocated} bytes");

        a.ok("volume resize db1 48Mi")?;
        write(source, [(47 * MIB, noise(2, MIB))].into_iter())?;
        a.ok("volume rekey db1 --key-file key --new-key-file new-key")?;
        a.install_key("new-key")?;
        check_applied(&a.run_schedule("db1")?)?;

        // The source prunes the standby's backup during an outage.
        b.relay.set_cut(true);
        fill(source, 2, 3)?;
        let backups = [a.run_schedule("db1")?, a.run_schedule("db1")?];
        a.wait_list("backup list", &[&backups[0], &backups[1]])?;
        b.relay.take_bytes();
        b.relay.set_cut(false);
        check_applied(&backups[1])?;
        let bytes = b.relay.take_bytes();
        ensure!(bytes < 4 * MIB, "an update of 2 MiB transferred {bytes} bytes");

        let plaintext = a.export("db1 --key-file new-key")?;
        a.ok("mirror demote db1")?;
        a.refuses_to_attach("db1", "standby")?;
        b.ok("mirror promote copy")?;
        b.wait_announced("copy")?;
        ensure!(b.export("copy --key-file new-key")? == plaintext);
        b.install_key("new-key")?;
        fill(standby, 1, 4)?;
        a.wait_applied("db1", &b.run_schedule("copy")?)?;
        a.check("db1", b.digest("copy")?)
    })
}

#[test]
fn drill_during_an_update_is_complete_and_a_deleted_mirror_can_return() -> anyhow::Result<()> {
    with_two(Pools::Xfs, |a, b| {
        let source = mirrored(a, b, 64)?;
        for (site, names) in [(a, &PRIMARY_METRICS[..]), (b, &STANDBY_METRICS)] {
            wait::until(wait::LONG, &format!("db1 has {names:?}"), || {
                let page = http::request(&site.socket("c1"), "GET", "/api/v1/metrics", "")?.body;
                Ok(names
                    .iter()
                    .all(|name| page.contains(&format!("{name}{{volume=\"db1\""))))
            })?;
        }
        let old = a.digest("db1")?;
        b.set_slow(true)?;
        fill(source, 64, 2)?;
        let (backup, new) = (a.run_schedule("db1")?, a.digest("db1")?);
        b.wait_changed("db1", old)?;
        b.ok("volume clone db1 drill")?;
        b.check("drill", old)?;
        fill(Volume::of(b, "drill"), 1, 3)?;
        b.set_slow(false)?;
        b.wait_applied("db1", &backup)?;

        b.ok("mirror delete db1 --yes")?;
        b.check("db1", new)?;
        b.ok("volume delete db1 --snapshots --yes")?;
        b.ok("mirror create db1 --source db1")?;
        b.check("db1", new)?;
        fill(source, 1, 4)?;
        b.wait_applied("db1", &a.run_schedule("db1")?)?;
        b.check("db1", a.digest("db1")?)
    })
}

#[test]
fn standby_that_cannot_grow_is_reported_at_once() -> anyhow::Result<()> {
    with_two(Pools::Host, |a, b| {
        mirrored(a, b, 1)?;
        b.wait_state("db1", MirrorState::Standby)?;
        let sizes = b.run(b.client().pools())?;
        let capacity = sizes.iter().map(|pool| pool.capacity_bytes).max().unwrap_or(0);
        for node in ["s1", "s2", "s3"] {
            b.ok(&format!("pool set sp01 --node {node} --overprovision 1"))?;
            a.ok(&format!("pool set sp01 --node {node} --overprovision 4"))?;
        }
        a.ok(&format!("volume resize db1 {}Gi", (capacity >> 30) + 1))?;
        a.run_schedule("db1")?;
        let check = b.wait_check("MIRROR_FAILING")?;
        ensure!(check.message.contains("cannot grow"), "{check:?}");
        wait::until(wait::LONG, "the primary knows", || {
            Ok(a.refused("mirror demote db1 --dry-run", "cannot grow").is_ok())
        })?;
        a.refused("mirror demote db1", "able to take over")?;
        for node in ["s1", "s2", "s3"] {
            b.ok(&format!("pool set sp01 --node {node} --overprovision 4"))?;
        }
        b.wait_healthy()
    })
}

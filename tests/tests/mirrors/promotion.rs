//! Forced promotions: during an update, of a group, and while the old primary still runs.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::{Context as _, ensure};
use stor_api::objects::MirrorState;
use stor_tests::cluster::{CLIENT, Setup};
use stor_tests::volume::Volume;

use super::site::{Pools, SCHEDULE, Site, mirrored, with_sites, with_two};
use crate::backups::{MIB, fill};

#[test]
fn promotion_during_an_update_needs_neither_the_remote_nor_every_replica() -> anyhow::Result<()> {
    with_two(Pools::Host, |a, b| {
        let source = mirrored(a, b, 64)?;
        let complete = a.digest("db1")?;
        b.set_slow(true)?;
        fill(source, 96, 2)?;
        a.run_schedule("db1")?;
        b.wait_changed("db1", complete)?;
        let node = &b.wait_job("db1")?.nodes[0];
        let volume = Volume::of(b, "db1");
        ensure!(volume.get()?.replicas.iter().any(|replica| replica.node == *node));
        a.crash(&a.daemons())?;
        b.relay.set_cut(true);
        b.crash(&[node])?;

        b.ok("mirror promote db1 --force --yes")?;
        let (mut handle, mut content) = (volume.attach_socket()?.open()?, vec![0; 128 << 20]);
        for (index, part) in (0..).zip(content.chunks_mut(1 << 20)) {
            handle.read(index * MIB, part)?;
        }
        ensure!(blake3::hash(&content) == complete);
        drop(handle);

        // The node returns with half an update, which it must not continue.
        b.relay.set_cut(false);
        b.start_again(&[node])?;
        b.set_slow(false)?;
        volume.wait_in_sync()?;
        volume.detach(CLIENT)?;
        b.run_schedule("db1")?;
        b.check("db1", complete)
    })
}

#[test]
fn two_primaries_are_reported_and_keep_their_data() -> anyhow::Result<()> {
    with_two(Pools::Host, |a, b| {
        let (first, second) = (mirrored(a, b, 4)?, Volume::of(b, "db1"));
        b.ok("mirror promote db1 --force --yes")?;
        b.wait_announced("db1")?;
        fill(second, 2, 2)?;
        b.run_schedule("db1")?;
        let mut backups = Vec::new();
        for (site, seed) in [(a, 3), (b, 4), (a, 5), (b, 6)] {
            fill(Volume::of(site, "db1"), 1, seed)?;
            backups.push(site.run_schedule("db1")?);
            site.wait_check("MIRROR_CONFLICT")?;
        }
        // Both schedules keep only one backup, unless they see a rival.
        for backup in &backups {
            a.ok(&format!("backup verify {backup}"))?;
        }

        a.refused("mirror promote db1", "rejoin")?;
        fill(first, 6, 7)?;
        let (diverged, expected) = (a.digest("db1")?, b.digest("db1")?);
        a.ok("mirror rejoin db1 --yes")?;
        let kept = a.wait_state("db1", MirrorState::Standby)?.diverged_snapshot;
        let kept = format!("db1@{}", kept.context("no snapshot of the diverged data")?);
        a.check("db1", expected)?;
        a.wait_healthy()?;
        b.wait_healthy()?;

        b.ok("mirror demote db1")?;
        a.ok("mirror promote db1")?;
        a.wait_announced("db1")?;
        a.run_schedule("db1")?;
        fill(first, 1, 8)?;
        let last = a.run_schedule("db1")?;
        b.wait_applied("db1", &last)?;
        b.check("db1", a.digest("db1")?)?;
        // A run on request displaces only its like.
        let all = a.ok("backup list -o name")?;
        let promoted = all
            .lines()
            .find(|name| name.contains("@promoted-"))
            .context("no backup of the promotion")?;
        a.wait_list("backup list", &[&backups[0], &backups[2], &kept, &last, promoted])?;
        ensure!(a.export(&kept)? == diverged);
        b.ok(&format!("backup restore {kept} --as diverged"))?;
        b.check("diverged", diverged)
    })
}

/// Demotes `db1`, takes that back, writes to it and demotes it again, so that it ends with generation 1.
fn demote_twice(site: &Site) -> anyhow::Result<()> {
    site.ok("mirror demote db1 --force")?;
    site.ok("mirror promote db1")?;
    fill(Volume::of(site, "db1"), 1, 2)?;
    site.ok("mirror demote db1 --force").map(drop)
}

#[test]
fn forced_promotion_outranks_a_generation_that_no_poll_has_seen() -> anyhow::Result<()> {
    let setup = Setup::ONE_CONTROLLER.with_timeouts("mirror-poll=3600");
    with_sites(&["a", "b"], setup, Pools::Host, &|sites| {
        let (a, b) = (&sites[0], &sites[1]);
        mirrored(a, b, 4)?;
        demote_twice(a)?;
        b.ok("mirror promote db1 --force --yes")?;
        let mirror = b.wait_state("db1", MirrorState::Primary)?;
        ensure!(mirror.generation == 2, "{mirror:?}");
        Ok(())
    })
}

#[test]
fn demoted_primary_rejoins_a_rival_of_the_same_generation() -> anyhow::Result<()> {
    with_two(Pools::Host, |a, b| {
        mirrored(a, b, 4)?;
        b.relay.set_cut(true);
        demote_twice(a)?;
        b.ok("mirror promote db1 --force --yes")?;
        b.relay.set_cut(false);
        b.wait_announced("db1")?;
        b.wait_check("MIRROR_CONFLICT")?;

        let diverged = a.digest("db1")?;
        a.ok("mirror rejoin db1 --yes --timeout 90s")?;
        let kept = a.wait_state("db1", MirrorState::Standby)?.diverged_snapshot;
        ensure!(
            a.export(&format!(
                "db1@{}",
                kept.context("no snapshot of the diverged data")?
            ))? == diverged
        );
        a.check("db1", b.digest("db1")?)?;
        a.wait_healthy()?;
        b.wait_healthy()
    })
}

const GROUP: [&str; 2] = ["db1", "log1"];

/// Runs the schedule while a client writes a rising counter to each volume of the group in turn.
fn back_up_while_counting(site: &Site) -> anyhow::Result<()> {
    let mut handles = Vec::new();
    for name in GROUP {
        handles.push(Volume::of(site, name).attach_socket()?.open()?);
    }
    let is_done = &AtomicBool::new(false);
    thread::scope(|scope| {
        let writer = scope.spawn(move || {
            for count in (1..u64::MAX).take_while(|_| !is_done.load(Ordering::SeqCst)) {
                for handle in &mut handles {
                    handle.write(0, &count.to_le_bytes().repeat(512))?;
                }
            }
            anyhow::Ok(())
        });
        let result = site.ok("schedule run dr");
        is_done.store(true, Ordering::SeqCst);
        result.and(writer.join().ok().context("the writer panicked")?)
    })?;
    GROUP
        .iter()
        .try_for_each(|name| Volume::of(site, name).detach(CLIENT))
}

#[test]
fn group_is_promoted_at_one_instant() -> anyhow::Result<()> {
    with_two(Pools::Xfs, |a, b| {
        for name in GROUP {
            a.ok(&format!("volume create {name} 96Mi"))?;
            a.ok(&format!("volume set {name} --property app=shop"))?;
        }
        a.ok(&format!("{SCHEDULE} --keep 2 -l app=shop --group"))?;
        back_up_while_counting(a)?;
        for name in GROUP {
            b.ok(&format!("mirror create {name} --source {name}"))?;
        }

        // Of the next run, the standbys receive all of db1 but only a part of log1.
        let old = [b.digest("db1")?, b.digest("log1")?];
        b.set_slow(true)?;
        fill(Volume::of(a, "db1"), 1, 1)?;
        fill(Volume::of(a, "log1"), 96, 2)?;
        a.run_schedule("db1")?;
        b.wait_changed("db1", old[0])?;
        b.wait_mirror("db1", "has no job", &|mirror| mirror.job.is_none())?;
        b.check("db1", a.digest("db1")?)?;
        b.wait_changed("log1", old[1])?;
        b.relay.set_cut(true);
        b.refused("mirror promote db1 --force --yes", "log1")?;
        b.ok("mirror promote --group dr --force --yes")?;

        let mut counts = Vec::new();
        for (name, expected) in GROUP.into_iter().zip(old) {
            b.check(name, expected)?;
            let mut block = [0; 4096];
            Volume::of(b, name).attach_socket()?.open()?.read(0, &mut block)?;
            counts.push(u64::from_le_bytes(block[..8].try_into()?));
        }
        ensure!(
            counts[1] > 0 && matches!(counts[0].checked_sub(counts[1]), Some(0 | 1)),
            "{counts:?}"
        );
        Ok(())
    })
}

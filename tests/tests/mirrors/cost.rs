//! The traffic to the remote follows the changes, as counted by the relays.

use std::time::Instant;

use anyhow::ensure;
use stor_tests::volume::Volume;

use super::site::{Pools, SCHEDULE, Site, with_two};
use crate::backups::{MIB, fill, noise, write};

/// Changes 1 MiB of `db1`, in `pieces` that are spread over the volume and not aligned to chunks.
fn change(site: &Site, pieces: u64, seed: u64) -> anyhow::Result<()> {
    let piece = |index| {
        (
            index * 2048 * MIB / pieces + seed * MIB + 4096,
            noise(seed << 32 | index, MIB / pieces),
        )
    };
    write(Volume::of(site, "db1"), (0..pieces).map(piece))
}

#[test]
fn small_change_in_a_large_volume_transfers_little() -> anyhow::Result<()> {
    with_two(Pools::Xfs, |a, b| {
        let check_traffic = |step: &str, sites: &[&Site]| {
            let bytes: u64 = sites.iter().map(|site| site.relay.take_bytes()).sum();
            println!("{step} transferred {} KiB", bytes >> 10);
            ensure!((MIB..32 * MIB).contains(&bytes), "{step}: {bytes} bytes");
            Ok(())
        };
        let timed = |site: &Site, line: &str| {
            let start = Instant::now();
            site.ok(line)
                .map(|_| println!("{line} took {:.1?}", start.elapsed()))
        };
        fill(Volume::create(a, "db1", 2048 * MIB, &["s1"])?, 2048, 1)?;
        a.ok(&format!("{SCHEDULE} --keep 2 --volume db1 --verify-every 0"))?;
        a.run_schedule("db1")?;
        b.ok("mirror create db1 --source db1 --replicas 2")?;
        for site in [a, b] {
            let bytes = site.relay.take_bytes();
            ensure!(
                (2048 * MIB..3072 * MIB).contains(&bytes),
                "the first copy: {bytes} bytes"
            );
        }

        // The worst case: each block of 4 KiB is in a chunk of its own.
        change(a, 256, 2)?;
        let (backup, expected) = (a.run_schedule("db1")?, a.digest("db1")?);
        b.wait_applied("db1", &backup)?;
        check_traffic("the backup", &[a])?;
        check_traffic("the update of the standby", &[b])?;
        b.check("db1", expected)?;

        change(a, 256, 3)?;
        timed(a, &format!("backup restore {backup} --into db1 --yes"))?;
        check_traffic("the restore in place", &[a])?;
        a.check("db1", expected)?;

        // Both sites change, and the sum covers the uploads and downloads of both.
        change(a, 16, 4)?;
        timed(b, "mirror promote db1 --force --yes")?;
        change(b, 16, 5)?;
        let expected = b.digest("db1")?;
        // A rejoin needs the promotion's backup. That is retried if the detach has aborted its snapshot.
        b.wait_announced("db1")?;
        timed(a, "mirror rejoin db1 --yes")?;
        timed(b, "mirror demote db1")?;
        timed(a, "mirror promote db1")?;
        // If the promotion were announced after the run, the standby would skip the run's backup.
        b.wait_mirror("db1", "follows the new primary", &|one| one.generation == 2)?;
        b.wait_applied("db1", &a.run_schedule("db1")?)?;
        check_traffic("the failover and failback", &[a, b])?;
        a.check("db1", expected)?;

        change(a, 256, 6)?;
        let expected = a.digest("db1")?;
        timed(a, "mirror demote db1")?;
        timed(b, "mirror promote db1")?;
        check_traffic("the demotion", &[a])?;
        check_traffic("the promotion", &[b])?;
        b.check("db1", expected)
    })
}

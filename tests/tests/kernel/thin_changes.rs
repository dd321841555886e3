//! Changed-block queries in LVM thin pools, which must read only the chunks that the pool's metadata lists.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use anyhow::{Context as _, anyhow, ensure};
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::Volume;
use stor_tests::wait;

use super::thin::{FIRST, MIB, SECOND};
use super::thin_life::snapshot;

/// Offsets and lengths in bytes.
type Extents = Vec<(u64, u64)>;

/// Overwrites, discards and adds 1 MiB each in a detached volume of 128 MiB that is less than half full.
pub(super) fn check_changed_blocks(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let volume = Volume::of(cluster, name);
    let (old, new) = (format!("{name}@before"), format!("{name}@after"));
    let failed = |error| anyhow!("I/O on {name} failed: {error:?}");
    let mut handle = volume.attach_socket()?.open()?;
    for at in 100..104 {
        handle.write(at * MIB, &vec![1; 1 << 20]).map_err(failed)?;
    }
    snapshot(cluster, &[&old])?;
    handle.write(100 * MIB, &vec![2; 1 << 20]).map_err(failed)?;
    handle.zero(102 * MIB, 1 << 20, true).map_err(failed)?;
    handle.write(110 * MIB, &vec![3; 1 << 20]).map_err(failed)?;
    snapshot(cluster, &[&new])?;
    drop(handle);
    volume.detach(CLIENT)?;

    let changed = query_within(cluster, name, Some("before"), 8 * MIB)?;
    ensure!(
        changed == [100, 102, 110].map(|at| (at * MIB, MIB)),
        "{changed:?}"
    );
    let allocated = query_within(cluster, name, None, 96 * MIB)?;
    for written in [(100 * MIB, 2 * MIB), (103 * MIB, MIB), (110 * MIB, MIB)] {
        ensure!(allocated.contains(&written), "{allocated:?}");
    }
    for snapshot in [&old, &new] {
        cluster.storctl_ok(&["snapshot", "delete", snapshot, "--yes"])?;
    }
    Ok(())
}

/// Lists the blocks of the snapshot `after` until a query reads at most `limit` bytes. On a busy machine, the
/// first query may not wait for the metadata scan.
fn query_within(cluster: &Cluster, volume: &str, since: Option<&str>, limit: u64) -> anyhow::Result<Extents> {
    wait::that(wait::LONG, "a changed-block query reads little", || {
        let (before, mut extents, mut next) = (snapshot_bytes_read()?, Extents::new(), Some(0));
        while let Some(from) = next {
            let page = cluster.run(cluster.client().snapshot_blocks(volume, "after", since, from))?;
            for part in &page.parts {
                match extents.last_mut() {
                    Some((offset, length)) if *offset + *length == part.offset => *length += part.length,
                    _ => extents.push((part.offset, part.length)),
                }
            }
            next = page.next;
        }
        let read = snapshot_bytes_read()?.saturating_sub(before);
        println!("the query since {since:?} read {read} bytes");
        Ok(if (1..=limit).contains(&read) {
            Ok(extents)
        } else {
            Err(format!("it read {read} bytes"))
        })
    })
}

/// The bytes read from all snapshot replicas, according to the kernel's block statistics.
fn snapshot_bytes_read() -> anyhow::Result<u64> {
    let mut sectors = 0;
    for pool in [FIRST, SECOND] {
        for entry in fs::read_dir(format!("/dev/{}", pool.group()))? {
            let path = entry?.path();
            if path.to_string_lossy().contains(".s") {
                let device = fs::metadata(&path)?.rdev();
                let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
                let stat = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat"))?;
                let read = stat
                    .split_whitespace()
                    .nth(2)
                    .context("the statistics are incomplete")?;
                sectors += read.parse::<u64>()?;
            }
        }
    }
    Ok(sectors * 512)
}

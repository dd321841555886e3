//! The entries of scattered writes, which stay in the checksum log for a while.

use anyhow::ensure;
use stor_tests::cluster::CLIENT;
use stor_tests::maps;
use stor_tests::volume::Volume;

use super::{SECTOR, flip, table, wait_clean, with_damage};

/// One sector in each of these table pages is written.
const PAGES: u64 = 16;
const DISTANCE: u64 = 1000;
pub(crate) const SIZE: u64 = PAGES * DISTANCE * SECTOR;

/// Writes far apart, and detaches the volume. Returns whether its replica on `s1` then has a log.
pub(crate) fn write_scattered(volume: Volume<'_>, byte: u8) -> anyhow::Result<bool> {
    let mut handle = volume.attach_socket()?.open()?;
    for index in 0..PAGES {
        handle.write(index * DISTANCE * SECTOR, &[byte; 4096])?;
    }
    handle.flush()?;
    drop(handle);
    volume.detach(CLIENT)?;
    wait_clean(volume)?;
    Ok(!maps::log_records(&volume.files("s1")?.1)?.is_empty())
}

/// Returns the indices of the written sectors that cannot be read. The others must hold `byte`.
pub(crate) fn unreadable(volume: Volume<'_>, byte: u8) -> anyhow::Result<Vec<u64>> {
    let (mut handle, mut failed) = (volume.attach_socket()?.open()?, Vec::new());
    for index in 0..PAGES {
        let mut bytes = [0; 4096];
        match handle.read(index * DISTANCE * SECTOR, &mut bytes) {
            Ok(()) => ensure!(bytes == [byte; 4096], "sector {index} has other data"),
            Err(_) => failed.push(index),
        }
    }
    drop(handle);
    volume.detach(CLIENT).map(|()| failed)
}

#[test]
fn logged_entries_find_damage_after_a_crash_and_in_a_clone() -> anyhow::Result<()> {
    with_damage(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &["s1"])?;
        ensure!(
            write_scattered(volume, 1)? && write_scattered(volume, 2)?,
            "there is no log"
        );
        table::check(volume)?;
        cluster.kill(&["s1"])?;
        cluster.start_again(&["s1"])?;
        volume.wait_in_sync()?;
        cluster.storctl_line("volume clone db1 db2")?;
        let clone = Volume::of(cluster, "db2");
        for (volume, index) in [(volume, 3), (clone, 5)] {
            flip(
                &volume.files(&volume.get()?.replicas[0].node)?.0,
                index * DISTANCE,
            )?;
            let failed = unreadable(volume, 2)?;
            ensure!(failed == [index], "{failed:?} of {} cannot be read", volume.name);
        }
        Ok(())
    })
}

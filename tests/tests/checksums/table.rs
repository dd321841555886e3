//! A reader of the checksum table and its log that shares no code with Stor.

use std::collections::BTreeMap;

use anyhow::ensure;
use stor_tests::volume::Volume;
use stor_tests::{cluster, maps};

use super::{BOTH, SECTOR, SIZE, TABLE, flip, read, wait_clean};

const ENTRIES: u64 = 1008;
const OCCUPIED_MAP: u64 = (2 << 30) + (24 << 20);

fn crc32c(bytes: &[u8]) -> u32 {
    let shift = |crc: u32, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78);
    !bytes
        .iter()
        .fold(!0, |crc, byte| (0..8).fold(crc ^ u32::from(*byte), shift))
}

/// Checks every entry of every replica of a small, detached volume.
pub(super) fn check(volume: Volume<'_>) -> anyhow::Result<()> {
    wait_clean(volume)?;
    let (info, zeroes) = (volume.get()?, crc32c(&[0; 4096]));
    let sectors = info.size_bytes / SECTOR;
    for replica in info.replicas {
        let (data, metadata) = volume.files(&replica.node)?;
        let mut logged = BTreeMap::new();
        for (number, entry) in maps::log_records(&metadata)? {
            match entry {
                Some(entry) => _ = logged.insert(number, entry.to_le_bytes()),
                None => logged.retain(|sector, _| sector / ENTRIES != number),
            }
        }
        let mut maps = [
            read(&metadata, OCCUPIED_MAP / SECTOR)?,
            read(&metadata, OCCUPIED_MAP / SECTOR + 1)?,
        ];
        maps.sort_by_key(|page| (page[0], page[16..].first_chunk().copied().map(u64::from_le_bytes)));
        let occupied = u64::from_le_bytes(maps[1][64..72].try_into()?);
        for index in 0..sectors.div_ceil(ENTRIES) {
            let mut page = [0; 4096];
            if (occupied >> index) & 1 == 1 {
                page = read(&metadata, TABLE / SECTOR + index)?;
                ensure!(page.starts_with(b"StP1\x02\x06") && page[8..16] == index.to_le_bytes());
                let blanked = [&page[..60], &[0; 4], &page[64..]].concat();
                ensure!(
                    page[60..64] == crc32c(&blanked).to_le_bytes(),
                    "page {index} is damaged"
                );
            }
            for (sector, entry) in (index * ENTRIES..sectors).zip(page[64..].chunks(4)) {
                let entry = logged.get(&sector).map_or(entry, |logged| logged);
                let bytes = read(&data, sector)?;
                let expected = if bytes == [0; 4096] {
                    0
                } else {
                    crc32c(&bytes) ^ zeroes
                };
                ensure!(
                    entry == expected.to_le_bytes(),
                    "sector {sector} on {} has a wrong entry",
                    replica.node
                );
            }
        }
    }
    Ok(())
}

#[test]
fn table_has_the_documented_format() -> anyhow::Result<()> {
    ensure!(crc32c(b"123456789") == 0xe306_9283);
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &BOTH)?;
        volume.fill_and_detach(1100)?;
        check(volume)?;
        flip(&volume.files("s2")?.0, 1050)?;
        ensure!(check(volume).is_err(), "the reader has missed a flipped bit");
        Ok(())
    })
}

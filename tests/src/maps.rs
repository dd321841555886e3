//! Independent access to a replica's on-disk metadata, written from the format description. Each page is 4096
//! bytes and is stored twice. It has a 64-byte header, with the sequence number at offset 16, followed by the
//! body.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use crc_fast::{CrcAlgorithm, checksum};

/// Page size in bytes.
pub const PAGE: usize = 4096;
const HEADER_SIZE: usize = 64;
/// Offset of the format version in a page.
pub const VERSION_OFFSET: usize = 4;
const CHECKSUM_OFFSET: usize = 60;
/// The position of the log's bounds in the superblock, and the offset of its ring.
const LOG_BOUNDS: usize = HEADER_SIZE + 4000;
const LOG: u64 = (2 << 30) - (192 << 20);
const MAGIC: &[u8; 4] = b"StP1";

/// Offsets of the two copies of the superblock.
pub const SUPERBLOCK: [u64; 2] = [0, PAGE as u64];
/// Offsets of the two copies of the dirty map's first page, which covers 31 GiB.
pub const DIRTY: [u64; 2] = [2 * PAGE as u64, 3 * PAGE as u64];
/// Offset of the checksum table.
pub const TABLE: u64 = (2 << 30) + (32 << 20);

/// Reads both copies of the superblock.
pub fn superblocks(metadata: &Path) -> anyhow::Result<[[u8; PAGE]; 2]> {
    let [first, second] = SUPERBLOCK;
    Ok([read_page(metadata, first)?.1, read_page(metadata, second)?.1])
}

/// Returns the records of the checksum log in their order: a sector with its entry, or a merged table page without one.
pub fn log_records(metadata: &Path) -> anyhow::Result<Vec<(u64, Option<u32>)>> {
    let number = |page: &[u8], at: usize, len: usize| {
        let bytes = page.iter().skip(at).take(len).rev();
        bytes.fold(0, |number, byte| number << 8 | u64::from(*byte))
    };
    let superblock = superblocks(metadata)?
        .into_iter()
        .max_by_key(|page| number(page, 16, 8));
    let superblock = superblock.context("there is no superblock")?;
    let [count, capacity, first] =
        [(0, 4), (4, 4), (8, 8)].map(|(at, len)| number(&superblock, LOG_BOUNDS + at, len));
    let mut records = Vec::new();
    for position in first..first + count {
        let (_, page) = read_page(metadata, LOG + position % capacity * 2 * PAGE as u64)?;
        ensure!(
            page.starts_with(b"StP1\x03\x07") && number(&page, 16, 8) == position,
            "page {position} of the log is missing"
        );
        for at in (HEADER_SIZE..PAGE).step_by(9) {
            let (key, entry) = (number(&page, at, 5), u32::try_from(number(&page, at + 5, 4))?);
            records.extend((key != 0).then_some((key % (1 << 38), (key >> 38 == 1).then_some(entry))));
        }
    }
    Ok(records)
}

/// Writes back the superblocks that [`superblocks`] returned.
pub fn restore(metadata: &Path, superblocks: &[[u8; PAGE]; 2]) -> anyhow::Result<()> {
    for (offset, page) in SUPERBLOCK.into_iter().zip(superblocks) {
        let (file, _) = read_page(metadata, offset)?;
        file.write_all_at(page, offset)?;
    }
    Ok(())
}

/// Corrupts one copy of a page so that its checksum is wrong, as a torn or misdirected write does.
pub fn corrupt(metadata: &Path, offset: u64) -> anyhow::Result<()> {
    let (file, mut page) = read_page(metadata, offset)?;
    page.iter_mut()
        .skip(HEADER_SIZE / 2)
        .step_by(3)
        .for_each(|byte| *byte ^= 0x5a);
    // Set the magic, so that an unwritten page also counts as a page with a wrong checksum.
    page.iter_mut().zip(MAGIC).for_each(|(to, from)| *to = *from);
    Ok(file.write_all_at(&page, offset)?)
}

/// Sets the format version of one copy of a page and updates its checksum. Returns `false` if the page was
/// never written.
pub fn set_version(metadata: &Path, offset: u64, version: u8) -> anyhow::Result<bool> {
    let (file, mut page) = read_page(metadata, offset)?;
    if page.iter().all(|byte| *byte == 0) {
        return Ok(false);
    }
    page.iter_mut()
        .skip(VERSION_OFFSET)
        .take(1)
        .for_each(|byte| *byte = version);
    page.iter_mut()
        .skip(CHECKSUM_OFFSET)
        .take(4)
        .for_each(|byte| *byte = 0);
    let sum = u32::try_from(checksum(CrcAlgorithm::Crc32Iscsi, &page))?.to_le_bytes();
    page.iter_mut()
        .skip(CHECKSUM_OFFSET)
        .zip(sum)
        .for_each(|(to, from)| *to = from);
    file.write_all_at(&page, offset)?;
    Ok(true)
}

fn read_page(metadata: &Path, offset: u64) -> anyhow::Result<(File, [u8; PAGE])> {
    let file = File::options()
        .read(true)
        .write(true)
        .open(metadata)
        .with_context(|| format!("cannot open {}", metadata.display()))?;
    let mut page = [0_u8; PAGE];
    file.read_exact_at(&mut page, offset)
        .with_context(|| format!("cannot read {} at byte {offset}", metadata.display()))?;
    Ok((file, page))
}

/// Returns the number of dirty regions: those that were written and are not yet flushed on all replicas.
pub fn dirty_regions(metadata: &Path) -> anyhow::Result<u32> {
    let file = File::open(metadata).with_context(|| format!("cannot open {}", metadata.display()))?;
    let mut newest: Option<(u64, u32)> = None;
    for offset in DIRTY {
        let mut page = [0_u8; PAGE];
        match file.read_exact_at(&mut page, offset) {
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => continue,
            other => other.context("cannot read the dirty map")?,
        }
        if page.iter().all(|byte| *byte == 0) {
            continue;
        }
        ensure!(page.starts_with(MAGIC), "invalid page magic at byte {offset}");
        let mut number = [0_u8; 8];
        number
            .iter_mut()
            .zip(page.iter().skip(16))
            .for_each(|(to, from)| *to = *from);
        let bits = page.iter().skip(HEADER_SIZE).map(|byte| byte.count_ones()).sum();
        let found = (u64::from_le_bytes(number), bits);
        newest = newest.max(Some(found));
    }
    Ok(newest.map_or(0, |(_, bits)| bits))
}

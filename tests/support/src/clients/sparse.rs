//! Checks that unwritten, trimmed and zeroed ranges are reported as holes, so that clients can skip them.

use std::path::Path;

use anyhow::{Context as _, ensure};

use super::{Export, check_map, run_ok};

const KIB: u64 = 1 << 10;
/// The (offset, length) ranges that [`check_holes`] writes and leaves on the volume.
const DATA: [(u64, u64); 2] = [(1024 * KIB, 64 * KIB), (40960 * KIB, 128 * KIB)];
/// Maximum number of bytes that a file system may allocate beyond the written data.
const SLACK: u64 = 1024 * KIB;

/// Returns the (offset, length) ranges that the allocation map reports as data.
fn data(export: &Export) -> anyhow::Result<Vec<(u64, u64)>> {
    let map = check_map(export)?;
    ensure!(
        map.iter().all(|(_, _, kind)| matches!(kind, 0 | 3)),
        "the map has an extent that is neither data nor a hole: {map:?}"
    );
    Ok(map
        .into_iter()
        .filter(|(_, _, kind)| *kind == 0)
        .map(|(offset, length, _)| (offset, length))
        .collect())
}

fn check_data(export: &Export, expected: &[(u64, u64)], when: &str) -> anyhow::Result<()> {
    let found = data(export)?;
    let covers = |at: u64| {
        found
            .iter()
            .any(|(offset, length)| (*offset..offset + length).contains(&at))
    };
    for (offset, length) in expected {
        let all = (*offset..offset + length).step_by(4096).all(&covers);
        ensure!(
            all,
            "{when}: data at {offset}+{length} is reported as a hole: {found:?}"
        );
    }
    let total: u64 = found.iter().map(|(_, length)| length).sum();
    let written: u64 = expected.iter().map(|(_, length)| length).sum();
    let max_allocated = if written == 0 { 0 } else { written + SLACK };
    ensure!(
        total <= max_allocated,
        "{when}: {total} bytes are reported as data, but only {written} were written: {found:?}"
    );
    Ok(())
}

fn qemu_io(export: &Export, command: &str) -> anyhow::Result<()> {
    run_ok(
        "qemu-io",
        &[
            "-f",
            "raw",
            "-d",
            "unmap",
            "-c",
            command,
            "-c",
            "flush",
            &export.uri(),
        ],
    )
    .map(drop)
}

/// Checks the allocation map of a new volume, then after writes, a trim, zeroing, and writes into the holes.
/// Returns the number of data bytes that it leaves on the volume.
pub fn check_holes(export: &Export) -> anyhow::Result<u64> {
    check_data(export, &[], "new volume")?;
    for (offset, length) in DATA {
        qemu_io(export, &format!("write -P 0x42 {offset} {length}"))?;
    }
    check_data(export, &DATA, "after writing")?;
    let [first, second] = DATA;
    qemu_io(export, &format!("discard {} {}", first.0, first.1))?;
    check_data(export, &[second], "after trimming")?;
    qemu_io(export, &format!("write -z -u {} {}", second.0, second.1))?;
    check_data(export, &[], "after zeroing")?;
    for (offset, length) in DATA {
        qemu_io(export, &format!("write -P 0x43 {offset} {length}"))?;
    }
    check_data(export, &DATA, "after writing again")?;
    Ok(DATA.iter().map(|(_, length)| length).sum())
}

/// Copies the volume to a file and checks that it contains exactly the data that [`check_holes`] left.
pub fn copy_sparse(export: &Export, scratch: &Path) -> anyhow::Result<()> {
    let copy = scratch.join("sparse.out");
    let copy = copy
        .to_str()
        .context("the scratch directory is not valid UTF-8")?;
    run_ok("nbdcopy", &[&export.uri(), copy])?;
    let bytes = std::fs::read(copy)?;
    for (offset, length) in DATA {
        let (from, to) = (usize::try_from(offset)?, usize::try_from(offset + length)?);
        let data = bytes.get(from..to).context("the copy is too short")?;
        ensure!(
            data.iter().all(|byte| *byte == 0x43),
            "the data at offset {offset} differs from the data that was written"
        );
    }
    let written = bytes.iter().filter(|byte| **byte != 0).count() as u64;
    let expected: u64 = DATA.iter().map(|(_, length)| length).sum();
    ensure!(
        written == expected,
        "{written} bytes are not zero, expected {expected}"
    );
    Ok(())
}

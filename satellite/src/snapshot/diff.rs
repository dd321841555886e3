//! What is on a copy of a snapshot, or differs between two, for backups that take no more than that. Blocks on the disk.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use stor_replication::range::ByteRange;
use stor_replication::snapshot_rebuild::{Digest, UNIT};

use super::reader::Content;
use super::rebuild::server::MOST_BYTES;

/// One look ends after this time, and says how far it came.
const LONGEST: Duration = Duration::from_secs(3);
/// Parts told at once.
const MOST_PARTS: usize = 8192;
/// Holes of this length are passed over at once.
const STRIDE: u64 = 1 << 30;

/// What was found.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Changed {
    /// In order, whole blocks, none beside another.
    pub(crate) parts: Vec<ByteRange>,
    /// Everything before is told.
    pub(crate) next: u64,
}

/// From an offset on: what of `copy` is not zeroes, or, with `base`, differs from that. Where `base` ends, it holds zeroes.
pub(crate) fn find(copy: &Path, base: Option<&Path>, from: u64, size: u64) -> io::Result<Changed> {
    let (begun, copy) = (Instant::now(), Content::open(copy)?);
    let base = base.map(Content::open).transpose()?;
    let mut found = Changed {
        parts: Vec::new(),
        next: from - from % UNIT,
    };
    while found.next < size && found.parts.len() < MOST_PARTS && begun.elapsed() < LONGEST {
        let stride = ByteRange::new(found.next, STRIDE.min(size - found.next));
        let Some(data) = first_data(&copy, base.as_ref(), stride) else {
            found.next = stride.end();
            continue;
        };
        let window = ByteRange::new(data, MOST_BYTES.min(size - data));
        let (new, old) = (
            copy.digests(window)?,
            base.as_ref().map(|base| before(base, window)).transpose()?,
        );
        for (index, digest) in new.iter().enumerate() {
            let changed = match &old {
                Some(old) => old.get(index) != Some(digest),
                None => *digest != Digest::Zero,
            };
            if changed {
                let at = window.offset + index as u64 * UNIT;
                found.add(ByteRange::new(at, UNIT.min(size - at)));
            }
        }
        found.next = window.end();
    }
    Ok(found)
}

/// Where in a range either has something, at the beginning of its block.
fn first_data(copy: &Content, base: Option<&Content>, range: ByteRange) -> Option<u64> {
    let of = |content: &Content| {
        let end = range.end().min(content.size);
        let here = (range.offset < end).then(|| ByteRange::new(range.offset, end - range.offset))?;
        content
            .data(here)
            .first()
            .map(|part| part.offset - part.offset % UNIT)
    };
    [of(copy), base.and_then(of)].into_iter().flatten().min()
}

/// The digests of a range of which a smaller content has only the beginning.
fn before(base: &Content, range: ByteRange) -> io::Result<Vec<Digest>> {
    let end = range.end().min(base.size);
    if range.offset >= end {
        return Ok(vec![Digest::Zero; range.units(UNIT).count()]);
    }
    let mut digests = base.digests(ByteRange::new(range.offset, end - range.offset))?;
    // A last block that is cut off is compared as one that differs: it is told once too often, and never too seldom.
    digests.resize(range.units(UNIT).count(), Digest::Zero);
    Ok(digests)
}

impl Changed {
    fn add(&mut self, part: ByteRange) {
        match self.parts.last_mut() {
            Some(last) if last.end() == part.offset => last.len += part.len,
            _ => self.parts.push(part),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt as _;

    use super::*;

    const SIZE: u64 = 40 << 20;

    fn copy(dir: &Path, name: &str, size: u64, data: &[(u64, usize, u8)]) -> std::path::PathBuf {
        let path = dir.join(name);
        let file = File::create(&path).unwrap();
        file.set_len(size).unwrap();
        for (at, len, byte) in data {
            file.write_all_at(&vec![*byte; *len], *at).unwrap();
        }
        file.sync_all().unwrap();
        path
    }

    fn all(copy: &Path, base: Option<&Path>) -> Vec<(u64, u64)> {
        let found = find(copy, base, 0, SIZE).unwrap();
        assert_eq!(found.next, SIZE);
        found.parts.iter().map(|part| (part.offset, part.len)).collect()
    }

    #[test]
    fn what_was_written_is_told_and_nothing_else() {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let old = copy(
            dir.path(),
            "old",
            SIZE,
            &[(0, 4096, 1), (8 << 20, 1 << 20, 2), (20 << 20, 4096, 3)],
        );
        assert_eq!(all(&old, None), [(0, UNIT), (8 << 20, 1 << 20), (20 << 20, UNIT)]);
        // The first is as it was, the second partly other, the third gone, the last new.
        let new = copy(
            dir.path(),
            "new",
            SIZE,
            &[
                (0, 4096, 1),
                (8 << 20, 1 << 20, 2),
                ((8 << 20) + 70_000, 10, 9),
                (SIZE - 4096, 4096, 4),
            ],
        );
        let changed = [((8 << 20) + UNIT, UNIT), (20 << 20, UNIT), (SIZE - UNIT, UNIT)];
        assert_eq!(all(&new, Some(&old)), changed);
        assert_eq!(all(&new, Some(&new)), []);
    }

    #[test]
    fn a_volume_that_has_grown_has_all_that_is_new() {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let old = copy(dir.path(), "old", 10 << 20, &[(1 << 20, 4096, 1)]);
        let new = copy(
            dir.path(),
            "new",
            SIZE,
            &[(1 << 20, 4096, 1), (12 << 20, 4096, 1)],
        );
        assert_eq!(all(&new, Some(&old)), [(12 << 20, UNIT)]);
    }

    #[test]
    fn a_look_can_begin_anywhere() {
        let dir = tempfile::tempdir_in("/var/tmp").unwrap();
        let one = copy(dir.path(), "one", SIZE, &[(0, 4096, 1), (8 << 20, 4096, 2)]);
        let rest = find(&one, None, 5000 + UNIT, SIZE).unwrap();
        assert_eq!(rest.parts, [ByteRange::new(8 << 20, UNIT)]);
        assert_eq!(
            find(&one, None, SIZE, SIZE).unwrap(),
            Changed {
                parts: Vec::new(),
                next: SIZE
            }
        );
    }
}

//! What a disk holds, told in a few bytes. Whoever agrees to its being overwritten agrees to that, and not to what comes later:
//! who makes a file system, uses one or changes partitions writes to one of these pieces.
//!
//! ```text
//! DIGEST of the first 128 KiB - of the last - of the first of each partition …      0: all of the piece is zero
//! ```

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::diskseq;

/// Where file systems, partition tables, RAID and LVM keep what they are recognised by.
pub(in crate::pool) const PIECE: u64 = 128 << 10;

/// A piece of zeroes.
const BLANK: &str = "0";
/// Between pieces.
const NEXT: char = '-';

/// See the head of this file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Content(String);

/// What somebody agreed to lose.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Consent {
    /// What spoke against the disk, as it was shown.
    pub shown: String,
    /// What it held.
    pub content: Content,
}

impl Content {
    /// As [`Self::text`] told it.
    pub fn told(text: String) -> Self {
        Self(text)
    }

    /// For others to keep; only compared by whoever has the disk.
    pub fn text(&self) -> &str {
        &self.0
    }

    /// Of the disk at a path now.
    pub(in crate::pool) fn of(disk: &Path) -> io::Result<Self> {
        // Through their own devices: what is written there need not be seen through the disk's yet.
        Self::with(disk, &partitions(disk)?)
    }

    fn with(disk: &Path, partitions: &[PathBuf]) -> io::Result<Self> {
        let mut disk = File::open(disk)?;
        let first = piece(&mut disk)?;
        let size = disk.seek(SeekFrom::End(0))?;
        disk.seek(SeekFrom::Start(size.saturating_sub(PIECE)))?;
        let mut pieces = vec![first, piece(&mut disk)?];
        for partition in partitions {
            pieces.push(piece(&mut File::open(partition)?)?);
        }
        Ok(Self(pieces.join(&NEXT.to_string())))
    }

    /// Its first piece is all zero.
    pub(in crate::pool) fn begins_blank(&self) -> bool {
        self.0.split(NEXT).next() == Some(BLANK)
    }

    /// Nothing was written since it held `before`, but the zeroes of a wipe that was cut short.
    pub(in crate::pool) fn has_nothing_new(&self, before: &Self) -> bool {
        let (now, then): (Vec<_>, Vec<_>) = (self.0.split(NEXT).collect(), before.0.split(NEXT).collect());
        // The kernel forgets partitions when their table is gone; otherwise those that it does not show can't be compared.
        let comparable = now.len() == then.len() || (self.begins_blank() && now.len() < then.len());
        let same = |(now, then): (&&str, &&str)| now == then || *now == BLANK;
        !self.0.is_empty() && !before.0.is_empty() && comparable && now.iter().zip(&then).all(same)
    }
}

fn piece(file: &mut File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.take(PIECE).read_to_end(&mut bytes)?;
    if bytes.iter().all(|byte| *byte == 0) {
        return Ok(BLANK.to_owned());
    }
    // Half of it: there may be a hundred partitions, and all of it is kept.
    let digest = blake3::hash(&bytes).to_hex();
    Ok(digest.chars().take(32).collect())
}

/// The devices of a disk's partitions, in an order that stays.
fn partitions(disk: &Path) -> io::Result<Vec<PathBuf>> {
    let number = fs::metadata(disk)?.rdev();
    let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
    let directory = Path::new(diskseq::DEVICES).join(format!("{major}:{minor}"));
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.path().join("partition").exists() {
            // A slash in a device's name is written so there.
            let name = entry.file_name().to_string_lossy().replace('!', "/");
            found.push(Path::new("/dev").join(name));
        }
    }
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use super::*;

    #[test]
    fn a_disk_is_told_by_both_its_ends_and_the_beginnings_of_its_partitions() {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["disk", "partition"].map(|name| directory.path().join(name));
        let files = paths.each_ref().map(|path| {
            let file = File::create(path).unwrap();
            file.set_len(1 << 20).unwrap();
            file
        });
        let told = || Content::with(&paths[0], &paths[1..]).unwrap();
        let mut before = told();
        assert_eq!(before.text(), "0-0-0");
        for (file, at) in [(0, 0), (0, PIECE - 1), (0, (1 << 20) - 1), (1, 1080)] {
            files[file].write_all_at(b"x", at).unwrap();
            let now = told();
            assert!(!now.has_nothing_new(&before), "at {at} of {file}: {now:?}");
            before = now;
        }
        assert_eq!(before, told());
        assert!(!before.begins_blank());
    }

    #[test]
    fn what_came_since_is_new_and_what_was_wiped_is_not() {
        for (before, now, has_nothing_new) in [
            ("a-0", "a-0", true),
            ("a-0", "b-0", false),
            ("a-0", "a-b", false),
            ("a-b-c-d", "a-b-c-e", false),
            // A wipe that was cut short, before and after the kernel forgot the partitions.
            ("a-b-c-d", "0-b-0-d", true),
            ("a-b-c-d", "0-b", true),
            ("a-b-c-d", "0-e", false),
            ("a-b-c-d", "a-b", false),
            ("a-b", "0-b-c", false),
            // Told by an older version.
            ("", "", false),
            ("", "0-0", false),
        ] {
            let [before, now] = [before, now].map(|text| Content::told(text.to_owned()));
            assert_eq!(
                now.has_nothing_new(&before),
                has_nothing_new,
                "{before:?} {now:?}"
            );
        }
    }
}

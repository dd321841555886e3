//! Disk fingerprints: a short digest of a disk's contents.
//!
//! A wipe confirmation applies to the fingerprinted contents, not to data written later. Creating or using a
//! file system, or changing partitions, writes to one of the sampled regions.
//!
//! ```text
//! DIGEST of the first 128 KiB - of the last - of the first of each partition …   0: the region is all zeroes
//! ```

use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::diskseq;

/// Size of a sampled region. It covers the signatures of file systems, partition tables, RAID and LVM.
pub(in crate::pool) const SAMPLE_SIZE: u64 = 128 << 10;

/// The digest of a region that contains only zeroes.
const BLANK: &str = "0";
/// Separates the digests of the regions.
const SEPARATOR: char = '-';

/// The digests of the start and end of a disk, and of the start of each partition.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Fingerprint(String);

/// A user's confirmation that specific contents of a disk may be wiped.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WipeConfirmation {
    /// The description of the disk's contents that the user saw.
    pub description: String,
    /// The disk's fingerprint at that time.
    pub fingerprint: Fingerprint,
}

impl Fingerprint {
    /// Restores a fingerprint from the output of [`Self::text`].
    pub fn from_text(text: String) -> Self {
        Self(text)
    }

    /// The text form, for storage elsewhere. Only the node that has the disk compares fingerprints.
    pub fn text(&self) -> &str {
        &self.0
    }

    /// Computes the current fingerprint of the disk at a path.
    pub(in crate::pool) fn of(disk: &Path) -> io::Result<Self> {
        // Read partitions through their own devices, because writes to them may not be visible through the
        // disk's device yet.
        Self::with(disk, &partitions(disk)?)
    }

    fn with(disk: &Path, partitions: &[PathBuf]) -> io::Result<Self> {
        let mut disk = File::open(disk)?;
        let first = digest_region(&mut disk)?;
        let size = disk.seek(SeekFrom::End(0))?;
        disk.seek(SeekFrom::Start(size.saturating_sub(SAMPLE_SIZE)))?;
        let mut digests = vec![first, digest_region(&mut disk)?];
        for partition in partitions {
            digests.push(digest_region(&mut File::open(partition)?)?);
        }
        Ok(Self(digests.join(&SEPARATOR.to_string())))
    }

    /// Whether the first region contains only zeroes.
    pub(in crate::pool) fn begins_blank(&self) -> bool {
        self.0.split(SEPARATOR).next() == Some(BLANK)
    }

    /// Whether all regions contain only zeroes.
    pub(super) fn is_blank(&self) -> bool {
        self.0.split(SEPARATOR).all(|digest| digest == BLANK)
    }

    /// Whether nothing was written since `before`, except for the zeroes of an interrupted wipe.
    pub(in crate::pool) fn has_nothing_new(&self, before: &Self) -> bool {
        let (now, then): (Vec<_>, Vec<_>) = (
            self.0.split(SEPARATOR).collect(),
            before.0.split(SEPARATOR).collect(),
        );
        // The kernel drops the partitions once the partition table is wiped. In any other case, fingerprints
        // with different numbers of partitions cannot be compared.
        let comparable = now.len() == then.len() || (self.begins_blank() && now.len() < then.len());
        let same = |(now, then): (&&str, &&str)| now == then || *now == BLANK;
        !self.0.is_empty() && !before.0.is_empty() && comparable && now.iter().zip(&then).all(same)
    }
}

fn digest_region(file: &mut File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.take(SAMPLE_SIZE).read_to_end(&mut bytes)?;
    if bytes.iter().all(|byte| *byte == 0) {
        return Ok(BLANK.to_owned());
    }
    // Use half of the hash: a disk may have a hundred partitions, and the whole fingerprint is stored.
    let digest = blake3::hash(&bytes).to_hex();
    Ok(digest.chars().take(32).collect())
}

/// The device paths of a disk's partitions, in a stable order.
fn partitions(disk: &Path) -> io::Result<Vec<PathBuf>> {
    let number = fs::metadata(disk)?.rdev();
    let (major, minor) = (rustix::fs::major(number), rustix::fs::minor(number));
    let directory = Path::new(diskseq::DEVICES).join(format!("{major}:{minor}"));
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.path().join("partition").exists() {
            // sysfs writes a slash in a device name as `!`.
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
    fn fingerprint_covers_disk_ends_and_partition_starts() {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["disk", "partition"].map(|name| directory.path().join(name));
        let files = paths.each_ref().map(|path| {
            let file = File::create(path).unwrap();
            file.set_len(1 << 20).unwrap();
            file
        });
        let fingerprint = || Fingerprint::with(&paths[0], &paths[1..]).unwrap();
        let mut before = fingerprint();
        assert_eq!(before.text(), "0-0-0");
        for (file, at) in [(0, 0), (0, SAMPLE_SIZE - 1), (0, (1 << 20) - 1), (1, 1080)] {
            files[file].write_all_at(b"x", at).unwrap();
            let now = fingerprint();
            assert!(!now.has_nothing_new(&before), "at {at} of {file}: {now:?}");
            before = now;
        }
        assert_eq!(before, fingerprint());
        assert!(!before.begins_blank());
    }

    #[test]
    fn new_data_is_detected_but_partial_wipe_is_ignored() {
        for (before, now, has_nothing_new) in [
            ("a-0", "a-0", true),
            ("a-0", "b-0", false),
            ("a-0", "a-b", false),
            ("a-b-c-d", "a-b-c-e", false),
            // An interrupted wipe, before and after the kernel drops the partitions.
            ("a-b-c-d", "0-b-0-d", true),
            ("a-b-c-d", "0-b", true),
            ("a-b-c-d", "0-e", false),
            ("a-b-c-d", "a-b", false),
            ("a-b", "0-b-c", false),
            // An older version provides no fingerprint.
            ("", "", false),
            ("", "0-0", false),
        ] {
            let [before, now] = [before, now].map(|text| Fingerprint::from_text(text.to_owned()));
            assert_eq!(
                now.has_nothing_new(&before),
                has_nothing_new,
                "{before:?} {now:?}"
            );
        }
    }
}

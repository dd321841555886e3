//! Which drive a file system is on, and which time the drive is there.
//!
//! A drive that loses power loses what is in its cache. When it comes back under the same running kernel it
//! gets its old device number again, and only `diskseq` tells: the kernel counts up (since Linux 5.15) each
//! time a drive appears.

use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stor_host::mountinfo;

/// Where the kernel tells of block devices, by their numbers.
pub(in crate::pool) const DEVICES: &str = "/sys/dev/block";

/// See the head of this file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(in crate::pool) struct Drive {
    /// Of the file system.
    pub(in crate::pool) device: u64,
    /// Of the drive, or zero where the kernel does not tell: an older one, or no block device.
    pub(in crate::pool) appearance: u64,
}

impl Drive {
    /// Of the file system `path` is in.
    pub(in crate::pool) fn under(path: &Path, metadata: &Metadata) -> Self {
        let device = metadata.dev();
        let appearance = appearance(Path::new(DEVICES), device)
            // btrfs has a device number of its own; the drive is the one that was named when it was mounted.
            .or_else(|| appearance(Path::new(DEVICES), source(path)?));
        Self {
            device,
            appearance: appearance.unwrap_or(0),
        }
    }

    /// Whether it is there now, and was all the time.
    pub(in crate::pool) fn is_there(self) -> bool {
        self.is_in(Path::new(DEVICES))
    }

    fn is_in(self, devices: &Path) -> bool {
        directory(devices, self.device).exists()
            && appearance(devices, self.device).unwrap_or(0) == self.appearance
    }
}

/// The number of the drive that appeared last of all that are there; zero where the kernel does not count them.
pub(in crate::pool) fn latest() -> u64 {
    latest_of(Path::new(DISKS))
}

/// Where the kernel has each block device that is no partition.
const DISKS: &str = "/sys/block";

fn latest_of(disks: &Path) -> u64 {
    let of = |directory: &Path| -> Vec<PathBuf> {
        let all = fs::read_dir(directory).into_iter().flatten().flatten();
        all.map(|entry| entry.path()).collect()
    };
    let is_mapped = |path: &PathBuf| {
        path.file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"dm-"))
    };
    // Of mapped devices only those are drives that several paths lead to: they are found by their paths, for there may be
    // thousands of others.
    let (_, drives): (Vec<_>, Vec<_>) = of(disks).into_iter().partition(is_mapped);
    let holders = drives.iter().flat_map(|drive| of(&drive.join("holders")));
    let multipath = holders.filter(|holder| is_whole(holder));
    let number = |drive: PathBuf| {
        fs::read_to_string(drive.join("diskseq"))
            .ok()?
            .trim()
            .parse()
            .ok()
    };
    let all = multipath.chain(drives.iter().cloned());
    all.filter_map(number).max().unwrap_or(0)
}

/// Whether a device is a drive of its own, though it is on others: a RAID (md) outlives one of its disks, and a drive that several
/// paths lead to outlives one of these. What is in their caches is not lost with that.
fn is_whole(device: &Path) -> bool {
    device.join("md").exists() || has_paths(device)
}

fn has_paths(device: &Path) -> bool {
    let mapped = fs::read_to_string(device.join("dm/uuid"));
    mapped.is_ok_and(|uuid| uuid.starts_with("mpath-"))
}

/// The drives that a mapped device is on, below all that is stacked on each other; itself, when it is on none.
pub(in crate::pool) fn below(device: u64) -> Vec<Drive> {
    sorted(Path::new(DEVICES), device, is_whole)
}

/// The same down to single disks and paths, below RAID too.
pub(in crate::pool) fn disks_below(device: u64) -> Vec<Drive> {
    sorted(Path::new(DEVICES), device, |_| false)
}

/// Of each drive below that several paths lead to, these. The mapped device stays while it is in use, also when the drive was without power:
/// then all of its paths are others.
pub(in crate::pool) fn paths_below(device: u64) -> Vec<Vec<Drive>> {
    paths(Path::new(DEVICES), device)
}

fn paths(devices: &Path, device: u64) -> Vec<Vec<Drive>> {
    let drives = sorted(devices, device, is_whole).into_iter();
    let several = drives.filter(|drive| has_paths(&directory(devices, drive.device)));
    several
        .map(|drive| sorted(devices, drive.device, |_| false))
        .collect()
}

fn directory(devices: &Path, device: u64) -> PathBuf {
    devices.join(format!(
        "{}:{}",
        rustix::fs::major(device),
        rustix::fs::minor(device)
    ))
}

fn sorted(devices: &Path, device: u64, is_drive: fn(&Path) -> bool) -> Vec<Drive> {
    let mut drives = Vec::new();
    collect(devices, device, (0, is_drive), &mut drives);
    drives.sort();
    drives.dedup();
    drives
}

/// Deeper than this nothing is stacked.
const MOST_LAYERS: u32 = 16;

fn collect(
    devices: &Path,
    device: u64,
    (layer, is_drive): (u32, fn(&Path) -> bool),
    drives: &mut Vec<Drive>,
) {
    let directory = directory(devices, device);
    let slaves = fs::read_dir(directory.join("slaves")).into_iter().flatten();
    let lower: Vec<u64> = slaves
        .take_while(|_| layer < MOST_LAYERS && !is_drive(&directory))
        .filter_map(|entry| number(&fs::read_to_string(entry.ok()?.path().join("dev")).ok()?))
        .collect();
    if lower.is_empty() {
        drives.push(Drive {
            device,
            appearance: appearance(devices, device).unwrap_or(0),
        });
    }
    for lower in lower {
        collect(devices, lower, (layer + 1, is_drive), drives);
    }
}

/// `MAJOR:MINOR`.
fn number(text: &str) -> Option<u64> {
    let (major, minor) = text.trim().split_once(':')?;
    Some(rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?))
}

/// Which one it is of all the drives that have appeared since the boot.
pub(in crate::pool) fn appearance(devices: &Path, device: u64) -> Option<u64> {
    told(devices, device, "diskseq")?.parse().ok()
}

/// The world-wide name of a drive.
pub(in crate::pool) fn wwid(devices: &Path, device: u64) -> Option<String> {
    // Of NVMe, and of SCSI.
    let name = told(devices, device, "wwid").or_else(|| told(devices, device, "device/wwid"));
    name.filter(|name| !name.is_empty())
}

/// What the kernel tells of a drive, or of the drive that a partition is on.
fn told(devices: &Path, device: u64, what: &str) -> Option<String> {
    // Where the link leads: the directory of a partition is in that of its drive.
    let directory = fs::canonicalize(directory(devices, device)).ok()?;
    let read = |directory: &Path| fs::read_to_string(directory.join(what)).ok();
    let text = read(&directory).or_else(|| read(directory.parent()?))?;
    Some(text.trim().to_owned())
}

/// The block device that was named when the file system of `path` was mounted.
fn source(path: &Path) -> Option<u64> {
    let path = fs::canonicalize(path).ok()?;
    let table = mountinfo::read().ok()?;
    let metadata = fs::metadata(source_in(&table, &path)?).ok()?;
    metadata.file_type().is_block_device().then(|| metadata.rdev())
}

fn source_in(table: &[u8], path: &Path) -> Option<PathBuf> {
    let above = |mount: mountinfo::Mount<'_>| {
        let at = mount.mount_point.to_path();
        path.starts_with(&at)
            .then(|| (at.components().count(), mount.source.to_path()))
    };
    // Of two at the same place, the later one hides the earlier.
    let (_, source) = mountinfo::parse(table)
        .filter_map(above)
        .max_by_key(|(depth, _)| *depth)?;
    Some(source)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::os::unix::fs::symlink;

    use rustix::fs::makedev;
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_drive_that_was_away_is_another_one() {
        let sys = TempDir::new().unwrap();
        let drive = sys.path().join("devices/sda");
        fs::create_dir_all(drive.join("sda1")).unwrap();
        let devices = sys.path().join("dev");
        fs::create_dir(&devices).unwrap();
        symlink(&drive, devices.join("8:0")).unwrap();
        symlink(drive.join("sda1"), devices.join("8:1")).unwrap();
        assert_eq!(appearance(&devices, makedev(8, 0)), None, "an older kernel");
        for sequence in [7, 12] {
            fs::write(drive.join("diskseq"), format!("{sequence}\n")).unwrap();
            assert_eq!(appearance(&devices, makedev(8, 0)), Some(sequence), "the drive");
            assert_eq!(appearance(&devices, makedev(8, 1)), Some(sequence), "a partition");
        }
        assert_eq!(appearance(&devices, makedev(0, 31)), None, "no drive");
        let is_there = |device, appearance| Drive { device, appearance }.is_in(&devices);
        assert!(is_there(makedev(8, 1), 12) && !is_there(makedev(8, 1), 7));
        assert!(!is_there(makedev(8, 2), 0));
        let mapped = sys.path().join("devices/dm-0");
        fs::create_dir(&mapped).unwrap();
        fs::write(mapped.join("diskseq"), "13\n").unwrap();
        let latest = || latest_of(&sys.path().join("devices"));
        assert_eq!(latest(), 12);
        // Another path leads to the same drive.
        fs::create_dir_all(drive.join("holders/dm-0/dm")).unwrap();
        fs::write(drive.join("holders/dm-0/diskseq"), "13\n").unwrap();
        fs::write(drive.join("holders/dm-0/dm/uuid"), "mpath-3600a\n").unwrap();
        assert_eq!(latest(), 13);
    }

    #[test]
    fn a_drive_has_its_name_where_its_driver_puts_it() {
        let sys = TempDir::new().unwrap();
        let (scsi, nvme) = (sys.path().join("block/sda"), sys.path().join("nvme0/nvme0n1"));
        for directory in [scsi.join("sda1"), scsi.join("device"), nvme.join("nvme0n1p1")] {
            fs::create_dir_all(directory).unwrap();
        }
        for (number, directory) in [
            ("8:0", scsi.clone()),
            ("8:1", scsi.join("sda1")),
            ("259:0", nvme.clone()),
            ("259:1", nvme.join("nvme0n1p1")),
        ] {
            symlink(directory, sys.path().join(number)).unwrap();
        }
        let name = |major, minor| wwid(sys.path(), makedev(major, minor));
        assert_eq!(name(8, 0), None, "a virtual one");
        fs::write(scsi.join("device/wwid"), "naa.5000c500a\n").unwrap();
        fs::write(nvme.join("wwid"), "eui.0025385\n").unwrap();
        let (scsi, nvme) = (Some("naa.5000c500a".to_owned()), Some("eui.0025385".to_owned()));
        assert_eq!([name(8, 0), name(8, 1)], [scsi.clone(), scsi]);
        assert_eq!([name(259, 0), name(259, 1)], [nvme.clone(), nvme]);
    }

    #[test]
    fn what_is_mapped_is_on_the_drives_at_the_bottom() {
        let sys = TempDir::new().unwrap();
        let make = |device: &str, slaves: &[&str]| {
            fs::create_dir_all(sys.path().join(device).join("slaves")).unwrap();
            fs::write(sys.path().join(device).join("dev"), device).unwrap();
            for slave in slaves {
                symlink(
                    sys.path().join(slave),
                    sys.path().join(device).join("slaves").join(slave),
                )
                .unwrap();
            }
        };
        make("8:0", &[]);
        make("8:16", &[]);
        fs::write(sys.path().join("8:16/diskseq"), "5\n").unwrap();
        make("253:0", &["8:0"]);
        make("253:1", &["8:0", "8:16"]);
        make("253:2", &["253:0", "253:1"]);
        let found = |device, is_drive| -> Vec<_> {
            let drives = sorted(sys.path(), device, is_drive);
            drives
                .iter()
                .map(|drive| (drive.device, drive.appearance))
                .collect()
        };
        let both = [(makedev(8, 0), 0), (makedev(8, 16), 5)];
        assert_eq!(found(makedev(253, 2), is_whole), both);
        // A RAID, and a drive that two paths lead to.
        make("9:127", &["8:0", "8:16"]);
        fs::create_dir(sys.path().join("9:127/md")).unwrap();
        make("253:3", &["8:0", "8:16"]);
        fs::create_dir(sys.path().join("253:3/dm")).unwrap();
        fs::write(sys.path().join("253:3/dm/uuid"), "mpath-3600a\n").unwrap();
        fs::write(sys.path().join("253:3/diskseq"), "6\n").unwrap();
        make("253:4", &["9:127", "253:3"]);
        let whole = [(makedev(9, 127), 0), (makedev(253, 3), 6)];
        assert_eq!(found(makedev(253, 4), is_whole), whole);
        assert_eq!(found(makedev(253, 4), |_| false), both);
        let paths = paths(sys.path(), makedev(253, 4));
        assert_eq!(paths, [sorted(sys.path(), makedev(253, 3), |_| false)]);
    }

    #[test]
    fn the_drive_of_a_mount_is_the_one_of_the_deepest_and_latest() {
        let table = b"22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n\
                     40 22 0:41 / /srv/pool rw - btrfs /dev/sdb rw\n\
                     41 22 0:42 / /srv/pool rw,noatime shared:2 - btrfs /dev/sdc rw\n";
        let source = |path: &str| source_in(table, Path::new(path));
        assert_eq!(source("/srv/pool/x"), Some("/dev/sdc".into()));
        assert_eq!(source("/srv/pools"), Some("/dev/vda".into()));
    }
}

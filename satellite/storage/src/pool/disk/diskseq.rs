//! Drive identification by device number and `diskseq`.
//!
//! A drive that loses power loses its write cache. If it reconnects without a reboot, it gets its old device
//! number again. Only `diskseq` reveals the interruption: since Linux 5.15, the kernel increments this
//! counter each time a drive appears.

use std::fs::{self, Metadata};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use stor_host::mountinfo;

/// The sysfs directory of block devices, indexed by device number.
pub(in crate::pool) const DEVICES: &str = "/sys/dev/block";

/// One appearance of a drive. A drive that disconnects and reconnects gets a different value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(in crate::pool) struct Drive {
    /// The device number of the file system or block device.
    pub(in crate::pool) device: u64,
    /// The drive's `diskseq`. Zero on an older kernel, or if the device is not a block device.
    pub(in crate::pool) appearance: u64,
}

impl Drive {
    /// The drive under the file system that contains `path`.
    pub(in crate::pool) fn under(path: &Path, metadata: &Metadata) -> Self {
        let device = metadata.dev();
        let appearance = appearance(Path::new(DEVICES), device)
            // btrfs has its own device number, so use the source device of the mount.
            .or_else(|| appearance(Path::new(DEVICES), source(path)?));
        Self {
            device,
            appearance: appearance.unwrap_or(0),
        }
    }

    /// Whether the drive is present and has not been disconnected in the meantime.
    pub(in crate::pool) fn is_present(self) -> bool {
        self.is_in(Path::new(DEVICES))
    }

    fn is_in(self, devices: &Path) -> bool {
        directory(devices, self.device).exists()
            && appearance(devices, self.device).unwrap_or(0) == self.appearance
    }
}

/// The highest `diskseq` of all present drives, or zero if the kernel does not provide it.
pub(in crate::pool) fn latest() -> u64 {
    latest_of(Path::new(DISKS))
}

/// The sysfs directory of block devices other than partitions.
const DISKS: &str = "/sys/block";

fn latest_of(disks: &Path) -> u64 {
    let list_entries = |directory: &Path| -> Vec<PathBuf> {
        let all = fs::read_dir(directory).into_iter().flatten().flatten();
        all.map(|entry| entry.path()).collect()
    };
    let is_mapped = |path: &PathBuf| {
        path.file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(b"dm-"))
    };
    // Among device-mapper devices, only multipath devices count as drives. They are found through the holders
    // of their paths, because there may be thousands of other mapped devices.
    let (_, drives): (Vec<_>, Vec<_>) = list_entries(disks).into_iter().partition(is_mapped);
    let holders = drives
        .iter()
        .flat_map(|drive| list_entries(&drive.join("holders")));
    let multipath = holders.filter(|holder| is_single_drive(holder));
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

/// Whether a stacked device counts as a single drive. An md RAID survives the loss of one disk, and a
/// multipath device survives the loss of one path, without losing cached writes.
fn is_single_drive(device: &Path) -> bool {
    device.join("md").exists() || is_multipath(device)
}

fn is_multipath(device: &Path) -> bool {
    let mapped = fs::read_to_string(device.join("dm/uuid"));
    mapped.is_ok_and(|uuid| uuid.starts_with("mpath-"))
}

/// The drives at the bottom of a device stack, or the device itself if it is not stacked.
pub(in crate::pool) fn drives_below(device: u64) -> Vec<Drive> {
    sorted(Path::new(DEVICES), device, is_single_drive)
}

/// Like [`drives_below`], but also descends into RAID and multipath devices, down to individual disks and
/// paths.
pub(in crate::pool) fn disks_below(device: u64) -> Vec<Drive> {
    sorted(Path::new(DEVICES), device, |_| false)
}

/// The paths of each multipath drive under `device`. A multipath device persists while it is in use, even if
/// the drive loses power. In that case all of its paths are replaced.
pub(in crate::pool) fn paths_below(device: u64) -> Vec<Vec<Drive>> {
    paths(Path::new(DEVICES), device)
}

fn paths(devices: &Path, device: u64) -> Vec<Vec<Drive>> {
    let drives = sorted(devices, device, is_single_drive).into_iter();
    let multipath = drives.filter(|drive| is_multipath(&directory(devices, drive.device)));
    multipath
        .map(|drive| sorted(devices, drive.device, |_| false))
        .collect()
}

pub(super) fn directory(devices: &Path, device: u64) -> PathBuf {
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

/// Maximum depth of a device stack.
pub(super) const MAX_STACK_DEPTH: u32 = 16;

fn collect(
    devices: &Path,
    device: u64,
    (layer, is_drive): (u32, fn(&Path) -> bool),
    drives: &mut Vec<Drive>,
) {
    let directory = directory(devices, device);
    let lower: Vec<u64> = slaves(&directory)
        .take_while(|_| layer < MAX_STACK_DEPTH && !is_drive(&directory))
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

/// The devices directly below the one with this sysfs directory.
pub(super) fn slaves(directory: &Path) -> impl Iterator<Item = u64> + use<> {
    let entries = fs::read_dir(directory.join("slaves")).into_iter().flatten();
    entries.filter_map(|entry| parse_device_number(&fs::read_to_string(entry.ok()?.path().join("dev")).ok()?))
}

/// Parses `MAJOR:MINOR`.
fn parse_device_number(text: &str) -> Option<u64> {
    let (major, minor) = text.trim().split_once(':')?;
    Some(rustix::fs::makedev(major.parse().ok()?, minor.parse().ok()?))
}

/// The drive's `diskseq`, which is unique among all drives that have appeared since boot.
pub(in crate::pool) fn appearance(devices: &Path, device: u64) -> Option<u64> {
    read_attribute(devices, device, "diskseq")?.parse().ok()
}

/// The World Wide Identifier (WWID) of a drive.
pub(in crate::pool) fn wwid(devices: &Path, device: u64) -> Option<String> {
    // NVMe uses the first attribute, SCSI the second.
    let name =
        read_attribute(devices, device, "wwid").or_else(|| read_attribute(devices, device, "device/wwid"));
    name.filter(|name| !name.is_empty())
}

/// Reads a sysfs attribute of a drive. For a partition, falls back to the drive that contains it.
fn read_attribute(devices: &Path, device: u64, attribute: &str) -> Option<String> {
    // Resolve the link, because a partition's directory is inside the directory of its drive.
    let directory = fs::canonicalize(directory(devices, device)).ok()?;
    let read = |directory: &Path| fs::read_to_string(directory.join(attribute)).ok();
    let text = read(&directory).or_else(|| read(directory.parent()?))?;
    Some(text.trim().to_owned())
}

/// The source block device of the mount that contains `path`.
pub(in crate::pool) fn source(path: &Path) -> Option<u64> {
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
    // If two mounts share a mount point, the later one hides the earlier one.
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
    fn reconnected_drive_has_new_identity() {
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
        let is_present = |device, appearance| Drive { device, appearance }.is_in(&devices);
        assert!(is_present(makedev(8, 1), 12) && !is_present(makedev(8, 1), 7));
        assert!(!is_present(makedev(8, 2), 0));
        let mapped = sys.path().join("devices/dm-0");
        fs::create_dir(&mapped).unwrap();
        fs::write(mapped.join("diskseq"), "13\n").unwrap();
        let latest = || latest_of(&sys.path().join("devices"));
        assert_eq!(latest(), 12);
        // A multipath device on top of the drive.
        fs::create_dir_all(drive.join("holders/dm-0/dm")).unwrap();
        fs::write(drive.join("holders/dm-0/diskseq"), "13\n").unwrap();
        fs::write(drive.join("holders/dm-0/dm/uuid"), "mpath-3600a\n").unwrap();
        assert_eq!(latest(), 13);
    }

    #[test]
    fn wwid_is_read_for_scsi_and_nvme() {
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
        assert_eq!(name(8, 0), None, "a virtual disk has no WWID");
        fs::write(scsi.join("device/wwid"), "naa.5000c500a\n").unwrap();
        fs::write(nvme.join("wwid"), "eui.0025385\n").unwrap();
        let (scsi, nvme) = (Some("naa.5000c500a".to_owned()), Some("eui.0025385".to_owned()));
        assert_eq!([name(8, 0), name(8, 1)], [scsi.clone(), scsi]);
        assert_eq!([name(259, 0), name(259, 1)], [nvme.clone(), nvme]);
    }

    #[test]
    fn stacked_device_resolves_to_underlying_drives() {
        let sys = TempDir::new().unwrap();
        let add_device = |device: &str, slaves: &[&str]| {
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
        add_device("8:0", &[]);
        add_device("8:16", &[]);
        fs::write(sys.path().join("8:16/diskseq"), "5\n").unwrap();
        add_device("253:0", &["8:0"]);
        add_device("253:1", &["8:0", "8:16"]);
        add_device("253:2", &["253:0", "253:1"]);
        let found = |device, is_drive| -> Vec<_> {
            let drives = sorted(sys.path(), device, is_drive);
            drives
                .iter()
                .map(|drive| (drive.device, drive.appearance))
                .collect()
        };
        let both = [(makedev(8, 0), 0), (makedev(8, 16), 5)];
        assert_eq!(found(makedev(253, 2), is_single_drive), both);
        // A RAID, and a multipath drive with two paths.
        add_device("9:127", &["8:0", "8:16"]);
        fs::create_dir(sys.path().join("9:127/md")).unwrap();
        add_device("253:3", &["8:0", "8:16"]);
        fs::create_dir(sys.path().join("253:3/dm")).unwrap();
        fs::write(sys.path().join("253:3/dm/uuid"), "mpath-3600a\n").unwrap();
        fs::write(sys.path().join("253:3/diskseq"), "6\n").unwrap();
        add_device("253:4", &["9:127", "253:3"]);
        let single_drives = [(makedev(9, 127), 0), (makedev(253, 3), 6)];
        assert_eq!(found(makedev(253, 4), is_single_drive), single_drives);
        assert_eq!(found(makedev(253, 4), |_| false), both);
        let paths = paths(sys.path(), makedev(253, 4));
        assert_eq!(paths, [sorted(sys.path(), makedev(253, 3), |_| false)]);
    }

    #[test]
    fn mount_source_comes_from_deepest_and_latest_mount() {
        let table = b"22 1 254:0 / / rw,relatime shared:1 - ext4 /dev/vda rw\n\
                     40 22 0:41 / /srv/pool rw - btrfs /dev/sdb rw\n\
                     41 22 0:42 / /srv/pool rw,noatime shared:2 - btrfs /dev/sdc rw\n";
        let source = |path: &str| source_in(table, Path::new(path));
        assert_eq!(source("/srv/pool/x"), Some("/dev/sdc".into()));
        assert_eq!(source("/srv/pools"), Some("/dev/vda".into()));
    }
}

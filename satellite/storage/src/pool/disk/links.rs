//! The other names of a block device, such as those in `/dev/disk/by-id`. Nothing here opens a device.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use super::lsblk::Disk;

/// Limits the size of a node's status.
const MAX_LINKS: usize = 16;

/// Returns the number of the block device that `path` leads to.
fn device_at(path: &Path) -> Option<u64> {
    let metadata = fs::metadata(path).ok()?;
    metadata.file_type().is_block_device().then(|| metadata.rdev())
}

/// Returns whether two paths name the same device.
pub fn is_same_device(one: &str, other: &str) -> bool {
    one == other || device_at(one.as_ref()).is_some_and(|device| device_at(other.as_ref()) == Some(device))
}

fn entries(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let all = fs::read_dir(directory).into_iter().flatten().flatten();
    all.map(|entry| entry.path())
}

/// Fills in the links of `disks`.
pub(super) fn add(disks: &mut [Disk]) {
    let mut links: BTreeMap<u64, Vec<String>> = BTreeMap::new();
    let directories = entries(Path::new("/dev/disk")).chain([PathBuf::from("/dev/md")]);
    for link in directories.flat_map(|directory| entries(&directory)) {
        if let (Some(device), Some(link)) = (device_at(&link), link.to_str()) {
            links.entry(device).or_default().push(link.to_owned());
        }
    }
    for disk in disks {
        let found = device_at(disk.path.as_ref()).and_then(|device| links.remove(&device));
        disk.links = found.unwrap_or_default();
        // A mapped device is listed by its name in /dev/mapper, which is a link to the kernel's name.
        let target = fs::canonicalize(&disk.path).ok();
        let target = target.and_then(|target| target.into_os_string().into_string().ok());
        disk.links.extend(target.filter(|target| *target != disk.path));
        disk.links.sort();
        disk.links.truncate(MAX_LINKS);
    }
}

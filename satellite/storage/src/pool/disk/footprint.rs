//! The devices under a pool. Their UUIDs identify the pool's disks under any name, and while the pool is inactive.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use super::diskseq::{DEVICES, MAX_STACK_DEPTH, directory, slaves};
use super::signature;

/// The disks of a pool.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Footprint {
    /// The current paths of the devices that hold the pool's file system or physical volumes.
    pub disks: Vec<String>,
    /// The UUIDs of those devices and of all devices below them. Empty if one cannot be read.
    pub uuids: Vec<String>,
}

impl Footprint {
    /// Examines the block device `device` and those below it. Blocks on them.
    pub(in crate::pool) fn below(device: u64) -> Self {
        let (mut disks, mut all) = (BTreeSet::new(), BTreeSet::new());
        let mut queue = vec![(device, 0, true)];
        while let Some((device, layer, is_top)) = queue.pop() {
            let directory = directory(Path::new(DEVICES), device);
            let path = path_of(&directory);
            disks.extend(path.clone().filter(|_| is_top));
            let lower = slaves(&directory).take_while(|_| layer < MAX_STACK_DEPTH);
            queue.extend(lower.map(|lower| (lower, layer + 1, is_top && path.is_none())));
            all.extend(path);
        }
        let uuids: Result<BTreeSet<_>, _> = all
            .iter()
            .map(|path| signature::read(path).map(|found| found.uuid))
            .collect();
        let uuids = uuids.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the UUIDs of a pool's disks");
            BTreeSet::new()
        });
        Self {
            disks: disks.into_iter().collect(),
            uuids: uuids.into_iter().filter(|uuid| !uuid.is_empty()).collect(),
        }
    }
}

/// The path that `lsblk` shows for a device. `None` for a logical volume: that of a thin pool starts with the data of
/// some volume, whose signature says nothing about the pool.
fn path_of(directory: &Path) -> Option<String> {
    let read = |attribute| fs::read_to_string(directory.join(attribute));
    if read("dm/uuid").is_ok_and(|uuid| uuid.starts_with("LVM-")) {
        return None;
    }
    if let Ok(name) = read("dm/name") {
        return Some(format!("/dev/mapper/{}", name.trim()));
    }
    let target = fs::read_link(directory).ok()?;
    // sysfs writes a slash in a device name as `!`.
    Some(format!(
        "/dev/{}",
        target.file_name()?.to_str()?.replace('!', "/")
    ))
}

//! Discovery of the node's block devices, with the reason why each can or cannot be used for a pool.
//!
//! Uses `lsblk`, because it has the information from udev and blkid. Its output differs between releases
//! (numbers as strings, missing columns), so parsing is lenient. A disk is reported as free only if it passes
//! every check, including a read of its first bytes.

use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use thiserror::Error;

use super::diskseq::MAX_STACK_DEPTH;
use super::fingerprint::Fingerprint;
use super::identity::Identity;
use super::inspect::inspect;
use crate::pool::lvm::owners::{self, Owner};
use crate::pool::subprocess::{self, CommandError};

/// Timeout for `lsblk`, which finishes in milliseconds unless a disk hangs.
pub(in crate::pool) const LSBLK_TIMEOUT: Duration = Duration::from_secs(30);

/// A smaller partition is not offered. Boot loaders and other systems reserve some, and leave them blank.
const MIN_PARTITION_SIZE: u64 = 129 << 20;

/// A block device of the node: a disk, a partition, or a RAID, multipath or encrypted device.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Disk {
    /// Device path under `/dev`.
    pub path: String,
    /// Its other names.
    pub links: Vec<String>,
    /// The type that `lsblk` gives it, such as `disk`, `part` or `raid1`.
    pub kind: String,
    /// For a partition, the path of the device that contains it.
    pub parent: Option<String>,
    /// The name that `blkid` gives its signature. Empty if it has none.
    pub signature: String,
    /// The UUIDs of its signature and of those of its partitions.
    pub uuids: Vec<String>,
    /// The inactive thin pools on it or on its partitions.
    pub owners: Vec<Owner>,
    /// Size in bytes.
    pub size: u64,
    /// Model as reported by the device.
    pub model: String,
    /// Serial number as reported by the device.
    pub serial: String,
    /// Additional attributes that distinguish the disk from others.
    pub identity: Identity,
    /// Whether the disk is rotational.
    pub rotational: bool,
    /// Whether it cannot hold a pool even if nothing uses it.
    pub is_unsuitable: bool,
    /// The reason why the disk cannot be used for a pool; `None` if it is free.
    pub in_use: Option<String>,
    /// Leftover data on a disk that is not in use. It can be wiped after confirmation.
    pub leftover: Option<Leftover>,
    /// Fingerprint of the contents; `None` if the disk is opened exclusively or cannot be read.
    pub fingerprint: Option<Fingerprint>,
}

/// The kind of data found on a disk that is not in use.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Leftover {
    /// A partition table.
    Partitions,
    /// A signature, with the name that `blkid` gives it.
    Signature(String),
    /// Unrecognized data.
    Data,
}

/// The `blkid` signature of an LVM physical volume.
pub(in crate::pool) const LVM_SIGNATURE: &str = "LVM2_member";
/// Why a disk is in use if something that `lsblk` does not show has opened it exclusively.
pub(in crate::pool) const CLAIMED: &str = "is used by the kernel";
/// What udev gives as the signature of one path to a multipath device.
const MULTIPATH_SIGNATURE: &str = "mpath_member";

impl Leftover {
    /// The reason and the leftover for a disk with this signature.
    pub(super) fn of_signature(name: &str) -> (String, Self) {
        (
            format!("has a signature ({name})"),
            Self::Signature(name.to_owned()),
        )
    }
}

impl Disk {
    /// Marks the disk as neither free nor wipeable.
    pub(in crate::pool) fn exclude(&mut self, reason: String) {
        (self.in_use, self.leftover) = (Some(reason), None);
    }

    /// Whether the disk is unused and holds nothing that is recognizable as non-LVM data.
    pub fn may_be_lvm_leftover(&self) -> bool {
        match &self.leftover {
            None => self.in_use.is_none(),
            Some(Leftover::Partitions) => false,
            Some(Leftover::Signature(name)) => name == LVM_SIGNATURE,
            Some(Leftover::Data) => true,
        }
    }
}

/// Selects the devices that a scan includes in addition to disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ScanOptions {
    /// Include loop devices. Used by tests.
    pub loops: bool,
}

/// An error while listing disks.
#[derive(Debug, Error)]
pub enum DiskError {
    /// `lsblk` failed or timed out.
    #[error(transparent)]
    Run(#[from] CommandError),
    /// Reading the first bytes of a disk timed out.
    #[error("disk scan timed out: a disk did not respond within {} s", LSBLK_TIMEOUT.as_secs())]
    Timeout,
    /// The output is not valid JSON.
    #[error("cannot parse the output of lsblk: {0}")]
    Parse(#[source] serde_json::Error),
    /// The scan was interrupted.
    #[error("the disk scan was interrupted")]
    Interrupted,
}

/// Scans all disks. Blocks; async code uses [`super::scan_cache`] instead.
pub fn scan(options: ScanOptions) -> Result<Vec<Disk>, DiskError> {
    let mut disks = run_scan(&[], options)?;
    owners::add(&mut disks);
    // A wipe of a disk also destroys what its partitions hold.
    for partition in disks.clone() {
        if let Some(disk) = disks
            .iter_mut()
            .find(|disk| partition.parent.as_ref() == Some(&disk.path))
        {
            disk.uuids.extend(partition.uuids);
            disk.owners.extend(partition.owners);
        }
    }
    Ok(disks)
}

/// Scans only the disks at `paths`, including loop devices, and omits paths that do not exist. No other
/// device is read, because it could be a volume that is waiting for its engine.
pub fn scan_paths(paths: &[&str]) -> Result<Vec<Disk>, DiskError> {
    let is_block_device =
        |path: &&str| fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_block_device());
    let present: Vec<_> = paths.iter().copied().filter(is_block_device).collect();
    if present.is_empty() {
        return Ok(Vec::new());
    }
    run_scan(&present, ScanOptions { loops: true })
}

/// Scans the disks at `paths`, or all disks if `paths` is empty.
fn run_scan(paths: &[&str], options: ScanOptions) -> Result<Vec<Disk>, DiskError> {
    // Exclude RAM disks and nbd devices. A volume's device does not respond while its engine is down.
    let arguments = ["--json", "--bytes", "--output-all", "--exclude", "1,43"];
    let arguments = [&arguments[..], paths].concat();
    let output = subprocess::run(Path::new("lsblk"), &arguments, LSBLK_TIMEOUT)?;
    let disks = parse_with(&output, options).map_err(DiskError::Parse)?;
    Ok(without_shadows(disks.into_iter().map(inspect).collect()))
}

/// Removes the partitions of devices that have a signature of their own. They belong to what is built on the device,
/// such as a RAID whose members start with its data.
fn without_shadows(mut disks: Vec<Disk>) -> Vec<Disk> {
    let signed = disks.iter().filter(|disk| !disk.signature.is_empty());
    let signed: Vec<_> = signed.map(|disk| Some(disk.path.clone())).collect();
    disks.retain(|disk| !signed.contains(&disk.parent));
    disks
}

#[derive(Deserialize)]
struct Listing {
    blockdevices: Vec<Device>,
}

#[derive(Deserialize)]
struct Device {
    name: String,
    #[serde(rename = "type", default)]
    kind: Value,
    #[serde(default)]
    path: Value,
    #[serde(default)]
    size: Value,
    #[serde(default)]
    model: Value,
    #[serde(default)]
    serial: Value,
    #[serde(default)]
    rota: Value,
    #[serde(default)]
    ro: Value,
    #[serde(default)]
    fstype: Value,
    #[serde(default)]
    uuid: Value,
    #[serde(default)]
    pttype: Value,
    #[serde(default)]
    mountpoint: Value,
    #[serde(default)]
    mountpoints: Value,
    #[serde(default)]
    children: Vec<Device>,
}

/// Parses the output of `lsblk --json`. Omits empty devices, logical volumes, and volumes of Stor.
pub fn parse(json: &[u8]) -> Result<Vec<Disk>, serde_json::Error> {
    parse_with(json, ScanOptions::default())
}

/// Like [`parse`], with scan options.
pub fn parse_with(json: &[u8], options: ScanOptions) -> Result<Vec<Disk>, serde_json::Error> {
    let listing: Listing = serde_json::from_slice(json)?;
    let mut disks = Vec::new();
    for device in &listing.blockdevices {
        collect(device, None, (0, options), &mut disks);
    }
    Ok(without_shadows(disks))
}

/// Adds a device and those that are built on it.
fn collect(
    device: &Device,
    below: Option<&Disk>,
    (layer, options): (u32, ScanOptions),
    disks: &mut Vec<Disk>,
) {
    let Some(disk) = disk(device, below, options) else {
        return;
    };
    // A RAID or multipath device is listed under each of its members.
    if layer >= MAX_STACK_DEPTH || disks.iter().any(|known| known.path == disk.path) {
        return;
    }
    disks.push(disk.clone());
    let is_held = device.children.iter().any(|child| !child.is_partition());
    for child in device
        .children
        .iter()
        .filter(|child| !(is_held && child.is_partition()))
    {
        collect(child, Some(&disk), (layer + 1, options), disks);
    }
}

impl Device {
    fn is_partition(&self) -> bool {
        // Older versions give the partitions of a RAID the type `md`.
        matches!(text(&self.kind).as_str(), "part" | "md")
    }
}

fn disk(device: &Device, below: Option<&Disk>, options: ScanOptions) -> Option<Disk> {
    let (kind, size, path) = (text(&device.kind), number(&device.size), text(&device.path));
    let is_virtual = ["loop", "zram", "ram", "sr", "fd", "nbd", "ublkb"]
        .iter()
        .any(|kind| is_numbered(&device.name, kind));
    let is_wanted = match kind.as_str() {
        "disk" => !is_virtual,
        "loop" => options.loops,
        "part" | "md" | "mpath" | "crypt" | "linear" => true,
        other => other.starts_with("raid"),
    };
    if !is_wanted || size == 0 {
        return None;
    }
    let mut disk = Disk {
        path: if path.is_empty() {
            format!("/dev/{}", device.name)
        } else {
            path
        },
        kind,
        parent: below
            .filter(|_| device.is_partition())
            .map(|below| below.path.clone()),
        signature: text(&device.fstype),
        uuids: Vec::from_iter(Some(text(&device.uuid)).filter(|uuid| !uuid.is_empty())),
        size,
        model: text(&device.model),
        serial: text(&device.serial),
        rotational: flag(&device.rota),
        // The rest is filled in when the disk is inspected.
        ..Disk::default()
    };
    if let Some(reason) = used_now(device, 0) {
        disk.exclude(reason);
    } else if let Some(reason) = unsuitability(device) {
        disk.exclude(reason.to_owned());
        disk.is_unsuitable = true;
    } else {
        (disk.in_use, disk.leftover) = leftover(device).unzip();
    }
    Some(disk)
}

/// Whether `name` is `kind` followed by a number: matches `zram0`, but not `zramdisk`.
fn is_numbered(name: &str, kind: &str) -> bool {
    name.strip_prefix(kind)
        .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
}

fn unsuitability(device: &Device) -> Option<&'static str> {
    if flag(&device.ro) {
        Some("is read-only")
    } else if text(&device.fstype) == MULTIPATH_SIGNATURE {
        Some("is one path of a multipath device")
    } else {
        (device.is_partition() && number(&device.size) < MIN_PARTITION_SIZE).then_some("is too small")
    }
}

/// The data on a disk that is not in use, with its description.
fn leftover(device: &Device) -> Option<(String, Leftover)> {
    let (table, content) = (text(&device.pttype), text(&device.fstype));
    let partitions = match device.children.len() {
        // A partition shows the type of the table that it is in.
        0 if table.is_empty() || device.is_partition() => {
            return (!content.is_empty()).then(|| Leftover::of_signature(&content));
        }
        0 => format!("has a partition table ({table})"),
        1 => "has 1 partition".to_owned(),
        more => format!("has {more} partitions"),
    };
    Some((partitions, Leftover::Partitions))
}

/// Describes the current use of a disk or of one of its partitions, if any.
fn used_now(device: &Device, layer: u32) -> Option<String> {
    let suffix = if layer == 0 {
        String::new()
    } else {
        format!(" (partition {})", device.name)
    };
    if let Some(mount_point) = mounts(device).first() {
        return Some(format!("is mounted on {mount_point}{suffix}"));
    }
    let holder = device.children.iter().find(|child| !child.is_partition());
    if let Some(holder) = holder {
        return Some(format!(
            "is used by {} ({}){suffix}",
            holder.name,
            text(&holder.kind)
        ));
    }
    let deeper = device.children.iter().take_while(|_| layer < MAX_STACK_DEPTH);
    deeper.into_iter().find_map(|child| used_now(child, layer + 1))
}

fn mounts(device: &Device) -> Vec<String> {
    let mut mount_points = vec![text(&device.mountpoint)];
    if let Value::Array(more) = &device.mountpoints {
        mount_points.extend(more.iter().map(text));
    }
    mount_points.retain(|mount_point| !mount_point.is_empty());
    mount_points
}

fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.trim().to_owned(),
        _ => String::new(),
    }
}

fn number(value: &Value) -> u64 {
    match value {
        Value::Number(number) => number.as_u64().unwrap_or(0),
        Value::String(text) => text.trim().parse().unwrap_or(0),
        _ => 0,
    }
}

fn flag(value: &Value) -> bool {
    match value {
        Value::Bool(flag) => *flag,
        Value::String(text) => text.trim() == "1",
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "tests")]

    use stor_device::loopdev::{self, AttachOptions};

    use super::*;

    /// Other devices could be volumes that are waiting for their engines.
    #[test]
    fn scan_paths_returns_only_requested_disks() {
        if let Err(reason) = loopdev::is_available() {
            return stor_test_support::skipped("scan_paths_returns_only_requested_disks", reason);
        }
        let directory = tempfile::tempdir().unwrap();
        let attached = ["one", "other"].map(|name| {
            let path = directory.path().join(name);
            let file = fs::File::options()
                .create_new(true)
                .read(true)
                .write(true)
                .open(&path)
                .unwrap();
            file.set_len(1 << 20).unwrap();
            (
                loopdev::attach(&file, &path, AttachOptions::default()).unwrap(),
                path,
            )
        });
        let requested = attached[0].0.path.to_str().unwrap().to_owned();
        let found = scan_paths(&[&requested, "/dev/not-there"]);
        let none = scan_paths(&["/dev/not-there"]);
        for (device, path) in attached {
            loopdev::detach(device.number, &path).unwrap();
        }
        let paths: Vec<_> = found.unwrap().into_iter().map(|disk| disk.path).collect();
        assert_eq!(paths, [requested]);
        assert_eq!(none.unwrap(), []);
    }
}

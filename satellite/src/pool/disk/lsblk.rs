//! The node's block devices, and why each can or cannot become a pool.
//!
//! `lsblk` is asked because it knows what udev and blkid know; what it prints differs between releases
//! (numbers as strings, columns that are missing), so that everything is read leniently. A disk is only
//! called free when nothing speaks against it, its own first bytes included.

use std::fs;
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;
use thiserror::Error;

use super::fingerprint::{self, Content};
use super::identity::Identity;
use crate::pool::subprocess::{self, CommandError};

/// `lsblk` answers in milliseconds unless a disk hangs.
pub(in crate::pool) const LSBLK_DEADLINE: Duration = Duration::from_secs(30);

/// A block device of the node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Disk {
    /// `/dev/…`.
    pub path: String,
    /// Bytes.
    pub size: u64,
    /// As the device says.
    pub model: String,
    /// As the device says.
    pub serial: String,
    /// What else tells it from others.
    pub identity: Identity,
    /// It has a seek time.
    pub rotational: bool,
    /// Why it can't be given to a pool; `None` when it can.
    pub in_use: Option<String>,
    /// What speaks against it, if nobody uses that. With consent, it can be overwritten.
    pub left: Option<Left>,
    /// What it holds; `None` while somebody has it for himself, or it can't be read.
    pub content: Option<Content>,
}

/// What is on a disk that nobody uses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Left {
    /// A partition table.
    Partitions,
    /// What `blkid` knows by this name.
    Signature(String),
    /// Bytes that nobody has a name for.
    Data,
}

/// Why a disk can't be given to a pool that can't be written to.
pub(in crate::pool) const READ_ONLY: &str = "is read-only";

/// What `blkid` calls a disk in LVM's hands.
const OF_LVM: &str = "LVM2_member";

impl Disk {
    /// Nobody uses it, and on it is nothing that is known to be of others than LVM.
    pub fn may_be_what_lvm_left(&self) -> bool {
        match &self.left {
            None => self.in_use.is_none(),
            Some(Left::Partitions) => false,
            Some(Left::Signature(name)) => name == OF_LVM,
            Some(Left::Data) => true,
        }
    }
}

/// What is looked at beside disks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Looks {
    /// Loop devices, for tests.
    pub loops: bool,
}

/// Why the disks could not be listed.
#[derive(Debug, Error)]
pub enum DiskError {
    /// `lsblk` gave no answer.
    #[error(transparent)]
    Run(#[from] CommandError),
    /// The first bytes of a disk can't be read.
    #[error("a disk gives no answer within {} s", LSBLK_DEADLINE.as_secs())]
    Deadline,
    /// Not JSON.
    #[error("cannot read what lsblk printed: {0}")]
    Parse(#[source] serde_json::Error),
    /// The look at the disks was cut short.
    #[error("the disks could not be looked at")]
    Interrupted,
}

/// Looks at the disks. Blocks; [`super::scan_cache`] does it for whoever may not.
pub fn look(looks: Looks) -> Result<Vec<Disk>, DiskError> {
    look_at(&[], looks)
}

/// Looks at the disks at these paths, loop devices too. No other is read: it may be a volume that waits for its engine. Those that are not
/// there are left out.
pub fn look_only_at(paths: &[&str]) -> Result<Vec<Disk>, DiskError> {
    let is_there =
        |path: &&str| fs::metadata(path).is_ok_and(|metadata| metadata.file_type().is_block_device());
    let there: Vec<_> = paths.iter().copied().filter(is_there).collect();
    if there.is_empty() {
        return Ok(Vec::new());
    }
    look_at(&there, Looks { loops: true })
}

/// At all, where no path is given.
fn look_at(paths: &[&str], looks: Looks) -> Result<Vec<Disk>, DiskError> {
    // Not memory, and not nbd: a device of a volume whose engine is gone for the moment answers nothing.
    let arguments = ["--json", "--bytes", "--output-all", "--exclude", "1,43"];
    let arguments = [&arguments[..], paths].concat();
    let printed = subprocess::run(Path::new("lsblk"), &arguments, LSBLK_DEADLINE)?;
    let disks = parse_with(&printed, looks).map_err(DiskError::Parse)?;
    Ok(disks.into_iter().map(look_inside).collect())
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
    pttype: Value,
    #[serde(default)]
    mountpoint: Value,
    #[serde(default)]
    mountpoints: Value,
    #[serde(default)]
    children: Vec<Device>,
}

/// Reads what `lsblk --json` printed: whole disks with a size, without what is no disk.
pub fn parse(json: &[u8]) -> Result<Vec<Disk>, serde_json::Error> {
    parse_with(json, Looks::default())
}

/// As [`parse`], with what else is looked at.
pub fn parse_with(json: &[u8], looks: Looks) -> Result<Vec<Disk>, serde_json::Error> {
    let listing: Listing = serde_json::from_slice(json)?;
    Ok(listing
        .blockdevices
        .iter()
        .filter_map(|device| disk(device, looks))
        .collect())
}

fn disk(device: &Device, looks: Looks) -> Option<Disk> {
    let kind = text(&device.kind);
    let size = number(&device.size);
    let virtual_disk = ["loop", "zram", "ram", "sr", "fd", "nbd", "ublkb"]
        .iter()
        .any(|kind| is_numbered(&device.name, kind));
    let wanted = (kind == "disk" && !virtual_disk) || (kind == "loop" && looks.loops);
    if !wanted || size == 0 {
        return None;
    }
    let path = text(&device.path);
    let (in_use, left) = use_of(device).map_or((None, None), |(why, left)| (Some(why), left));
    Some(Disk {
        path: if path.is_empty() {
            format!("/dev/{}", device.name)
        } else {
            path
        },
        size,
        model: text(&device.model),
        serial: text(&device.serial),
        // Asked of the kernel when it is looked at.
        identity: Identity::default(),
        rotational: flag(&device.rota),
        in_use,
        left,
        content: None,
    })
}

/// `zram0`, but not `zramdisk`.
fn is_numbered(name: &str, kind: &str) -> bool {
    name.strip_prefix(kind)
        .is_some_and(|rest| rest.starts_with(|c: char| c.is_ascii_digit()))
}

/// What speaks against a disk, and what that is if nobody uses it.
fn use_of(device: &Device) -> Option<(String, Option<Left>)> {
    if let Some(why) = used_now(device, 0) {
        return Some((why, None));
    }
    if flag(&device.ro) {
        return Some((READ_ONLY.to_owned(), None));
    }
    match device.children.len() {
        0 => {}
        1 => return Some(("has 1 partition".to_owned(), Some(Left::Partitions))),
        more => return Some((format!("has {more} partitions"), Some(Left::Partitions))),
    }
    let (table, content) = (text(&device.pttype), text(&device.fstype));
    if !table.is_empty() {
        return Some((format!("has a partition table ({table})"), Some(Left::Partitions)));
    }
    (!content.is_empty()).then(|| {
        let why = format!("has a signature ({content})");
        (why, Some(Left::Signature(content)))
    })
}

/// Deeper than this nothing is stacked on a disk.
const MOST_LAYERS: u32 = 16;

/// Who uses a disk, or a partition of it.
fn used_now(device: &Device, layer: u32) -> Option<String> {
    let of = if layer == 0 {
        String::new()
    } else {
        format!(" (its partition {})", device.name)
    };
    if let Some(place) = mounts(device).first() {
        return Some(format!("is mounted on {place}{of}"));
    }
    let holder = device.children.iter().find(|child| text(&child.kind) != "part");
    if let Some(holder) = holder {
        return Some(format!("is used by {} ({}){of}", holder.name, text(&holder.kind)));
    }
    let deeper = device.children.iter().take_while(|_| layer < MOST_LAYERS);
    deeper.into_iter().find_map(|child| used_now(child, layer + 1))
}

fn mounts(device: &Device) -> Vec<String> {
    let mut places = vec![text(&device.mountpoint)];
    if let Value::Array(more) = &device.mountpoints {
        places.extend(more.iter().map(text));
    }
    places.retain(|place| !place.is_empty());
    places
}

/// Without udev, `lsblk` knows no signatures: a disk that is free by its account is read before it is
/// called free. And it is tried whether the kernel lets it go: who uses it is not always told.
fn look_inside(mut disk: Disk) -> Disk {
    let content = content(disk.path.as_ref());
    if disk.in_use.is_none() || disk.left.is_some() {
        match &content {
            Ok(None) => (disk.in_use, disk.left) = (Some("is used by the kernel".to_owned()), None),
            Err(error) => (disk.in_use, disk.left) = (Some(format!("cannot be read: {error}")), None),
            Ok(Some(content)) if disk.in_use.is_none() && !content.begins_blank() => {
                let why = format!("holds data in its first {} KiB", fingerprint::PIECE >> 10);
                (disk.in_use, disk.left) = (Some(why), Some(Left::Data));
            }
            Ok(Some(_)) => {}
        }
    }
    disk.content = content.ok().flatten();
    // Last: one that came in the place of another meanwhile is not taken for it.
    disk.identity = Identity::of(disk.path.as_ref());
    disk
}

/// What is on a disk, if nobody has it for himself.
pub(in crate::pool) fn content(disk: &Path) -> io::Result<Option<Content>> {
    if stor_device::blockdev::is_claimed(disk)? {
        return Ok(None);
    }
    Content::of(disk).map(Some)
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

    /// Others may be volumes that wait for their engines.
    #[test]
    fn only_the_disks_that_are_asked_for_are_looked_at() {
        if let Err(why) = loopdev::is_available() {
            return stor_test_support::skipped("only_the_disks_that_are_asked_for_are_looked_at", why);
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
        let asked = attached[0].0.path.to_str().unwrap().to_owned();
        let found = look_only_at(&[&asked, "/dev/not-there"]);
        let none = look_only_at(&["/dev/not-there"]);
        for (device, path) in attached {
            loopdev::detach(device.number, &path).unwrap();
        }
        let paths: Vec<_> = found.unwrap().into_iter().map(|disk| disk.path).collect();
        assert_eq!(paths, [asked]);
        assert_eq!(none.unwrap(), []);
    }
}

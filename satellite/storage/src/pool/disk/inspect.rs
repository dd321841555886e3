//! What only reading a device shows. `lsblk` sees no signatures without udev, and does not show every user.

use std::io;
use std::path::Path;

use super::fingerprint::{self, Fingerprint};
use super::identity::Identity;
use super::lsblk::{CLAIMED, Disk, Leftover};
use super::signature;

/// Completes the description of a device. One that is claimed is not read, because it may hang.
pub(super) fn inspect(mut disk: Disk) -> Disk {
    let content = read_fingerprint(disk.path.as_ref());
    if disk.in_use.is_none() || disk.leftover.is_some() {
        match &content {
            Ok(None) => disk.exclude(CLAIMED.to_owned()),
            Err(error) => disk.exclude(format!("cannot be read: {error}")),
            // Every signature is in one of the sampled regions.
            Ok(Some(content)) if content.is_blank() => {}
            Ok(Some(content)) => describe_contents(&mut disk, content),
        }
    }
    disk.fingerprint = content.ok().flatten();
    // Read the identity last, so that a disk that was swapped in during the scan is not mistaken for the
    // original.
    disk.identity = Identity::of(disk.path.as_ref());
    disk
}

fn describe_contents(disk: &mut Disk, content: &Fingerprint) {
    match signature::read(&disk.path) {
        Ok(found) if found.kind.is_empty() => {}
        Ok(found) => {
            disk.uuids = Vec::from_iter(Some(found.uuid).filter(|uuid| !uuid.is_empty()));
            disk.signature = found.kind;
        }
        Err(error) => return disk.exclude(format!("cannot be examined: {error}")),
    }
    let (reason, leftover) = if disk.in_use.is_some() {
        return;
    } else if !disk.signature.is_empty() {
        // Some RAID formats leave the start of a member blank.
        Leftover::of_signature(&disk.signature)
    } else if !content.begins_blank() {
        let reason = format!("holds data in its first {} KiB", fingerprint::SAMPLE_SIZE >> 10);
        (reason, Leftover::Data)
    } else {
        return;
    };
    (disk.in_use, disk.leftover) = (Some(reason), Some(leftover));
}

/// The fingerprint of a disk, or `None` if the disk is opened exclusively.
pub(super) fn read_fingerprint(disk: &Path) -> io::Result<Option<Fingerprint>> {
    if stor_device::blockdev::is_claimed(disk)? {
        return Ok(None);
    }
    Fingerprint::of(disk).map(Some)
}

//! The checks and the wipe that precede the first use of a disk, in a new pool or in one that is extended.

use std::fs::File;
use std::io::ErrorKind;
use std::time::Duration;

use super::destroy::DiskOps;
use super::layout;
use super::report;
use super::thin_volumes::ThinStore;
use super::{Device, ThinError};
use crate::pool::disk::fingerprint::WipeConfirmation;
use crate::pool::disk::identity::Identity;
use crate::pool::disk::links::is_same_device;
use crate::pool::disk::lsblk::{CLAIMED, Disk};
use crate::pool::subprocess::CommandError;

/// The pauses between the attempts to take a disk that is claimed.
const BUSY_PAUSES: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(1)];

/// Runs `work`, which takes disks and can be resumed, again if a disk was claimed. A scan claims every free disk for an
/// instant to learn whether it is in use, and it may be that of another program.
pub(super) fn repeat_if_busy(work: impl Fn() -> Result<(), ThinError>) -> Result<(), ThinError> {
    for pause in BUSY_PAUSES {
        match work() {
            Err(error) if is_busy(&error) => tracing::info!(%error, "a disk is busy; trying again"),
            result => return result,
        }
        std::thread::sleep(pause);
    }
    work()
}

fn is_busy(error: &ThinError) -> bool {
    match error {
        ThinError::Wipe { source, .. } => source.kind() == ErrorKind::ResourceBusy,
        ThinError::Disk { reason, .. } => reason == CLAIMED,
        ThinError::Command(CommandError::Failed { stderr, .. }) => {
            stderr.contains("Device or resource busy") || stderr.contains(" exclusively")
        }
        _ => false,
    }
}

/// Checks and wipes the selected disks. Returns the arguments that add them with `vgcreate` or `vgextend`.
pub(super) fn prepare(
    store: &ThinStore,
    devices: &[Device],
    disks: DiskOps<'_>,
) -> Result<Vec<String>, ThinError> {
    let selected: Vec<_> = devices.iter().map(|device| device.path.as_str()).collect();
    let all = (disks.scan)(&selected)?;
    let mut unassigned = report::disks(&store.lvm)?;
    let members = unassigned.iter().filter(|disk| disk.group == store.group);
    ensure_one_sector_size(
        members
            .map(|disk| disk.path.as_str())
            .chain(selected.iter().copied()),
    )?;
    // A physical volume that is in no group holds no data. An earlier attempt may have left it behind.
    unassigned.retain(|disk| disk.group.is_empty());
    let is_unassigned = |path: &str| unassigned.iter().any(|disk| is_same_device(&disk.path, path));
    // Check all disks before modifying any. From here on, they go by the kernel's names, because a wipe removes
    // the links that are named after the contents.
    let (mut paths, mut to_wipe) = (Vec::new(), Vec::new());
    for device in devices {
        let found = find(device, &all)?;
        paths.push(found.path.clone());
        if !(is_unassigned(&found.path) && found.may_be_lvm_leftover()) {
            to_wipe.extend(confirmed_contents(device, found)?.map(|reason| (found, reason)));
        }
    }
    for (disk, reason) in to_wipe {
        wipe(disk, &reason, disks)?;
    }
    let smallest = devices.iter().map(|device| device.size).min();
    let area = layout::metadata_area(smallest.unwrap_or_default());
    let size = ["--metadatasize".to_owned(), format!("{}m", area >> 20)];
    let labelled: Vec<_> = paths.iter().filter(|path| is_unassigned(path)).collect();
    if !labelled.is_empty() {
        // The later command does not resize the metadata area of an existing physical volume.
        let arguments: Vec<_> = size.iter().chain(labelled).map(String::as_str).collect();
        store.change("pvcreate", &arguments)?;
    }
    Ok(size
        .into_iter()
        .chain([store.group.clone()])
        .chain(paths)
        .collect())
}

/// LVM refuses a group whose disks differ in their sector size, but only after they have been wiped.
fn ensure_one_sector_size<'a>(paths: impl Iterator<Item = &'a str>) -> Result<(), ThinError> {
    // A disk that cannot be opened is reported by the later checks.
    let size_of = |path| Some((path, rustix::fs::ioctl_blksszget(File::open(path).ok()?).ok()?));
    let mut sizes = paths.filter_map(size_of);
    let Some((first, expected)) = sizes.next() else {
        return Ok(());
    };
    sizes
        .find(|(_, size)| *size != expected)
        .map_or(Ok(()), |(path, size)| {
            let reason = format!(
                "has sectors of {size} bytes, and LVM cannot combine it with {first}, which has {expected}"
            );
            Err(ThinError::Disk {
                path: path.to_owned(),
                reason,
            })
        })
}

fn wipe(disk: &Disk, reason: &str, disks: DiskOps<'_>) -> Result<(), ThinError> {
    let (path, model, serial) = (disk.path.clone(), &disk.model, &disk.serial);
    tracing::warn!(disk = path, model, serial, reason, "wiping disk");
    match (disks.overwrite)(disk) {
        Ok(true) => Ok(()),
        Ok(false) => {
            let reason = "changed after it was checked".to_owned();
            Err(ThinError::Disk { path, reason })
        }
        Err(source) => Err(ThinError::Wipe { path, source }),
    }
}

/// Returns a description of the contents that must be wiped, if any. Fails if the disk cannot be used. A wipe
/// confirmation applies to one disk, and only to the contents it had at the time.
fn confirmed_contents(device: &Device, found: &Disk) -> Result<Option<String>, ThinError> {
    let Some(reason) = found.in_use.clone() else {
        return Ok(None);
    };
    let path = device.path.clone();
    if found.leftover.is_none() {
        return Err(ThinError::Disk { path, reason });
    }
    let chosen = device.identity.as_ref();
    if found.serial.is_empty() && chosen.is_some_and(|chosen| chosen.is_unverifiable(&found.identity)) {
        return Err(ThinError::UnverifiableDisk { path, reason });
    }
    let confirmation = device.wipe_confirmation.as_ref();
    let is_confirmed = |confirmation: &WipeConfirmation| {
        let now = found.fingerprint.as_ref();
        now.is_some_and(|now| now.has_nothing_new(&confirmation.fingerprint))
    };
    if !confirmation.is_some_and(is_confirmed) {
        let shown = confirmation.map(|confirmation| confirmation.description.clone());
        return Err(ThinError::WipeNotConfirmed { path, reason, shown });
    }
    Ok(Some(reason))
}

/// Finds the disk at the device's path and verifies that it is still the selected disk.
fn find<'a>(device: &Device, disks: &'a [Disk]) -> Result<&'a Disk, ThinError> {
    let path = device.path.clone();
    let Some(found) = disks.iter().find(|disk| is_same_device(&disk.path, &path)) else {
        let reason = "was not found".to_owned();
        return Err(ThinError::Disk { path, reason });
    };
    let chosen = device.identity.as_ref();
    let same = found.size == device.size
        && found.model == device.model
        && found.serial == device.serial
        && chosen.is_none_or(|chosen| chosen.may_be(&found.identity));
    if same {
        return Ok(found);
    }
    let describe = |size: u64, model: &str, serial: &str, identity: Option<&Identity>| {
        let identity = identity.map_or_default(Identity::to_string);
        format!("{size} bytes, model {model:?}, serial {serial:?}{identity}")
    };
    Err(ThinError::OtherDisk {
        path,
        found: describe(found.size, &found.model, &found.serial, Some(&found.identity)),
        expected: describe(device.size, &device.model, &device.serial, chosen),
    })
}

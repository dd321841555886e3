//! Release of a thin pool, including its disks if Stor created the pool from them.
//!
//! ```text
//! VG/POOL without replicas ──► VG (stor.making) ──► VG without POOL ──► no VG ──► disks without a trace of LVM
//! ```
//!
//! After a crash partway through, only the disks may remain, and they may have been reused by then. A disk is
//! therefore wiped only if it holds nothing but this pool's LVM metadata.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use uuid::Uuid;

use super::create::{CREATED_TAG, INCOMPLETE_TAG, is_hidden, is_pool, owner_tags};
use super::health::check_no_missing_disks;
use super::layout::METADATA_AREA_SIZE;
use super::report::{self, Group, Lv};
use super::thin_volumes::{STOR_TAG, ThinStore};
use super::{ThinError, ThinSpec};
use crate::pool::disk::fingerprint::Fingerprint;
use crate::pool::disk::identity::Identity;
use crate::pool::disk::links::is_same_device;
use crate::pool::disk::lsblk::{self, Disk, DiskError};
use crate::pool::{OpenContext, PoolSpec};

/// Upper bound for the LVM metadata area at the start of each disk. The data blocks begin after it.
const LVM_AREA: u64 = METADATA_AREA_SIZE.1 + (4 << 20);
/// The bytes that a wipe overwrites at the start and at the end of a disk. This covers the signatures of
/// partition tables, file systems, RAID and LVM, and all LVM metadata.
const WIPE_LENGTHS: (u64, u64) = (LVM_AREA, 2 << 20);
/// Size of one read of the LVM metadata area.
const READ_SIZE: u64 = 1 << 20;
/// The magic string at the start of the LVM metadata area, after a checksum.
const LVM_MAGIC: &[u8] = b" LVM2 x[5A%r0N*>";
const CHECKSUM_LEN: usize = 4;
/// The start of a physical volume's label sector, which precedes the metadata area.
const LABEL: &[u8] = b"LABELONE";
const SECTOR: usize = 512;

/// Overwrites both ends of an unused disk.
pub(super) fn wipe_ends(disk: &Path) -> io::Result<()> {
    stor_device::blockdev::wipe(disk, WIPE_LENGTHS.0, WIPE_LENGTHS.1, || true).map(drop)
}

/// Like [`wipe_ends`], but only if the disk's identity and fingerprint are unchanged since the scan. Returns
/// whether the disk was wiped.
fn overwrite(disk: &Disk) -> io::Result<bool> {
    let path = Path::new(&disk.path);
    let is_same = || Identity::of(path) == disk.identity && Fingerprint::of(path).ok() == disk.fingerprint;
    stor_device::blockdev::wipe(path, WIPE_LENGTHS.0, WIPE_LENGTHS.1, is_same)
}

/// A function that wipes a disk: [`wipe_ends`], or a fake in tests.
pub(super) type Wipe<'a> = &'a dyn Fn(&Path) -> io::Result<()>;

/// A function that scans the disks at the given paths. Tests substitute a fake.
pub(super) type ScanFn<'a> = &'a dyn Fn(&[&str]) -> Result<Vec<Disk>, DiskError>;

/// Operations on raw disks. Tests substitute fakes.
#[derive(Clone, Copy)]
pub(super) struct DiskOps<'a> {
    /// See [`lsblk::scan_paths`].
    pub(super) scan: ScanFn<'a>,
    /// See [`has_pool_metadata`].
    pub(super) has_pool_metadata: &'a dyn Fn(&Path, Uuid) -> bool,
    /// See [`wipe_ends`].
    pub(super) wipe: Wipe<'a>,
    /// See [`overwrite`].
    pub(super) overwrite: &'a dyn Fn(&Disk) -> io::Result<bool>,
}

impl DiskOps<'_> {
    /// The operations on this host's real disks.
    pub(super) fn real() -> Self {
        Self {
            scan: &lsblk::scan_paths,
            has_pool_metadata: &has_pool_metadata,
            wipe: &wipe_ends,
            overwrite: &overwrite,
        }
    }
}

/// Releases an empty thin pool. Can be repeated after an interruption.
///
/// A pool that Stor created is removed together with its volume group, which frees the disks. This fails if
/// the group contains a foreign volume. For an adopted pool, only Stor's tags are removed.
pub(super) fn release_pool(store: &ThinStore, wipe: Wipe<'_>) -> Result<(), ThinError> {
    let Some(group) = report::group(&store.lvm, &store.group)? else {
        return Ok(());
    };
    let all = report::volumes(&store.lvm, &store.group)?;
    let full_name = format!("{}/{}", store.group, store.pool);
    let lv = all.iter().find(|lv| is_pool(lv, store));
    if lv.map_or(group.has(CREATED_TAG), |lv| was_created_for(&group, lv)) {
        check_no_other_volumes(store, &all)?;
        return remove_group(store, &group, lv.is_some(), wipe);
    }
    let Some(lv) = lv else { return Ok(()) };
    let mut arguments = Vec::new();
    for tag in lv
        .tags
        .iter()
        .filter(|tag| *tag == STOR_TAG || tag.starts_with("stor."))
    {
        arguments.extend(["--deltag", tag.as_str()]);
    }
    if arguments.is_empty() {
        return Ok(());
    }
    arguments.push(&full_name);
    Ok(store.change("lvchange", &arguments)?)
}

/// Like [`release_pool`], for a pool that can no longer be opened. Removes the volume group if it belongs to
/// this pool and is tagged as incomplete, and wipes disks that still hold the pool's metadata.
pub(super) fn release_remains(
    store: &ThinStore,
    spec: &PoolSpec,
    thin: &ThinSpec,
    opener: &OpenContext,
    disks: DiskOps<'_>,
) -> Result<(), ThinError> {
    if let Some(group) = report::group(&store.lvm, &store.group)? {
        let ours = group.has(CREATED_TAG) && owner_tags(spec, opener).iter().all(|tag| group.has(tag));
        if !ours {
            // A thin pool in the group may still have Stor's tags.
            return if opener.known_id.is_some() {
                check_no_missing_disks(&group)
            } else {
                Ok(())
            };
        }
        if !group.has(INCOMPLETE_TAG) {
            return Err(ThinError::Unopened { group: group.name });
        }
        let all = report::volumes(&store.lvm, &store.group)?;
        check_no_other_volumes(store, &all)?;
        let has_pool = all.iter().any(|lv| is_pool(lv, store));
        remove_group(store, &group, has_pool, disks.wipe)?;
    }
    let Some(id) = opener.known_id else { return Ok(()) };
    let has_metadata = |device: &&super::Device| (disks.has_pool_metadata)(Path::new(&device.path), id);
    let ours: Vec<_> = thin.devices.iter().filter(has_metadata).collect();
    if ours.is_empty() {
        return Ok(());
    }
    let paths: Vec<_> = ours.iter().map(|device| device.path.as_str()).collect();
    let (in_lvm, all) = (report::disks(&store.lvm)?, (disks.scan)(&paths)?);
    for device in ours {
        let path = &device.path;
        let group = in_lvm
            .iter()
            .find(|disk| is_same_device(&disk.path, path))
            .map(|disk| &disk.group);
        let found = all.iter().find(|disk| is_same_device(&disk.path, path));
        // The metadata text remains until it is overwritten, even if the disk has been reused.
        if group.is_some_and(|group| !group.is_empty()) || !found.is_some_and(Disk::may_be_lvm_leftover) {
            let reason = found.and_then(|disk| disk.in_use.as_deref());
            tracing::warn!(
                disk = path,
                reason,
                "not wiping a disk of the deleted pool: it is used for something else"
            );
            continue;
        }
        if group.is_some() {
            store.change("pvremove", &[path])?;
        }
        // The wipe fails while the disk is in use.
        (disks.wipe)(Path::new(path)).map_err(|source| ThinError::Wipe {
            path: path.clone(),
            source,
        })?;
    }
    Ok(())
}

/// Whether `group` was created for `pool` and must be removed with it. The group may also contain other,
/// adopted pools.
pub(super) fn was_created_for(group: &Group, pool: &Lv) -> bool {
    let is_same = |key| group.tagged(key) == pool.tagged(key);
    group.has(CREATED_TAG) && is_same("stor.node") && is_same("stor.pool")
}

/// Fails if the volume group contains volumes other than the pool.
fn check_no_other_volumes(store: &ThinStore, all: &[Lv]) -> Result<(), ThinError> {
    let other = |lv: &&Lv| lv.name != store.pool && !is_hidden(&lv.name);
    all.iter().find(other).map_or(Ok(()), |lv| {
        Err(ThinError::InOtherUse {
            group: store.group.clone(),
            volume: lv.name.clone(),
        })
    })
}

/// Whether the LVM metadata at the start of the disk contains the pool id, and nothing else has been written
/// in front of that metadata. Returns `false` for a missing or unreadable disk.
fn has_pool_metadata(disk: &Path, id: Uuid) -> bool {
    File::open(disk)
        .and_then(|file| contains_pool_id(file, id))
        .unwrap_or(false)
}

fn contains_pool_id(disk: impl Read, id: Uuid) -> io::Result<bool> {
    let mut disk = disk.take(LVM_AREA);
    let mut buffer = Vec::new();
    let mut read = |buffer: &mut Vec<u8>| disk.by_ref().take(READ_SIZE).read_to_end(buffer);
    read(&mut buffer)?;
    let area = find(&buffer, LVM_MAGIC).and_then(|at| at.checked_sub(CHECKSUM_LEN));
    let Some(before) = area.and_then(|area| buffer.get(..area)) else {
        return Ok(false);
    };
    let is_untouched = |sector: &[u8]| sector.starts_with(LABEL) || sector.iter().all(|byte| *byte == 0);
    if !before.chunks(SECTOR).all(is_untouched) {
        return Ok(false);
    }
    let name = format!("stor.id={id}");
    while find(&buffer, name.as_bytes()).is_none() {
        // Keep the tail of the buffer, so that a match across two reads is found.
        buffer.drain(..buffer.len().saturating_sub(name.len()));
        if read(&mut buffer)? == 0 {
            return Ok(false);
        }
    }
    Ok(true)
}

fn find(bytes: &[u8], wanted: &[u8]) -> Option<usize> {
    bytes.windows(wanted.len()).position(|part| part == wanted)
}

fn remove_group(store: &ThinStore, group: &Group, has_pool: bool, wipe: Wipe<'_>) -> Result<(), ThinError> {
    let mut disks = report::disks(&store.lvm)?;
    disks.retain(|disk| disk.group == group.name);
    if !group.has(INCOMPLETE_TAG) {
        store.change("vgchange", &["--addtag", INCOMPLETE_TAG, &group.name])?;
    }
    if has_pool {
        store.change("lvremove", &[&format!("{}/{}", store.group, store.pool)])?;
    }
    store.change("vgremove", &[&group.name])?;
    store.unregister_disks(&disks);
    let arguments: Vec<&str> = disks.iter().map(|disk| disk.path.as_str()).collect();
    // If this step is skipped, only the label of a physical volume without a group remains, which counts as
    // an unused disk.
    store.change("pvremove", &arguments)?;
    // The label is removed, but the volume metadata is still readable on the disk.
    for path in disks.into_iter().map(|disk| disk.path) {
        wipe(path.as_ref()).map_err(|source| ThinError::Wipe { path, source })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_metadata_is_recognized_until_disk_start_is_overwritten() {
        let id = Uuid::from_u128(7);
        let mut disk = vec![0; 64 << 10];
        let mut put = |at: usize, bytes: &[u8]| {
            disk[at..at + bytes.len()].copy_from_slice(bytes);
            contains_pool_id(disk.as_slice(), id).unwrap()
        };
        assert!(!put(5120, format!("tags = [\"stor.id={id}\"]").as_bytes()));
        assert!(put(4096, b"crc. LVM2 x[5A%r0N*>"));
        assert!(put(512, b"LABELONE and what follows"));
        assert!(!put(1024 + 56, &[0x53, 0xef]), "ext4 has its superblock there");
        assert!(!contains_pool_id(disk.as_slice(), Uuid::from_u128(8)).unwrap());
    }

    /// LVM uses the area as a ring buffer and appends each new version of its metadata.
    #[test]
    fn pool_id_is_found_anywhere_in_metadata_area() {
        let id = Uuid::from_u128(7);
        let name = format!("stor.id={id}");
        let is_found = |at: u64| {
            let at = usize::try_from(at).unwrap();
            let mut disk = vec![0; at + name.len()];
            disk[4100..4100 + LVM_MAGIC.len()].copy_from_slice(LVM_MAGIC);
            disk[at..].copy_from_slice(name.as_bytes());
            contains_pool_id(disk.as_slice(), id).unwrap()
        };
        for at in [READ_SIZE - 1, READ_SIZE, 2 * READ_SIZE - 20] {
            assert!(is_found(at), "at {at}");
        }
    }
}

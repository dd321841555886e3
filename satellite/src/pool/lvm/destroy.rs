//! Giving a thin pool back, and its disks, if Stor made it of them.
//!
//! ```text
//! VG/POOL without replicas ──► VG (stor.making) ──► VG without POOL ──► no VG ──► disks without a trace of LVM
//! ```
//!
//! After a crash on the way, disks are all that is left to go by, and they may be somebody else's by then: one is only
//! wiped while it holds nothing but what LVM wrote of this pool.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use uuid::Uuid;

use super::create::{AREA, MADE, MAKING, is_hidden, is_pool, whose};
use super::health::missing;
use super::report::{self, Group, Lv};
use super::thin_volumes::{OURS, ThinRoom};
use super::{Thin, ThinError};
use crate::pool::disk::fingerprint::Content;
use crate::pool::disk::identity::Identity;
use crate::pool::disk::lsblk::{self, Disk, DiskError};
use crate::pool::{Opener, PoolSpec};

/// Where LVM keeps what it knows of a group, at the beginning of each disk: its end is where the disk's own blocks begin one.
const LVM_AREA: u64 = AREA.1 + (4 << 20);
/// Overwritten at the beginning and at the end of a disk that is wiped: partition tables, file systems, RAID and LVM all have
/// what they are recognised by there, and nothing is left of what LVM knew.
const WIPED: (u64, u64) = (LVM_AREA, 2 << 20);
/// So much of that area is read at a time.
const PIECE: u64 = 1 << 20;
/// What that area begins with, after a checksum.
const LVM_MAGIC: &[u8] = b" LVM2 x[5A%r0N*>";
const CHECKSUM: usize = 4;
/// A disk in LVM's hands has a sector that begins so before it.
const LABEL: &[u8] = b"LABELONE";
const SECTOR: usize = 512;

/// Overwrites both ends of a disk that nobody uses.
pub(super) fn wipe_ends(disk: &Path) -> io::Result<()> {
    stor_device::blockdev::wipe(disk, WIPED.0, WIPED.1, || true).map(drop)
}

/// The same, if it is the disk that was looked at and holds what it did then: whether it was.
fn overwrite(disk: &Disk) -> io::Result<bool> {
    let path = Path::new(&disk.path);
    let is_same = || Identity::of(path) == disk.identity && Content::of(path).ok() == disk.content;
    stor_device::blockdev::wipe(path, WIPED.0, WIPED.1, is_same)
}

/// How a disk is wiped: [`wipe_ends`], but in tests, whose disks are none.
pub(super) type Wipe<'a> = &'a dyn Fn(&Path) -> io::Result<()>;

/// How the disks at some paths are found, but in tests.
pub(super) type Look<'a> = &'a dyn Fn(&[&str]) -> Result<Vec<Disk>, DiskError>;

/// What is done with disks themselves, but in tests, whose disks are none.
#[derive(Clone, Copy)]
pub(super) struct Disks<'a> {
    /// See [`lsblk::look_only_at`].
    pub(super) look: Look<'a>,
    /// See [`tells_of`].
    pub(super) tells_of: &'a dyn Fn(&Path, Uuid) -> bool,
    /// See [`wipe_ends`].
    pub(super) wipe: Wipe<'a>,
    /// See [`overwrite`].
    pub(super) overwrite: &'a dyn Fn(&Disk) -> io::Result<bool>,
}

impl Disks<'_> {
    /// Those of this machine.
    pub(super) fn real() -> Self {
        Self {
            look: &lsblk::look_only_at,
            tells_of: &tells_of,
            wipe: &wipe_ends,
            overwrite: &overwrite,
        }
    }
}

/// Gives an empty thin pool back. One that Stor made is removed with its volume group, so that its disks are unused
/// again, unless somebody has a volume there; of another one only our tags go. What was cut short is done by doing it again.
pub(super) fn unmake(room: &ThinRoom, wipe: Wipe<'_>) -> Result<(), ThinError> {
    let Some(group) = report::group(&room.lvm, &room.group)? else {
        return Ok(());
    };
    let all = report::volumes(&room.lvm, &room.group)?;
    let full = format!("{}/{}", room.group, room.pool);
    let lv = all.iter().find(|lv| is_pool(lv, room));
    if lv.map_or(group.has(MADE), |lv| is_made_for(&group, lv)) {
        in_other_use(room, &all)?;
        return remove_group(room, &group, lv.is_some(), wipe);
    }
    let Some(lv) = lv else { return Ok(()) };
    let mut arguments = Vec::new();
    for tag in lv
        .tags
        .iter()
        .filter(|tag| *tag == OURS || tag.starts_with("stor."))
    {
        arguments.extend(["--deltag", tag.as_str()]);
    }
    if arguments.is_empty() {
        return Ok(());
    }
    arguments.push(&full);
    Ok(room.change("lvchange", &arguments)?)
}

/// The same for one that can't be opened any more: its group is ours and was begun with, or its disks have what was
/// left of it.
pub(super) fn unmake_rest(
    room: &ThinRoom,
    spec: &PoolSpec,
    thin: &Thin,
    opener: &Opener,
    disks: Disks<'_>,
) -> Result<(), ThinError> {
    if let Some(group) = report::group(&room.lvm, &room.group)? {
        let ours = group.has(MADE) && whose(spec, opener).iter().all(|tag| group.has(tag));
        if !ours {
            // Our tags may be on a pool in it.
            return if opener.known.is_some() {
                missing(&group)
            } else {
                Ok(())
            };
        }
        if !group.has(MAKING) {
            return Err(ThinError::Unopened { group: group.name });
        }
        let all = report::volumes(&room.lvm, &room.group)?;
        in_other_use(room, &all)?;
        let has_pool = all.iter().any(|lv| is_pool(lv, room));
        remove_group(room, &group, has_pool, disks.wipe)?;
    }
    let Some(id) = opener.known else { return Ok(()) };
    let tell = |device: &&super::Device| (disks.tells_of)(Path::new(&device.path), id);
    let ours: Vec<_> = thin.devices.iter().filter(tell).collect();
    if ours.is_empty() {
        return Ok(());
    }
    let paths: Vec<_> = ours.iter().map(|device| device.path.as_str()).collect();
    let (in_lvm, all) = (report::disks(&room.lvm)?, (disks.look)(&paths)?);
    for device in ours {
        let path = &device.path;
        let group = in_lvm
            .iter()
            .find(|(disk, _)| disk == path)
            .map(|(_, group)| group);
        let found = all.iter().find(|disk| disk.path == *path);
        // The text is there for as long as nobody has written over it, whatever became of the disk since.
        if group.is_some_and(|group| !group.is_empty()) || !found.is_some_and(Disk::may_be_what_lvm_left) {
            let why = found.and_then(|disk| disk.in_use.as_deref());
            tracing::warn!(
                disk = path,
                why,
                "a disk of a pool that goes is in other use, and is left as it is"
            );
            continue;
        }
        if group.is_some() {
            room.change("pvremove", &[path])?;
        }
        // Refused while anybody uses it.
        (disks.wipe)(Path::new(path)).map_err(|source| ThinError::Wipe {
            path: path.clone(),
            source,
        })?;
    }
    Ok(())
}

/// Whether a group was made of a pool's disks, and goes with it. Another pool may have been adopted in it.
pub(super) fn is_made_for(group: &Group, pool: &Lv) -> bool {
    let is_same = |key| group.tagged(key) == pool.tagged(key);
    group.has(MADE) && is_same("stor.node") && is_same("stor.pool")
}

/// Refuses a group that holds more than the pool.
fn in_other_use(room: &ThinRoom, all: &[Lv]) -> Result<(), ThinError> {
    let other = |lv: &&Lv| lv.name != room.pool && !is_hidden(&lv.name);
    all.iter().find(other).map_or(Ok(()), |lv| {
        Err(ThinError::InOtherUse {
            group: room.group.clone(),
            volume: lv.name.clone(),
        })
    })
}

/// What LVM has written at a disk's beginning names the pool, and nobody has written before that since. A disk that
/// can't be read, or is not there, says nothing.
fn tells_of(disk: &Path, id: Uuid) -> bool {
    File::open(disk)
        .and_then(|file| is_left_of(file, id))
        .unwrap_or(false)
}

fn is_left_of(disk: impl Read, id: Uuid) -> io::Result<bool> {
    let mut disk = disk.take(LVM_AREA);
    let mut piece = Vec::new();
    let mut read = |piece: &mut Vec<u8>| disk.by_ref().take(PIECE).read_to_end(piece);
    read(&mut piece)?;
    let area = find(&piece, LVM_MAGIC).and_then(|at| at.checked_sub(CHECKSUM));
    let Some(before) = area.and_then(|area| piece.get(..area)) else {
        return Ok(false);
    };
    let is_untouched = |sector: &[u8]| sector.starts_with(LABEL) || sector.iter().all(|byte| *byte == 0);
    if !before.chunks(SECTOR).all(is_untouched) {
        return Ok(false);
    }
    let name = format!("stor.id={id}");
    while find(&piece, name.as_bytes()).is_none() {
        // What a piece ends in the midst of is found with the next one.
        piece.drain(..piece.len().saturating_sub(name.len()));
        if read(&mut piece)? == 0 {
            return Ok(false);
        }
    }
    Ok(true)
}

fn find(bytes: &[u8], wanted: &[u8]) -> Option<usize> {
    bytes.windows(wanted.len()).position(|part| part == wanted)
}

fn remove_group(room: &ThinRoom, group: &Group, has_pool: bool, wipe: Wipe<'_>) -> Result<(), ThinError> {
    let disks: Vec<_> = report::disks(&room.lvm)?
        .into_iter()
        .filter(|(_, of)| *of == group.name)
        .map(|(path, _)| path)
        .collect();
    if !group.has(MAKING) {
        room.change("vgchange", &["--addtag", MAKING, &group.name])?;
    }
    if has_pool {
        room.change("lvremove", &[&format!("{}/{}", room.group, room.pool)])?;
    }
    room.change("vgremove", &[&group.name])?;
    let mut arguments: Vec<&str> = Vec::new();
    arguments.extend(disks.iter().map(String::as_str));
    // What is left of it otherwise is the label of a disk in no group, which is taken for an unused one.
    room.change("pvremove", &arguments)?;
    // The label is gone; what it said of volumes is still there to be read.
    for path in disks {
        wipe(path.as_ref()).map_err(|source| ThinError::Wipe { path, source })?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_tells_of_a_pool_until_somebody_writes_to_its_beginning() {
        let id = Uuid::from_u128(7);
        let mut disk = vec![0; 64 << 10];
        let mut put = |at: usize, bytes: &[u8]| {
            disk[at..at + bytes.len()].copy_from_slice(bytes);
            is_left_of(disk.as_slice(), id).unwrap()
        };
        assert!(!put(5120, format!("tags = [\"stor.id={id}\"]").as_bytes()));
        assert!(put(4096, b"crc. LVM2 x[5A%r0N*>"));
        assert!(put(512, b"LABELONE and what follows"));
        assert!(!put(1024 + 56, &[0x53, 0xef]), "ext4 has its superblock there");
        assert!(!is_left_of(disk.as_slice(), Uuid::from_u128(8)).unwrap());
    }

    /// LVM writes its text anew behind the last one, round and round.
    #[test]
    fn a_disk_tells_of_a_pool_wherever_in_its_area_lvm_wrote_last() {
        let id = Uuid::from_u128(7);
        let name = format!("stor.id={id}");
        let tells = |at: u64| {
            let at = usize::try_from(at).unwrap();
            let mut disk = vec![0; at + name.len()];
            disk[4100..4100 + LVM_MAGIC.len()].copy_from_slice(LVM_MAGIC);
            disk[at..].copy_from_slice(name.as_bytes());
            is_left_of(disk.as_slice(), id).unwrap()
        };
        for at in [PIECE - 1, PIECE, 2 * PIECE - 20] {
            assert!(tells(at), "at {at}");
        }
    }
}

//! Making a thin pool out of disks, and taking one that is there.
//!
//! Each step looks what is there and does what comes next, so that a step that was cut short is done again:
//!
//! ```text
//! disks ──► VG (stor.made, stor.making) ──► VG/POOL ──► errorwhenfull ──► VG/POOL (stor.id=…) ──► VG less stor.making
//! ```

use std::io::ErrorKind;

use uuid::Uuid;

use super::command::Lvm;
use super::destroy::Disks;
use super::health::{is_whole, missing};
use super::report::{self, Group, Lv};
use super::thin_volumes::{OURS, ThinRoom};
use super::{Device, Thin, ThinError};
use crate::pool::disk::fingerprint::Consent;
use crate::pool::disk::identity::Identity;
use crate::pool::disk::lsblk::Disk;
use crate::pool::subprocess::CommandError;
use crate::pool::{Opener, PoolSpec};

/// On a group whose disks were given to Stor.
pub(super) const MADE: &str = "stor.made";
/// On a group that is not complete yet, or on its way out.
pub(super) const MAKING: &str = "stor.making";

/// Of a pool's size, this part is its metadata: 128 bytes for each chunk of 64 KiB. A mapping takes some 50 bytes where
/// the maps are half full; the rest is for snapshots.
const METADATA_PART: u64 = 512;
/// Metadata is at least and at most so large: less can't be repaired in practice, more can't be addressed.
const METADATA_SIZE: (u64, u64) = (16 << 20, 15 << 30);
/// What LVM itself knows of the group is on each disk, in an area of at least and at most so much. It takes some 430 bytes for
/// each volume, and twice: LVM's default of 1 MiB is full at some 1,200 volumes, and then none can be changed or removed.
pub(super) const AREA: (u64, u64) = (1 << 20, 64 << 20);
/// Of the smallest disk, this part is that area.
const AREA_PART: u64 = 128;
/// The smallest chunk there is: what a replica is copied in.
const CHUNK: u64 = 64 << 10;
/// Chunks that the largest metadata has room for, with a reserve.
const MOST_CHUNKS: u64 = 200 << 20;

/// LVM's exit status for arguments that it does not accept.
const INVALID_COMMAND_LINE: i32 = 3;

/// Makes the volume group and the thin pool of its disks, as far as that is still to do.
pub(super) fn make_if_asked(
    room: &ThinRoom,
    thin: &Thin,
    spec: &PoolSpec,
    opener: &Opener,
    disks: Disks<'_>,
) -> Result<(), ThinError> {
    if thin.devices.is_empty() || !thin.make || opener.known.is_some() {
        return Ok(());
    }
    let whose = whose(spec, opener);
    match report::group(&room.lvm, &room.group)? {
        None => make_group(room, thin, &whose, disks)?,
        Some(group) if !whose.iter().all(|tag| group.has(tag)) => {
            return Err(ThinError::Taken {
                group: group.name.clone(),
            });
        }
        // Complete: whether the pool in it is good shows when it is taken.
        Some(group) if !group.has(MAKING) => return is_on_its_disks(room, thin),
        Some(group) => missing(&group)?,
    }
    let all = report::volumes(&room.lvm, &room.group)?;
    if !all.iter().any(|lv| is_pool(lv, room)) {
        // What a command that was cut short has left: nothing else can be in a group that was never complete.
        for lv in &all {
            if !is_hidden(&lv.name) {
                room.change("lvremove", &[&format!("{}/{}", room.group, lv.name)])?;
            }
        }
        make_pool(room, thin)?;
    }
    Ok(())
}

/// Whether nothing can have been made of a pool's disks: the node has no LVM, or an earlier pool has its group's name. There is nothing
/// to give back then, and that earlier one is not this one's to remove.
pub fn was_refused(thin: &Thin, lvm: &Lvm, opener: &Opener) -> Result<bool, ThinError> {
    if thin.devices.is_empty() || opener.known.is_some() {
        return Ok(false);
    }
    match report::group(lvm, &thin.group) {
        Err(CommandError::Start { source, .. }) if source.kind() == ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error.into()),
        Ok(Some(group)) if !group.has(MAKING) => match is_on_its_disks(&thin.room(lvm), thin) {
            Err(ThinError::OnOtherDisks { .. }) => Ok(true),
            other => other.map(|()| false),
        },
        Ok(_) => Ok(false),
    }
}

/// Refuses a group that is on none of the disks of which it was to be made.
fn is_on_its_disks(room: &ThinRoom, thin: &Thin) -> Result<(), ThinError> {
    let mut all = report::disks(&room.lvm)?;
    all.retain(|(_, group)| *group == room.group);
    let paths: Vec<_> = all.into_iter().map(|(path, _)| path).collect();
    if thin.devices.iter().any(|device| paths.contains(&device.path)) {
        return Ok(());
    }
    let (group, disks) = (room.group.clone(), paths.join(", "));
    Err(ThinError::OnOtherDisks { group, disks })
}

pub(super) fn is_pool(lv: &Lv, room: &ThinRoom) -> bool {
    lv.name == room.pool && lv.segment == "thin-pool"
}

/// A part of a thin pool, which LVM removes with it.
pub(super) fn is_hidden(name: &str) -> bool {
    ["_tdata", "_tmeta", "_pmspare"]
        .iter()
        .any(|end| name.ends_with(end))
}

/// The tags that say whose pool it is, without its id.
pub(super) fn whose(spec: &PoolSpec, opener: &Opener) -> Vec<String> {
    let mut tags = vec![
        format!("stor.node={}", opener.node),
        format!("stor.pool={}", spec.name),
    ];
    if !opener.cluster.is_empty() {
        tags.push(format!("stor.cluster={}", opener.cluster));
    }
    tags
}

fn make_group(room: &ThinRoom, thin: &Thin, whose: &[String], disks: Disks<'_>) -> Result<(), ThinError> {
    let paths = || thin.devices.iter().map(|device| device.path.as_str());
    let all = (disks.look)(&paths().collect::<Vec<_>>())?;
    // A disk in LVM's hands but in no group holds nothing: an earlier attempt may have left it so.
    let idle: Vec<_> = report::disks(&room.lvm)?
        .into_iter()
        .filter(|(_, group)| group.is_empty())
        .map(|(path, _)| path)
        .collect();
    // All are checked before one is touched.
    let lost = lost(thin, &all, &idle)?;
    for (disk, why) in lost {
        let (path, model, serial) = (&disk.path, &disk.model, &disk.serial);
        tracing::warn!(disk = path, model, serial, why, "a disk is wiped");
        let is_wiped = (disks.overwrite)(disk).map_err(|source| ThinError::Wipe {
            path: path.clone(),
            source,
        })?;
        if !is_wiped {
            let (path, why) = (path.clone(), "was written to just now".to_owned());
            return Err(ThinError::Disk { path, why });
        }
    }
    let smallest = thin.devices.iter().map(|device| device.size).min();
    let area = part(smallest.unwrap_or_default(), AREA_PART, AREA);
    let labelled: Vec<_> = paths()
        .filter(|path| idle.iter().any(|idle| idle == path))
        .collect();
    let size = ["--metadatasize", area.as_str()];
    if !labelled.is_empty() {
        // `vgcreate` leaves such a disk the area that it has.
        let arguments: Vec<_> = size.into_iter().chain(labelled).collect();
        room.change("pvcreate", &arguments)?;
    }
    let mut arguments = size.to_vec();
    for tag in [OURS, MADE, MAKING]
        .into_iter()
        .chain(whose.iter().map(String::as_str))
    {
        arguments.extend(["--addtag", tag]);
    }
    arguments.push(&room.group);
    arguments.extend(paths());
    // The satellite activates its volumes itself. At boot, other programs could claim them first.
    let without_autoactivation = [&["--setautoactivation", "n"], arguments.as_slice()].concat();
    match room.change("vgcreate", &without_autoactivation) {
        // Older versions of LVM lack the option.
        Err(CommandError::Failed { status, .. }) if status.code() == Some(INVALID_COMMAND_LINE) => {
            Ok(room.change("vgcreate", &arguments)?)
        }
        result => Ok(result?),
    }
}

/// The disks on which something is lost, and what that is; refuses those that can't be taken. Consent to lose it is each
/// disk's own, and counts for what was on it.
fn lost<'a>(thin: &Thin, all: &'a [Disk], idle: &[String]) -> Result<Vec<(&'a Disk, String)>, ThinError> {
    let mut lost = Vec::new();
    for device in &thin.devices {
        let found = check(device, all)?;
        let Some(why) = &found.in_use else { continue };
        if idle.contains(&device.path) && found.may_be_what_lvm_left() {
            continue;
        }
        let (path, why) = (device.path.clone(), why.clone());
        if found.left.is_none() {
            return Err(ThinError::Disk { path, why });
        }
        let chosen = device.identity.as_ref();
        if found.serial.is_empty() && chosen.is_some_and(|chosen| chosen.is_forgotten(&found.identity)) {
            return Err(ThinError::Forgotten { path, why });
        }
        let consent = device.consent.as_ref();
        let is_agreed = |consent: &Consent| {
            let now = found.content.as_ref();
            now.is_some_and(|now| now.has_nothing_new(&consent.content))
        };
        if !consent.is_some_and(is_agreed) {
            let shown = consent.map(|consent| consent.shown.clone());
            return Err(ThinError::Unagreed { path, why, shown });
        }
        lost.push((found, why));
    }
    Ok(lost)
}

/// The disk at a path, if it is still the one that was chosen.
fn check<'a>(device: &Device, disks: &'a [Disk]) -> Result<&'a Disk, ThinError> {
    let path = device.path.clone();
    let Some(found) = disks.iter().find(|disk| disk.path == path) else {
        let why = "is not there".to_owned();
        return Err(ThinError::Disk { path, why });
    };
    let chosen = device.identity.as_ref();
    let same = found.size == device.size
        && found.model == device.model
        && found.serial == device.serial
        && chosen.is_none_or(|chosen| chosen.may_be(&found.identity));
    if same {
        return Ok(found);
    }
    let words = |size: u64, model: &str, serial: &str, identity: Option<&Identity>| {
        let identity = identity.map(Identity::to_string).unwrap_or_default();
        format!("{size} bytes, model {model:?}, serial {serial:?}{identity}")
    };
    Err(ThinError::OtherDisk {
        path,
        found: words(found.size, &found.model, &found.serial, Some(&found.identity)),
        expected: words(device.size, &device.model, &device.serial, chosen),
    })
}

fn make_pool(room: &ThinRoom, thin: &Thin) -> Result<(), ThinError> {
    let size: u64 = thin.devices.iter().map(|device| device.size).sum();
    let chunk = format!("{}b", chunk(size));
    let metadata = part(size, METADATA_PART, METADATA_SIZE);
    let arguments = [
        "--type",
        "thin-pool",
        "--extents",
        "100%FREE",
        "--poolmetadatasize",
        &metadata,
        "--chunksize",
        &chunk,
        "--zero",
        "y",
        "--discards",
        "passdown",
        "--addtag",
        OURS,
        "--name",
        &room.pool,
        &room.group,
    ];
    Ok(room.change("lvcreate", &arguments)?)
}

/// A part of a size, between limits of whole MiB, as LVM is told it: one that is no number of sectors it refuses.
fn part(size: u64, part: u64, (least, most): (u64, u64)) -> String {
    let bytes = (size / part).clamp(least, most);
    format!("{}m", bytes >> 20)
}

/// The smallest chunk with which the metadata can address so much.
fn chunk(size: u64) -> u64 {
    let mut chunk = CHUNK;
    while size / chunk > MOST_CHUNKS {
        chunk *= 2;
    }
    chunk
}

/// Takes a thin pool that is there; its id.
pub(super) fn take(
    room: &ThinRoom,
    thin: &Thin,
    spec: &PoolSpec,
    opener: &Opener,
) -> Result<Uuid, ThinError> {
    let (group, pool) = (room.group.clone(), room.pool.clone());
    let Some(found) = report::group(&room.lvm, &group)? else {
        return Err(match opener.known {
            Some(_) => ThinError::Gone { group, pool },
            None => ThinError::NoGroup { group },
        });
    };
    let all = report::volumes(&room.lvm, &group)?;
    let Some(lv) = all.iter().find(|lv| lv.name == pool) else {
        missing(&found)?;
        return Err(match opener.known {
            Some(_) => ThinError::Gone { group, pool },
            None => not_thin(group, pool, "not there"),
        });
    };
    if lv.segment != "thin-pool" {
        let what = format!("of type {}", lv.segment);
        return Err(not_thin(group, pool, &what));
    }
    is_whole(lv, &all)?;
    if !lv.zeroes {
        return Err(ThinError::NotZeroing { group, pool });
    }
    let id = match whose_is(lv, room, spec, opener) {
        Err(ThinError::Used {
            node,
            used_as,
            cluster: Some(former),
            ..
        }) if thin.adopt && opener.known.is_none() && node == opener.node && used_as == spec.name => {
            change_cluster(room, &found, &former, opener)?;
            lv.tagged("stor.id").and_then(|id| Uuid::try_parse(id).ok())
        }
        other => other?,
    };
    let ours = id.is_some() || whose(spec, opener).iter().all(|tag| found.has(tag));
    if !ours && !thin.adopt {
        return Err(ThinError::Foreign { group });
    }
    let full = format!("{group}/{pool}");
    if lv.when_full != "error" {
        // It would hold writes back for a minute and look like a hang.
        room.change("lvchange", &["--errorwhenfull", "y", &full])?;
    }
    room.activate(&[lv])?;
    let id = match id {
        Some(id) => id,
        None => sign(room, spec, opener)?,
    };
    if found.has(MAKING) {
        room.change("vgchange", &["--deltag", MAKING, &group])?;
    }
    Ok(id)
}

/// Tags a pool of the cluster `former` as this cluster's. The pool's own tag goes last, so that an interrupted change
/// is repeated.
fn change_cluster(room: &ThinRoom, group: &Group, former: &str, opener: &Opener) -> Result<(), ThinError> {
    let [old, new] = [former, &opener.cluster].map(|id| format!("stor.cluster={id}"));
    if group.has(&old) {
        room.change("vgchange", &["--deltag", &old, "--addtag", &new, &room.group])?;
    }
    let full = format!("{}/{}", room.group, room.pool);
    room.change("lvchange", &["--deltag", &old, "--addtag", &new, &full])?;
    tracing::warn!(
        pool = full,
        former,
        "the thin pool was taken over from another cluster"
    );
    Ok(())
}

fn not_thin(group: String, pool: String, found: &str) -> ThinError {
    let found = found.to_owned();
    ThinError::NotThin { group, pool, found }
}

/// The id in the tags, if they say it is this very pool; refuses those of another.
fn whose_is(lv: &Lv, room: &ThinRoom, spec: &PoolSpec, opener: &Opener) -> Result<Option<Uuid>, ThinError> {
    let (group, pool) = (room.group.clone(), room.pool.clone());
    let found = lv.tagged("stor.id");
    let id = found.and_then(|text| Uuid::try_parse(text).ok());
    if let Some(expected) = opener.known
        && id != Some(expected)
    {
        let found = found.unwrap_or("none").to_owned();
        return Err(ThinError::Exchanged {
            group,
            pool,
            found,
            expected,
        });
    }
    let told = |key| lv.tagged(key).unwrap_or_default().to_owned();
    let (node, used_as, cluster) = (told("stor.node"), told("stor.pool"), told("stor.cluster"));
    let other_cluster = !cluster.is_empty() && !opener.cluster.is_empty() && cluster != opener.cluster;
    if id.is_some() && (node != opener.node || used_as != spec.name || other_cluster) {
        return Err(ThinError::Used {
            group,
            pool,
            used_as,
            node,
            cluster: other_cluster.then_some(cluster),
        });
    }
    Ok(id)
}

/// Writes whose pool it is into its tags, in one change.
fn sign(room: &ThinRoom, spec: &PoolSpec, opener: &Opener) -> Result<Uuid, ThinError> {
    let id = Uuid::new_v4();
    let mut tags = whose(spec, opener);
    tags.extend([OURS.to_owned(), format!("stor.id={id}")]);
    let full = format!("{}/{}", room.group, room.pool);
    let mut arguments = Vec::new();
    for tag in &tags {
        arguments.extend(["--addtag", tag.as_str()]);
    }
    arguments.push(&full);
    room.change("lvchange", &arguments)?;
    Ok(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_grow_with_the_pool() {
        assert_eq!(chunk(1 << 30), CHUNK);
        assert_eq!(chunk(12 << 40), CHUNK);
        assert_eq!(chunk(20 << 40), 2 * CHUNK);
        assert!(chunk(u64::MAX) >= CHUNK);
    }
}

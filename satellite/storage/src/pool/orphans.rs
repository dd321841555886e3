//! Detection and removal of orphans: replicas and snapshots that are not in the desired state, and leftovers
//! of interrupted operations. Only names in Stor's format are considered, because a directory may contain
//! other files.
//!
//! An orphan is removed only by name, and only after a new scan confirms that it is still an orphan.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirEntry, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use uuid::Uuid;

use super::backing::Key;
use super::lvm::thin_volumes::{STOR_TAG, ThinStore, parse_replica_name, parse_snapshot_name};
use super::snapshots::SnapshotReplicaKey;
use super::store::{Location, ReplicaStore};

/// The replicas and snapshot replicas that a pool is expected to contain.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Expected {
    /// Replicas, including those pending removal.
    pub replicas: BTreeSet<Key>,
    /// Snapshot replicas.
    pub snapshots: BTreeSet<(VolumeId, SnapshotId, ReplicaId)>,
}

/// A file, directory or thin volume that has no owner.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Orphan {
    /// The name, relative to the pool.
    pub name: String,
    /// Human-readable kind of the orphan.
    pub kind: &'static str,
    /// Allocated size in bytes.
    pub bytes: u64,
    /// Failed attempts to remove the orphan.
    pub failures: RemovalFailures,
}

/// Failed attempts to remove an orphan.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct RemovalFailures {
    /// The number of failed attempts.
    pub count: u32,
    /// The error of the last attempt.
    pub last_error: String,
}

const REPLICA: &str = "orphaned replica";
const SNAPSHOT: &str = "orphaned snapshot";
const LEFTOVER: &str = "leftover of an interrupted operation";

/// Finds the orphans in a pool.
pub fn find(store: &ReplicaStore, wanted: &Expected) -> Result<Vec<Orphan>, String> {
    match &store.0 {
        Location::Directory(path) => {
            in_directory(path, wanted).map_err(|error| format!("cannot scan {}: {error}", path.display()))
        }
        Location::Thin(store) => in_thin_pool(store, wanted),
    }
}

/// Finds the snapshot replicas that are not expected, including unfinished ones.
pub fn find_snapshots(
    store: &ReplicaStore,
    wanted: &Expected,
) -> Result<BTreeSet<SnapshotReplicaKey>, String> {
    let key = |orphan: &Orphan| match &store.0 {
        Location::Directory(_) => {
            let (volume, file) = orphan.name.split_once('/')?;
            parse_snapshot_file(VolumeId(volume.parse().ok()?), file)
        }
        Location::Thin(_) => parse_snapshot_name(&orphan.name),
    };
    Ok(find(store, wanted)?.iter().filter_map(key).collect())
}

/// Removes the entries in `names` that are still orphans. Returns the failed removals with their errors. An
/// orphan that is in use is not removed.
pub fn remove(
    store: &ReplicaStore,
    wanted: &Expected,
    names: &[String],
) -> Result<BTreeMap<String, String>, String> {
    let mut failures = BTreeMap::new();
    if names.is_empty() {
        return Ok(failures);
    }
    if let Location::Thin(store) = &store.0 {
        store.invalidate();
    }
    let pool = store.location();
    for Orphan {
        name, kind, bytes, ..
    } in find(store, wanted)?
    {
        if !names.contains(&name) {
            continue;
        }
        let removed = match &store.0 {
            Location::Directory(path) => remove_file(path, &name).map_err(|error| error.to_string()),
            Location::Thin(store) => store.remove_volume(&name).map_err(|error| error.to_string()),
        };
        match removed {
            Ok(()) => tracing::warn!(pool = %pool.display(), name, kind, bytes, "removed orphan"),
            Err(reason) => {
                tracing::warn!(pool = %pool.display(), name, reason, "cannot remove orphan");
                failures.insert(name, reason);
            }
        }
    }
    Ok(failures)
}

fn in_directory(pool: &Path, wanted: &Expected) -> io::Result<Vec<Orphan>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(pool)? {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else {
            continue;
        };
        if name.starts_with(".stor-probe") {
            found.push(orphan(&entry, name, LEFTOVER)?);
        } else if let Ok(volume) = Uuid::parse_str(&name)
            && entry.file_type()?.is_dir()
        {
            in_volume(&entry, &name, VolumeId(volume), wanted, &mut found)?;
        }
    }
    found.sort();
    Ok(found)
}

fn in_volume(
    directory: &DirEntry,
    name: &str,
    volume: VolumeId,
    wanted: &Expected,
    found: &mut Vec<Orphan>,
) -> io::Result<()> {
    let mut is_empty = true;
    for entry in fs::read_dir(directory.path())? {
        let entry = entry?;
        is_empty = false;
        let Ok(file) = entry.file_name().into_string() else {
            continue;
        };
        if let Some(kind) = orphan_kind(&directory.path(), &file, volume, wanted) {
            found.push(orphan(&entry, format!("{name}/{file}"), kind)?);
        }
    }
    if is_empty && !wanted.replicas.iter().any(|(of, _)| *of == volume) {
        found.push(orphan(directory, name.to_owned(), LEFTOVER)?);
    }
    Ok(())
}

/// The orphan kind of a file in a volume's directory, or `None` if the file is not an orphan.
fn orphan_kind(directory: &Path, file: &str, volume: VolumeId, wanted: &Expected) -> Option<&'static str> {
    if let Some(key) = parse_snapshot_file(volume, file) {
        return (!wanted.snapshots.contains(&key)).then_some(SNAPSHOT);
    }
    let (first, rest) = file.split_once('.')?;
    let replica = ReplicaId(first.strip_prefix('r')?.parse().ok()?);
    if !wanted.replicas.contains(&(volume, replica)) {
        return Some(REPLICA);
    }
    // If the replica exists, its creation has finished and any unfinished file is a leftover.
    let is_created = || directory.join(format!("r{replica}.meta")).exists();
    let unfinished = ["data.unfinished", "meta.unfinished"].contains(&rest);
    (unfinished && is_created()).then_some(LEFTOVER)
}

/// The snapshot replica to which a file in a volume's directory belongs.
fn parse_snapshot_file(volume: VolumeId, file: &str) -> Option<SnapshotReplicaKey> {
    let mut parts = file.split('.');
    let snapshot = parts.next()?.strip_prefix('s')?.parse().ok()?;
    let replica = parts.next()?.strip_prefix('r')?.parse().ok()?;
    Some((volume, SnapshotId(snapshot), ReplicaId(replica)))
}

fn orphan(entry: &DirEntry, name: String, kind: &'static str) -> io::Result<Orphan> {
    // The unit of st_blocks is 512 bytes on every file system.
    let bytes = entry.metadata()?.blocks().saturating_mul(512);
    Ok(Orphan {
        name,
        kind,
        bytes,
        failures: RemovalFailures::default(),
    })
}

/// Removes a file unless it is locked, and removes its directory if that becomes empty.
fn remove_file(pool: &Path, name: &str) -> io::Result<()> {
    let path = pool.join(name);
    if fs::symlink_metadata(&path)?.is_dir() {
        return fs::remove_dir(&path);
    }
    let file = File::open(&path)?;
    match flock(&file, FlockOperation::NonBlockingLockExclusive) {
        Err(Errno::WOULDBLOCK) => return Err(io::Error::other("the file is locked by a process")),
        locked => locked?,
    }
    fs::remove_file(&path)?;
    let directory = path.parent().unwrap_or(pool);
    if directory != pool
        && let Err(error) = fs::remove_dir(directory)
        && error.kind() != io::ErrorKind::DirectoryNotEmpty
    {
        return Err(error);
    }
    Ok(())
}

fn in_thin_pool(store: &ThinStore, wanted: &Expected) -> Result<Vec<Orphan>, String> {
    let (all, mapped) = store.volumes().map_err(|error| error.to_string())?;
    let mut found = Vec::new();
    for lv in all
        .into_iter()
        .filter(|lv| lv.pool == store.pool && lv.has(STOR_TAG))
    {
        let kind = match (parse_replica_name(&lv.name), parse_snapshot_name(&lv.name)) {
            (Some((volume, replica, _)), _) if wanted.replicas.contains(&(volume, replica)) => continue,
            (_, Some(copy)) if wanted.snapshots.contains(&copy) => continue,
            (Some(_), _) => REPLICA,
            (None, Some(_)) => SNAPSHOT,
            (None, None) => LEFTOVER,
        };
        let bytes = mapped.allocated(&store.group, &lv.name).unwrap_or(0);
        let name = lv.name;
        found.push(Orphan {
            name,
            kind,
            bytes,
            failures: RemovalFailures::default(),
        });
    }
    found.sort();
    Ok(found)
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn names(pool: &Path, wanted: &Expected) -> Vec<(String, &'static str)> {
        let found = in_directory(pool, wanted).unwrap();
        found
            .into_iter()
            .map(|orphan| (orphan.name, orphan.kind))
            .collect()
    }

    #[test]
    fn only_orphans_are_found_and_removed() {
        let directory = TempDir::new().unwrap();
        let pool = directory.path();
        let (kept, deleted, snapshot) = (Uuid::from_u128(1), Uuid::from_u128(2), Uuid::from_u128(9));
        let wanted = Expected {
            replicas: BTreeSet::from([(VolumeId(kept), ReplicaId(1))]),
            snapshots: BTreeSet::from([(VolumeId(kept), SnapshotId(snapshot), ReplicaId(1))]),
        };
        for volume in [kept, deleted, Uuid::from_u128(3)] {
            fs::create_dir(pool.join(volume.to_string())).unwrap();
        }
        let own = [
            format!("{kept}/r1.data"),
            format!("{kept}/r1.meta"),
            format!("{kept}/r1.data.pre-sync"),
            format!("{kept}/s{snapshot}.r1.data"),
            format!("{kept}/notes"),
            "stor-pool.json".to_owned(),
            "somebody's".to_owned(),
        ];
        let orphans = [
            format!("{kept}/r1.data.unfinished"),
            format!("{kept}/r2.data"),
            format!("{kept}/s{snapshot}.r2.data"),
            format!("{deleted}/r1.meta"),
        ];
        for file in own.iter().chain(&orphans) {
            fs::write(pool.join(file), "x").unwrap();
        }
        let mut expected = vec![
            (orphans[0].clone(), LEFTOVER),
            (orphans[1].clone(), REPLICA),
            (orphans[2].clone(), SNAPSHOT),
            (orphans[3].clone(), REPLICA),
            (Uuid::from_u128(3).to_string(), LEFTOVER),
        ];
        expected.sort();
        assert_eq!(names(pool, &wanted), expected);
        let store = ReplicaStore::directory(pool.to_owned());
        // Only the named orphans are removed. Owned files are kept even if they are named.
        let requested: Vec<_> = orphans.iter().chain(&own).cloned().collect();
        let open = File::open(pool.join(&orphans[1])).unwrap();
        flock(&open, FlockOperation::NonBlockingLockExclusive).unwrap();
        let failures = remove(&store, &wanted, &requested).unwrap();
        assert_eq!(failures.keys().collect::<Vec<_>>(), [&orphans[1]]);
        assert!(
            !pool.join(&orphans[2]).exists(),
            "a failed removal must not block the others"
        );
        drop(open);
        remove(&store, &wanted, &requested).unwrap();
        assert_eq!(names(pool, &wanted), [(Uuid::from_u128(3).to_string(), LEFTOVER)]);
        for file in &own {
            assert!(pool.join(file).exists(), "{file}");
        }
        remove(&store, &wanted, &[Uuid::from_u128(3).to_string()]).unwrap();
        assert_eq!(names(pool, &wanted), []);
    }

    #[test]
    fn files_of_replica_being_created_are_not_orphans() {
        let directory = TempDir::new().unwrap();
        let volume = Uuid::from_u128(1);
        let volume_directory = directory.path().join(volume.to_string());
        fs::create_dir(&volume_directory).unwrap();
        let wanted = Expected {
            replicas: BTreeSet::from([(VolumeId(volume), ReplicaId(1))]),
            ..Expected::default()
        };
        assert_eq!(names(directory.path(), &wanted), []);
        fs::write(volume_directory.join("r1.data.unfinished"), "x").unwrap();
        fs::write(volume_directory.join("r1.data"), "x").unwrap();
        assert_eq!(names(directory.path(), &wanted), []);
    }
}

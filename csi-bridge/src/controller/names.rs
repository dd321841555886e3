//! Mapping of Kubernetes names to Stor names.
//!
//! Volume names must be unique in the whole Stor cluster, but Kubernetes names are unique only in one
//! Kubernetes cluster, so each volume name is prefixed with the tenant. A name that is not valid in Stor is
//! replaced by its deterministic hash.

use stor_api::name::{self, Kind};
use tonic::Status;

/// Separates the volume name from the snapshot name in a snapshot id.
const SEPARATOR: char = '@';
/// Name prefix of snapshots that belong to a group.
const GROUP_PREFIX: &str = "group.";
/// Name prefix of the backups that the driver creates, and of their local snapshots.
const BACKUP_PREFIX: &str = "csi-backup-";
/// Number of hexadecimal digits after [`BACKUP_PREFIX`]. More would leave too little of a snapshot id for the
/// remote's name.
const BACKUP_HASH_DIGITS: usize = 20;

fn checked(requested: &str) -> Result<(), Status> {
    if requested.is_empty() {
        return Err(Status::invalid_argument("the name is missing"));
    }
    if requested.chars().any(char::is_control) {
        return Err(Status::invalid_argument("the name contains control characters"));
    }
    Ok(())
}

fn hashed(requested: &str) -> String {
    let hash = blake3::hash(requested.as_bytes()).to_hex();
    format!("x-{}", hash.get(..32).unwrap_or_default())
}

/// Returns the Stor volume name for a name chosen by Kubernetes.
pub(super) fn volume(tenant: &str, requested: &str) -> Result<String, Status> {
    checked(requested)?;
    let prefixed = format!("{tenant}.{requested}");
    if name::check(Kind::Volume, &prefixed).is_ok() {
        return Ok(prefixed);
    }
    let short = format!("{tenant}.{}", hashed(requested));
    if name::check(Kind::Volume, &short).is_ok() {
        return Ok(short);
    }
    Ok(hashed(&prefixed))
}

/// Returns the Stor snapshot name, which is unique only within its volume.
pub(super) fn snapshot(requested: &str) -> Result<String, Status> {
    checked(requested)?;
    if name::check(Kind::Snapshot, requested).is_ok()
        && !is_group_snapshot(requested)
        && !is_backup(requested)
    {
        Ok(requested.to_owned())
    } else {
        Ok(hashed(requested))
    }
}

/// Returns the name of a backup and of its local snapshot.
pub(super) fn backup(requested: &str) -> Result<String, Status> {
    checked(requested)?;
    let hash = blake3::hash(requested.as_bytes()).to_hex();
    let digits = hash.get(..BACKUP_HASH_DIGITS).unwrap_or_default();
    Ok(format!("{BACKUP_PREFIX}{digits}"))
}

/// Whether the name of a backup or snapshot is a result of [`backup`].
pub(super) fn is_backup(name: &str) -> bool {
    name.strip_prefix(BACKUP_PREFIX).is_some_and(|hash| {
        hash.len() == BACKUP_HASH_DIGITS && hash.bytes().all(|digit| digit.is_ascii_hexdigit())
    })
}

/// Returns the name shared by all snapshots of a group, which is also the group's id.
pub(super) fn group(requested: &str) -> Result<String, Status> {
    checked(requested)?;
    let prefixed = format!("{GROUP_PREFIX}{requested}");
    if name::check(Kind::Snapshot, &prefixed).is_ok() {
        Ok(prefixed)
    } else {
        Ok(format!("{GROUP_PREFIX}{}", hashed(requested)))
    }
}

/// Whether a snapshot was created as part of a group.
pub(super) fn is_group_snapshot(snapshot: &str) -> bool {
    snapshot.starts_with(GROUP_PREFIX)
}

/// Returns the id by which Kubernetes refers to a snapshot.
pub(super) fn snapshot_id(volume: &str, snapshot: &str) -> String {
    format!("{volume}{SEPARATOR}{snapshot}")
}

/// Splits a snapshot id into volume name and snapshot name. Returns `None` if the id is malformed.
pub(super) fn parse_snapshot_id(id: &str) -> Option<(&str, &str)> {
    let (volume, snapshot) = id.split_once(SEPARATOR)?;
    let valid = name::check(Kind::Volume, volume).is_ok() && name::check(Kind::Snapshot, snapshot).is_ok();
    valid.then_some((volume, snapshot))
}

/// Whether `id` is a valid volume name.
pub(super) fn is_volume(id: &str) -> bool {
    name::check(Kind::Volume, id).is_ok()
}

/// Whether `text` is valid as the name of a remote or a schedule. All names have the same form.
pub(super) fn is_valid(text: &str) -> bool {
    is_volume(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn volume_names_are_deterministic_and_prefixed_with_the_tenant() {
        let usual = "pvc-7a8c1d0e-4a36-4d8c-8f6d-0c1f2a3b4c5d";
        assert_eq!(volume("kc1", usual).unwrap(), format!("kc1.{usual}"));
        for odd in ["Ünïcode and spaces", &"x".repeat(128), "a..b", "-"] {
            let name = volume("kc1", odd).unwrap();
            assert!(name.starts_with("kc1.x-") && is_volume(&name), "{name}");
            assert_eq!(name, volume("kc1", odd).unwrap());
            assert_ne!(name, volume("kc2", odd).unwrap());
        }
        let long = "t".repeat(60);
        assert!(is_volume(&volume(&long, usual).unwrap()));
        assert_ne!(volume(&long, "a").unwrap(), volume(&long, "b").unwrap());
        volume("kc1", "").unwrap_err();
        volume("kc1", "a\nb").unwrap_err();
    }

    #[test]
    fn only_the_drivers_backups_are_recognized() {
        let own = backup("snapshot-1").unwrap();
        assert!(
            is_backup(&own) && name::check(Kind::Snapshot, &own).is_ok(),
            "{own}"
        );
        assert_ne!(own, backup("snapshot-2").unwrap());
        assert!(!is_backup(&snapshot(&own).unwrap()));
        // The last one has the form of a snapshot of the schedule `csi-backup`.
        for other in ["snapshot-1", "csi-backup-1", "csi-backup-20260101-0200"] {
            assert!(!is_backup(other), "{other}");
        }
    }

    #[test]
    fn snapshot_id_round_trips() {
        let id = snapshot_id("kc1.pvc-1", &snapshot("snapshot-1").unwrap());
        assert_eq!(parse_snapshot_id(&id), Some(("kc1.pvc-1", "snapshot-1")));
        for malformed in ["", "reallyfakesnapshotid", "a@", "@b", "a@b@c", "a/b@c"] {
            assert_eq!(parse_snapshot_id(malformed), None, "{malformed}");
        }
        assert!(is_group_snapshot(&group("groupsnapshot-1").unwrap()));
        assert!(is_group_snapshot(&group(&"g".repeat(128)).unwrap()));
        assert!(!is_group_snapshot(&snapshot("group.1").unwrap()));
    }
}

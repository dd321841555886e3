//! The snapshot id of a backup: `backup:REMOTE/VOLUME@NAME`.
//!
//! The id needs neither the volume nor the cluster that made the backup, so a user can write it into a
//! VolumeSnapshotContent anywhere. It differs from the id of a local snapshot because no name contains a
//! colon.

use std::fmt;

use stor_api::client::BackupRef;
use stor_api::objects::BackupJob;
use tonic::Status;

use super::names;

const PREFIX: &str = "backup:";
/// Maximum length of a snapshot id in the CSI specification.
const MAX_ID_BYTES: usize = 128;

/// Identifies a backup of the driver's tenant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BackupId<'a> {
    pub(super) remote: &'a str,
    pub(super) volume: &'a str,
    pub(super) name: &'a str,
}

impl<'a> BackupId<'a> {
    /// Returns `None` if `id` is malformed or does not refer to a backup.
    pub(super) fn parse(id: &'a str) -> Option<Self> {
        let (remote, snapshot) = id.strip_prefix(PREFIX)?.split_once('/')?;
        let (volume, name) = names::parse_snapshot_id(snapshot)?;
        names::is_valid(remote).then_some(Self { remote, volume, name })
    }

    /// Fails if the driver must not return this id. Longer ids are accepted from users.
    pub(super) fn check_length(self) -> Result<(), Status> {
        let length = self.to_string().len();
        if length <= MAX_ID_BYTES {
            return Ok(());
        }
        Err(Status::invalid_argument(format!(
            "the snapshot handle {self} has {length} bytes, but CSI allows {MAX_ID_BYTES}; use a remote with \
             a shorter name"
        )))
    }

    /// The backup in API calls. Naming the tenant hides the backups of other Kubernetes clusters even if the
    /// token has access to them.
    pub(super) fn of_tenant(self, tenant: &'a str) -> BackupRef<'a> {
        let mut backup = BackupRef::new(self.remote, self.volume, self.name);
        backup.tenant = Some(tenant);
        backup
    }

    /// Whether the job works on this backup.
    pub(super) fn matches(self, job: &BackupJob) -> bool {
        job.remote == self.remote && job.volume == self.volume && job.name == self.name
    }
}

impl fmt::Display for BackupId<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let snapshot = names::snapshot_id(self.volume, self.name);
        write!(f, "{PREFIX}{}/{snapshot}", self.remote)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_round_trips_and_is_not_a_local_snapshot_id() {
        let text = "backup:offsite/kc1.pvc-1@nightly-1";
        let id = BackupId::parse(text).unwrap();
        assert_eq!(
            (id.remote, id.volume, id.name),
            ("offsite", "kc1.pvc-1", "nightly-1")
        );
        assert_eq!(id.to_string(), text);
        assert_eq!(names::parse_snapshot_id(text), None);
        for malformed in [
            "a@b",
            "r/a@b",
            "backup:a@b",
            "backup:/a@b",
            "backup:r/a",
            "backup:r/s/a@b",
            "backup:../a@b",
            "backup:r/_catalogue@b",
        ] {
            assert_eq!(BackupId::parse(malformed), None, "{malformed}");
        }
    }

    #[test]
    fn remote_name_of_25_characters_fits_with_every_volume_name() {
        let (volume, name) = ("v".repeat(63), names::backup(&"n".repeat(128)).unwrap());
        let check = |length| {
            let id = BackupId {
                remote: &"r".repeat(length),
                volume: &volume,
                name: &name,
            };
            id.check_length()
        };
        check(25).unwrap();
        assert_eq!(check(26).unwrap_err().code(), tonic::Code::InvalidArgument);
    }
}

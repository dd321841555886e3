//! Health checks for thin pools: missing disks, and full or corrupt metadata.

use super::dm_status::ThinPoolStatus;
use super::report::{Group, Lv};
use super::thin_volumes::ThinStore;
use super::{METADATA_FULL_PERCENT, ThinError, crash_recovery};

/// Fails if the volume group has missing disks.
pub(super) fn check_no_missing_disks(group: &Group) -> Result<(), ThinError> {
    if group.missing > 0 {
        return Err(ThinError::MissingDisks {
            group: group.name.clone(),
            count: group.missing,
        });
    }
    Ok(())
}

/// Fails if the thin pool is on a missing disk. `all` lists the volumes of its group.
///
/// If all of the pool's own disks are present, LVM's report of its volumes is accurate, because the pool
/// cannot have been changed without one of them.
pub(super) fn check_pool_disks(pool: &Lv, all: &[Lv]) -> Result<(), ThinError> {
    let is_component = |lv: &&Lv| {
        lv.name
            .strip_prefix(&pool.name)
            .is_some_and(crash_recovery::is_component_suffix)
    };
    if all.iter().filter(is_component).any(|lv| lv.health == PARTIAL) {
        return check_no_missing_disks(&pool.group);
    }
    Ok(())
}

/// LVM's health status for a volume on a missing disk.
const PARTIAL: &str = "partial";

impl ThinStore {
    /// Checks that the pool accepts writes, according to the kernel.
    pub fn check_writable(&self) -> Result<(), ThinError> {
        let (_, status) = self.mapped()?;
        self.write_error(&status).map_or(Ok(()), Err)
    }

    /// The error, if any, that makes all volumes of the pool unwritable.
    pub(super) fn write_error(&self, status: &ThinPoolStatus) -> Option<ThinError> {
        let state = match status.mode.as_str() {
            // The metadata may also be full. That is reported after the check.
            _ if status.needs_check => "flagged for a metadata check",
            "ro" => match self.metadata_full(status) {
                Some(full) => return Some(full),
                None => "read-only",
            },
            "Fail" => "in a failed state",
            _ => return None,
        };
        Some(ThinError::Broken {
            group: self.group.clone(),
            pool: self.pool.clone(),
            state: state.to_owned(),
        })
    }

    /// Returns an error if the metadata is too full to accept new volumes.
    pub(super) fn metadata_full(&self, status: &ThinPoolStatus) -> Option<ThinError> {
        let (used, all) = status.metadata;
        let percent = used.saturating_mul(100) / all.max(1);
        (percent >= METADATA_FULL_PERCENT).then(|| ThinError::MetadataFull {
            group: self.group.clone(),
            pool: self.pool.clone(),
            percent,
            read_only: status.mode == "ro",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::lvm::command::Lvm;

    /// The two conditions need different fixes.
    #[test]
    fn full_metadata_needs_extension_and_broken_pool_needs_check() {
        let store = ThinStore {
            lvm: Lvm::default(),
            group: "vg".to_owned(),
            pool: "thin".to_owned(),
        };
        let check = "lvchange -an --select pool_lv=thin vg`, `stor-satellite lvm lvchange -an vg/thin`";
        for (mode, used, needs_check, wanted) in [
            ("rw", 99, false, None),
            ("ro", 100, false, Some("`storctl pool extend`")),
            ("ro", 100, true, Some(check)),
            ("ro", 50, false, Some(check)),
            ("Fail", 0, false, Some(check)),
        ] {
            let status = ThinPoolStatus {
                mode: mode.to_owned(),
                metadata: (used, 100),
                needs_check,
                ..ThinPoolStatus::default()
            };
            let message = store.write_error(&status).map(|error| error.to_string());
            let is_expected = match (&message, wanted) {
                (Some(message), Some(wanted)) => message.contains(wanted),
                (message, wanted) => message.is_none() && wanted.is_none(),
            };
            assert!(is_expected, "{mode} {used} {needs_check}: {message:?}");
        }
    }
}

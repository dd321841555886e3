//! What keeps a thin pool from being used: disks that are away, metadata that is full or broken.

use super::dm_status::Fill;
use super::report::{Group, Lv};
use super::thin_volumes::ThinRoom;
use super::{METADATA_FULL_PERCENT, ThinError, crash_recovery};

/// Refuses a volume group of which disks are away.
pub(super) fn missing(group: &Group) -> Result<(), ThinError> {
    if group.missing > 0 {
        return Err(ThinError::MissingDisks {
            group: group.name.clone(),
            count: group.missing,
        });
    }
    Ok(())
}

/// Refuses a thin pool that is on disks that are away; `all` is what is in its group. With all of its own disks there, what LVM says of
/// its volumes is true: without one of them, nobody could have changed anything in it.
pub(super) fn is_whole(pool: &Lv, all: &[Lv]) -> Result<(), ThinError> {
    let is_part = |lv: &&Lv| {
        lv.name
            .strip_prefix(&pool.name)
            .is_some_and(crash_recovery::is_part)
    };
    if all.iter().filter(is_part).any(|lv| lv.health == PARTIAL) {
        return missing(&pool.group);
    }
    Ok(())
}

/// LVM's word for a volume that is on disks that are away.
const PARTIAL: &str = "partial";

impl ThinRoom {
    /// Whether writes can be served, as the kernel says it.
    pub fn may_write(&self) -> Result<(), ThinError> {
        let (_, fill) = self.mapped()?;
        self.broken(&fill).map_or(Ok(()), Err)
    }

    /// Why no volume of the pool can be written to, if so.
    pub(super) fn broken(&self, fill: &Fill) -> Option<ThinError> {
        let state = match fill.mode.as_str() {
            // It may be full as well, which is told once it is checked.
            _ if fill.needs_check => "in need of a check",
            "ro" => match self.metadata_full(fill) {
                Some(full) => return Some(full),
                None => "read-only",
            },
            "Fail" => "failed",
            _ => return None,
        };
        Some(ThinError::Broken {
            group: self.group.clone(),
            pool: self.pool.clone(),
            state: state.to_owned(),
        })
    }

    /// Why nothing new is put into the pool, if it is for want of metadata.
    pub(super) fn metadata_full(&self, fill: &Fill) -> Option<ThinError> {
        let (used, all) = fill.metadata;
        let percent = used.saturating_mul(100) / all.max(1);
        (percent >= METADATA_FULL_PERCENT).then(|| ThinError::MetadataFull {
            group: self.group.clone(),
            pool: self.pool.clone(),
            percent,
            read_only: fill.mode == "ro",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pool::lvm::command::Lvm;

    /// What helps against the one does not help against the other.
    #[test]
    fn a_pool_whose_metadata_is_full_is_to_grow_and_one_that_is_broken_to_be_checked() {
        let room = ThinRoom {
            lvm: Lvm::default(),
            group: "vg".to_owned(),
            pool: "thin".to_owned(),
        };
        let check = "`lvchange -an --select pool_lv=thin vg`, `lvchange -an vg/thin`";
        for (mode, used, needs_check, wanted) in [
            ("rw", 99, false, None),
            ("ro", 100, false, Some("`lvextend --poolmetadatasize")),
            ("ro", 100, true, Some(check)),
            ("ro", 50, false, Some(check)),
            ("Fail", 0, false, Some(check)),
        ] {
            let fill = Fill {
                mode: mode.to_owned(),
                metadata: (used, 100),
                needs_check,
                ..Fill::default()
            };
            let told = room.broken(&fill).map(|error| error.to_string());
            let is_right = match (&told, wanted) {
                (Some(told), Some(wanted)) => told.contains(wanted),
                (told, wanted) => told.is_none() && wanted.is_none(),
            };
            assert!(is_right, "{mode} {used} {needs_check}: {told:?}");
        }
    }
}

//! What the status shows of the trash.

use std::time::Duration;

use stor_api::objects::DeletedVolume;
use stor_api::size;
use stor_catalogue::volume::{Trash, Volume};

pub(super) fn deleted(trash: &Trash) -> DeletedVolume {
    let expires = || {
        let since = trash.since.as_ref()?.time.timestamp()?;
        since.checked_add(Duration::from_secs(trash.keep_seconds?)).ok()
    };
    let mut deleted = DeletedVolume::default();
    deleted.expires = expires().map(|time| format!("{time:.3}"));
    (deleted.name, deleted.time) = (trash.name.clone(), trash.deleted.to_string());
    deleted
}

/// The reason for the state of a volume that has given up its name.
pub(super) fn reason(trash: &Trash) -> String {
    let until = deleted(trash)
        .expires
        .unwrap_or_else(|| "it is purged".to_owned());
    format!("the volume is in the trash until {until}")
}

/// The line of the status for the space that deleted volumes still take.
pub(super) fn work(rows: &[Volume]) -> Option<String> {
    let sizes = rows
        .iter()
        .filter(|row| row.trash.is_some())
        .map(|row| row.row.size);
    let (count, bytes) = sizes.fold((0, 0_u64), |(count, bytes), size| {
        (count + 1, bytes.saturating_add(size))
    });
    let noun = if count == 1 { "volume" } else { "volumes" };
    (count > 0).then(|| {
        format!(
            "trash: {count} {noun} of {} (storctl volume list --deleted)",
            size::format(bytes)
        )
    })
}

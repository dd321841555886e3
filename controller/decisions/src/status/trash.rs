//! What the status shows of the trash.

use std::time::Duration;

use stor_api::objects::{DeletedVolume, OverwrittenContent};
use stor_api::size;
use stor_catalogue::Time;
use stor_catalogue::snapshot::Overwritten;
use stor_catalogue::volume::{Trash, Volume};

/// The end of a time in the trash.
pub(super) fn expires(since: &Time, keep_seconds: u64) -> Option<String> {
    let end = since
        .timestamp()?
        .checked_add(Duration::from_secs(keep_seconds))
        .ok()?;
    Some(format!("{end:.3}"))
}

pub(super) fn overwritten(row: &Overwritten) -> OverwrittenContent {
    OverwrittenContent {
        name: row.name.clone(),
        expires: expires(&row.time, row.keep_seconds).unwrap_or_default(),
    }
}

pub(super) fn deleted(trash: &Trash) -> DeletedVolume {
    let time = trash.since.as_ref().zip(trash.keep_seconds);
    DeletedVolume {
        expires: time.and_then(|(since, seconds)| expires(&since.time, seconds)),
        name: trash.name.clone(),
        time: trash.deleted.to_string(),
    }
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

//! The last backup of a volume, and its part in a mirror or a restore, as lists and descriptions show them.

use jiff::Timestamp;
use stor_api::objects::Volume;

use crate::duration::{age, ago, short_time};
use crate::output::table::{Cell, Tone};

pub(super) fn backup_age(volume: &Volume) -> Cell {
    match &volume.last_backup {
        Some(backup) => age(&backup.created, Timestamp::now()).unwrap_or_default().into(),
        None if volume.standby => "-".into(),
        None => Cell::new("none", Tone::Warn),
    }
}

pub(super) fn last_backup(volume: &Volume) -> String {
    let Some(backup) = &volume.last_backup else {
        return "none known".to_owned();
    };
    let time = ago(&backup.created, Timestamp::now());
    format!(
        "{} in remote {}, with data from {time}",
        backup.name, backup.remote
    )
}

/// What limits the use of the volume.
pub(super) fn mode(volume: &Volume) -> Cell {
    if volume.standby {
        "standby".into()
    } else if volume.view_ends.is_some() {
        "view".into()
    } else if let Some(fill) = &volume.fill {
        format!("filling {} %", fill.percent()).into()
    } else {
        "".into()
    }
}

/// What the volume still depends on.
pub(super) fn source(volume: &Volume) -> String {
    let state = match (&volume.view_ends, &volume.fill) {
        (Some(ends), fill) => {
            let source = fill.as_ref().map_or("a backup", |fill| &fill.source);
            format!("a read-only view of {source}, until {}", short_time(ends))
        }
        (None, Some(fill)) => format!("{}; {fill}", fill.source),
        (None, None) => return String::new(),
    };
    let reason = volume.fill.as_ref().and_then(|fill| fill.reason.as_ref());
    state + &reason.map_or_default(|reason| format!("; {reason}"))
}

/// How to get to use a volume that is not attached.
pub(super) fn next_step(volume: &Volume) -> String {
    let name = &volume.name;
    if volume.standby {
        format!("A standby cannot be attached until it is promoted. See `storctl mirror describe {name}`.")
    } else if let Some((reason, remedy)) = volume.attach_obstacle() {
        format!("It cannot be attached, because {reason}: {remedy}.")
    } else {
        let mode = volume.view_ends.as_ref().map_or("", |_| " --read-only");
        format!("Not attached. To attach it, run `storctl volume attach {name} --node NODE{mode}`.")
    }
}

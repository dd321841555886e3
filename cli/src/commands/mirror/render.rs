//! Tables, descriptions and messages for mirrors.

use std::time::Duration;

use jiff::Timestamp;
use stor_api::objects::{Mirror, MirrorGroup, MirrorState};
use stor_api::size;
use stor_input::text::printable;

use crate::duration::{age, ago, seconds, short_time};
use crate::output::note;
use crate::output::table::{Cell, Fields, Table, Tone};

fn state(mirror: &Mirror) -> Cell {
    let word = mirror.state.word();
    match mirror.state {
        _ if mirror.conflict.is_some() => Cell::new(format!("{word}, conflict"), Tone::Bad),
        _ if mirror.behind => Cell::new(format!("{word}, behind"), Tone::Warn),
        _ => Cell::word(word),
    }
}

/// Whether the volume has its own writes, so that the last applied backup says nothing about their age.
fn has_own_data(mirror: &Mirror) -> bool {
    matches!(
        mirror.state,
        MirrorState::Primary | MirrorState::Demoting | MirrorState::Rejoining
    )
}

/// The last applied backup, and the age of its data.
fn applied(mirror: &Mirror) -> Option<String> {
    let time = ago(mirror.data_time.as_ref()?, Timestamp::now());
    Some(match &mirror.backup {
        Some(backup) => format!("{time}, backup {backup}"),
        None => time,
    })
}

pub(super) fn table(mirrors: &[Mirror]) -> Table {
    table! { mirror in mirrors;
        let time = mirror.data_time.as_ref().filter(|_| !has_own_data(mirror));
        let age = time.and_then(|time| age(time, Timestamp::now()));
        let reason = mirror.conflict.as_deref().or(mirror.reason.as_deref());
        "NAME" left => mirror.name.clone(),
        "STATE" left => state(mirror),
        "DATA FROM" left => age.as_deref().unwrap_or("-"),
        "SIZE" right => size::format(mirror.size_bytes),
        "REMOTE" left => mirror.remote.clone(),
        "SOURCE" left => mirror.source.clone(),
        "TENANT" optional => mirror.tenant.clone().unwrap_or_default(),
        "GROUP" optional => mirror.group.clone().unwrap_or_default(),
        "CLAIM" optional => stor_api::kubernetes::claim(&mirror.properties).unwrap_or_default(),
        "REASON" optional => reason.unwrap_or_default(),
    }
}

pub(super) fn group_table(groups: &[MirrorGroup]) -> Table {
    table! { group in groups;
        let members = Vec::from_iter(group.members.iter().map(|one| one.name.as_str()));
        "NAME" left => group.name.clone(),
        "PRIMARY" optional => group.primary_cluster_name.clone().unwrap_or_default(),
        "REMOTE" left => group.remote.clone(),
        "MEMBERS" left => members.join(", "),
        "NEW MEMBERS" left => if group.creates_standbys { "mirrored" } else { "reported" },
        "DIFFERENCES" optional => Cell::new(group.differences.join("; "), Tone::Warn),
    }
}

pub(super) fn describe(mirror: &Mirror) -> String {
    let snapshot = |name: Option<&String>| name.map_or_default(|name| format!("{}@{name}", mirror.name));
    let data = if has_own_data(mirror) {
        "Continued from"
    } else {
        "Data from"
    };
    let max_age = mirror.max_age_seconds.map(Duration::from_secs).map(seconds);
    Fields::default()
        .field("Name", mirror.name.as_str())
        .field("State", state(mirror))
        .optional("Conflict", mirror.conflict.as_deref().unwrap_or_default())
        .optional("Reason", mirror.reason.as_deref().unwrap_or_default())
        .optional("Warnings", &mirror.warnings.join("\n"))
        .field("Remote", mirror.remote.as_str())
        .field("Source", mirror.source.as_str())
        .optional("Tenant", mirror.tenant.as_deref().unwrap_or_default())
        .optional("Group", mirror.group.as_deref().unwrap_or_default())
        .field("Size", size::format(mirror.size_bytes))
        .optional("Encrypted", if mirror.encrypted { "yes" } else { "" })
        .field("Generation", mirror.generation.to_string())
        .optional(data, &applied(mirror).unwrap_or_default())
        .optional("Max age", &max_age.unwrap_or_default())
        .optional("Snapshot", &snapshot(mirror.snapshot.as_ref()))
        .optional("Diverged data", &snapshot(mirror.diverged_snapshot.as_ref()))
        .optional("Job", mirror.job.as_deref().unwrap_or_default())
        .field("Volume id", mirror.volume_id.as_str())
        .field("Created", short_time(&mirror.created))
        .render()
}

/// The line that a command prints for a mirror that it has changed.
pub(super) fn outcome(mirror: &Mirror) -> String {
    let name = &mirror.name;
    let data = |words: &str| applied(mirror).map_or_default(|data| format!("{words} {data}"));
    let mut line = match mirror.state {
        MirrorState::Primary => format!("the primary{}", data("; it continues from the data of")),
        MirrorState::Standby => format!("a standby{}", data(" with the data of")),
        other => format!("{}; follow it with `storctl mirror list --watch`", other.word()),
    };
    if let (MirrorState::Standby, Some(snapshot)) = (mirror.state, &mirror.diverged_snapshot) {
        line.extend(["; snapshot ", name, "@", snapshot, " keeps its diverged data"]);
    }
    format!("volume {} is {}\n", mirror.label(), printable(&line))
}

pub(super) fn warn(mirror: &Mirror) {
    for warning in mirror
        .conflict
        .iter()
        .chain(&mirror.reason)
        .chain(&mirror.warnings)
    {
        note(&format!("warning: {}: {}", mirror.label(), printable(warning)));
    }
}

pub(super) fn warn_of(warnings: &[String]) {
    for warning in warnings {
        note(&format!("warning: {}", printable(warning)));
    }
}

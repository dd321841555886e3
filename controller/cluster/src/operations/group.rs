//! The rules for restoring the snapshots or backups of one instant together.
//!
//! A request names one member and its new volume. The commands for all members go into one log entry.

use stor_catalogue::snapshot::{self, Snapshot, SnapshotFilter};
use stor_catalogue::volume::{self, VolumePhase};

use super::{Explanation, OperationError, Result};
use crate::cluster::ReadView;

/// What a request for one snapshot or backup applies to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Scope {
    /// Only the one that it names.
    One,
    /// All that were taken at its instant, as far as the caller may see them.
    Group,
}

/// The refusal of a group that has lost members. `member` is such as "snapshot db1@monday".
pub(super) fn incomplete(member: &str, detail: &str) -> OperationError {
    OperationError::state(
        format!("the group of {member} is incomplete"),
        detail,
        "choose another instant, or take the remaining members one by one, without --group",
    )
}

/// The refusal of a snapshot or backup that has no group.
pub(super) fn alone(member: &str) -> OperationError {
    OperationError::state(format!("{member} belongs to no group"), "", "omit --group")
}

/// The snapshots that a request for `named` applies to, beginning with that one. With them comes the list of those that
/// it leaves out, if there are any.
pub(super) async fn snapshots(
    view: &mut ReadView,
    named: Snapshot,
    scope: Scope,
) -> Result<(Vec<Snapshot>, Option<String>)> {
    let label = format!("snapshot {}", named.full_name());
    let mut others = snapshot::snapshots(view.rows(), SnapshotFilter::Group(named.group)).await?;
    others.retain(|one| one.id != named.id && one.is_live());
    let is_complete = !named.is_group_incomplete && others.len() as u64 + 1 >= named.group_size;
    others.retain(|one| view.may_see(one.tenant.as_ref()));
    others.sort_by_cached_key(Snapshot::full_name);
    match scope {
        Scope::One => {
            let names: Vec<_> = others.iter().map(Snapshot::full_name).collect();
            Ok((vec![named], (!names.is_empty()).then(|| names.join(", "))))
        }
        Scope::Group if !is_complete => Err(incomplete(&label, "Some of its snapshots were deleted.")),
        Scope::Group if named.group_size < 2 => Err(alone(&label)),
        Scope::Group => Ok(([named].into_iter().chain(others).collect(), None)),
    }
}

/// The names for the volumes of all members, if the first gets the name `first`. The others get the same suffix.
pub(super) fn names<'a>(volumes: impl IntoIterator<Item = &'a String>, first: &str) -> Result<Vec<String>> {
    let (mut volumes, mut names) = (volumes.into_iter(), vec![first.to_owned()]);
    let source = volumes.next().map_or("", String::as_str);
    for other in volumes {
        let Some(suffix) = first.strip_prefix(source) else {
            return Err(OperationError::Malformed(Explanation::boxed(
                format!("cannot derive the names of the other members from {first}"),
                "",
                format!("use {source} with a suffix, such as {source}-restored; all members get that suffix"),
            )));
        };
        names.push(format!("{other}{suffix}"));
    }
    Ok(names)
}

/// Accepts new volumes only if none exists, or all do because the request is repeated. One that was restored by itself
/// may have been written since.
pub(super) async fn require_all_or_none(view: &mut ReadView, names: &[String]) -> Result<()> {
    let mut used = Vec::new();
    for name in names {
        let found = volume::volume_named(view.rows(), name).await?;
        if found.is_some_and(|one| one.phase != VolumePhase::Deleting) {
            used.push(name.as_str());
        }
    }
    if used.is_empty() || used.len() == names.len() {
        return Ok(());
    }
    Err(OperationError::coded(
        "exists",
        "some volumes of the group exist already".to_owned(),
        format!("They are {}.", used.join(", ")),
        "choose another suffix, or delete those volumes",
    ))
}

/// Refuses one size for volumes that differ.
pub(super) fn require_no_size(size_bytes: Option<u64>, scope: Scope) -> Result<()> {
    if scope == Scope::Group && size_bytes.is_some() {
        return Err(OperationError::invalid(
            "the volumes of a group keep their sizes; omit the size, and resize them afterwards",
        ));
    }
    Ok(())
}

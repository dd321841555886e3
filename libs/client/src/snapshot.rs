//! The goals of a snapshot.

use stor_api::objects::{Snapshot, SnapshotCopyState, SnapshotState};

use crate::goal::{Fault, GoalState};

/// The snapshot `name`, written as `VOLUME@NAME`, can be used.
pub fn ready(name: &str, snapshot: Option<Snapshot>) -> GoalState<Snapshot> {
    let deleted = || {
        let title = format!("snapshot {name} was deleted while it was being created");
        GoalState::Failed(Fault::cancelled(title, ""))
    };
    snapshot.map_or_else(deleted, |snapshot| match snapshot.state {
        SnapshotState::Ready => GoalState::Done(snapshot),
        SnapshotState::Creating => match creation_progress(&snapshot) {
            (status, None) => GoalState::pending(&snapshot.reason, status),
            (status, percent) => GoalState::Pending(status.to_owned(), percent),
        },
        SnapshotState::Failed => GoalState::Failed(Fault::new(
            format!("cannot create snapshot {name}"),
            &snapshot.reason,
        )),
        SnapshotState::Deleting => deleted(),
    })
}

/// A deleted snapshot is gone, and its name is free or belongs to a new snapshot.
pub fn deleted(snapshot: Option<Snapshot>) -> GoalState<()> {
    let Some(snapshot) = snapshot.filter(|one| one.state == SnapshotState::Deleting) else {
        return GoalState::Done(());
    };
    let nodes: Vec<&str> = snapshot.copies.iter().map(|copy| copy.node.as_str()).collect();
    GoalState::Pending(
        format!("removing snapshot replicas on {}", nodes.join(", ")),
        None,
    )
}

/// Returns the progress message for a snapshot that is not ready, and the percentage copied on its slowest
/// replica.
pub fn creation_progress(snapshot: &Snapshot) -> (&'static str, Option<f64>) {
    let copying = snapshot
        .copies
        .iter()
        .filter(|copy| copy.state == SnapshotCopyState::Copying);
    let slowest = copying
        .map(|copy| percent(copy.copied_bytes.unwrap_or(0), snapshot.size_bytes))
        .min();
    match slowest {
        Some(percent) => ("being copied; writes continue", Some(f64::from(percent))),
        None => ("being created", None),
    }
}

/// `done` as a percentage of `size`.
pub fn percent(done: u64, size: u64) -> u8 {
    u8::try_from(u128::from(done) * 100 / u128::from(size.max(1))).unwrap_or(100)
}

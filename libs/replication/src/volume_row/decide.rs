//! The rules for changing a volume row.
//!
//! [`decide`] is a pure function. The controller runs it in the transaction that applies a Raft entry, and
//! the simulation calls it directly. A change names the state that it expects. If the row has changed since,
//! the change is rejected and the proposer receives the current row. A proposer that lost the response can
//! therefore learn the outcome by retrying (R2, R3).

use super::{Change, EjectReason, MAX_REPLICAS, Rejection, ReplicaEntry, SyncState, VolumeRow};
use crate::ids::{Epoch, Milestone, ReplicaId, View};

/// Applies a change to `row`. Returns the new row, or the reason for rejecting the change.
pub fn decide(row: &VolumeRow, change: &Change) -> Result<VolumeRow, Rejection> {
    let mut next = row.clone();
    match change {
        Change::Attach { owner, expect, force } => {
            expect_epoch(row, *expect)?;
            if let Some(node) = &row.owner
                && !force
            {
                return Err(Rejection::Attached { node: node.clone() });
            }
            begin_epoch(row, &mut next, owner.clone());
        }
        Change::Restart { owner, expect } => {
            expect_epoch(row, *expect)?;
            match &row.owner {
                None => return Err(Rejection::NotAttached),
                Some(node) if node != owner => return Err(Rejection::NotOwner { owner: owner.clone() }),
                Some(_) => begin_epoch(row, &mut next, owner.clone()),
            }
        }
        Change::Detach {
            expect,
            clean,
            milestone,
        } => {
            expect_epoch(row, *expect)?;
            if row.owner.is_none() {
                return Err(Rejection::NotAttached);
            }
            next.owner = None;
            next.clean = *clean;
            for member in next.replicas.values_mut() {
                if member.state == SyncState::InSync && !mutation!(DetachForgetsMilestone) {
                    member.milestone = member.milestone.max(*milestone);
                }
            }
        }
        Change::Remove {
            expect,
            members,
            milestone,
        } => {
            expect_view(row, *expect)?;
            next.view.config = row.view.config.next();
            for (replica, reason) in members {
                let member = next
                    .replicas
                    .get_mut(replica)
                    .ok_or(Rejection::NoSuchReplica { replica: *replica })?;
                if member.state != SyncState::InSync {
                    return Err(Rejection::NothingToDo { replica: *replica });
                }
                member.state = SyncState::Stale {
                    since: Some(next.view.config),
                    reason: *reason,
                };
                member.milestone = *milestone;
                //= docs/dev/replication.md#G2
                if member.pending_removal {
                    next.replicas.remove(replica);
                }
            }
            let (left, min) = (next.in_sync().count(), row.effective_min_in_sync());
            if left < min && !mutation!(MinimumIgnored) {
                return Err(Rejection::TooFewInSync { left, min });
            }
        }
        Change::Add { expect, member, size } => {
            expect_view(row, *expect)?;
            let replica = *member;
            //= docs/dev/replication.md#G3
            if size.is_some_and(|size| size < row.size) {
                return Err(Rejection::TooSmall { replica });
            }
            let member = next
                .replicas
                .get_mut(&replica)
                .ok_or(Rejection::NoSuchReplica { replica })?;
            if member.state == SyncState::InSync {
                return Err(Rejection::NothingToDo { replica });
            }
            member.state = SyncState::InSync;
            next.view.config = row.view.config.next();
            member.joined = Some(next.view.config);
        }
        //= docs/dev/replication.md#S4
        Change::SnapshotReady {
            expect,
            snapshot,
            members,
            ..
        } => {
            if mutation!(SnapshotOfAnyView) {
                expect_epoch(row, expect.epoch)?;
            } else {
                expect_view(row, *expect)?;
            }
            let missing = row.in_sync().find(|replica| !members.contains(replica));
            if let Some(replica) = missing.filter(|_| !mutation!(SnapshotOfSome)) {
                let snapshot = *snapshot;
                return Err(Rejection::SnapshotIncomplete { snapshot, replica });
            }
        }
        Change::SnapshotFailed { expect, .. } | Change::Scrubbed { expect, .. } => {
            expect_epoch(row, *expect)?;
        }
        Change::Place { replica, node } => add_replica(&mut next, *replica, node)?,
        Change::RequestRemoval { replica } => request_removal(row, &mut next, *replica)?,
        Change::Grow { size } => {
            if *size <= row.size {
                return Err(Rejection::CannotShrink { size: row.size });
            }
            next.size = *size;
        }
    }
    next.revision = row.revision.saturating_add(1);
    Ok(next)
}

fn add_replica(next: &mut VolumeRow, replica: ReplicaId, node: &str) -> Result<(), Rejection> {
    if next.replicas.contains_key(&replica) {
        return Err(Rejection::NothingToDo { replica });
    }
    if next.replicas.len() >= MAX_REPLICAS {
        let count = next.replicas.len();
        return Err(Rejection::TooManyReplicas { count });
    }
    let state = SyncState::Stale {
        since: None,
        reason: EjectReason::New,
    };
    let member = ReplicaEntry {
        node: node.to_owned(),
        joined: None,
        state,
        pending_removal: false,
        milestone: Milestone(0),
    };
    next.replicas.insert(replica, member);
    Ok(())
}

/// Deletes a replica or marks it for removal.
///
/// An out-of-sync replica is deleted immediately. So is an in-sync replica of a cleanly detached volume,
/// because all in-sync replicas are then identical and durable. In all other cases only the engine knows
/// whether the remaining replicas have all writes.
//= docs/dev/replication.md#G2
fn request_removal(row: &VolumeRow, next: &mut VolumeRow, replica: ReplicaId) -> Result<(), Rejection> {
    let member = next
        .replicas
        .get_mut(&replica)
        .ok_or(Rejection::NoSuchReplica { replica })?;
    if member.state != SyncState::InSync {
        next.replicas.remove(&replica);
        return Ok(());
    }
    let immediate = row.owner.is_none() && row.clean;
    if member.pending_removal && !immediate {
        return Err(Rejection::NothingToDo { replica });
    }
    member.pending_removal = true;
    let stay = next.replicas.values();
    let left = stay
        .filter(|member| member.state == SyncState::InSync && !member.pending_removal)
        .count();
    let min = row.effective_min_in_sync();
    if left < min {
        return Err(Rejection::TooFewInSync { left, min });
    }
    if immediate {
        next.replicas.remove(&replica);
        next.view.config = row.view.config.next();
    }
    Ok(())
}

fn begin_epoch(row: &VolumeRow, next: &mut VolumeRow, owner: String) {
    next.view.epoch = row.view.epoch.next();
    next.owner = Some(owner);
    next.clean_before = row.clean;
    next.clean = false;
}

fn expect_epoch(row: &VolumeRow, expect: Epoch) -> Result<(), Rejection> {
    expect_view(
        row,
        View {
            epoch: expect,
            config: row.view.config,
        },
    )
}

fn expect_view(row: &VolumeRow, expected: View) -> Result<(), Rejection> {
    if row.view == expected || mutation!(AnyViewExpected) {
        Ok(())
    } else {
        Err(Rejection::ViewChanged {
            expected,
            current: row.view,
        })
    }
}

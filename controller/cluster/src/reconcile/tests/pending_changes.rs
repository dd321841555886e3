//! Tests of the removal of replaced replicas.

use std::sync::Arc;
use std::time::Instant;

use stor_decisions::observed::Observations;
use stor_replication::ids::{Milestone, ReplicaId};
use stor_replication::volume_row::SyncState;

use super::{observations, without};
use crate::reconcile::pending_changes;
use crate::samples::volume;

/// The replica on s2 is out of sync, and the replica on s1 has replaced it.
#[test]
fn stale_replica_is_removed_when_replacement_is_online() {
    let mut volume = volume();
    volume.locations.get_mut(&ReplicaId(0)).unwrap().replaces = Some(ReplicaId(1));
    for owner in [None, Some("k1".to_owned())] {
        volume.row.owner = owner;
        let now = Instant::now();
        let removals =
            |observed| pending_changes::replaced(std::slice::from_ref(&volume), &[].into(), &observed).len();
        assert_eq!(removals(observations(now, Vec::new())), 1);
        assert_eq!(
            removals(without(now, "s1")),
            0,
            "the stale replica may be the only one left"
        );
    }
}

#[test]
fn replica_is_not_removed_while_remaining_one_is_rolled_back() {
    let mut volume = volume();
    volume.row.clean = true;
    for (id, member) in &mut volume.row.replicas {
        (member.state, member.milestone, member.pending_removal) =
            (SyncState::InSync, Milestone(8), id.0 == 0);
    }
    for (reported_milestone, removals) in [(8, 1), (7, 0)] {
        let now = Instant::now();
        let mut s2 = observations(now, Vec::new()).last("s2").unwrap().clone();
        s2.replicas
            .values_mut()
            .for_each(|report| report.milestone = reported_milestone);
        let observed = Observations::new([("s2".to_owned(), Arc::new(s2))].into(), now);
        assert_eq!(
            pending_changes::pending_removals(std::slice::from_ref(&volume), &observed).len(),
            removals
        );
    }
}

//= docs/dev/replication.md#C2
//! Scrub majority vote: the majority is authoritative. Without a majority, the operator has to choose a
//! replica.

use stor_replication::digest::Unit;
use stor_replication::ids::ReplicaId;
use stor_replication::scrub::ScrubEnd;

use super::bench::{A, B, C, Rig, row};

fn other() -> Unit {
    Unit::of(b"other")
}

fn run_scrub(rig: &mut Rig) -> (Vec<ReplicaId>, Vec<ReplicaId>) {
    rig.request_scrub(Some(1), 0);
    rig.scrub(3000);
    (rig.copied_from.clone(), rig.copied_to.clone())
}

#[test]
fn two_matching_replicas_repair_the_third() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 1));
    rig.set_sector(A, 20, other());
    assert_eq!(run_scrub(&mut rig), (vec![B], vec![A]));
    assert!(rig.found[0].has_majority());
}

#[test]
fn two_differing_replicas_need_an_operator_choice() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, Some(B));
    rig.run(200);
    rig.set_sector(B, 20, other());
    assert_eq!(run_scrub(&mut rig), (vec![], vec![]));
    assert!(!rig.found[0].has_majority());
    assert_eq!((rig.outcome, rig.ended), ((0, 1), Some(ScrubEnd::Complete)));
    rig.prefer = Some(A);
    rig.request_scrub(Some(2), 0);
    rig.scrub(3000);
    assert_eq!(
        (rig.copied_from.clone(), rig.copied_to.clone()),
        (vec![A], vec![B])
    );
    assert_eq!(rig.outcome, (1, 1));
}

#[test]
fn majority_overrides_the_preferred_replica() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 1));
    rig.prefer = Some(A);
    rig.set_sector(A, 20, other());
    assert_eq!(run_scrub(&mut rig), (vec![B], vec![A]));
}

#[test]
fn unreadable_preferred_replica_does_not_break_a_tie() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 1));
    rig.prefer = Some(A);
    rig.set_sector(A, 20, Unit::Unreadable);
    rig.set_sector(B, 20, other());
    rig.request_scrub(Some(1), 0);
    rig.scrub(15_000);
    assert_eq!((rig.copied_to.clone(), rig.outcome), (vec![], (0, 1)));
}

#[test]
fn unreadable_sector_is_repaired_from_another_replica() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.set_sector(A, 20, Unit::Unreadable);
    assert_eq!(run_scrub(&mut rig), (vec![B], vec![A]));
    assert_eq!(rig.found[0].unreadable, [A]);
    assert!(!rig.found[0].has_majority() && rig.found[0].mismatched.is_empty());
}

#[test]
fn transient_read_errors_do_not_make_the_minority_authoritative() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 1));
    rig.set_sector(C, 20, other());
    for replica in [A, B] {
        rig.set_sector(replica, 20, Unit::Unreadable);
    }
    rig.request_scrub(Some(1), 0);
    rig.scrub(900);
    assert_eq!((rig.found.len(), rig.copied_to.clone()), (0, vec![]));
    for replica in [A, B] {
        rig.set_sector(replica, 20, Unit::of(b"good"));
    }
    rig.scrub(10_000);
    assert_eq!(
        (rig.copied_from.clone(), rig.copied_to.clone()),
        (vec![A], vec![C])
    );
    assert!(rig.found[0].has_majority());
}

#[test]
fn only_readable_replica_becomes_the_source_after_rechecks() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 1));
    for replica in [A, B] {
        rig.set_sector(replica, 20, Unit::Unreadable);
    }
    rig.request_scrub(Some(1), 0);
    rig.scrub(5000);
    assert_eq!(
        rig.copied_to,
        [],
        "the repair must wait until the block has been rechecked"
    );
    rig.scrub(10_000);
    assert_eq!(
        (rig.copied_from.clone(), rig.copied_to.clone()),
        (vec![C], vec![A, B])
    );
    assert!(!rig.found[0].has_majority());
    assert_eq!(rig.outcome, (1, 0));
}

#[test]
fn sector_unreadable_on_all_replicas_is_reported_as_unrepaired() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.set_sector(A, 20, Unit::Unreadable);
    rig.set_sector(B, 20, Unit::Unreadable);
    assert_eq!(run_scrub(&mut rig), (vec![], vec![]));
    assert_eq!(rig.found[0].authoritative, None);
    assert_eq!(rig.outcome, (0, 1));
}

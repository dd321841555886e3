//= docs/replication.md#C2
//! What most copies hold is right; of two that differ, the one that somebody names.

use stor_replication::digest::Unit;
use stor_replication::ids::ReplicaId;
use stor_replication::scrub::ScrubEnd;

use super::bench::{A, B, C, Rig, row};

fn other() -> Unit {
    Unit::of(b"other")
}

fn mended(rig: &mut Rig) -> (Vec<ReplicaId>, Vec<ReplicaId>) {
    rig.ask_scrub(Some(1), 0);
    rig.scrub(3000);
    (rig.copied_from.clone(), rig.copied_to.clone())
}

#[test]
fn of_three_the_two_that_agree() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 1));
    rig.units(A, 20, other());
    assert_eq!(mended(&mut rig), (vec![B], vec![A]));
    assert!(rig.found[0].is_certain());
}

#[test]
fn of_two_neither_until_somebody_says_which() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, Some(B));
    rig.run(200);
    rig.units(B, 20, other());
    assert_eq!(mended(&mut rig), (vec![], vec![]));
    assert!(!rig.found[0].is_certain());
    assert_eq!((rig.outcome, rig.ended), ((0, 1), Some(ScrubEnd::Complete)));
    rig.prefer = Some(A);
    rig.ask_scrub(Some(2), 0);
    rig.scrub(3000);
    assert_eq!(
        (rig.copied_from.clone(), rig.copied_to.clone()),
        (vec![A], vec![B])
    );
    assert_eq!(rig.outcome, (1, 1));
}

#[test]
fn against_two_that_agree_nobody_is_named() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 1));
    rig.prefer = Some(A);
    rig.units(A, 20, other());
    assert_eq!(mended(&mut rig), (vec![B], vec![A]));
}

#[test]
fn one_that_is_named_and_can_not_be_read_decides_nothing() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 1));
    rig.prefer = Some(A);
    rig.units(A, 20, Unit::Unreadable);
    rig.units(B, 20, other());
    rig.ask_scrub(Some(1), 0);
    rig.scrub(15_000);
    assert_eq!((rig.copied_to.clone(), rig.outcome), (vec![], (0, 1)));
}

#[test]
fn what_one_can_not_read_another_has() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.units(A, 20, Unit::Unreadable);
    assert_eq!(mended(&mut rig), (vec![B], vec![A]));
    assert_eq!(rig.found[0].unreadable, [A]);
    assert!(!rig.found[0].is_certain() && rig.found[0].wrong.is_empty());
}

#[test]
fn one_that_can_be_read_is_not_believed_against_two_that_can_not_for_a_moment() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 1));
    rig.units(C, 20, other());
    for replica in [A, B] {
        rig.units(replica, 20, Unit::Unreadable);
    }
    rig.ask_scrub(Some(1), 0);
    rig.scrub(900);
    assert_eq!((rig.found.len(), rig.copied_to.clone()), (0, vec![]));
    for replica in [A, B] {
        rig.units(replica, 20, Unit::of(b"good"));
    }
    rig.scrub(10_000);
    assert_eq!(
        (rig.copied_from.clone(), rig.copied_to.clone()),
        (vec![A], vec![C])
    );
    assert!(rig.found[0].is_certain());
}

#[test]
fn one_that_can_be_read_is_all_there_is_when_the_others_never_can() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 1));
    for replica in [A, B] {
        rig.units(replica, 20, Unit::Unreadable);
    }
    rig.ask_scrub(Some(1), 0);
    rig.scrub(5000);
    assert_eq!(rig.copied_to, [], "not before it was looked at again and again");
    rig.scrub(10_000);
    assert_eq!(
        (rig.copied_from.clone(), rig.copied_to.clone()),
        (vec![C], vec![A, B])
    );
    assert!(!rig.found[0].is_certain());
    assert_eq!(rig.outcome, (1, 0));
}

#[test]
fn what_nobody_can_read_is_told_and_left() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.units(A, 20, Unit::Unreadable);
    rig.units(B, 20, Unit::Unreadable);
    assert_eq!(mended(&mut rig), (vec![], vec![]));
    assert_eq!(rig.found[0].right, None);
    assert_eq!(rig.outcome, (0, 1));
}

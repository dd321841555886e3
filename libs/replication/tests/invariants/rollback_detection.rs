//! Rollback detection: a disk that was reverted to an earlier state is recognised by its outdated milestone.

use std::collections::BTreeMap;

use stor_replication::body::Body;
use stor_replication::engine::{Event, ReplicaFault, State};
use stor_replication::ids::{Milestone, ReplicaId};
use stor_replication::replica;
use stor_replication::volume_row::{Change, EjectReason, decide};
use stor_replication::wire::payloads::Roster;
use stor_replication::wire::{Kind, flags};

use super::bench::{A, B, Bench, C, Rig, SIZE, Sent, block, cache, row, view};

fn set_milestones(rig: &mut Rig, stored: &[(ReplicaId, u64)]) {
    rig.milestones = stored.iter().map(|(id, last)| (*id, Milestone(*last))).collect();
}

/// Returns the replicas of the proposed removal, and the milestone that each of them must report when it
/// returns.
fn removal(rig: &Rig) -> Option<(Vec<(ReplicaId, EjectReason)>, Milestone)> {
    match rig.proposed.first() {
        Some((
            _,
            Change::Remove {
                members, milestone, ..
            },
        )) => Some((members.clone(), *milestone)),
        _ => None,
    }
}

//= docs/dev/replication.md#R11
#[test]
fn in_sync_replica_with_outdated_milestone_is_never_read() {
    for roles in [[A, B], [B, A]] {
        let [rolled_back, current] = roles;
        let mut rig = Rig::new(row(&[A, B], &[], 1), true, None);
        set_milestones(&mut rig, &[(rolled_back, 5), (current, 7)]);
        rig.run(300);
        assert_eq!(
            rig.engine.state(rig.now),
            State::Starting,
            "the engine must not serve while a rolled-back replica is in sync"
        );
        assert_eq!(
            removal(&rig),
            Some((vec![(rolled_back, EjectReason::Disagrees)], Milestone(6)))
        );
        assert_eq!(
            rig.milestones[&rolled_back],
            Milestone(5),
            "a newer milestone would hide the rollback"
        );
        rig.decide();
        rig.run(3000);
        assert_eq!(rig.engine.state(rig.now), State::Serving);
        assert_eq!(
            rig.engine.counters().resynced_bytes,
            SIZE,
            "no map lists the lost writes, so a full resync is needed"
        );
    }
}

//= docs/dev/replication.md#R11
#[test]
fn replica_one_milestone_behind_is_not_rolled_back() {
    // The previous engine crashed after only B had stored the latest milestone.
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, None);
    set_milestones(&mut rig, &[(A, 6), (B, 7)]);
    rig.run(1500);
    assert_eq!(rig.engine.state(rig.now), State::Serving);
    assert_eq!(rig.proposed, []);
    assert_eq!(
        rig.milestones,
        BTreeMap::from([(A, Milestone(7)), (B, Milestone(7))])
    );
}

//= docs/dev/replication.md#R11
#[test]
fn replica_that_reconnects_rolled_back_is_removed_and_fully_resynced() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    let before = rig.milestones[&B];
    rig.write(1, block(0));
    rig.run(3000);
    assert!(
        rig.milestones[&B].0 >= before.0 + 2,
        "a write must raise the milestone twice, or a rollback is undetectable"
    );
    rig.take_offline(B);
    rig.milestones.insert(B, Milestone(1).max(before));
    rig.bring_online(B);
    rig.run(200);
    let removed = removal(&rig).map(|(members, _)| members);
    assert_eq!(removed, Some(vec![(B, EjectReason::Disagrees)]));
    rig.decide();
    rig.run(20_000);
    assert_eq!(rig.engine.counters().resynced_bytes, SIZE);
}

//= docs/dev/replication.md#R11
#[test]
fn returning_replica_needs_the_milestone_of_its_removal() {
    for (reported, copied) in [(6, SIZE), (7, 0), (0, 0)] {
        let mut row = row(&[A], &[B], 1);
        row.replicas.get_mut(&B).unwrap().milestone = Milestone(7);
        let mut rig = Rig::new(row, true, None);
        set_milestones(&mut rig, &[(A, 9), (B, reported)]);
        rig.run(3000);
        assert_eq!(
            rig.engine.counters().resynced_bytes,
            copied,
            "with milestone {reported}"
        );
        assert_eq!(rig.proposed.len(), 1, "the addition must be proposed");
        assert_eq!(
            rig.milestones[&B],
            Milestone(9),
            "the joining replica must store the current milestone"
        );
    }
}

//= docs/dev/replication.md#R11
#[test]
fn next_milestone_waits_until_all_replicas_stored_the_previous() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    let before = rig.milestones[&A];
    rig.write(1, block(0));
    let held = |sent: &Sent| sent.replica == B && sent.header.kind == Kind::StoreView;
    rig.run_if(3000, |sent| !held(sent));
    assert_eq!(
        rig.milestones[&A],
        before.next(),
        "B would appear rolled back after a crash of all nodes"
    );
    rig.run(100);
    assert_eq!(rig.milestones[&A], before.next().next());
    assert_eq!(rig.milestones[&B], before.next().next());
    // After the flush and its milestones, the data no longer changes, so the milestone stays the same.
    rig.run(20_000);
    let idle_milestone = rig.milestones[&A];
    rig.run(120_000);
    assert_eq!(rig.milestones[&A], idle_milestone);
}

//= docs/dev/replication.md#R11
#[test]
fn replica_persists_and_reports_its_highest_milestone() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let store_milestone = |bench: &mut Bench, milestone, in_sync| {
        let mut header = bench.header(Kind::StoreView, view(1, 0));
        (header.offset, header.flags) = (milestone, if in_sync { flags::IN_SYNC } else { 0 });
        let roster = Roster {
            in_sync: vec![A, B, C],
            absent: Vec::new(),
        };
        bench.request(1, header, Body::Bytes(roster.encode()));
        bench.stored();
    };
    store_milestone(&mut bench, 9, true);
    store_milestone(&mut bench, 8, true);
    store_milestone(&mut bench, 12, false);
    let mut bench = bench.restart(cache(1));
    let mut header = bench.header(Kind::Open, view(2, 0));
    header.flags = flags::IN_SYNC;
    let mut out = bench.request(2, header, Body::None);
    out.extend(bench.stored());
    out.extend(bench.tick(2000));
    let reported = out.iter().find_map(|command| match command {
        replica::Command::Reply { header, .. } if header.kind == Kind::Open => Some(header.offset),
        _ => None,
    });
    assert_eq!(reported, Some(9));
}

//= docs/dev/replication.md#R11
#[test]
fn rollback_before_clean_detach_is_detected_without_other_replicas() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.run(1000);
    let old_milestone = rig.milestones[&A];
    rig.write(2, block(0));
    rig.step(Event::Stop);
    rig.run(300);
    assert_eq!(rig.engine.state(rig.now), State::Stopped { clean: true });
    let (expect, milestone) = (rig.row.view.epoch, rig.engine.min_milestone());
    let detached = decide(
        &rig.row,
        &Change::Detach {
            expect,
            clean: true,
            milestone,
        },
    )
    .unwrap();
    let attached = decide(
        &detached,
        &Change::Attach {
            owner: "n1".into(),
            expect,
            force: false,
        },
    )
    .unwrap();

    for (reported, served) in [(old_milestone, false), (rig.milestones[&A], true)] {
        let mut next = Rig::new(attached.clone(), false, None);
        next.milestones.insert(A, reported);
        next.offline.push(B);
        next.run(2000);
        assert_eq!(
            removal(&next).is_some(),
            served,
            "B may be removed only if A was not rolled back"
        );
        let rolled_back = (A, ReplicaFault::RolledBack);
        assert_eq!(
            next.engine.replica_faults(next.now).contains(&rolled_back),
            !served
        );
    }
}

//= docs/dev/replication.md#R11
#[test]
fn region_stays_dirty_until_two_milestones_follow_its_flush() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.run_if(7000, |sent| sent.header.kind != Kind::Flush);
    let before_flush = rig.milestones[&B];
    rig.run_if(7000, |sent| {
        !matches!(sent.header.kind, Kind::StoreView | Kind::Clean)
    });
    assert_eq!(rig.waiting(Kind::Clean), []);
    rig.run_if(2000, |sent| sent.header.kind != Kind::Clean);
    assert_eq!(rig.waiting(Kind::Clean), [A, B]);
    assert!(before_flush.is_older_than(rig.engine.min_milestone()));
}

//= docs/dev/replication.md#R11
#[test]
fn in_sync_replicas_adopt_higher_milestone_of_rejoining_replica() {
    let mut rig = Rig::new(row(&[A], &[B], 1), true, None);
    set_milestones(&mut rig, &[(A, 3), (B, 50)]);
    rig.run(3000);
    rig.decide();
    rig.run(3000);
    assert!(rig.milestones[&A] >= Milestone(50), "A would appear rolled back");
    assert_eq!(rig.engine.replica_faults(rig.now), []);
}

//= docs/dev/replication.md#R11
#[test]
fn replica_that_may_have_been_removed_is_not_read_until_the_outcome() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    let mut next_io = 1..;
    let mut source = |rig: &mut Rig| {
        rig.read(next_io.next().unwrap(), block(0));
        rig.waiting(Kind::Read)
    };
    assert_eq!(source(&mut rig), [A]);
    rig.run(10);
    rig.take_offline(A);
    rig.run(700);
    assert_eq!(rig.proposed.len(), 1);
    rig.bring_online(A);
    rig.run(500);
    assert_eq!(source(&mut rig), [B]);
    rig.run(2000);
    assert_eq!(rig.proposed.len(), 2, "the removal is withdrawn");
    assert_eq!(source(&mut rig), [B]);

    // The withdrawal reaches the catalogue first.
    rig.proposed.remove(0);
    rig.decide();
    rig.run(100);
    assert_eq!(source(&mut rig), [A]);
}

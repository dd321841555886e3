//! A disk that was put back to an earlier state is found out by the milestones it lacks.

use std::collections::BTreeMap;

use stor_replication::body::Body;
use stor_replication::engine::{Event, ReplicaFault, State};
use stor_replication::ids::{Milestone, ReplicaId};
use stor_replication::replica;
use stor_replication::volume_row::{Change, EjectReason, decide};
use stor_replication::wire::payloads::Roster;
use stor_replication::wire::{Kind, flags};

use super::bench::{A, B, Bench, C, Rig, SIZE, Sent, block, cache, row, view};

fn with(rig: &mut Rig, stored: &[(ReplicaId, u64)]) {
    rig.milestones = stored.iter().map(|(id, last)| (*id, Milestone(*last))).collect();
}

/// Who is to be removed, and what each must have stored.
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

//= docs/replication.md#R11
#[test]
fn a_member_without_the_last_milestones_is_not_served_from() {
    for others in [[A, B], [B, A]] {
        let [old, good] = others;
        let mut rig = Rig::new(row(&[A, B], &[], 1), true, None);
        with(&mut rig, &[(old, 5), (good, 7)]);
        rig.run(300);
        assert_eq!(
            rig.engine.state(rig.now),
            State::Starting,
            "what it lacks could be read"
        );
        assert_eq!(
            removal(&rig),
            Some((vec![(old, EjectReason::Disagrees)], Milestone(6)))
        );
        assert_eq!(
            rig.milestones[&old],
            Milestone(5),
            "it was told what would hide its age"
        );
        rig.decide();
        rig.run(3000);
        assert_eq!(rig.engine.state(rig.now), State::Serving);
        assert_eq!(
            rig.engine.counters().resynced_bytes,
            SIZE,
            "it lacks what no map names"
        );
    }
}

//= docs/replication.md#R11
#[test]
fn one_behind_is_not_old() {
    // The engine died between the two.
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, None);
    with(&mut rig, &[(A, 6), (B, 7)]);
    rig.run(1500);
    assert_eq!(rig.engine.state(rig.now), State::Serving);
    assert_eq!(rig.proposed, []);
    assert_eq!(
        rig.milestones,
        BTreeMap::from([(A, Milestone(7)), (B, Milestone(7))])
    );
}

//= docs/replication.md#R11
#[test]
fn one_that_comes_back_older_is_removed_and_gets_everything() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    let before = rig.milestones[&B];
    rig.write(1, block(0));
    rig.run(3000);
    assert!(
        rig.milestones[&B].0 >= before.0 + 2,
        "an old copy could not be told"
    );
    rig.lose(B);
    rig.milestones.insert(B, Milestone(1).max(before));
    rig.back(B);
    rig.run(200);
    let removed = removal(&rig).map(|(members, _)| members);
    assert_eq!(removed, Some(vec![(B, EjectReason::Disagrees)]));
    rig.decide();
    rig.run(20_000);
    assert_eq!(rig.engine.counters().resynced_bytes, SIZE);
}

//= docs/replication.md#R11
#[test]
fn one_that_was_away_needs_what_it_had_when_it_left() {
    for (shown, copied) in [(6, SIZE), (7, 0), (0, 0)] {
        let mut row = row(&[A], &[B], 1);
        row.replicas.get_mut(&B).unwrap().milestone = Milestone(7);
        let mut rig = Rig::new(row, true, None);
        with(&mut rig, &[(A, 9), (B, shown)]);
        rig.run(3000);
        assert_eq!(
            rig.engine.counters().resynced_bytes,
            copied,
            "with milestone {shown}"
        );
        assert_eq!(rig.proposed.len(), 1, "it joins");
        assert_eq!(
            rig.milestones[&B],
            Milestone(9),
            "and is as far as the others then"
        );
    }
}

//= docs/replication.md#R11
#[test]
fn the_next_is_told_when_all_have_the_last() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    let before = rig.milestones[&A];
    rig.write(1, block(0));
    let held = |sent: &Sent| sent.replica == B && sent.header.kind == Kind::StoreView;
    rig.run_if(3000, |sent| !held(sent));
    assert_eq!(
        rig.milestones[&A],
        before.next(),
        "B would look old should all die now"
    );
    rig.run(100);
    assert_eq!(rig.milestones[&A], before.next().next());
    assert_eq!(rig.milestones[&B], before.next().next());
    // After the flush and its milestones, nothing changes that an old copy could lack.
    rig.run(20_000);
    let settled = rig.milestones[&A];
    rig.run(120_000);
    assert_eq!(rig.milestones[&A], settled);
}

//= docs/replication.md#R11
#[test]
fn a_replica_keeps_the_last_and_shows_it() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let tell = |bench: &mut Bench, milestone, member| {
        let mut header = bench.header(Kind::StoreView, view(1, 0));
        (header.offset, header.flags) = (milestone, if member { flags::MEMBER } else { 0 });
        let roster = Roster {
            in_sync: vec![A, B, C],
            absent: Vec::new(),
        };
        bench.ask(1, header, Body::Bytes(roster.encode()));
        bench.stored();
    };
    tell(&mut bench, 9, true);
    tell(&mut bench, 8, true);
    tell(&mut bench, 12, false);
    let mut bench = bench.restart(cache(1));
    let mut header = bench.header(Kind::Open, view(2, 0));
    header.flags = flags::MEMBER;
    let mut out = bench.ask(2, header, Body::None);
    out.extend(bench.stored());
    out.extend(bench.tick(2000));
    let shown = out.iter().find_map(|command| match command {
        replica::Command::Reply { header, .. } if header.kind == Kind::Open => Some(header.offset),
        _ => None,
    });
    assert_eq!(shown, Some(9));
}

//= docs/replication.md#R11
#[test]
fn a_copy_from_before_a_clean_detach_is_not_served_even_when_it_is_alone() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.run(1000);
    let copied = rig.milestones[&A];
    rig.write(2, block(0));
    rig.step(Event::Stop);
    rig.run(300);
    assert_eq!(rig.engine.state(rig.now), State::Stopped { clean: true });
    let (expect, milestone) = (rig.row.view.epoch, rig.engine.least_milestone());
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

    for (shown, served) in [(copied, false), (rig.milestones[&A], true)] {
        let mut next = Rig::new(attached.clone(), false, None);
        next.milestones.insert(A, shown);
        next.away.push(B);
        next.run(2000);
        assert_eq!(
            removal(&next).is_some(),
            served,
            "the current replica may be removed"
        );
        let rolled_back = (A, ReplicaFault::RolledBack);
        assert_eq!(
            next.engine.replica_faults(next.now).contains(&rolled_back),
            !served
        );
    }
}

//= docs/replication.md#R11
#[test]
fn a_region_stays_dirty_until_two_milestones_have_followed_its_flush() {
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
    assert!(before_flush.is_older_than(rig.engine.least_milestone()));
}

//= docs/replication.md#R11
#[test]
fn members_catch_up_with_the_higher_milestone_of_a_replica_that_rejoins() {
    let mut rig = Rig::new(row(&[A], &[B], 1), true, None);
    with(&mut rig, &[(A, 3), (B, 50)]);
    rig.run(3000);
    rig.decide();
    rig.run(3000);
    assert!(rig.milestones[&A] >= Milestone(50), "it would look rolled back");
    assert_eq!(rig.engine.replica_faults(rig.now), []);
}

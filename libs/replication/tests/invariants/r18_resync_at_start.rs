//= docs/dev/replication.md#R18
//! A starting engine that may not remove an absent replica resyncs another one in its place.

use stor_replication::body::Body;
use stor_replication::engine::{Event, IoError, State};
use stor_replication::ids::{Milestone, ReplicaId};
use stor_replication::wire::{DIRTY_MAP, Kind, Status};

use super::bench::{A, B, C, Rig, Sent, block, cache, lost, row};
use super::stack::written;

/// `A` is absent, `B` has promised with region 0 dirty, and `C` is out of sync in regions 0 and 1.
fn takeover() -> Rig {
    let mut row = row(&[A, B], &[C], 2);
    row.clean_before = false;
    let mut rig = Rig::new(row, false, None);
    rig.offline.push(A);
    rig.dirty.extend([(B, 0b01), (C, 0b11)]);
    rig.milestones.insert(B, Milestone(7));
    rig.info.get_mut(&C).unwrap().stored = rig.row.view;
    rig
}

fn in_sync(rig: &Rig) -> Vec<ReplicaId> {
    rig.row.in_sync().collect()
}

fn is_out_of_sync_map(sent: &Sent) -> bool {
    sent.header.kind == Kind::GetMap && sent.header.length != DIRTY_MAP
}

fn is_copy(sent: &Sent) -> bool {
    sent.replica == C && sent.header.kind == Kind::Zero
}

#[test]
fn out_of_sync_replica_replaces_the_absent_one() {
    let mut rig = takeover();
    rig.write(1, block(0));
    rig.run_if(2000, |sent| !is_copy(sent));
    let reason = rig.engine.wait_reason(rig.now).unwrap();
    assert!(reason.ends_with("on n3 is resynced to replace it"), "{reason}");
    rig.run(200);
    rig.decide();
    assert_eq!((in_sync(&rig), rig.milestones[&C]), (vec![A, B, C], Milestone(7)));
    rig.run(200);
    assert!(!rig.is_done(1));
    rig.decide();
    rig.run(200);
    assert_eq!((in_sync(&rig), &rig.done[&1]), (vec![B, C], &Ok(None)));
}

#[test]
fn start_waits_for_the_dirty_map_of_the_new_member() {
    let mut rig = takeover();
    let is_map = |sent: &Sent| sent.header.kind == Kind::GetMap && sent.header.length == DIRTY_MAP;
    rig.run(2000);
    for _ in 0..2 {
        rig.decide();
        rig.run_if(200, |sent| !is_map(sent));
    }
    assert_eq!(rig.engine.state(rig.now), State::Starting);
    rig.run(100);
    assert_eq!(rig.engine.state(rig.now), State::Serving);
}

#[test]
fn region_that_was_dirty_on_the_original_or_the_target_stays_dirty() {
    let mut rig = takeover();
    rig.dirty.insert(C, 0b10);
    rig.run_if(2000, |sent| !is_out_of_sync_map(sent));
    let map = rig.take(Kind::GetMap, B);
    rig.respond_with(&map, Status::Ok, Body::Bytes(vec![0xff; 16]));
    rig.run_if(200, |sent| sent.header.kind != Kind::Clean);
    let cleans = rig.sent.iter().filter(|sent| sent.header.kind == Kind::Clean);
    let regions: Vec<u8> = cleans
        .flat_map(|sent| sent.body.bytes().iter().step_by(4).copied())
        .collect();
    assert_eq!(regions, [2, 3, 4, 5, 6, 7]);
}

#[test]
fn hole_in_a_dirty_region_of_the_original_is_not_skipped() {
    let mut rig = takeover();
    rig.dirty.remove(&C);
    rig.run_if(2000, |sent| !is_out_of_sync_map(sent));
    let map = rig.take(Kind::GetMap, B);
    rig.respond_with(&map, Status::NoMap, Body::None);
    rig.run_if(200, |sent| !is_copy(sent));
    assert_eq!(rig.take(Kind::Zero, C).header.offset, 0);
}

#[test]
fn replica_that_lost_writes_or_was_rolled_back_is_no_original() {
    let spoilers: [fn(&mut Rig); 2] = [
        |rig| rig.info.get_mut(&B).unwrap().loss = lost(3),
        |rig| rig.milestones.extend([(C, Milestone(9))]),
    ];
    for spoil in spoilers {
        let mut rig = takeover();
        spoil(&mut rig);
        rig.run(70_000);
        assert_eq!(
            (rig.engine.counters().resynced_bytes, &rig.proposed[..]),
            (0, &[][..])
        );
    }
}

#[test]
fn resync_ends_when_the_original_loses_its_cache() {
    let mut rig = takeover();
    rig.run_if(2000, |sent| !is_copy(sent));
    rig.take_offline(B);
    let info = rig.info.get_mut(&B).unwrap();
    (info.cache, info.loss) = (cache(9), lost(3));
    rig.bring_online(B);
    rig.run(70_000);
    assert_eq!((rig.engine.progress(), rig.proposed), (vec![], vec![]));
}

#[test]
fn resync_starts_again_after_the_repair_if_the_absent_replica_returns() {
    let mut rig = takeover();
    rig.milestones.insert(A, Milestone(7));
    rig.run_if(2000, |sent| !is_copy(sent));
    rig.bring_online(A);
    rig.run_if(1500, |sent| {
        !is_copy(sent) && !matches!(sent.header.kind, Kind::Read | Kind::Write)
    });
    assert_eq!(rig.engine.state(rig.now), State::Serving);
    assert!(rig.engine.divergent_bytes() > 0 && rig.engine.progress().is_empty());
    rig.run(1000);
    rig.decide();
    assert_eq!(in_sync(&rig), [A, B, C]);
}

#[test]
fn damaged_sector_of_the_original_fails_alone_until_the_absent_replica_returns() {
    for is_dirty in [false, true] {
        let mut stack = written(&[A, B, C]);
        stack.kill(C);
        stack.write(1, &[5]);
        stack.settle();
        if is_dirty {
            stack.write(9, &[9]);
        }
        stack.kill(A);
        stack.damage(B, 1, 99);
        stack.restart(C);
        stack.row.min_in_sync = 2;
        stack.crash_engine();
        stack.settle();
        assert_eq!(stack.row.in_sync().collect::<Vec<_>>(), [B, C]);
        assert_eq!(
            (stack.read(1, 1), stack.read(2, 2)),
            (Err(IoError::Media), Ok(vec![3, 4]))
        );
        stack.restart(A);
        stack.settle();
        let state = format!(
            "dirty: {is_dirty}, disks {:?}, {:?}",
            stack.on_disks(1),
            stack.row
        );
        assert_eq!(stack.read(1, 1), Ok(vec![5]), "{state}");
    }
}

#[test]
fn stop_is_not_clean_once_a_replica_may_have_joined() {
    for (millis, clean) in [(100, true), (2000, false)] {
        let mut rig = Rig::new(row(&[A, B], &[C], 2), false, None);
        rig.offline.push(A);
        rig.run(millis);
        rig.step(Event::Stop);
        assert_eq!(rig.engine.state(rig.now), State::Stopped { clean });
    }
}

#[test]
fn row_tells_whether_an_engine_could_start() {
    let row = row(&[A, B], &[C], 2);
    for (usable, expected) in [(&[A, B][..], true), (&[B, C], true), (&[B], false), (&[C], false)] {
        assert_eq!(
            row.can_start_with(|id| usable.contains(&id)),
            expected,
            "{usable:?}"
        );
    }
}

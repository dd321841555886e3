//= docs/dev/replication.md#R9
//! Lost write cache: an in-sync replica that reconnects with a different cache identity has lost its
//! unflushed writes.

use stor_replication::engine::{Request, State};
use stor_replication::ids::Milestone;
use stor_replication::volume_row::{Change, EjectReason};
use stor_replication::wire::Kind;

use super::bench::{A, B, C, Rig, Sent, block, cache, lost, row, view};

fn reboot(rig: &mut Rig, replica: stor_replication::ids::ReplicaId) {
    reboot_and_run_if(rig, replica, |_| true);
}

fn reboot_and_run_if(
    rig: &mut Rig,
    replica: stor_replication::ids::ReplicaId,
    filter: impl Fn(&Sent) -> bool,
) {
    rig.take_offline(replica);
    let info = rig.info.get_mut(&replica).unwrap();
    info.cache = cache(9);
    info.loss = lost(3);
    rig.bring_online(replica);
    rig.run_if(200, filter);
}

#[test]
fn rebooted_replica_with_unflushed_writes_is_removed() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.run(20);
    assert!(rig.is_done(1));
    reboot(&mut rig, B);
    let remove = Change::Remove {
        expect: view(3, 1),
        members: vec![(B, EjectReason::CacheLost)],
        milestone: Milestone(0),
    };
    assert_eq!(
        rig.proposed
            .iter()
            .map(|(_, change)| change.clone())
            .collect::<Vec<_>>(),
        [remove]
    );
}

#[test]
fn rebooted_replica_without_unflushed_writes_stays_in_sync() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.run(20);
    rig.submit(2, Request::Flush);
    rig.run(20);
    reboot(&mut rig, B);
    assert_eq!(rig.proposed, []);
}

#[test]
fn pending_writes_are_resent_when_the_cache_is_unchanged() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.respond_if(|sent| sent.replica == A);
    rig.take_offline(B);
    rig.bring_online(B);
    rig.run(200);
    assert_eq!(rig.done[&1], Ok(None));
}

#[test]
fn rebooted_replica_is_repaired_if_it_cannot_be_removed() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    rig.run(20);
    reboot(&mut rig, B);
    assert_eq!(rig.proposed, []);
    rig.submit(2, Request::Read(block(0)));
    rig.run_if(50, |sent| sent.header.kind != Kind::Write);
    assert!(!rig.is_done(2) || rig.engine.divergent_bytes() == 0);
    rig.run(1000);
    assert!(rig.is_done(2));
    assert!(
        rig.engine.counters().repaired_bytes >= 1 << 20,
        "the dirty region must be repaired on B"
    );
    assert_eq!(rig.engine.divergent_bytes(), 0);
}

#[test]
fn repair_copy_is_repeated_if_a_target_loses_its_cache() {
    let mut rig = Rig::new(row(&[A, B, C], &[], 3), true, None);
    rig.dirty.insert(A, 1);
    rig.run_if(200, |sent| sent.header.kind != Kind::Write);
    // The repair writes to two replicas. One acknowledges all writes and loses its cache before the other has
    // responded.
    let victim = rig.waiting(Kind::Write)[0];
    let of_victim = |sent: &Sent| sent.replica == victim;
    rig.respond_if(of_victim);
    rig.take_offline(victim);
    let info = rig.info.get_mut(&victim).unwrap();
    info.cache = cache(9);
    info.loss = lost(3);
    rig.bring_online(victim);
    rig.run_if(200, |sent| sent.header.kind != Kind::Write);
    let mut recopied = std::collections::BTreeSet::new();
    for _ in 0..100 {
        rig.run_if(10, |sent| !(of_victim(sent) && sent.header.kind == Kind::Write));
        recopied.extend(
            rig.sent
                .iter()
                .filter(|sent| of_victim(sent))
                .map(|sent| sent.header.offset),
        );
        rig.respond_if(of_victim);
    }
    assert_eq!(rig.engine.divergent_bytes(), 0);
    let all = [0, 256 << 10, 512 << 10, 768 << 10];
    assert!(
        all.iter().all(|at| recopied.contains(at)),
        "all offsets must be copied again: {recopied:?}"
    );
}

#[test]
fn flush_in_flight_restarts_after_a_cache_loss() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    rig.run(20);
    rig.submit(2, Request::Flush);
    rig.respond_if(|sent| sent.replica == A);
    // B acknowledges the resent flush, which does not cover its lost write. The repair's reads get no
    // response.
    reboot_and_run_if(&mut rig, B, |sent| sent.header.kind != Kind::Read);
    assert!(
        !rig.is_done(2),
        "the flush must not report a write as durable that B has lost"
    );
    rig.run(1000);
    assert_eq!(rig.done[&2], Ok(None));
}

#[test]
fn incomplete_write_is_resent_to_the_replica_that_lost_it() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    let of_b = |sent: &Sent| sent.replica == B;
    rig.run_if(20, |sent| of_b(sent) && sent.header.kind == Kind::Write);
    assert!(!rig.is_done(1), "A has not acknowledged the write");
    reboot_and_run_if(&mut rig, B, |sent| sent.header.kind != Kind::Write);
    rig.respond_if(|sent| sent.replica == A && sent.header.kind == Kind::Write);
    assert!(!rig.is_done(1), "B has lost the write, so only A has it");
    assert!(rig.waiting(Kind::Write).contains(&B));
    rig.run(100);
    assert!(rig.is_done(1));
}

#[test]
fn acknowledgement_is_valid_only_while_the_replica_is_connected() {
    for same_cache in [true, false] {
        let mut rig = Rig::serving(row(&[A, B], &[], 2));
        rig.write(1, block(0));
        let of = |replica, kind| move |sent: &Sent| sent.replica == replica && sent.header.kind == kind;
        rig.respond_if(of(A, Kind::Write));
        rig.take_offline(A);
        rig.respond_if(of(B, Kind::Write));
        assert!(!rig.is_done(1), "A may have lost the write since it disconnected");
        if !same_cache {
            let info = rig.info.get_mut(&A).unwrap();
            (info.cache, info.loss) = (cache(9), lost(3));
        }
        rig.bring_online(A);
        rig.run_if(200, |sent| sent.header.kind != Kind::Write);
        assert_eq!(rig.is_done(1), same_cache);
        assert_eq!(rig.waiting(Kind::Write).contains(&A), !same_cache);
        rig.run(100);
        assert!(rig.is_done(1));
    }
}

/// Both in-sync replicas lose their caches while the addition of a third replica, which has all writes, is
/// pending.
#[test]
fn joining_replica_prevents_failure_when_all_other_caches_are_lost() {
    let mut rig = Rig::serving(row(&[A, B], &[C], 2));
    rig.run(3000);
    assert_eq!(rig.proposed.len(), 1, "the addition of C must be pending");
    rig.write(1, block(0));
    rig.run(20);
    assert!(rig.is_done(1));
    for replica in [A, B] {
        // Withhold the repair's reads, so that A is not repaired from B before B reboots.
        reboot_and_run_if(&mut rig, replica, |sent| sent.header.kind != Kind::Read);
        let state = rig.engine.state(rig.now);
        assert!(!matches!(state, State::Failed(_)), "{state:?}");
    }
    rig.decide();
    rig.run(1000);
    while !rig.proposed.is_empty() {
        rig.decide();
        rig.run(1000);
    }
    assert_eq!(rig.engine.state(rig.now), State::Serving);
    assert!(
        rig.engine.counters().repaired_bytes >= 1 << 20,
        "the replicas must be repaired from C"
    );
    assert_eq!(rig.engine.divergent_bytes(), 0);
}

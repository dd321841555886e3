//= docs/dev/replication.md#S3
//! Snapshot consistency: no snapshot is created while blocks are divergent or an in-sync replica lacks
//! acknowledged writes.

use stor_replication::engine::Request;
use stor_replication::volume_row::Change;
use stor_replication::wire::Kind;

use super::bench::{A, B, Rig, block, cache, row};

#[test]
fn snapshot_waits_for_crash_repair_without_blocking_writes() {
    let mut unclean = row(&[A, B], &[], 1);
    unclean.clean_before = false;
    let mut rig = Rig::new(unclean, false, None);
    rig.dirty.insert(A, 1);
    let repair = |kind| matches!(kind, Kind::Read);
    rig.run_if(200, |sent| !repair(sent.header.kind));
    assert!(rig.engine.divergent_bytes() > 0);
    rig.request_snapshot(Some(1), false);
    rig.run_if(300, |sent| !repair(sent.header.kind));
    rig.write(1, block(500));
    rig.run_if(2000, |sent| !repair(sent.header.kind));
    assert!(rig.is_done(1), "writes must not be quiesced during the repair");
    assert_eq!(rig.waiting(Kind::Snapshot), []);
    assert_eq!(
        rig.proposed,
        [],
        "no snapshot may be created of divergent replicas"
    );
    rig.run(2000);
    assert_eq!(rig.engine.divergent_bytes(), 0);
    std::assert_matches!(rig.proposed[..], [(_, Change::SnapshotReady { .. })]);
}

#[test]
fn cache_loss_aborts_the_snapshot_attempt() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    rig.run(20);
    rig.request_snapshot(Some(1), true);
    rig.run(20);
    rig.write(2, block(1));
    rig.info.get_mut(&B).unwrap().cache = cache(2);
    rig.take_offline(B);
    rig.bring_online(B);
    rig.request_snapshot(Some(1), false);
    rig.run(3000);
    assert!(rig.is_done(2));
    assert!(
        matches!(rig.proposed[..], [(_, Change::SnapshotFailed { .. })]),
        "{:?}",
        rig.proposed
    );
    rig.submit(3, Request::Read(block(0)));
    rig.run(1000);
    assert!(rig.is_done(3));
}

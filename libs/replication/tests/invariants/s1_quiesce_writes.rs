//= docs/dev/replication.md#S1
//! Snapshot write barrier: new writes wait, writes in flight are drained, and all replicas are flushed before
//! the snapshot is created.

use stor_replication::engine::{Request, SnapshotStage};
use stor_replication::volume_row::Change;
use stor_replication::wire::Kind;

use super::bench::{A, B, Rig, block, row, snapshot, view};

#[test]
fn snapshot_quiesces_drains_and_flushes_writes() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.request_snapshot(Some(1), false);
    assert_eq!(rig.waiting(Kind::MaySnapshot), [A, B]);
    rig.write(2, block(1));
    assert_eq!(
        rig.waiting(Kind::Write),
        [A, B, A, B],
        "writes must not be quiesced before all replicas pass the precheck"
    );
    rig.respond_if(|sent| sent.header.kind == Kind::MaySnapshot);

    rig.write(3, block(2));
    rig.submit(4, Request::Read(block(9)));
    assert_eq!(
        rig.waiting(Kind::Write).len(),
        4,
        "the third write must wait at the barrier"
    );
    assert_eq!(rig.waiting(Kind::Read).len(), 1, "reads must continue");
    assert_eq!(rig.waiting(Kind::Flush), []);
    rig.respond_if(|sent| sent.header.kind == Kind::Write && sent.replica == A);
    assert_eq!(
        rig.waiting(Kind::Flush),
        [],
        "B has not acknowledged the writes yet"
    );
    rig.respond_if(|sent| sent.header.kind == Kind::Write);
    assert_eq!(rig.waiting(Kind::Flush), [A, B]);
    rig.respond_if(|sent| sent.header.kind == Kind::Flush && sent.replica == B);
    assert_eq!(rig.waiting(Kind::Snapshot), [], "A has not flushed yet");
    rig.respond_if(|sent| sent.header.kind == Kind::Flush);
    assert_eq!(rig.waiting(Kind::Snapshot), [A, B]);

    rig.respond_if(|sent| sent.header.kind == Kind::Snapshot);
    assert_eq!(
        rig.waiting(Kind::Write),
        [],
        "writes must wait for the catalogue's decision"
    );
    let ready = Change::SnapshotReady {
        expect: view(3, 1),
        snapshot: snapshot(1),
        members: vec![A, B],
        copying: Vec::new(),
    };
    assert_eq!(rig.proposed, [(rig.proposed[0].0, ready)]);
    rig.decide();
    assert_eq!(rig.waiting(Kind::Write), [A, B]);
    rig.run(10);
    assert!(rig.is_done(3));
    assert_eq!(rig.engine.counters().snapshots, 1);
}

#[test]
fn group_snapshot_keeps_writes_quiesced_until_commit() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_snapshot(Some(1), true);
    rig.run(20);
    assert_eq!(rig.engine.snapshot(), Some((snapshot(1), SnapshotStage::Held)));
    rig.write(1, block(0));
    rig.run(500);
    assert_eq!(rig.waiting(Kind::Write), []);
    assert_eq!(rig.proposed, []);
    rig.request_snapshot(Some(1), false);
    rig.run(20);
    std::assert_matches!(rig.proposed[..], [(_, Change::SnapshotReady { .. })]);
    rig.decide();
    rig.run(20);
    assert!(rig.is_done(1));
}

#[test]
fn cancelled_snapshot_resumes_writes() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_snapshot(Some(1), true);
    rig.run(20);
    rig.write(1, block(0));
    rig.request_snapshot(None, false);
    rig.run(20);
    assert!(rig.is_done(1));
    assert_eq!(
        rig.proposed,
        [],
        "a cancellation by the catalogue must not be reported as a failure"
    );
}

//= docs/dev/replication.md#S5
//! Quiesce timeout: writes wait for at most five seconds. A snapshot replica that is created after writes
//! have resumed is invalid.

use std::time::Duration;

use stor_replication::engine::QUIESCE_TIMEOUT;
use stor_replication::volume_row::{Change, SnapshotFailReason};
use stor_replication::wire::Kind;

use super::bench::{A, B, Rig, block, row};

#[test]
fn slow_replica_blocks_writes_only_until_the_timeout() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_snapshot(Some(1), false);
    let others = |sent: &super::bench::Sent| sent.header.kind != Kind::Snapshot || sent.replica == A;
    rig.run_if(100, others);
    rig.write(1, block(0));
    rig.run_if(4700, others);
    assert!(!rig.is_done(1));
    assert_eq!(rig.proposed, []);
    rig.run_if(300, others);
    assert!(
        rig.is_done(1),
        "writes were quiesced for longer than {QUIESCE_TIMEOUT:?}"
    );
    let quiesced = Duration::from_micros(rig.engine.counters().held_last_us);
    assert!(
        quiesced >= QUIESCE_TIMEOUT && quiesced < QUIESCE_TIMEOUT + Duration::from_millis(200),
        "{quiesced:?}"
    );
    // The late response belongs to the aborted attempt and must be ignored.
    rig.run(9000);
    let failed = |change: &Change| {
        matches!(
            change,
            Change::SnapshotFailed {
                reason: SnapshotFailReason::TimedOut,
                ..
            }
        )
    };
    assert!(
        matches!(&rig.proposed[..], [(_, change)] if failed(change)),
        "{:?}",
        rig.proposed
    );
    assert_eq!(rig.engine.counters().snapshots, 0);
}

#[test]
fn slow_flush_does_not_count_while_no_write_waits() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_snapshot(Some(1), false);
    rig.run_if(4000, |sent| sent.header.kind != Kind::Flush);
    rig.run_if(4000, |sent| sent.header.kind != Kind::Snapshot);
    rig.run(50);
    std::assert_matches!(rig.proposed[..], [(_, Change::SnapshotReady { .. })]);
}

#[test]
fn wait_for_the_group_counts_from_the_first_write() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_snapshot(Some(1), true);
    rig.run(20_000);
    rig.write(1, block(0));
    rig.run(4700);
    assert!(!rig.is_done(1));
    assert_eq!(rig.proposed, []);
    rig.run(400);
    assert!(rig.is_done(1));
    std::assert_matches!(rig.proposed[..], [(_, Change::SnapshotFailed { .. })]);
}

#[test]
fn slow_snapshot_does_not_cause_a_removal() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_snapshot(Some(1), false);
    rig.run_if(20_000, |sent| {
        sent.header.kind != Kind::Snapshot || sent.replica == A
    });
    assert_eq!(rig.closed, []);
    assert_eq!(rig.proposed.len(), 1);
}

#[test]
fn writes_resume_while_the_catalogue_decision_is_pending() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.request_snapshot(Some(1), false);
    rig.run(50);
    std::assert_matches!(rig.proposed[..], [(_, Change::SnapshotReady { .. })]);
    rig.write(1, block(0));
    rig.run(4800);
    assert!(!rig.is_done(1));
    rig.run(300);
    assert!(rig.is_done(1));
    assert_eq!(
        rig.proposed.len(),
        1,
        "the attempt must not be aborted, because the snapshot may already be ready"
    );
    rig.decide();
    assert_eq!(rig.engine.counters().snapshots, 1);
    assert_eq!(rig.proposed, []);
}

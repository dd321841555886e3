//= docs/dev/replication.md#S7
//! Retention of snapshot replicas: one that stays in a pool after its volume replica has left is deleted only
//! when it is no longer needed.

use stor_replication::snapshot_rebuild::all_replicas_have_snapshot;

#[test]
fn snapshot_replica_is_kept_until_all_replicas_have_one() {
    assert!(!all_replicas_have_snapshot([false]));
    assert!(!all_replicas_have_snapshot([true, false, true]));
    assert!(all_replicas_have_snapshot([true, true]));
}

#[test]
fn snapshot_replica_is_kept_if_no_replica_remains() {
    assert!(!all_replicas_have_snapshot([]));
}

//= docs/replication.md#S7
//! A copy of a snapshot that is where no replica is any more goes when nobody needs it.

use stor_replication::snapshot_rebuild::each_holds_its_own;

#[test]
fn it_stays_until_every_replica_has_its_own() {
    assert!(!each_holds_its_own([false]));
    assert!(!each_holds_its_own([true, false, true]));
    assert!(each_holds_its_own([true, true]));
}

#[test]
fn it_stays_when_no_replica_does() {
    assert!(!each_holds_its_own([]));
}

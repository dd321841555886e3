//= docs/dev/replication.md#R1
//! Acknowledgements: a write or flush completes only after every in-sync replica has acknowledged it.

use stor_replication::engine::Request;
use stor_replication::wire::Kind;

use super::bench::{A, B, C, Rig, block, row};

#[test]
fn write_waits_for_every_in_sync_replica() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 1));
    rig.write(1, block(0));
    assert_eq!(rig.waiting(Kind::Write), [A, B, C]);
    rig.respond_if(|sent| sent.header.kind == Kind::Write && sent.replica != C);
    assert!(
        !rig.is_done(1),
        "the write must wait for the acknowledgement of C"
    );
    rig.respond_if(|sent| sent.header.kind == Kind::Write);
    assert_eq!(rig.done[&1], Ok(None));
}

#[test]
fn flush_waits_for_every_in_sync_replica() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.submit(1, Request::Flush);
    rig.respond_if(|sent| sent.header.kind == Kind::Flush && sent.replica == B);
    assert!(!rig.is_done(1));
    rig.respond_if(|sent| sent.header.kind == Kind::Flush);
    assert_eq!(rig.done[&1], Ok(None));
}

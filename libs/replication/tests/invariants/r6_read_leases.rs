//= docs/dev/replication.md#R6
//! Read leases: a read completes only if the leases of all in-sync replicas are valid at the time of
//! completion.

use std::time::Duration;

use stor_replication::engine::Request;
use stor_replication::wire::Kind;

use super::bench::{A, B, Rig, block, row};

#[test]
fn read_waits_for_the_lease_of_every_in_sync_replica() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.run(1000);
    rig.submit(1, Request::Read(block(0)));
    let read = rig
        .sent
        .iter()
        .find(|sent| sent.header.kind == Kind::Read)
        .unwrap()
        .clone();
    // The engine's machine sleeps until both leases have expired. One replica then responds to the read.
    rig.now = rig.now + Duration::from_secs(5);
    rig.sent.retain(|sent| sent.header.kind != Kind::Read);
    rig.respond(&read);
    assert!(!rig.is_done(1), "the read must not complete without any lease");
    rig.respond_if(|sent| sent.replica == A);
    rig.run_if(50, |sent| sent.replica == A);
    assert!(
        !rig.is_done(1),
        "the read must not complete without the lease of B"
    );
    rig.run(50);
    assert!(
        rig.is_done(1),
        "the read must complete once the leases are renewed"
    );
}

#[test]
fn lease_starts_at_the_request_not_the_response() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.run(1000);
    rig.submit(1, Request::Read(block(0)));
    // All responses arrive five seconds later.
    let old: Vec<_> = rig.sent.drain(..).collect();
    rig.now = rig.now + Duration::from_secs(5);
    for sent in old {
        rig.respond(&sent);
    }
    assert!(!rig.is_done(1), "a late response must not renew the lease");
    rig.run(50);
    assert!(rig.is_done(1));
}

#[test]
fn engine_shortens_the_lease_by_a_tenth() {
    for (millis, valid) in [(890, true), (950, false)] {
        let mut rig = Rig::serving(row(&[A, B], &[], 1));
        // Both leases have expired, and both renewals are requested at the same time.
        rig.now = rig.now + Duration::from_secs(2);
        rig.sent.clear();
        rig.submit(1, Request::Read(block(0)));
        assert_eq!(rig.waiting(Kind::Ping), [A, B]);
        let requests: Vec<_> = rig.sent.drain(..).collect();
        rig.now = rig.now + Duration::from_millis(millis);
        for sent in requests {
            rig.respond(&sent);
        }
        assert_eq!(rig.is_done(1), valid, "{millis} ms after the request");
    }
}

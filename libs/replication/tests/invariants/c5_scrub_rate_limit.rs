//= docs/dev/replication.md#C5
//! Scrub rate limit: a scrub reads at most at the configured rate, and slower while client requests are in
//! flight.

use std::time::Duration;

use stor_replication::digest::Unit;
use stor_replication::wire::Kind;

use super::bench::{A, B, Rig, block, row};

/// Returns the bytes scrubbed in `millis` at a rate limit of 1 MiB per second, on a volume without holes.
fn scrubbed_bytes(millis: u64, busy: bool) -> u64 {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    for sector in 0..2048 {
        rig.set_sector(A, sector, Unit::of(b"data"));
        rig.set_sector(B, sector, Unit::of(b"data"));
    }
    rig.rate = 1 << 20;
    if busy {
        rig.read(1, block(1));
    }
    rig.request_scrub(Some(1), 0);
    rig.run_if(millis, |sent| sent.header.kind != Kind::Read);
    rig.engine.scrub().unwrap().cursor
}

#[test]
fn scrub_respects_its_rate_limit() {
    let cursor = scrubbed_bytes(4000, false);
    assert!(
        (3 << 20..=5 << 20).contains(&cursor),
        "scrubbed {cursor} bytes in four seconds"
    );
}

#[test]
fn scrub_runs_at_quarter_rate_during_client_io() {
    let cursor = scrubbed_bytes(4000, true);
    assert!(
        (768 << 10..=1280 << 10).contains(&cursor),
        "scrubbed {cursor} bytes in four seconds"
    );
}

#[test]
fn holes_do_not_count_towards_the_rate_limit() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.rate = 1;
    rig.request_scrub(Some(1), 0);
    let started = rig.now;
    rig.respond_if(|_| true);
    assert_eq!(rig.now.since(started), Duration::ZERO);
    assert_eq!(
        rig.proposed.len(),
        1,
        "the scrub has not finished: {:?}",
        rig.engine.scrub()
    );
}

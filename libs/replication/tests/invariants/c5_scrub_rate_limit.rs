//= docs/dev/replication.md#C5
//! Scrub rate limit: a scrub reads at most at the configured rate, and slower while client requests are in
//! flight.

use std::time::Duration;

use stor_replication::digest::Unit;
use stor_replication::scrub::ScrubEnd;
use stor_replication::volume_row::VolumeRow;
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

#[test]
fn scrub_skips_only_what_is_a_hole_on_every_replica() {
    const SIZE: u64 = 64 << 30;
    // The first is in the last block of a query for holes, and the second in no whole block of one.
    let sectors = [
        ((1 << 30) + (16 << 20)) / 4096 - 1,
        (40 << 30) / 4096 + 3,
        SIZE / 4096 - 1,
    ];
    let mut rig = Rig::serving(VolumeRow {
        size: SIZE,
        ..row(&[A, B], &[], 1)
    });
    for (sector, replica) in sectors.into_iter().zip([A, B, A]) {
        rig.set_sector(replica, sector, Unit::of(b"data"));
    }
    rig.request_scrub(Some(1), 0);
    rig.scrub(1000);
    let found: Vec<_> = rig.found.iter().map(|finding| finding.offset / 4096).collect();
    assert_eq!((found, rig.ended), (sectors.to_vec(), Some(ScrubEnd::Complete)));
    assert!(rig.digested < 100, "{} requests for digests", rig.digested);
}

//= docs/dev/replication.md#G1
//! Sparse resync: a copy job queries the source for holes under its range lock, and sends them as discards.

use stor_replication::body::Body;
use stor_replication::extents::{self, Extent};
use stor_replication::range::{BLOCK, ByteRange, REGION};
use stor_replication::wire::{Kind, Status, flags};

use super::bench::{A, B, Rig, SIZE, Sent, row};
use super::full_resync::{FullResync, MIB};

/// Returns an engine that resyncs B, and its pending extent query to the source A.
fn with_pending_query() -> (Rig, Sent) {
    let mut rig = Rig::new(row(&[A], &[B], 1), true, None);
    rig.dirty.insert(B, 0b111);
    rig.run_if(1500, |sent| sent.header.kind != Kind::Extents);
    let at = rig.sent.iter().position(|sent| sent.header.kind == Kind::Extents);
    let query = rig
        .sent
        .remove(at.expect("the resync sends an extent query"))
        .unwrap();
    (rig, query)
}

fn respond_extents(rig: &mut Rig, query: &Sent, extents: &[Extent]) {
    rig.respond_with(query, Status::Ok, Body::Bytes(extents::encode(extents)));
}

fn extent(length: u64, hole: bool) -> Extent {
    let length = u32::try_from(length).unwrap();
    Extent { length, hole }
}

fn to_b(rig: &Rig, kind: Kind) -> Vec<ByteRange> {
    let of = |sent: &&Sent| sent.replica == B && sent.header.kind == kind;
    rig.sent
        .iter()
        .filter(of)
        .map(|sent| sent.header.range())
        .collect()
}

#[test]
fn long_hole_is_sent_as_a_single_discard() {
    let (mut rig, query) = with_pending_query();
    assert_eq!(
        (query.replica, query.header.range()),
        (A, ByteRange::new(0, 3 * REGION))
    );
    respond_extents(&mut rig, &query, &[extent(3 * REGION, true)]);
    assert_eq!(to_b(&rig, Kind::Zero), [ByteRange::new(0, 3 * REGION)]);
    let zero = rig
        .sent
        .iter()
        .find(|sent| sent.header.kind == Kind::Zero)
        .unwrap();
    assert!(
        zero.header.flags & flags::DISCARD != 0,
        "the hole must not be allocated on the target"
    );
    assert!(rig.waiting(Kind::Read).is_empty(), "a hole must not be read");
    rig.run(3000);
    assert_eq!(
        rig.proposed.len(),
        1,
        "the resync must finish and propose the addition"
    );
    assert_eq!(rig.engine.counters().resynced_bytes, 3 * REGION);
}

#[test]
fn block_that_is_partly_data_is_copied_completely() {
    let (mut rig, query) = with_pending_query();
    let hole = 2 * BLOCK + 4096;
    respond_extents(
        &mut rig,
        &query,
        &[extent(hole, true), extent(3 * REGION - hole, false)],
    );
    assert_eq!(
        to_b(&rig, Kind::Zero),
        [ByteRange::new(0, 2 * BLOCK)],
        "a hole must end at a block boundary"
    );
    let query = rig
        .sent
        .iter()
        .position(|sent| sent.header.kind == Kind::Extents)
        .unwrap();
    let query = rig.sent.remove(query).unwrap();
    assert_eq!(query.header.offset, 2 * BLOCK);
    respond_extents(
        &mut rig,
        &query,
        &[extent(BLOCK - 4096, true), extent(4096, false)],
    );
    let read = rig
        .sent
        .iter()
        .find(|sent| sent.header.kind == Kind::Read)
        .unwrap();
    assert_eq!(read.header.range(), ByteRange::new(2 * BLOCK, BLOCK));
}

#[test]
fn range_known_as_data_is_not_queried_again() {
    let (mut rig, query) = with_pending_query();
    respond_extents(
        &mut rig,
        &query,
        &[extent(REGION, false), extent(2 * REGION, true)],
    );
    rig.run_if(1000, |sent| sent.header.kind != Kind::Extents);
    let next: Vec<u64> = rig
        .sent
        .iter()
        .filter(|sent| sent.header.kind == Kind::Extents)
        .map(|sent| sent.header.offset)
        .collect();
    assert_eq!(next, [REGION], "the next query must start after the known data");
}

#[test]
fn writes_wait_from_extent_query_until_discard_completes() {
    let (mut rig, query) = with_pending_query();
    rig.write(1, ByteRange::new(REGION, 4096));
    rig.write(2, ByteRange::new(5 * REGION, 4096));
    assert_eq!(to_b(&rig, Kind::Write), [ByteRange::new(5 * REGION, 4096)]);
    respond_extents(&mut rig, &query, &[extent(3 * REGION, true)]);
    assert_eq!(
        to_b(&rig, Kind::Write).len(),
        1,
        "an overlapping write must wait for the discard"
    );
    rig.respond_if(|sent| sent.header.kind == Kind::Zero);
    assert_eq!(to_b(&rig, Kind::Write).len(), 2);
    rig.run(100);
    assert!(rig.is_done(1) && rig.is_done(2));
}

#[test]
fn range_after_the_hole_is_unlocked_immediately() {
    let (mut rig, query) = with_pending_query();
    rig.write(1, ByteRange::new(2 * REGION, 4096));
    assert_eq!(rig.waiting(Kind::Write).first(), None);
    respond_extents(
        &mut rig,
        &query,
        &[extent(REGION, true), extent(2 * REGION, false)],
    );
    assert!(
        !rig.waiting(Kind::Write).is_empty(),
        "a write outside the shortened copy must not wait"
    );
}

#[test]
fn failed_or_invalid_extent_response_is_treated_as_data() {
    for (status, body) in [
        (Status::MediaError, Body::None),
        (Status::Ok, Body::None),
        (Status::Ok, Body::Bytes(extents::encode(&[extent(SIZE, true)]))),
    ] {
        let (mut rig, query) = with_pending_query();
        rig.respond_with(&query, status, body);
        assert_eq!(to_b(&rig, Kind::Zero).first(), None);
        assert!(
            !rig.waiting(Kind::Read).is_empty(),
            "{status:?}: the range must be copied as data"
        );
    }
}

#[test]
fn full_resync_of_a_large_sparse_volume_writes_only_its_data() {
    const GIB: u64 = 1 << 30;
    let data = [ByteRange::new(0, 3 * MIB), ByteRange::new(40 * GIB + BLOCK, MIB)];
    let mut resync = FullResync::new(64 * GIB, &[A], &data);
    resync.finish();
    assert_eq!(resync.bytes(B, Kind::Write), 4 * MIB);
    assert_eq!(resync.bytes(B, Kind::Zero), 0);
    // Two queries for each GiB, and a read and a write for each 256 KiB of data.
    // The mock replicas return a map one word at a time.
    let requests = resync
        .log
        .iter()
        .filter(|header| header.kind != Kind::GetMap)
        .count();
    assert!(requests < 2 * 64 + 2 * 16 + 50, "{requests}");
}

#[test]
fn old_data_of_the_target_in_a_long_hole_is_discarded() {
    let old = [
        ByteRange::new(100 * MIB + 4096, 4096),
        ByteRange::new(500 * MIB, 40 * MIB),
    ];
    let mut resync = FullResync::new(1024 * MIB, &[A], &[]);
    resync.target_data = old.to_vec();
    resync.finish();
    let discards: Vec<ByteRange> = resync.ranges(B, Kind::Zero).collect();
    for block in old.iter().flat_map(|range| range.blocks()) {
        assert!(
            discards.iter().any(|range| range.blocks().contains(&block)),
            "{block}"
        );
    }
    assert!(discards.iter().all(|range| range.len <= 16 * MIB));
    assert_eq!(discards.len(), 4);
}

#[test]
fn writes_wait_for_the_query_to_the_target() {
    let mut resync = FullResync::new(SIZE, &[A], &[]);
    let is_query = |sent: &Sent| sent.replica == B && sent.header.kind == Kind::Extents;
    while !resync.rig.sent.iter().any(is_query) {
        resync.round(10);
    }
    let rig = &mut resync.rig;
    rig.write(1, ByteRange::new(REGION, 4096));
    assert_eq!(rig.waiting(Kind::Write).first(), None);
    let query = rig.take(Kind::Extents, B);
    rig.respond_with(&query, Status::Ok, Body::None);
    assert_eq!(
        to_b(rig, Kind::Zero),
        [ByteRange::new(0, SIZE)],
        "no valid response means data"
    );
    assert_eq!(rig.waiting(Kind::Write).first(), None);
}

#[test]
fn holes_within_blocks_need_no_further_query() {
    let (mut rig, query) = with_pending_query();
    let scattered = [extent(4096, false), extent(BLOCK - 4096, true)].repeat(8);
    respond_extents(
        &mut rig,
        &query,
        &[&scattered[..], &[extent(REGION, true)]].concat(),
    );
    rig.run_if(10, |sent| sent.header.kind != Kind::Extents);
    let mut queries = rig.sent.iter().filter(|sent| sent.header.kind == Kind::Extents);
    assert_eq!(queries.next().map(|sent| sent.header.offset), Some(8 * BLOCK));
}

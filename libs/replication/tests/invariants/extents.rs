//! Extent queries. Like a read, a query goes to one in-sync replica, holds a range lock, and needs the leases
//! of all in-sync replicas.

use std::time::Duration;

use stor_replication::body::Body;
use stor_replication::engine::Request;
use stor_replication::extents::{self, Extent};
use stor_replication::range::{BLOCK, ByteRange, REGION};
use stor_replication::replica::{DiskAction, Event};
use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, Bench, Rig, SIZE, block, disk, row, status, view};

fn hole(length: u32) -> Extent {
    Extent { length, hole: true }
}

#[test]
fn extent_query_is_served_by_one_replica() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.submit(1, Request::Extents(ByteRange::new(4096, 3 * 4096)));
    assert_eq!(rig.waiting(Kind::Extents).len(), 1);
    let sent = rig.sent.pop_back().unwrap();
    assert_eq!((sent.header.offset, sent.header.length), (4096, 3 * 4096));
    let found = [hole(4096), Extent::data(4096)];
    rig.respond_with(&sent, Status::Ok, Body::Bytes(extents::encode(&found)));
    rig.run(10);
    assert_eq!(
        rig.extents[&1], found,
        "a response may cover only a prefix of the range"
    );
}

//= docs/dev/replication.md#R6
#[test]
fn extent_query_waits_for_leases() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.run(1000);
    rig.submit(1, Request::Extents(block(0)));
    let is_query = |sent: &&super::bench::Sent| sent.header.kind == Kind::Extents;
    let query = rig.sent.iter().find(is_query).unwrap().clone();
    rig.sent.retain(|sent| !is_query(&sent));
    rig.now = rig.now + Duration::from_secs(5);
    rig.respond(&query);
    assert!(
        !rig.extents.contains_key(&1),
        "the query must not complete without any lease"
    );
    rig.run_if(50, |sent| sent.replica == A);
    assert!(
        !rig.extents.contains_key(&1),
        "the query must not complete without the lease of B"
    );
    rig.run(50);
    assert!(
        rig.extents.contains_key(&1),
        "the query must complete once the leases are renewed"
    );
}

//= docs/dev/replication.md#R12
#[test]
fn extent_query_and_overlapping_writes_exclude_each_other() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(2));
    rig.submit(2, Request::Extents(ByteRange::new(0, REGION)));
    assert!(
        rig.waiting(Kind::Extents).is_empty(),
        "the query must wait for the write in flight"
    );
    rig.respond_if(|sent| sent.header.kind == Kind::Write);
    assert_eq!(rig.waiting(Kind::Extents).len(), 1);
    rig.write(3, block(3));
    assert!(
        rig.waiting(Kind::Write).is_empty(),
        "an overlapping write must wait for the query"
    );
    rig.write(4, ByteRange::new(REGION, 4096));
    assert_eq!(
        rig.waiting(Kind::Write).len(),
        2,
        "a write outside the range must not wait"
    );
    rig.run(10);
    assert!(rig.extents.contains_key(&2) && rig.is_done(3));
}

//= docs/dev/replication.md#R8
#[test]
fn divergent_blocks_are_never_reported_as_holes() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, None);
    rig.dirty.insert(A, 0b10);
    let no_data = |sent: &super::bench::Sent| !matches!(sent.header.kind, Kind::Read | Kind::Write);
    rig.run_if(200, no_data);
    rig.submit(1, Request::Extents(ByteRange::new(0, SIZE)));
    rig.submit(
        2,
        Request::Extents(ByteRange::new(REGION + 4096, SIZE - REGION - 4096)),
    );
    rig.run_if(10, no_data);
    assert_eq!(
        rig.extents[&1],
        [hole(u32::try_from(REGION).unwrap())],
        "the hole must end at the first divergent block"
    );
    let data = Extent::data(REGION - 4096);
    assert_eq!(
        rig.extents[&2],
        [data],
        "a divergent run at the start of the range must be reported as data"
    );
    rig.run(500);
    assert_eq!(rig.engine.divergent_bytes(), 0, "the repair must have finished");
    rig.submit(3, Request::Extents(ByteRange::new(REGION, BLOCK)));
    rig.run(10);
    assert_eq!(rig.extents[&3], [hole(65536)]);
}

#[test]
fn extent_query_moves_to_another_replica_on_disconnect() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.submit(1, Request::Extents(block(0)));
    let [first] = rig.waiting(Kind::Extents)[..] else {
        panic!("expected a query to exactly one replica");
    };
    rig.take_offline(first);
    let other = if first == A { B } else { A };
    assert_eq!(rig.waiting(Kind::Extents), [other]);
    rig.run_if(700, |sent| sent.replica == other);
    rig.decide();
    rig.run(100);
    assert_eq!(rig.extents[&1], [hole(4096)]);
}

#[test]
fn invalid_extent_response_is_treated_as_data() {
    for invalid in [
        Body::None,
        Body::Bytes(vec![1; 7]),
        Body::Bytes(extents::encode(&[hole(8192)])),
    ] {
        let mut rig = Rig::serving(row(&[A, B], &[], 1));
        rig.submit(1, Request::Extents(block(0)));
        let sent = rig.sent.pop_back().unwrap();
        rig.respond_with(&sent, Status::Ok, invalid);
        rig.run(10);
        assert_eq!(rig.extents[&1], [Extent::data(4096)]);
    }
}

#[test]
fn replica_reports_data_when_the_disk_returns_no_extents() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let mut header = bench.header(Kind::Extents, view(1, 0));
    header.length = u32::try_from(SIZE).unwrap();
    let out = bench.request(1, header, Body::None);
    let [(op, DiskAction::Extents { range })] = disk(&out)[..] else {
        panic!("{out:?}");
    };
    assert_eq!(range, ByteRange::new(0, SIZE));
    let out = bench.step(Event::ExtentsFound {
        op,
        extents: Vec::new(),
    });
    assert_eq!(status(&out, header.op), Some(Status::Ok));
    let all = extents::encode(&[Extent::data(SIZE)]);
    let is_all_data = |body: &Body<u64>| body.bytes() == all;
    assert!(
        out.iter().any(
            |command| matches!(command, stor_replication::replica::Command::Reply { body, .. } if is_all_data(body))
        ),
        "unknown extents must be reported as data: {out:?}"
    );
}

#[test]
fn replica_rejects_extent_query_with_invalid_range() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    for (offset, length) in [(0, 0), (0, 100), (SIZE, 4096), (SIZE - 4096, 8192)] {
        let mut header = bench.header(Kind::Extents, view(1, 0));
        (header.offset, header.length) = (offset, length);
        let out = bench.request(1, header, Body::None);
        assert_eq!(
            status(&out, header.op),
            Some(Status::Invalid),
            "{offset}+{length}"
        );
        assert_eq!(disk(&out).first(), None);
    }
}

#[test]
fn parts_survive_their_encoding_up_to_the_limit_of_a_list() {
    use stor_replication::extents::{MAX_EXTENTS, decode_parts, encode_parts};

    let mut rng = crate::simulation::rng::Rng::new(1);
    for _ in 0..200 {
        let (mut parts, mut at) = (Vec::new(), 4096 * (1 + rng.index(2) as u64));
        for _ in 0..rng.index(3000) {
            parts.push(ByteRange::new(at, 4096 * (1 + rng.index(4) as u64)));
            at += 4096 * (5 + rng.index(4) as u64);
        }
        let range = ByteRange::new(4096, at);
        let (decoded, end) = decode_parts(&encode_parts(range, &parts), range).unwrap();
        assert!(end == range.end() || decoded.len() >= MAX_EXTENTS / 2);
        parts.retain(|part| part.offset < end);
        assert_eq!(decoded, parts);
    }
}

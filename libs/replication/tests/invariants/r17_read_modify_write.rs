//= docs/dev/replication.md#R17
//! Unaligned requests: replicas get only aligned requests, and a partial write keeps the rest of its sector.
//!
//! Each byte of a payload represents one 512-byte logical sector.

use stor_replication::body::Body;
use stor_replication::engine::{Event, IoError, Request, State};
use stor_replication::extents::{self, Extent};
use stor_replication::ids::ReplicaId;
use stor_replication::range::{ByteRange, MAX_REQUEST};
use stor_replication::wire::{Kind, Status, flags};

use super::bench::{A, B, Rig, block, lost, row};

const OLD: u64 = 0x8877_6655_4433_2211;

fn sectors(first: u64, count: u64) -> ByteRange {
    ByteRange::new(first * 512, count * 512)
}

fn serving() -> Rig {
    Rig::serving(row(&[A, B], &[], 1))
}

/// Returns the kind and range of the pending data requests to `replica`.
fn requests(rig: &Rig, replica: ReplicaId) -> Vec<(Kind, ByteRange)> {
    let headers = rig.sent.iter().filter(|sent| sent.replica == replica);
    headers
        .map(|sent| (sent.header.kind, sent.header.range()))
        .filter(|(kind, _)| matches!(kind, Kind::Read | Kind::Write | Kind::Zero))
        .collect()
}

/// Responds to the first pending read of `replica` with `data`.
fn supply(rig: &mut Rig, replica: ReplicaId, data: u64) {
    let read = rig.take(Kind::Read, replica);
    rig.respond_with(&read, Status::Ok, Body::Data(data));
}

/// Acknowledges the first pending write on both replicas, and returns its data.
fn acknowledge(rig: &mut Rig) -> u64 {
    let (first, second) = (rig.take(Kind::Write, A), rig.take(Kind::Write, B));
    assert_eq!(first.body, second.body);
    rig.respond(&first);
    rig.respond(&second);
    let Body::Data(data) = first.body else {
        panic!("a write without data")
    };
    data
}

#[test]
fn writes_to_one_sector_see_each_other() {
    let mut rig = serving();
    rig.write(0xa1, sectors(1, 1));
    rig.write(0xb2, sectors(6, 1));
    assert_eq!(rig.waiting(Kind::Read), [A]);
    supply(&mut rig, A, OLD);
    assert_eq!(rig.waiting(Kind::Read), [], "the first write must keep the lock");
    assert_eq!(requests(&rig, B), [(Kind::Write, block(0))]);
    let merged = acknowledge(&mut rig);
    assert_eq!(merged, 0x8877_6655_4433_a111);
    assert!(rig.is_done(0xa1) && !rig.is_done(0xb2));
    supply(&mut rig, A, merged);
    assert_eq!(acknowledge(&mut rig), 0x88b2_6655_4433_a111);
    assert_eq!(rig.done[&0xb2], Ok(None));
    assert_eq!(rig.engine.counters().written_bytes, 1024);
}

#[test]
fn discard_zeroes_its_edges_and_completes_after_all_parts() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, Some(A));
    rig.run(200);
    let (range, discard, fua) = (sectors(6, 19), true, true);
    rig.submit(1, Request::Zero { range, discard, fua });
    let middle = (Kind::Zero, sectors(8, 16));
    let expected = [(Kind::Read, block(0)), middle, (Kind::Read, block(3))];
    assert_eq!(requests(&rig, A), expected);
    supply(&mut rig, A, OLD);
    supply(&mut rig, A, OLD);
    let mut writes = rig.sent.iter().filter(|sent| sent.header.length > 0);
    assert!(writes.all(|sent| sent.header.flags & flags::FUA != 0));
    assert_eq!(acknowledge(&mut rig), 0x0000_6655_4433_2211);
    assert_eq!(acknowledge(&mut rig), 0x8877_6655_4433_2200);
    assert!(!rig.is_done(1));
    rig.run(10);
    assert_eq!(rig.done[&1], Ok(None));
}

#[test]
fn no_request_passes_a_finished_part_of_an_incomplete_write() {
    let mut rig = serving();
    let (range, discard, fua) = (sectors(0, 9), false, false);
    rig.submit(1, Request::Zero { range, discard, fua });
    for replica in [A, B] {
        let whole_sector = rig.take(Kind::Zero, replica);
        rig.respond(&whole_sector);
    }
    rig.write(2, block(0));
    assert_eq!(rig.waiting(Kind::Write), []);
    rig.run(10);
    assert!(rig.is_done(1) && rig.is_done(2));
}

#[test]
fn read_is_widened_and_trimmed() {
    let mut rig = serving();
    rig.read(1, sectors(10, 3));
    assert_eq!(requests(&rig, A), [(Kind::Read, block(1))]);
    supply(&mut rig, A, OLD);
    rig.run(10);
    assert_eq!(rig.done[&1], Ok(Some(0x55_4433)));

    let max = u64::from(MAX_REQUEST);
    rig.read(2, ByteRange::new(512, max));
    let mut reads = [requests(&rig, A), requests(&rig, B)].concat();
    reads.sort_by_key(|(_, range)| range.offset);
    let expected = [ByteRange::new(0, max), ByteRange::new(max, 4096)];
    assert_eq!(reads, expected.map(|range| (Kind::Read, range)));
    rig.run(10);
    assert!(rig.is_done(2));
}

#[test]
fn extents_are_trimmed() {
    let mut rig = serving();
    rig.submit(1, Request::Extents(sectors(7, 3)));
    let query = rig.take(Kind::Extents, A);
    assert_eq!(query.header.range(), sectors(0, 16));
    let hole = |length| Extent { length, hole: true };
    let found = extents::encode(&[hole(4096), Extent::data(4096)]);
    rig.respond_with(&query, Status::Ok, Body::Bytes(found));
    rig.run(10);
    assert_eq!(rig.extents[&1], [hole(512), Extent::data(1024)]);
}

#[test]
fn read_of_the_sector_fails_over_or_waits() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, sectors(0, 1));
    rig.take_offline(A);
    assert_eq!(rig.waiting(Kind::Read), [B]);
    rig.take_offline(B);
    rig.run(1000);
    assert!(!rig.is_done(1));
    rig.bring_online(A);
    rig.bring_online(B);
    rig.run(3000);
    assert_eq!(rig.done[&1], Ok(None));
}

#[test]
fn write_fails_only_if_no_replica_can_read_the_sector() {
    let mut rig = serving();
    rig.write(1, sectors(0, 1));
    let read = rig.take(Kind::Read, A);
    rig.reject(&read, Status::MediaError);
    supply(&mut rig, B, OLD);
    assert_eq!(acknowledge(&mut rig), 0x8877_6655_4433_2201);
    rig.run(10);

    rig.write(2, sectors(0, 1));
    for replica in [A, B] {
        let read = rig.take(Kind::Read, replica);
        rig.reject(&read, Status::MediaError);
    }
    assert_eq!(rig.done[&2], Err(IoError::Media));
    assert_eq!(rig.waiting(Kind::Write), []);
}

#[test]
fn divergent_sector_is_read_from_the_repair_source() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, Some(A));
    rig.dirty.insert(A, 1);
    rig.info.get_mut(&A).unwrap().loss = lost(3);
    rig.write(1, sectors(1601, 1));
    rig.write(2, block(200));
    rig.run_if(200, |sent| !matches!(sent.header.kind, Kind::Read | Kind::Write));
    assert_eq!(
        requests(&rig, A),
        [],
        "A lost writes, and the second write must wait"
    );
    assert!(requests(&rig, B).contains(&(Kind::Read, block(200))));
    rig.run(100);
    assert!(rig.is_done(1) && rig.is_done(2));
}

#[test]
fn snapshot_and_shutdown_wait_for_a_write_that_is_still_reading() {
    for snapshot in [true, false] {
        let mut rig = serving();
        rig.write(1, sectors(0, 1));
        if snapshot {
            rig.request_snapshot(Some(1), false);
        } else {
            rig.step(Event::Stop);
        }
        rig.run_if(100, |sent| !matches!(sent.header.kind, Kind::Read | Kind::Flush));
        assert_eq!(rig.waiting(Kind::Flush), []);
        rig.run(200);
        assert_eq!(rig.done[&1], Ok(None));
        let stopped = rig.engine.state(rig.now) == State::Stopped { clean: true };
        assert_eq!((rig.proposed.len(), stopped), (usize::from(snapshot), !snapshot));
    }
}

#[test]
fn fencing_fails_a_half_done_request() {
    let mut rig = serving();
    rig.write(1, sectors(7, 10));
    rig.respond_if(|sent| sent.header.kind == Kind::Write);
    let mut row = rig.row.clone();
    (row.revision, row.owner) = (row.revision + 1, None);
    rig.step(Event::Row(row));
    assert_eq!(Vec::from_iter(rig.done), [(1, Err(IoError::Fenced))]);
}

#[test]
fn sequential_unaligned_writes_start_together() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, Some(A));
    rig.run(200);
    for index in 0..5 {
        rig.write(1 + index, sectors(1 + 8 * index, 8));
    }
    assert_eq!(
        requests(&rig, A),
        [(Kind::Read, block(0)), (Kind::Read, block(1))]
    );
    for _ in 0..2 {
        supply(&mut rig, A, OLD);
        acknowledge(&mut rig);
    }
    assert!(rig.is_done(1) && !rig.is_done(2));
    let middle = (Kind::Write, sectors(16, 24));
    assert_eq!(
        requests(&rig, A),
        [(Kind::Read, block(1)), middle, (Kind::Read, block(5))]
    );
    rig.run(10);
    assert!((2..=5).all(|io| rig.done[&io] == Ok(None)));
}

#[test]
fn no_request_passes_a_write_that_follows_another() {
    let mut rig = serving();
    rig.write(1, sectors(1, 8));
    rig.write(2, sectors(9, 24));
    assert_eq!(rig.waiting(Kind::Write), []);
    rig.read(3, block(2));
    let for_block = |(_, range): &(Kind, ByteRange)| range.overlaps(block(2));
    let started: Vec<_> = [A, B]
        .iter()
        .flat_map(|replica| requests(&rig, *replica))
        .filter(for_block)
        .collect();
    assert_eq!(started, [(Kind::Write, sectors(16, 16)); 2]);
    rig.run(10);
    assert!((1..=3).all(|io| rig.is_done(io)));
}

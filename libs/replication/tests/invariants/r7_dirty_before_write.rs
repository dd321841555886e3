//= docs/dev/replication.md#R7
//! Dirty map: a region's dirty bit is durable before the first write to the region reaches the disk.

use stor_replication::body::Body;
use stor_replication::engine::{Event, Request};
use stor_replication::metadata_format::PageId;
use stor_replication::range::ByteRange;
use stor_replication::replica::DiskError;
use stor_replication::wire::{Kind, Status, flags};

use super::bench::{A, B, Bench, Rig, Sent, block, disk, pages, row, status, view};
use super::stack::written;

#[test]
fn first_write_to_a_region_waits_for_its_dirty_bit() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let (op, out) = bench.write(1, view(1, 0), block(300), 7);
    assert_eq!(pages(&out), [PageId::Dirty(0)]);
    assert_eq!(
        disk(&out),
        [],
        "the write must wait until the dirty bit is durable"
    );
    let out = bench.stored();
    let [(write, _)] = disk(&out)[..] else {
        panic!("{out:?}")
    };
    let out = bench.disk_done(write, Ok(None));
    assert_eq!(status(&out, op), Some(Status::Ok));
    // The next write to the same region goes directly to the disk.
    let (_, out) = bench.write(1, view(1, 0), block(301), 8);
    assert_eq!(disk(&out).len(), 1);
    assert_eq!(pages(&out), []);
}

#[test]
fn write_fails_if_its_dirty_bit_cannot_be_stored() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let (op, _) = bench.write(1, view(1, 0), block(0), 7);
    let out = bench.step(stor_replication::replica::Event::PagesStored {
        result: Err(DiskError::NoSpace),
    });
    assert_eq!(disk(&out), []);
    assert_eq!(status(&out, op), Some(Status::NoSpace));
}

#[test]
fn page_store_is_not_retried_immediately_on_a_full_disk() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    bench.write(1, view(1, 0), block(0), 7);
    let out = bench.stored();
    bench.disk_done(disk(&out)[0].0, Ok(None));
    // Clearing a region's dirty bit becomes due, and then storing another page fails.
    let clean = bench.header(Kind::Clean, view(1, 0));
    bench.request(1, clean, Body::None);
    bench.write(1, view(1, 0), block(300), 8);
    bench.now = bench.now + std::time::Duration::from_secs(5);
    bench.step(stor_replication::replica::Event::PagesStored {
        result: Err(DiskError::NoSpace),
    });
    let due = bench.replica.deadline();
    assert!(due.is_some_and(|due| due > bench.now), "{due:?}");
}

#[test]
fn replica_keeps_region_dirty_during_a_write() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    bench.write(1, view(1, 0), block(0), 7);
    bench.stored();
    let header = bench.header(Kind::Clean, view(1, 0));
    bench.request(1, header, Body::None);
    bench.tick(5000);
    bench.stored();
    assert_eq!(bench.replica.dirty_regions(), 1);
}

#[test]
fn next_engine_repairs_only_what_was_written_after_the_regions_were_declared_clean() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    bench.write(1, view(1, 0), block(0), 7);
    let out = bench.stored();
    bench.disk_done(disk(&out)[0].0, Ok(None));
    let clean = bench.header(Kind::Clean, view(1, 0));
    bench.request(1, clean, Body::None);
    assert_eq!(
        (
            bench.replica.dirty_regions(),
            bench.map(1, view(1, 0), None).unwrap()[0]
        ),
        (1, 0)
    );
    bench.write(1, view(1, 0), block(0), 8);
    assert_eq!(bench.map(1, view(1, 0), None).unwrap()[0], 1);
}

#[test]
fn copy_waits_for_its_dirty_bit_like_a_write() {
    // A replica receives a copy as an ordinary write. There is no other way to modify its data.
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let (_, out) = bench.write(1, view(1, 0), ByteRange::new(1 << 20, 256 << 10), 7);
    assert_eq!(disk(&out), []);
}

#[test]
fn region_is_declared_clean_only_after_all_replicas_flush() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.respond_if(|_| true);
    // The region stays idle, and only one replica acknowledges the engine's internal flush.
    rig.run_if(9000, |sent| sent.header.kind != Kind::Flush || sent.replica == A);
    assert!(
        !rig.waiting(Kind::Flush).is_empty(),
        "an internal flush must be pending"
    );
    assert_eq!(
        rig.waiting(Kind::Clean),
        [],
        "no region may be declared clean before all replicas have flushed"
    );
    rig.respond_if(|sent| sent.header.kind == Kind::Flush);
    rig.run_if(2000, |sent| sent.header.kind != Kind::Clean);
    assert_eq!(rig.waiting(Kind::Clean), [A, B]);
}

#[test]
fn flush_before_a_write_does_not_clean_its_region() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.submit(1, Request::Flush);
    rig.write(2, block(0));
    rig.respond_if(|_| true);
    rig.run_if(9000, |sent| sent.header.kind != Kind::Flush);
    assert_eq!(rig.waiting(Kind::Clean), []);
}

/// Asserts that the engine starts an internal flush, and declares no region clean while that flush is
/// pending.
fn assert_needs_another_flush(rig: &mut Rig) {
    let withheld = |sent: &Sent| [Kind::Flush, Kind::Clean].contains(&sent.header.kind);
    rig.run_if(7000, |sent| !withheld(sent));
    assert_eq!(rig.waiting(Kind::Clean), []);
    assert!(
        !rig.waiting(Kind::Flush).is_empty(),
        "an internal flush must be pending"
    );
}

#[test]
fn flush_covers_only_writes_completed_before_it_started() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.run(20);
    rig.submit(2, Request::Flush);
    rig.write(3, block(1));
    rig.respond_if(|sent| sent.header.kind == Kind::Write);
    assert!(rig.is_done(3));
    rig.respond_if(|sent| sent.header.kind == Kind::Flush);
    assert!(rig.is_done(2));
    assert_needs_another_flush(&mut rig);
}

#[test]
fn region_with_write_in_flight_is_not_declared_clean() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.submit(2, Request::Flush);
    let held = |sent: &Sent| sent.replica == B && sent.header.kind == Kind::Write;
    rig.run_if(7000, |sent| !held(sent) && sent.header.kind != Kind::Clean);
    assert!(rig.is_done(2) && !rig.is_done(1));
    assert_eq!(rig.waiting(Kind::Clean), []);
}

fn unclean() -> Rig {
    let mut unclean = row(&[A, B], &[], 1);
    unclean.clean_before = false;
    let mut rig = Rig::new(unclean, true, None);
    rig.dirty = [A, B].into_iter().map(|replica| (replica, 1)).collect();
    rig
}

#[test]
fn repair_copy_needs_a_later_flush_like_a_write() {
    let mut rig = unclean();
    let is_write = |sent: &Sent| sent.header.kind == Kind::Write;
    rig.run_if(300, |sent| !is_write(sent));
    assert!(
        !rig.waiting(Kind::Write).is_empty(),
        "repair writes must be pending"
    );
    rig.submit(1, Request::Flush);
    rig.run_if(50, |sent| !is_write(sent));
    assert!(rig.is_done(1));
    rig.respond_if(is_write);
    assert_needs_another_flush(&mut rig);
}

#[test]
fn divergent_region_is_not_declared_clean() {
    let mut rig = unclean();
    let held = |sent: &Sent| [Kind::Read, Kind::Clean].contains(&sent.header.kind);
    rig.run_if(9000, |sent| !held(sent));
    assert!(rig.engine.divergent_bytes() > 0);
    assert_eq!(rig.waiting(Kind::Clean), []);
}

#[test]
fn writes_and_resync_copies_mark_every_region_they_touch() {
    for in_sync in [true, false] {
        let mut bench = Bench::new();
        let mut open = bench.header(Kind::Open, view(1, 0));
        open.flags = if in_sync { flags::IN_SYNC } else { 0 };
        bench.request(1, open, Body::None);
        bench.stored();
        let mut write = bench.header(Kind::Write, view(1, 0));
        (write.offset, write.length) = ((1 << 20) - 4096, 8192);
        let out = bench.request(1, write, Body::Data(7));
        assert_eq!(
            disk(&out),
            [],
            "the write must wait until its dirty bits are durable"
        );
        assert_eq!(disk(&bench.stored()).len(), 1);
        assert_eq!(bench.replica.dirty_regions(), 2);
    }
}

#[test]
fn shutdown_declares_regions_clean_only_after_its_flush() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.run(20);
    rig.step(Event::Stop);
    rig.run_if(200, |sent| {
        ![Kind::Flush, Kind::Clean].contains(&sent.header.kind)
    });
    assert_eq!(rig.waiting(Kind::Flush), [A, B]);
    assert_eq!(rig.waiting(Kind::Clean), []);
}

#[test]
fn region_written_after_clean_request_stays_dirty() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let write = |bench: &mut Bench| {
        let mut write = bench.header(Kind::Write, view(1, 0));
        write.length = 4096;
        let mut out = bench.request(1, write, Body::Data(7));
        out.extend(bench.stored());
        let op = disk(&out)[0].0;
        bench.disk_done(op, Ok(None));
    };
    write(&mut bench);
    let mut clean = bench.header(Kind::Clean, view(1, 0));
    clean.length = 0;
    bench.request(1, clean, Body::Bytes(0_u32.to_le_bytes().to_vec()));
    write(&mut bench);
    bench.tick(2000);
    bench.stored();
    assert_eq!(
        bench.replica.dirty_regions(),
        1,
        "a write after the Clean request must keep the dirty bit set"
    );
}

#[test]
fn region_stays_dirty_until_its_repair_finishes() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, None);
    rig.dirty.insert(A, 1);
    let held = |sent: &Sent| [Kind::Read, Kind::Clean].contains(&sent.header.kind);
    // The repair hangs, while all other requests complete, including flushes.
    rig.run_if(8000, |sent| !held(sent));
    assert!(rig.waiting(Kind::Read).len() > 1, "repair reads must be pending");
    assert_eq!(rig.waiting(Kind::Clean), []);
    rig.respond_if(|sent| sent.header.kind == Kind::Read);
    rig.run(1000);
    assert_eq!(rig.engine.divergent_bytes(), 0);
    for _ in 0..150 {
        if rig.waiting(Kind::Clean).is_empty() {
            rig.run_if(100, |sent| sent.header.kind != Kind::Clean);
        }
    }
    assert_eq!(rig.waiting(Kind::Clean), [A, B]);
}

#[test]
fn discard_needs_a_dirty_bit_only_where_data_was_written() {
    let mut stack = written(&[A, B]);
    for (region, is_marked) in [(7, false), (0, true)] {
        let (range, discard, fua) = (ByteRange::new(region << 20, 1 << 20), true, false);
        stack.submit(Request::Zero { range, discard, fua }).unwrap();
        let disk = &mut stack.node(A).disk;
        disk.read_dirty();
        assert_eq!(disk.stored_dirty.get(region), is_marked);
    }
}

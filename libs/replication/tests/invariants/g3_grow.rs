//= docs/dev/replication.md#G3
//! Volume growth: the replicas grow durably first, then the volume row, and then the engine.

use stor_replication::bitmap::Bitmap;
use stor_replication::engine;
use stor_replication::ids::ConfigSeq;
use stor_replication::metadata_format::BITS;
use stor_replication::range::{BLOCK, ByteRange, REGION};
use stor_replication::replica;
use stor_replication::volume_row::{Change, Rejection, VolumeRow, decide};
use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, Bench, Rig, SIZE, cache, disk, row, status, view};

const LARGER: u64 = SIZE + 3 * REGION;

fn grown(row: &VolumeRow, size: u64) -> Result<VolumeRow, Rejection> {
    decide(row, &Change::Grow { size })
}

fn grow_volume(rig: &mut Rig) {
    rig.row = grown(&rig.row, LARGER).unwrap();
    let row = rig.row.clone();
    rig.step(engine::Event::Row(row));
}

fn beyond() -> ByteRange {
    ByteRange::new(SIZE + REGION, 4096)
}

#[test]
fn replica_reports_new_size_only_once_it_is_durable() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    bench.step(replica::Event::Grown { size: LARGER });
    assert_eq!(
        bench.replica.size(),
        SIZE,
        "the new size must not be reported before it is stored"
    );
    bench.stored();
    assert_eq!(bench.replica.size(), LARGER);
    let (op, out) = bench.write(1, view(1, 0), beyond(), 7);
    let mut all = out;
    all.extend(bench.stored());
    let [(disk_op, _)] = disk(&all)[..] else {
        panic!("expected exactly one disk write: {all:?}");
    };
    let out = bench.disk_done(disk_op, Ok(None));
    assert_eq!(status(&out, op), Some(Status::Ok));
    let restarted = bench.restart(cache(1));
    assert_eq!(restarted.replica.size(), LARGER);
    assert_eq!(
        restarted.replica.dirty_regions(),
        1,
        "the dirty map must cover the new range"
    );
}

#[test]
fn crash_before_storing_new_size_keeps_the_old_size() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    bench.step(replica::Event::Grown { size: LARGER });
    let mut restarted = bench.restart(cache(1));
    assert_eq!(restarted.replica.size(), SIZE);
    restarted.step(replica::Event::Grown { size: LARGER });
    restarted.stored();
    assert_eq!(
        restarted.replica.size(),
        LARGER,
        "growing must succeed when it is repeated"
    );
    restarted.step(replica::Event::Grown { size: SIZE });
    assert_eq!(restarted.replica.size(), LARGER, "a replica must never shrink");
}

#[test]
fn new_range_is_out_of_sync_for_an_absent_replica() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    bench.store_view(1, view(1, 1), &[(B, ConfigSeq(1))]);
    bench.step(replica::Event::Grown { size: LARGER });
    bench.stored();
    let mut bench = bench.restart(cache(1));
    bench.open(2, view(2, 1), &[(B, ConfigSeq(1))]);
    let words = bench.map(2, view(2, 1), Some((B, ConfigSeq(1)))).unwrap();
    let mut out_of_sync = Bitmap::new(LARGER / BLOCK);
    out_of_sync.or_bytes(0, &words);
    assert!(
        out_of_sync.all(SIZE / BLOCK..LARGER / BLOCK),
        "the resync must overwrite the new range on the absent replica"
    );
    assert!(!out_of_sync.any(0..SIZE / BLOCK));
}

/// One page of the dirty map covers 31.5 GiB.
#[test]
fn maps_grow_beyond_their_first_page() {
    let (edge, size) = (BITS * REGION, BITS * REGION + 100 * REGION);
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    bench.store_view(1, view(1, 1), &[(B, ConfigSeq(1))]);
    bench.step(replica::Event::Grown { size });
    bench.stored();
    for offset in [edge - 4096, edge] {
        let (_, mut out) = bench.write(1, view(1, 1), ByteRange::new(offset, 4096), 7);
        out.extend(bench.stored());
        for (op, _) in disk(&out) {
            bench.disk_done(op, Ok(None));
        }
    }
    let mut bench = bench.restart(cache(1));
    assert_eq!(bench.replica.size(), size);
    bench.open(2, view(2, 1), &[(B, ConfigSeq(1))]);
    let mut dirty = Bitmap::new(size / REGION);
    dirty.or_bytes(0, &bench.map(2, view(2, 1), None).unwrap());
    assert_eq!(dirty.iter().collect::<Vec<_>>(), [BITS - 1, BITS]);
    let words = bench.map(2, view(2, 1), Some((B, ConfigSeq(1)))).unwrap();
    let returned_bits = words.len() as u64 * 8;
    assert!(returned_bits > BITS, "the response must cover more than one page");
    let mut out_of_sync = Bitmap::new(size / BLOCK);
    out_of_sync.or_bytes(0, &words);
    assert!(
        out_of_sync.all(SIZE / BLOCK..returned_bits.min(size / BLOCK)) && !out_of_sync.any(0..SIZE / BLOCK)
    );
}

#[test]
fn catalogue_accepts_only_a_larger_size() {
    let row = row(&[A, B], &[], 1);
    assert_eq!(grown(&row, SIZE), Err(Rejection::CannotShrink { size: SIZE }));
    assert_eq!(
        grown(&row, SIZE - REGION),
        Err(Rejection::CannotShrink { size: SIZE })
    );
    let after = grown(&row, LARGER).unwrap();
    assert_eq!((after.size, after.view), (LARGER, row.view));
}

#[test]
fn engine_serves_the_new_range_without_reconnecting() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, ByteRange::new(0, 4096));
    grow_volume(&mut rig);
    rig.write(2, beyond());
    assert_eq!(rig.waiting(Kind::Write), [A, B, A, B]);
    rig.run(8000);
    assert!(rig.is_done(1) && rig.is_done(2));
    let cleaned = rig
        .sent
        .iter()
        .filter(|sent| sent.header.kind == Kind::Clean)
        .count();
    assert_eq!(cleaned, 0, "no Clean request may remain pending");
    assert!(rig.closed.is_empty(), "in-sync replicas must stay connected");
}

#[test]
fn replica_that_reconnects_undersized_is_removed() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    grow_volume(&mut rig);
    rig.take_offline(B);
    rig.bring_online(B);
    rig.run(2000);
    let (_, change) = rig
        .proposed
        .first()
        .expect("the undersized replica's removal is proposed");
    std::assert_matches!(change, Change::Remove { members, .. } if members[0].0 == B);
}

#[test]
fn growth_restarts_a_running_resync() {
    let mut rig = Rig::new(row(&[A], &[B], 1), true, None);
    rig.dirty.insert(B, 0b11);
    rig.run_if(1500, |sent| {
        !sent.header.kind.is_read() || sent.header.length == 4096
    });
    assert_eq!(rig.engine.progress().len(), 1, "a resync must be running");
    grow_volume(&mut rig);
    assert_eq!(rig.engine.progress().first(), None);
    assert!(
        rig.closed.contains(&B),
        "the connection must be closed so that no copy arrives late"
    );
    rig.run(1500);
    assert!(rig.proposed.is_empty(), "an undersized replica must not join");
    // The engine is not notified that the replica has grown, so it has to poll.
    rig.info.get_mut(&B).unwrap().size = LARGER;
    rig.run(30_000);
    std::assert_matches!(rig.proposed.first(), Some((_, Change::Add { member: B, .. })));
}

#[test]
fn catalogue_rejects_addition_resynced_at_the_old_size() {
    let before = row(&[A], &[B], 1);
    let after = grown(&before, LARGER).unwrap();
    let join = |size| Change::Add {
        expect: before.view,
        member: B,
        size: Some(size),
    };
    assert_eq!(
        decide(&after, &join(SIZE)),
        Err(Rejection::TooSmall { replica: B })
    );
    decide(&after, &join(LARGER)).unwrap();
}

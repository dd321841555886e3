//= docs/replication.md#R10
//! The map of what an absent replica missed starts with the dirty regions, grows before a dirty bit goes,
//! and is cleared only by copies.

use stor_replication::body::Body;
use stor_replication::ids::{ConfigSeq, ConnId};
use stor_replication::metadata_format::PageId;
use stor_replication::replica::{Command, DiskError, Event};
use stor_replication::wire::payloads::Roster;
use stor_replication::wire::{Kind, Status, flags};

use super::bench::{A, B, Bench, C, Rig, block, cache, pages, row, view};

const SINCE: ConfigSeq = ConfigSeq(1);

/// B leaves while region 1 is dirty.
fn removed() -> Bench {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let (_, _) = bench.write(1, view(1, 0), block(300), 7);
    let out = bench.stored();
    bench.disk_done(super::bench::disk(&out)[0].0, Ok(None));
    bench.store_view(1, view(1, 1), &[(B, SINCE)]);
    bench
}

#[test]
fn it_starts_as_the_dirty_regions() {
    let mut bench = removed();
    let map = bench.map(1, view(1, 1), Some((B, SINCE))).unwrap();
    assert_eq!(map, [0xffff_u64 << 16, 0].map(u64::to_le_bytes).concat());
}

#[test]
fn it_grows_with_every_write_before_the_dirty_bit_goes() {
    let mut bench = removed();
    let (_, _) = bench.write(1, view(1, 1), block(0), 7);
    let out = bench.stored();
    bench.disk_done(super::bench::disk(&out)[0].0, Ok(None));
    let clean = bench.header(Kind::Clean, view(1, 1));
    bench.ask(1, clean, Body::None);
    let out = bench.tick(5000);
    assert!(
        pages(&out)
            .iter()
            .all(|page| matches!(page, PageId::OutOfSync(..))),
        "the dirty bit went first"
    );
    assert!(!pages(&out).is_empty());
    bench.stored();
    bench.tick(5000);
    bench.stored();
    assert_eq!(bench.replica.dirty_regions(), 0);
    // All of it is there after a restart.
    let mut bench = bench.restart(cache(1));
    bench.open(2, view(2, 1), &[(B, SINCE)]);
    let map = bench.map(2, view(2, 1), Some((B, SINCE))).unwrap();
    assert_eq!(map, [0xffff_u64 << 16 | 1, 0].map(u64::to_le_bytes).concat());
}

#[test]
fn after_a_crash_it_has_the_dirty_regions_again() {
    let mut bench = removed();
    let (_, _) = bench.write(1, view(1, 1), block(0), 7);
    bench.stored();
    let mut bench = bench.restart(cache(2));
    bench.open(2, view(2, 1), &[(B, SINCE)]);
    let map = bench.map(2, view(2, 1), Some((B, SINCE))).unwrap();
    assert_eq!(
        map[..8],
        (0xffff_ffff_u64).to_le_bytes(),
        "region 0 was dirty when it crashed"
    );
}

/// The region at hand is clean, and its bit goes.
fn cleaned(bench: &mut Bench, conn: u64, at: stor_replication::ids::View) {
    let clean = bench.header(Kind::Clean, at);
    bench.ask(conn, clean, Body::None);
    for _ in 0..2 {
        bench.tick(5000);
        bench.stored();
    }
    assert_eq!(bench.replica.dirty_regions(), 0);
}

#[test]
fn an_older_map_in_its_place_is_not_taken_for_it() {
    // B's first map is stored twice, and ends.
    let mut bench = removed();
    let (_, _) = bench.write(1, view(1, 1), block(0), 7);
    let out = bench.stored();
    bench.disk_done(super::bench::disk(&out)[0].0, Ok(None));
    cleaned(&mut bench, 1, view(1, 1));
    bench.store_view(1, view(1, 2), &[]);
    // A process that has never seen it begins the next one.
    let mut bench = bench.restart(cache(1));
    bench.open(2, view(2, 2), &[]);
    let (_, _) = bench.write(2, view(2, 2), block(600), 7);
    let out = bench.stored();
    bench.disk_done(super::bench::disk(&out)[0].0, Ok(None));
    let since = ConfigSeq(3);
    bench.store_view(2, view(2, 3), &[(B, since)]);
    cleaned(&mut bench, 2, view(2, 3));
    let mut bench = bench.restart(cache(1));
    bench.open(3, view(3, 3), &[(B, since)]);
    let map = bench.map(3, view(3, 3), Some((B, since))).unwrap();
    assert_eq!(map, [0xffff_u64 << 32, 0].map(u64::to_le_bytes).concat());
}

#[test]
fn only_a_copy_clears_it() {
    let mut bench = removed();
    let mut clear = bench.header(Kind::ClearMap, view(1, 1));
    clear.length = B.0;
    let runs = [16_u64, 4].map(u64::to_le_bytes).concat();
    bench.ask(1, clear, Body::Bytes(runs));
    let map = bench.map(1, view(1, 1), Some((B, SINCE))).unwrap();
    assert_eq!(map[..8], (0xfff0_0000_u64).to_le_bytes());
}

/// A resync of everything, and a client's write to what was copied first.
fn syncing() -> Rig {
    let mut rig = Rig::new(row(&[A], &[B], 1), true, None);
    rig.dirty.insert(B, 0xff);
    rig.run_if(300, |sent| {
        ![Kind::Flush, Kind::ClearMap].contains(&sent.header.kind)
    });
    rig
}

#[test]
fn it_lets_go_of_what_was_copied_and_flushed() {
    let mut rig = syncing();
    assert_eq!(rig.waiting(Kind::Flush), [B], "no checkpoint");
    assert_eq!(
        rig.waiting(Kind::ClearMap),
        [],
        "let go of before the flush was answered"
    );
    rig.answer_if(|sent| sent.header.kind == Kind::Flush);
    assert_eq!(rig.waiting(Kind::ClearMap)[0], A);
}

#[test]
fn it_keeps_what_was_written_again_after_the_copy() {
    let mut rig = syncing();
    rig.write(1, block(0));
    rig.answer_if(|sent| sent.header.kind == Kind::Write);
    assert!(rig.is_done(1));
    rig.answer_if(|sent| sent.header.kind == Kind::Flush);
    let clear = rig
        .sent
        .iter()
        .find(|sent| sent.header.kind == Kind::ClearMap)
        .unwrap();
    let runs: Vec<u64> = clear
        .body
        .bytes()
        .chunks(16)
        .map(|run| u64::from_le_bytes(run[..8].try_into().unwrap()))
        .collect();
    assert!(runs.contains(&1) && !runs.contains(&0), "{runs:?}");
}

#[test]
fn who_joins_is_given_the_maps_of_those_who_stay_away() {
    let mut rig = Rig::new(row(&[A], &[B, C], 1), true, None);
    rig.away.push(C);
    rig.run_if(3000, |sent| sent.header.kind != Kind::PutMap);
    assert_eq!(rig.waiting(Kind::PutMap), [B]);
    assert_eq!(rig.proposed, []);
    rig.run(3000);
    assert_eq!(rig.proposed.len(), 1);
}

//= docs/replication.md#R15
#[test]
fn a_member_without_space_for_it_goes_on_without_it() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let mut header = bench.header(Kind::StoreView, view(1, 1));
    header.flags = flags::MEMBER;
    let roster = Roster {
        in_sync: vec![A, C],
        absent: vec![(B, SINCE)],
    };
    bench.ask(1, header, Body::Bytes(roster.encode()));
    bench.pending.clear();
    let out = bench.step(Event::PagesStored {
        result: Err(DiskError::NoSpace),
    });
    assert!(out.contains(&Command::Drop { conn: ConnId(1) }));
    assert_eq!(pages(&bench.tick(2000)), [PageId::Superblock]);
    bench.stored();
    let mut bench = bench.restart(cache(1));
    bench.open(2, view(1, 1), &[(B, SINCE)]);
    assert_eq!(bench.map(2, view(1, 1), Some((B, SINCE))), Err(Status::NoMap));
}

//= docs/dev/replication.md#R10
//! Out-of-sync maps. The map of an absent replica starts as the dirty regions, records each write before the
//! dirty bit is cleared, and is cleared only by a resync.

use stor_replication::body::Body;
use stor_replication::ids::{ConfigSeq, ConnId};
use stor_replication::metadata_format::PageId;
use stor_replication::replica::{Command, DiskError, Event};
use stor_replication::wire::payloads::Roster;
use stor_replication::wire::{Kind, Status, flags};

use super::bench::{A, B, Bench, C, Rig, block, cache, pages, row, view};

const SINCE: ConfigSeq = ConfigSeq(1);

/// Returns replica A after B was removed while region 1 was dirty.
fn after_removal() -> Bench {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let (_, _) = bench.write(1, view(1, 0), block(300), 7);
    let out = bench.stored();
    bench.disk_done(super::bench::disk(&out)[0].0, Ok(None));
    bench.store_view(1, view(1, 1), &[(B, SINCE)]);
    bench
}

#[test]
fn map_starts_as_the_dirty_regions() {
    let mut bench = after_removal();
    let map = bench.map(1, view(1, 1), Some((B, SINCE))).unwrap();
    assert_eq!(map, [0xffff_u64 << 16, 0].map(u64::to_le_bytes).concat());
}

#[test]
fn map_records_writes_before_the_dirty_bit_is_cleared() {
    let mut bench = after_removal();
    let (_, _) = bench.write(1, view(1, 1), block(0), 7);
    let out = bench.stored();
    bench.disk_done(super::bench::disk(&out)[0].0, Ok(None));
    let clean = bench.header(Kind::Clean, view(1, 1));
    bench.request(1, clean, Body::None);
    let out = bench.tick(5000);
    assert!(
        pages(&out)
            .iter()
            .all(|page| matches!(page, PageId::OutOfSync(..))),
        "the out-of-sync map must be stored before the dirty bit is cleared"
    );
    assert_ne!(pages(&out).len(), 0);
    bench.stored();
    bench.tick(5000);
    bench.stored();
    assert_eq!(bench.replica.dirty_regions(), 0);
    // The whole map survives a restart.
    let mut bench = bench.restart(cache(1));
    bench.open(2, view(2, 1), &[(B, SINCE)]);
    let map = bench.map(2, view(2, 1), Some((B, SINCE))).unwrap();
    assert_eq!(map, [0xffff_u64 << 16 | 1, 0].map(u64::to_le_bytes).concat());
}

#[test]
fn map_includes_the_dirty_regions_after_a_crash() {
    let mut bench = after_removal();
    let (_, _) = bench.write(1, view(1, 1), block(0), 7);
    bench.stored();
    let mut bench = bench.restart(cache(2));
    bench.open(2, view(2, 1), &[(B, SINCE)]);
    let map = bench.map(2, view(2, 1), Some((B, SINCE))).unwrap();
    assert_eq!(
        map[..8],
        (0xffff_ffff_u64).to_le_bytes(),
        "region 0 was dirty at the time of the crash"
    );
}

/// Declares all regions clean and waits until their dirty bits are cleared.
fn clear_dirty_bits(bench: &mut Bench, conn: u64, at: stor_replication::ids::View) {
    let clean = bench.header(Kind::Clean, at);
    bench.request(conn, clean, Body::None);
    for _ in 0..2 {
        bench.tick(5000);
        bench.stored();
    }
    assert_eq!(bench.replica.dirty_regions(), 0);
}

#[test]
fn reused_slot_does_not_return_an_older_map() {
    // B's first map is stored twice, and is dropped when B rejoins.
    let mut bench = after_removal();
    let (_, _) = bench.write(1, view(1, 1), block(0), 7);
    let out = bench.stored();
    bench.disk_done(super::bench::disk(&out)[0].0, Ok(None));
    clear_dirty_bits(&mut bench, 1, view(1, 1));
    bench.store_view(1, view(1, 2), &[]);
    // A restarted process, which has no record of the first map, starts the next one.
    let mut bench = bench.restart(cache(1));
    bench.open(2, view(2, 2), &[]);
    let (_, _) = bench.write(2, view(2, 2), block(600), 7);
    let out = bench.stored();
    bench.disk_done(super::bench::disk(&out)[0].0, Ok(None));
    let since = ConfigSeq(3);
    bench.store_view(2, view(2, 3), &[(B, since)]);
    clear_dirty_bits(&mut bench, 2, view(2, 3));
    let mut bench = bench.restart(cache(1));
    bench.open(3, view(3, 3), &[(B, since)]);
    let map = bench.map(3, view(3, 3), Some((B, since))).unwrap();
    assert_eq!(map, [0xffff_u64 << 32, 0].map(u64::to_le_bytes).concat());
}

#[test]
fn clear_map_request_clears_only_the_listed_blocks() {
    let mut bench = after_removal();
    let mut clear = bench.header(Kind::ClearMap, view(1, 1));
    clear.length = B.0;
    let runs = [16_u64, 4].map(u64::to_le_bytes).concat();
    bench.request(1, clear, Body::Bytes(runs));
    let map = bench.map(1, view(1, 1), Some((B, SINCE))).unwrap();
    assert_eq!(map[..8], (0xfff0_0000_u64).to_le_bytes());
}

/// Returns an engine in a full resync of B, with the flush of the first checkpoint pending.
fn resyncing() -> Rig {
    let mut rig = Rig::new(row(&[A], &[B], 1), true, None);
    rig.dirty.insert(B, 0xff);
    rig.run_if(300, |sent| {
        ![Kind::Flush, Kind::ClearMap].contains(&sent.header.kind)
    });
    rig
}

#[test]
fn checkpoint_clears_copied_blocks_only_after_the_flush() {
    let mut rig = resyncing();
    assert_eq!(
        rig.waiting(Kind::Flush),
        [B],
        "the checkpoint must flush the target"
    );
    assert_eq!(
        rig.waiting(Kind::ClearMap),
        [],
        "the map must not be cleared before the flush completes"
    );
    rig.respond_if(|sent| sent.header.kind == Kind::Flush);
    assert_eq!(rig.waiting(Kind::ClearMap)[0], A);
}

#[test]
fn checkpoint_keeps_blocks_written_after_their_copy() {
    let mut rig = resyncing();
    rig.write(1, block(0));
    rig.respond_if(|sent| sent.header.kind == Kind::Write);
    assert!(rig.is_done(1));
    rig.respond_if(|sent| sent.header.kind == Kind::Flush);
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
fn joining_replica_receives_the_maps_of_absent_replicas() {
    let mut rig = Rig::new(row(&[A], &[B, C], 1), true, None);
    rig.offline.push(C);
    rig.run_if(3000, |sent| sent.header.kind != Kind::PutMap);
    assert_eq!(rig.waiting(Kind::PutMap), [B]);
    assert_eq!(rig.proposed, []);
    rig.run(3000);
    assert_eq!(rig.proposed.len(), 1);
}

//= docs/dev/replication.md#R15
#[test]
fn replica_drops_the_map_when_it_has_no_space() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let mut header = bench.header(Kind::StoreView, view(1, 1));
    header.flags = flags::IN_SYNC;
    let roster = Roster {
        in_sync: vec![A, C],
        absent: vec![(B, SINCE)],
    };
    bench.request(1, header, Body::Bytes(roster.encode()));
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

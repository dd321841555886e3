//= docs/dev/replication.md#R11
//! Resync scope: a returning replica gets the blocks in its out-of-sync map and in its own dirty map.
//! Anything unknown is treated as dirty.

use stor_replication::body::Body;
use stor_replication::extents::{self, Extent};
use stor_replication::ids::{ConfigSeq, Epoch, ReplicaId};
use stor_replication::metadata_format::PageId;
use stor_replication::range::BLOCK;
use stor_replication::wire::{DIRTY_MAP, Kind, Status};

use super::bench::{A, B, Bench, C, Rig, Sent, block, cache, row, view};

#[test]
fn resync_copies_the_dirty_regions_of_the_target() {
    let mut rig = Rig::new(row(&[A], &[B], 1), true, None);
    rig.dirty.insert(B, 4);
    let writes = |sent: &Sent| matches!(sent.header.kind, Kind::Write | Kind::Zero);
    rig.run_if(1500, |sent| !writes(sent));
    let region = (2 << 20)..(3 << 20);
    let writes: Vec<_> = rig.sent.iter().filter(|sent| writes(sent)).collect();
    assert!(
        !writes.is_empty(),
        "the target's unacknowledged writes must be overwritten"
    );
    assert!(
        writes
            .iter()
            .all(|sent| sent.replica == B && region.contains(&sent.header.offset))
    );
}

#[test]
fn map_of_another_replica_or_membership_version_is_not_returned() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    bench.store_view(1, view(1, 1), &[(B, ConfigSeq(1))]);
    assert!(bench.map(1, view(1, 1), Some((B, ConfigSeq(1)))).is_ok());
    assert_eq!(
        bench.map(1, view(1, 1), Some((B, ConfigSeq(2)))),
        Err(Status::NoMap)
    );
    assert_eq!(
        bench.map(1, view(1, 1), Some((C, ConfigSeq(1)))),
        Err(Status::NoMap)
    );
}

/// Runs a resync of B up to a checkpoint and returns the regions that are declared clean on B. Copies that
/// match `withheld` get no response. `write` is a block that a client writes during the checkpoint's flush.
fn regions_declared_clean(hole: bool, withheld: impl Fn(&Sent) -> bool, write: Option<u64>) -> Vec<u32> {
    let mut rig = Rig::new(row(&[A], &[B], 1), true, None);
    rig.dirty.insert(B, 0b0011_1000);
    let copy = |sent: &Sent| sent.replica == B && matches!(sent.header.kind, Kind::Write | Kind::Zero);
    for _ in 0..30 {
        let held = |sent: &Sent| {
            let later = [Kind::Flush, Kind::Clean, Kind::Extents].contains(&sent.header.kind);
            later || (copy(sent) && withheld(sent))
        };
        rig.run_if(10, |sent| !held(sent));
        // Respond to the extent queries here, because the default response is one hole. Data is copied in
        // several jobs.
        while let Some(index) = rig.sent.iter().position(|sent| sent.header.kind == Kind::Extents) {
            let query = rig.sent.remove(index).unwrap();
            let data = Extent {
                length: query.header.length,
                hole,
            };
            rig.respond_with(&query, Status::Ok, Body::Bytes(extents::encode(&[data])));
        }
    }
    assert_eq!(
        rig.waiting(Kind::Clean),
        [],
        "no region may be declared clean before the flush completes"
    );
    assert_eq!(
        rig.waiting(Kind::Flush),
        [B],
        "the checkpoint must flush the target"
    );
    if let Some(index) = write {
        rig.write(1, block(index));
        rig.respond_if(|sent| copy(sent) && sent.header.kind == Kind::Write);
    }
    rig.respond_if(|sent| sent.header.kind == Kind::Flush);
    let clean = rig.sent.iter().filter(|sent| sent.header.kind == Kind::Clean);
    let mut regions = Vec::new();
    for sent in clean {
        assert_eq!(
            sent.replica, B,
            "a checkpoint must not clear dirty bits of an in-sync replica"
        );
        assert!(
            !sent.body.bytes().is_empty(),
            "an empty list would declare all regions clean"
        );
        let words = sent.body.bytes().chunks(4);
        regions.extend(words.map(|word| u32::from_le_bytes(word.try_into().unwrap())));
    }
    regions
}

#[test]
fn copied_and_flushed_regions_are_declared_clean() {
    assert_eq!(regions_declared_clean(true, |_| false, None), [3, 4, 5]);
}

#[test]
fn partly_copied_region_stays_dirty() {
    assert!(regions_declared_clean(false, |_| false, None).contains(&3));
    let in_the_middle = |sent: &Sent| sent.header.range().blocks().contains(&(3 * 16 + 8));
    let clean = regions_declared_clean(false, in_the_middle, None);
    assert!(!clean.contains(&3), "{clean:?}");
}

#[test]
fn region_written_after_its_copy_stays_dirty() {
    assert_eq!(regions_declared_clean(true, |_| false, Some(4 * 256)), [3, 5]);
}

#[test]
fn missing_map_causes_a_full_resync() {
    let mut rig = Rig::new(row(&[A], &[B], 1), true, None);
    rig.run_if(3000, |sent| {
        sent.header.kind != Kind::GetMap || sent.header.length == DIRTY_MAP
    });
    let request = rig
        .sent
        .iter()
        .find(|sent| sent.header.kind == Kind::GetMap)
        .unwrap()
        .clone();
    rig.sent.retain(|sent| sent.header.op != request.header.op);
    rig.respond_with(&request, Status::NoMap, Body::None);
    rig.run(3000);
    assert_eq!(rig.engine.counters().resynced_bytes, super::bench::SIZE);
}

#[test]
fn superblock_older_than_last_join_causes_a_full_resync() {
    let mut row = row(&[A], &[B], 1);
    row.view.config = ConfigSeq(9);
    row.replicas.get_mut(&B).unwrap().joined = Some(ConfigSeq(7));
    let mut rig = Rig::serving(row);
    rig.run(3000);
    assert_eq!(rig.engine.counters().resynced_bytes, super::bench::SIZE);
}

#[test]
fn corrupt_map_page_reads_as_all_dirty() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let (_, _) = bench.write(1, view(1, 0), block(0), 7);
    bench.stored();
    for second in [false, true] {
        if let Some(page) = bench.meta.get_mut(&PageId::Dirty(0).offset(second)) {
            page[100] ^= 1;
        }
    }
    let bench = bench.restart(cache(1));
    assert_eq!(bench.replica.dirty_regions(), super::bench::SIZE >> 20);
}

/// Returns the offsets of a page's two copies, the newer one first.
fn copy_offsets(bench: &Bench, page: PageId) -> [u64; 2] {
    let seq = |second: bool| {
        let bytes = bench.meta.get(&page.offset(second));
        bytes.map(|bytes| u64::from_le_bytes(bytes[16..24].try_into().unwrap()))
    };
    if seq(true) > seq(false) {
        [page.offset(true), page.offset(false)]
    } else {
        [page.offset(false), page.offset(true)]
    }
}

#[test]
fn older_copy_of_a_corrupt_map_page_is_not_trusted() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    for region in 0..2 {
        let mut write = bench.header(Kind::Write, view(1, 0));
        (write.offset, write.length) = (region << 20, 4096);
        bench.request(1, write, Body::Data(7));
        bench.stored();
    }
    // Corrupt the newer copy, which is the only one that records the second region.
    let [later, _] = copy_offsets(&bench, PageId::Dirty(0));
    bench.meta.get_mut(&later).unwrap()[100] ^= 1;
    let bench = bench.restart(cache(2));
    assert_eq!(bench.replica.dirty_regions(), super::bench::SIZE >> 20);
}

#[test]
fn corrupt_superblock_copy_does_not_restore_an_older_fence() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    bench.open(2, view(2, 0), &[]);
    let [later, _] = copy_offsets(&bench, PageId::Superblock);
    bench.meta.get_mut(&later).unwrap()[100] ^= 1;
    let bench = bench.restart(cache(2));
    assert_eq!(bench.replica.superblock().fence, Epoch(2));
}

/// The first resync attempt requests the map of another offline replica. If the second attempt used the late
/// response as the target's map, the target would join without the writes that it missed.
#[test]
fn map_response_from_earlier_resync_attempt_is_ignored() {
    let mut rig = Rig::new(row(&[A], &[B, C], 1), true, None);
    rig.offline.push(C);
    let is_request_for = |map: ReplicaId| {
        move |sent: &Sent| {
            sent.replica == A && sent.header.kind == Kind::GetMap && sent.header.length == map.0
        }
    };
    let take_request = |rig: &mut Rig, map: ReplicaId| {
        rig.run_if(2000, |sent| !is_request_for(map)(sent));
        let at = rig
            .sent
            .iter()
            .position(is_request_for(map))
            .expect("the engine requests the map");
        rig.sent.remove(at).unwrap()
    };
    let stale_request = take_request(&mut rig, C);
    rig.take_offline(B);
    rig.bring_online(B);
    let current_request = take_request(&mut rig, B);
    let map = |word: u64| Body::Bytes([word.to_le_bytes(), [0; 8]].concat());
    rig.respond_with(&stale_request, Status::Ok, map(0));
    rig.respond_with(&current_request, Status::Ok, map(1 << 40));
    rig.run(3000);
    assert_eq!(rig.proposed.len(), 1, "the addition must be proposed");
    assert_eq!(
        rig.engine.counters().resynced_bytes,
        BLOCK,
        "the out-of-sync block must be copied"
    );
}

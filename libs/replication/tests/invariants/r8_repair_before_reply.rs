//= docs/dev/replication.md#R8
//! Crash repair: after an unclean shutdown, divergent blocks are repaired before a read returns them. A
//! replica that lost its write cache is not preferred as the source.

use stor_replication::body::Body;
use stor_replication::engine::{FailReason, IoError, Request, State};
use stor_replication::extents::{self, Extent};
use stor_replication::ids::{Epoch, Loss, OpId};
use stor_replication::wire::{Kind, Status, flags};

use super::bench::{A, B, Bench, C, Rig, Sent, block, cache, lost, row, view};

fn with_dirty_region(inherited_client: bool, kept_cache: [bool; 2]) -> Rig {
    let mut rig = Rig::new(row(&[A, B], &[], 1), inherited_client, None);
    rig.dirty.insert(A, 1);
    for (replica, kept_cache) in [A, B].into_iter().zip(kept_cache) {
        rig.info.get_mut(&replica).unwrap().loss = if kept_cache { Loss::NONE } else { lost(3) };
    }
    rig
}

#[test]
fn read_of_a_dirty_region_waits_for_its_repair() {
    let mut rig = with_dirty_region(true, [true, true]);
    rig.submit(1, Request::Read(block(200)));
    rig.run_if(200, |sent| !matches!(sent.header.kind, Kind::Read | Kind::Write));
    assert_eq!(rig.engine.state(rig.now), State::Serving);
    let is_client_read = |sent: &Sent| sent.header.kind == Kind::Read && sent.header.length == 4096;
    assert!(
        !rig.sent.iter().any(is_client_read),
        "the read must wait until the replicas are consistent"
    );
    rig.respond_if(|sent| sent.header.kind == Kind::Read);
    assert!(!rig.sent.iter().any(is_client_read));
    assert!(
        !rig.waiting(Kind::Write).is_empty(),
        "a repair write must be pending"
    );
    assert!(!rig.is_done(1));
    rig.run(100);
    assert!(rig.is_done(1));
    // A read of a clean region does not wait for the repair.
    let mut rig = with_dirty_region(true, [true, true]);
    rig.submit(1, Request::Read(block(700)));
    rig.run_if(200, |sent| {
        sent.header.kind != Kind::Write && (sent.header.kind != Kind::Read || is_client_read(sent))
    });
    assert!(rig.is_done(1));
}

#[test]
fn replica_that_kept_its_cache_is_the_repair_source() {
    for (kept_cache, source) in [([true, false], A), ([false, true], B)] {
        let mut rig = with_dirty_region(true, kept_cache);
        rig.run_if(100, |sent| sent.header.kind != Kind::Read);
        let reads = rig.waiting(Kind::Read);
        assert!(
            !reads.is_empty() && reads.iter().all(|from| *from == source),
            "{reads:?}"
        );
    }
}

#[test]
fn loss_of_all_caches_fails_only_an_inherited_client() {
    let mut rig = with_dirty_region(true, [false, false]);
    rig.run(200);
    assert_eq!(rig.engine.state(rig.now), State::Failed(FailReason::CacheLost));
    let mut rig = with_dirty_region(false, [false, false]);
    rig.run(200);
    assert_eq!(rig.engine.state(rig.now), State::Serving);
}

#[test]
fn flush_waits_while_a_replica_has_unrepaired_lost_writes() {
    let mut rig = with_dirty_region(true, [true, false]);
    rig.submit(1, Request::Flush);
    rig.run_if(100, |sent| sent.header.kind != Kind::Read);
    assert_eq!(
        rig.waiting(Kind::Flush),
        [],
        "the flush would report lost writes as durable"
    );
    assert!(!rig.is_done(1));
    rig.run(500);
    assert!(rig.is_done(1));
}

#[test]
fn loss_marker_persists_until_an_engine_clears_it() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let mut bench = bench.restart(cache(2));
    // The next engine stores its view and crashes before it has repaired anything.
    let roster = stor_replication::wire::payloads::Roster {
        in_sync: vec![A, B],
        absent: Vec::new(),
    };
    let mut open = bench.header(Kind::Open, view(2, 0));
    open.flags = flags::IN_SYNC;
    bench.request(1, open, Body::None);
    bench.stored();
    bench.tick(2000);
    let mut store = bench.header(Kind::StoreView, view(2, 0));
    store.flags = flags::IN_SYNC;
    let mut out = bench.request(1, store, Body::Bytes(roster.encode()));
    out.extend(bench.stored());
    assert_eq!(super::bench::status(&out, store.op), Some(Status::Ok));
    assert_eq!(
        bench.replica.superblock().loss,
        Loss {
            epoch: Epoch(2),
            op: open.op
        }
    );
    bench.store_view(1, view(2, 0), &[]);
    assert_eq!(
        bench.replica.superblock().loss,
        Loss::NONE,
        "the engine has declared the replica authoritative"
    );
}

#[test]
fn replica_with_the_oldest_loss_is_the_repair_source() {
    for (losses, source) in [([lost(3), lost(4)], A), ([lost(4), lost(3)], B)] {
        let mut rig = with_dirty_region(false, [false, false]);
        for (replica, loss) in [A, B].into_iter().zip(losses) {
            rig.info.get_mut(&replica).unwrap().loss = loss;
        }
        rig.run_if(100, |sent| sent.header.kind != Kind::Read);
        let reads = rig.waiting(Kind::Read);
        assert!(
            !reads.is_empty() && reads.iter().all(|from| *from == source),
            "{reads:?}"
        );
    }
}

#[test]
fn losses_detected_by_one_engine_are_ordered() {
    // Each replica is opened before and after its cache identity changes. No engine clears its lost-write
    // marker.
    let lost_at = |op: u64| {
        let mut bench = Bench::new();
        bench.open(1, view(1, 0), &[]);
        let mut bench = bench.restart(cache(2));
        let mut open = bench.header(Kind::Open, view(2, 0));
        (open.flags, open.op) = (flags::IN_SYNC, OpId(op));
        bench.request(1, open, Body::None);
        bench.stored();
        bench.restart(cache(2)).replica.superblock().loss
    };
    assert!(Loss::NONE < lost_at(1));
    assert!(lost_at(1) < lost_at(2));
    assert_eq!(lost_at(2).epoch, Epoch(2));
}

#[test]
fn loss_marker_is_durable_before_the_promise() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let mut bench = bench.restart(cache(2));
    let mut open = bench.header(Kind::Open, view(1, 0));
    open.flags = flags::IN_SYNC;
    bench.now = bench.now + std::time::Duration::from_secs(5);
    let out = bench.request(1, open, Body::None);
    assert_eq!(
        super::bench::status(&out, open.op),
        None,
        "a changed cache identity must be stored even if the epoch is the same"
    );
    let out = bench.stored();
    assert_eq!(super::bench::status(&out, open.op), Some(Status::Ok));
}

#[test]
fn removal_of_the_last_authoritative_replica_is_deferred() {
    let mut unclean = row(&[A, B, C], &[], 1);
    unclean.clean_before = false;
    let mut rig = Rig::new(unclean, true, None);
    for replica in [A, B, C] {
        rig.dirty.insert(replica, 1);
        rig.info.get_mut(&replica).unwrap().loss = if replica == A { Loss::NONE } else { lost(3) };
    }
    rig.run_if(300, |sent| sent.header.kind != Kind::Read);
    assert_eq!(
        rig.waiting(Kind::Read),
        [A, A, A, A],
        "the authoritative replica must be the source"
    );
    rig.take_offline(A);
    rig.run(20_000);
    assert_eq!(rig.proposed, []);
    rig.run(15_000);
    assert_eq!(rig.proposed.len(), 1);
}

#[test]
fn starting_engine_keeps_the_last_authoritative_replica() {
    let mut unclean = row(&[A, B, C], &[], 1);
    unclean.clean_before = false;
    let mut rig = Rig::new(unclean, true, None);
    rig.dirty.insert(A, 1);
    rig.info.get_mut(&B).unwrap().loss = lost(3);
    rig.offline.push(C);
    rig.run(1000);
    rig.take_offline(A);
    rig.bring_online(A);
    rig.run_if(1000, |sent| sent.replica != A);
    let open = rig.take(Kind::Open, A);
    rig.reject(&open, Status::NoSpace);
    rig.offline.push(A);
    rig.run(20_000);
    assert_eq!(rig.proposed, []);
    rig.run(15_000);
    assert_eq!(rig.proposed.len(), 1);
}

#[test]
fn repaired_replica_stays_authoritative_if_clearing_its_marker_is_lost() {
    let mut rig = Rig::new(row(&[A, B], &[], 2), true, None);
    rig.dirty.insert(A, 1);
    rig.info.get_mut(&B).unwrap().loss = lost(3);
    rig.run(500);
    assert_eq!(rig.engine.divergent_bytes(), 0);
    // B was repaired, but did not store the message that clears its lost-write marker. It reconnects with the
    // old marker, while A loses its write cache.
    rig.take_offline(B);
    rig.write(1, block(0));
    rig.take_offline(A);
    let info = rig.info.get_mut(&A).unwrap();
    (info.cache, info.loss) = (cache(9), lost(7));
    rig.bring_online(A);
    rig.bring_online(B);
    rig.run(3000);
    assert_eq!(
        rig.engine.state(rig.now),
        State::Serving,
        "B has all acknowledged writes"
    );
    assert!(rig.is_done(1));
}

#[test]
fn resync_copy_does_not_block_the_repair() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    rig.run(20);
    assert!(rig.is_done(1));
    let mut row = row(&[A, B], &[C], 2);
    row.revision = rig.row.revision + 1;
    rig.row = row.clone();
    rig.add(C, row);
    let is_query = |sent: &Sent| sent.header.kind == Kind::Extents;
    let is_read = |sent: &Sent| sent.header.kind == Kind::Read;
    rig.run_if(3000, |sent| !is_query(sent) && !is_read(sent));
    let query = rig
        .sent
        .iter()
        .find(|sent| is_query(sent))
        .expect("the resync sends an extent query")
        .clone();
    rig.sent.retain(|sent| *sent != query);
    let data = Extent {
        length: query.header.length,
        hole: false,
    };
    rig.respond_with(&query, Status::Ok, Body::Bytes(extents::encode(&[data])));
    let copies: Vec<Sent> = rig.sent.iter().filter(|sent| is_read(sent)).cloned().collect();
    assert_ne!(copies.len(), 0);
    // B loses its write cache, and A cannot read the range that is being copied.
    rig.take_offline(B);
    let info = rig.info.get_mut(&B).unwrap();
    (info.cache, info.loss) = (cache(9), lost(7));
    rig.bring_online(B);
    rig.run_if(1000, |sent| !is_read(sent));
    assert!(rig.engine.divergent_bytes() > 0);
    while let Some(sent) = rig
        .sent
        .iter()
        .find(|sent| is_read(sent) && sent.header.offset == 0)
        .cloned()
    {
        rig.reject(&sent, Status::MediaError);
        if sent.header.length == 4096 {
            break;
        }
    }
    rig.run(5000);
    assert_eq!(
        rig.engine.divergent_bytes(),
        0,
        "the repair must not wait for the lock of the resync copy"
    );
}

#[test]
fn unreadable_sector_does_not_fail_reads_of_other_blocks() {
    let mut unclean = row(&[A, B], &[], 1);
    unclean.clean_before = false;
    let mut rig = Rig::new(unclean, false, None);
    rig.dirty.insert(A, 1);
    // Read the unreadable sector, and one sector before and after it in the same copy job.
    for (io, sector) in [(1, 0), (2, 20), (3, 40)] {
        rig.read(io, block(sector));
    }
    let bad = |sent: &Sent| sent.header.kind == Kind::Read && sent.header.range().overlaps(block(20));
    for _ in 0..100 {
        rig.run_if(10, |sent| !bad(sent));
        while let Some(sent) = rig.sent.iter().find(|sent| bad(sent)).cloned() {
            rig.reject(&sent, Status::MediaError);
        }
    }
    assert_eq!(rig.done.get(&2), Some(&Err(IoError::Media)));
    for io in [1, 3] {
        assert!(
            matches!(rig.done.get(&io), Some(Ok(Some(_)))),
            "{io}: {:?}",
            rig.done
        );
    }
}

//= docs/dev/replication.md#R15
//! Disk failures: a failed write or flush is never retried, and the replica stays failed until it is
//! reopened.

use stor_replication::body::Body;
use stor_replication::ids::Loss;
use stor_replication::replica::{Command, DiskAction, DiskError, Event};
use stor_replication::wire::payloads::Info;
use stor_replication::wire::{Kind, Status, flags};

use super::bench::{A, B, Bench, Rig, block, cache, disk, row, status, view};

#[test]
fn failed_flush_is_not_retried() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let flush = bench.header(Kind::Flush, view(1, 0));
    let out = bench.request(1, flush, Body::None);
    let [(op, DiskAction::Flush)] = disk(&out)[..] else {
        panic!("{out:?}")
    };
    let mut out = bench.disk_done(op, Err(DiskError::Failed));
    assert_eq!(status(&out, flush.op), Some(Status::DiskFailed));
    out.extend(bench.stored());
    assert!(bench.replica.superblock().failed);
    let retry = bench.header(Kind::Flush, view(1, 0));
    let out = bench.request(1, retry, Body::None);
    assert_eq!(disk(&out), []);
    assert_eq!(status(&out, retry.op), Some(Status::DiskFailed));
    // The failure also applies to a new connection and to a newer engine.
    let mut open = bench.header(Kind::Open, view(2, 0));
    open.flags = flags::IN_SYNC;
    let mut out = bench.request(2, open, Body::None);
    out.extend(bench.stored());
    out.extend(bench.tick(5000));
    assert_eq!(status(&out, open.op), Some(Status::DiskFailed));
}

#[test]
fn reopening_after_a_failure_reports_a_lost_cache() {
    let mut used_cache_ids = vec![cache(1)];
    let mut bench = Bench::new();
    for epoch in [1, 1, 2] {
        bench.now = bench.now + std::time::Duration::from_secs(5);
        bench.open(1, view(epoch, 0), &[]);
        let flush = bench.header(Kind::Flush, view(epoch, 0));
        let out = bench.request(1, flush, Body::None);
        bench.disk_done(disk(&out)[0].0, Err(DiskError::Failed));
        bench.stored();
        bench = bench.restart(cache(1));
        let mut open = bench.header(Kind::Open, view(epoch, 0));
        open.flags = flags::IN_SYNC;
        bench.now = bench.now + std::time::Duration::from_secs(5);
        let mut out = bench.request(2, open, Body::None);
        out.extend(bench.stored());
        let info = out.iter().find_map(|command| match command {
            Command::Reply { body, .. } => Info::decode(body.bytes()),
            _ => None,
        });
        let info = info.expect("the replica reopens");
        assert_ne!(info.loss, Loss::NONE);
        assert!(
            !used_cache_ids.contains(&info.cache),
            "each reopening must use a new cache identity"
        );
        used_cache_ids.push(info.cache);
    }
}

#[test]
fn no_space_is_not_a_disk_failure() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let (op, _) = bench.write(1, view(1, 0), block(0), 7);
    let out = bench.stored();
    let out = bench.disk_done(disk(&out)[0].0, Err(DiskError::NoSpace));
    assert_eq!(status(&out, op), Some(Status::NoSpace));
    assert!(!bench.replica.superblock().failed);
}

#[test]
fn full_replica_rejects_resync_until_space_is_available() {
    for in_metadata in [false, true] {
        let mut bench = Bench::new();
        bench.open(1, view(1, 0), &[]);
        bench.write(1, view(1, 0), block(0), 7);
        if in_metadata {
            bench.pending.clear();
            let result = Err(DiskError::NoSpace);
            bench.step(Event::PagesStored { result });
        } else {
            let out = bench.stored();
            bench.disk_done(disk(&out)[0].0, Err(DiskError::NoSpace));
        }
        let open = |bench: &mut Bench, conn, flags| {
            let mut open = bench.header(Kind::Open, view(1, 1));
            open.flags = flags;
            let mut out = bench.request(conn, open, Body::None);
            out.extend(bench.tick(2000));
            out.extend(bench.stored());
            (status(&out, open.op), out.contains(&Command::CheckFreeSpace))
        };
        assert_eq!(open(&mut bench, 2, 0), (Some(Status::NoSpace), true));
        // An in-sync open succeeds, because the last in-sync replica must serve reads and accept retried
        // writes.
        assert_eq!(open(&mut bench, 3, flags::IN_SYNC), (Some(Status::Ok), false));
        assert_eq!(open(&mut bench, 4, 0), (Some(Status::NoSpace), true));
        bench.step(Event::SpaceAvailable);
        assert_eq!(open(&mut bench, 5, 0), (Some(Status::Ok), false));
    }
}

#[test]
fn replica_stays_idle_if_storing_the_failure_fails() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let flush = bench.header(Kind::Flush, view(1, 0));
    let out = bench.request(1, flush, Body::None);
    bench.disk_done(disk(&out)[0].0, Err(DiskError::Failed));
    bench.step(Event::PagesStored {
        result: Err(DiskError::Failed),
    });
    assert_eq!(bench.tick(60_000), []);
    assert!(bench.replica.is_idle());
}

/// Without the stored failure, the next opening would not detect that writes were lost.
#[test]
fn replica_may_reopen_once_the_failure_is_stored() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let flush = bench.header(Kind::Flush, view(1, 0));
    let out = bench.request(1, flush, Body::None);
    assert_eq!(
        bench.step(Event::DiskResponsive),
        [],
        "the event must have no effect before a failure"
    );
    bench.disk_done(disk(&out)[0].0, Err(DiskError::Failed));
    let fail_store = |bench: &mut Bench| {
        assert_eq!(bench.pending.drain(..).count(), 1);
        let result = Err(DiskError::Failed);
        bench.step(Event::PagesStored { result });
        assert!(!bench.replica.is_failure_stored());
    };
    fail_store(&mut bench);
    bench.step(Event::DiskResponsive);
    fail_store(&mut bench);
    bench.step(Event::DiskResponsive);
    bench.stored();
    assert!(bench.replica.is_failure_stored());
    let bench = bench.restart(cache(1));
    assert_eq!(bench.replica.superblock().failures, 1);
    assert!(!bench.replica.is_failure_stored());
}

#[test]
fn disk_failure_invalidates_the_known_cache_identity() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    rig.run(20);
    rig.write(2, block(1));
    let at = rig
        .sent
        .iter()
        .position(|sent| sent.replica == B && sent.header.kind == Kind::Write)
        .unwrap();
    let write = rig.sent.remove(at).unwrap();
    rig.respond_with(&write, Status::DiskFailed, Body::None);
    // The replica reopens and reports the same cache identity, with no lost writes.
    rig.run(3000);
    assert!(
        rig.engine.counters().repaired_bytes >= 1 << 20,
        "the unflushed region must be repaired on B"
    );
    assert!(rig.is_done(2));
}

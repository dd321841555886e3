//= docs/dev/replication.md#R4
//! Fencing: a replica gives its promise only after the fence is durable, older I/O has drained, and the
//! previous lease has expired.

use stor_replication::body::Body;
use stor_replication::replica::Event;
use stor_replication::wire::{Kind, Status, flags};

use super::bench::{Bench, block, cache, disk, status, view};

#[test]
fn promise_waits_for_fence_io_and_lease() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let (_, out) = bench.write(1, view(1, 0), block(0), 7);
    assert_eq!(disk(&out).first(), None);
    let out = bench.stored();
    let [(old, _)] = disk(&out)[..] else {
        panic!("expected exactly one disk write: {out:?}")
    };

    let mut header = bench.header(Kind::Open, view(2, 0));
    header.flags = flags::IN_SYNC;
    let out = bench.request(2, header, Body::None);
    assert_eq!(status(&out, header.op), None);
    // The old lease expires, but the fence is not stored yet and the old write is still in flight.
    let out = bench.tick(2000);
    assert_eq!(status(&out, header.op), None);
    let out = bench.stored();
    assert_eq!(
        status(&out, header.op),
        None,
        "the promise must wait for the write of the older epoch"
    );
    assert_eq!(bench.replica.superblock().fence, stor_replication::ids::Epoch(2));
    let out = bench.disk_done(old, Ok(None));
    assert_eq!(status(&out, header.op), Some(Status::Ok));
}

#[test]
fn promise_waits_for_the_granted_lease_to_expire() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let header = bench.header(Kind::Ping, view(1, 0));
    bench.request(1, header, Body::None);
    let mut header = bench.header(Kind::Open, view(2, 0));
    header.flags = flags::IN_SYNC;
    bench.request(2, header, Body::None);
    let out = bench.stored();
    assert_eq!(
        status(&out, header.op),
        None,
        "the promise must wait for the lease of the older engine"
    );
    assert_eq!(
        bench.replica.deadline(),
        Some(bench.now + stor_replication::time::LEASE)
    );
    let out = bench.tick(999);
    assert_eq!(status(&out, header.op), None);
    let out = bench.tick(1);
    assert_eq!(status(&out, header.op), Some(Status::Ok));
}

#[test]
fn promise_waits_until_the_fence_is_durable() {
    let mut bench = Bench::new();
    bench.now = super::bench::at(5000);
    let mut header = bench.header(Kind::Open, view(2, 0));
    header.flags = flags::IN_SYNC;
    let out = bench.request(1, header, Body::None);
    assert_eq!(
        status(&out, header.op),
        None,
        "the promise must wait until the fence is durable"
    );
    let out = bench.stored();
    assert_eq!(status(&out, header.op), Some(Status::Ok));
}

#[test]
fn promise_ends_when_its_connection_closes() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    bench.step(Event::Disconnected {
        conn: stor_replication::ids::ConnId(1),
    });
    let (op, out) = bench.write(1, view(1, 0), block(0), 7);
    assert_eq!(status(&out, op), Some(Status::NotOpen));
}

#[test]
fn restarted_replica_assumes_it_granted_a_lease() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    let mut bench = bench.restart(cache(1));
    let mut header = bench.header(Kind::Open, view(2, 0));
    header.flags = flags::IN_SYNC;
    let mut out = bench.request(2, header, Body::None);
    out.extend(bench.stored());
    out.extend(bench.tick(900));
    assert_eq!(
        status(&out, header.op),
        None,
        "the promise must wait for a lease that the previous process may have granted"
    );
    let out = bench.tick(100);
    assert_eq!(status(&out, header.op), Some(Status::Ok));
}

#[test]
fn old_lease_survives_restart_after_newer_fence_is_stored() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    bench.store_view(1, view(1, 0), &[]);
    // The process exits when the next engine's fence is durable, but the promise still waits for the first
    // engine's lease.
    let mut header = bench.header(Kind::Open, view(2, 0));
    header.flags = flags::IN_SYNC;
    let mut out = bench.request(2, header, Body::None);
    out.extend(bench.stored());
    assert_eq!(status(&out, header.op), None);
    let mut bench = bench.restart(cache(1));
    let mut out = bench.request(3, header, Body::None);
    out.extend(bench.stored());
    out.extend(bench.tick(900));
    assert_eq!(
        status(&out, header.op),
        None,
        "the lease of the first engine may still be valid"
    );
    let out = bench.tick(100);
    assert_eq!(status(&out, header.op), Some(Status::Ok));
}

#[test]
fn same_engine_reopens_immediately_after_a_restart() {
    let mut bench = Bench::new();
    bench.open(1, view(1, 0), &[]);
    bench.store_view(1, view(1, 0), &[]);
    let mut bench = bench.restart(cache(1));
    let mut header = bench.header(Kind::Open, view(1, 0));
    header.flags = flags::IN_SYNC;
    let out = bench.request(2, header, Body::None);
    assert_eq!(status(&out, header.op), Some(Status::Ok));
}

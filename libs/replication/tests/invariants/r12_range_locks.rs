//= docs/dev/replication.md#R12
//! Range locks: overlapping writes are never in flight together, a read waits for an overlapping write, and a
//! copy job excludes both.

use stor_replication::engine::Request;
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::Change;
use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, C, Rig, Sent, block, row};

#[test]
fn overlapping_write_waits_for_the_first() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.write(2, block(0));
    rig.write(3, block(1));
    let sent: Vec<_> = rig.sent.iter().map(|sent| sent.header.offset).collect();
    assert_eq!(
        sent,
        [0, 0, 4096, 4096],
        "overlapping writes must not be in flight together"
    );
    rig.respond_if(|sent| sent.replica == A);
    assert_eq!(rig.waiting(Kind::Write), [B, B]);
    rig.run(20);
    assert!(rig.is_done(1) && rig.is_done(2) && rig.is_done(3));
}

#[test]
fn read_waits_for_an_overlapping_write() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.submit(2, Request::Read(block(0)));
    assert_eq!(rig.waiting(Kind::Read), []);
    rig.respond_if(|sent| sent.replica == A);
    assert_eq!(rig.waiting(Kind::Read), []);
    rig.run(20);
    assert!(rig.is_done(2));
}

#[test]
fn overlapping_writes_stay_ordered_on_a_resync_target() {
    let mut rig = Rig::new(row(&[A], &[B], 1), true, None);
    rig.dirty.insert(B, 1);
    let copy = |sent: &Sent| sent.header.kind.is_read() && sent.header.length > 4096;
    rig.run_if(1500, |sent| !copy(sent));
    assert!(rig.sent.iter().any(copy), "a resync must be running");
    rig.write(1, block(1000));
    assert_eq!(rig.waiting(Kind::Write), [A, B]);
    rig.respond_if(|sent| sent.header.kind == Kind::Write && sent.replica == A);
    assert!(rig.is_done(1), "a resync target must not delay the client");
    rig.write(2, block(1000));
    assert_eq!(
        rig.waiting(Kind::Write),
        [B],
        "the second write could overtake the first on the resync target"
    );
    rig.respond_if(|sent| sent.header.kind == Kind::Write);
    assert!(rig.is_done(2));
}

#[test]
fn disconnect_of_joining_replica_releases_range_locks() {
    let mut rig = Rig::new(row(&[A], &[B], 1), true, None);
    // All blocks are copied. The flush that precedes the proposal of the addition gets no response.
    rig.run_if(3000, |sent| sent.replica == A || sent.header.kind != Kind::Flush);
    assert_eq!(rig.waiting(Kind::Flush), [B], "B must be about to join");
    rig.write(1, block(0));
    rig.respond_if(|sent| sent.replica == A);
    assert!(!rig.is_done(1), "the write must wait for the joining replica");
    rig.take_offline(B);
    assert!(rig.is_done(1));
    rig.write(2, block(0));
    rig.respond_if(|sent| sent.replica == A);
    assert!(
        rig.is_done(2),
        "the write must not wait for the disconnected replica"
    );
}

#[test]
fn write_waits_for_an_overlapping_copy() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, None);
    rig.dirty.insert(A, 1);
    rig.run_if(100, |sent| sent.header.kind != Kind::Read);
    rig.write(1, block(0));
    assert_eq!(rig.waiting(Kind::Write), []);
    rig.run(100);
    assert!(rig.is_done(1));
}

const D: ReplicaId = ReplicaId(4);

/// Returns an engine that needs two in-sync replicas. A write has reached A and waits for the offline B. The
/// out-of-sync replica C has just been added to the row.
fn stalled() -> Rig {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.take_offline(B);
    rig.write(1, block(0));
    rig.run(2000);
    // This read keeps its lock while it waits for the lease of the offline replica.
    rig.submit(2, Request::Read(block(40)));
    rig.run(100);
    assert!(
        !rig.is_done(1) && !rig.is_done(2),
        "requests must not complete with only one of two replicas"
    );
    let mut row = row(&[A, B], &[C], 2);
    row.revision = rig.row.revision + 1;
    rig.row = row.clone();
    rig.add(C, row);
    rig
}

#[test]
fn resync_bypasses_a_write_stalled_on_an_offline_replica() {
    let mut rig = stalled();
    rig.run(3000);
    assert!(
        matches!(rig.proposed.as_slice(), [(_, Change::Add { member: C, .. })]),
        "C must be resynced and proposed for addition: {:?}",
        rig.proposed
    );
    rig.decide();
    rig.run(4000);
    assert!(
        matches!(rig.proposed.as_slice(), [(_, Change::Remove { .. })]),
        "{:?}",
        rig.proposed
    );
    rig.decide();
    rig.run(100);
    assert!(
        rig.is_done(1) && rig.is_done(2),
        "requests must complete once two replicas are in sync"
    );
}

#[test]
fn replacement_replica_receives_the_stalled_write() {
    let mut rig = stalled();
    let write =
        |sent: &Sent| sent.replica == C && sent.header.kind == Kind::Write && sent.header.length == 4096;
    rig.run_if(3000, |sent| !write(sent));
    assert!(rig.sent.iter().any(write), "the stalled write must be sent to C");
    assert!(
        rig.proposed.is_empty(),
        "C must not be added before it has the write"
    );
}

#[test]
fn region_with_a_stalled_write_stays_dirty() {
    let mut rig = stalled();
    rig.run_if(3000, |sent| sent.header.kind != Kind::Clean);
    let clean_requests = rig
        .sent
        .iter()
        .filter(|sent| sent.header.kind == Kind::Clean && sent.replica == C);
    let regions: Vec<u32> = clean_requests
        .flat_map(|sent| sent.body.bytes().chunks(4))
        .map(|word| u32::from_le_bytes(word.try_into().unwrap()))
        .collect();
    assert!(regions.contains(&1) && !regions.contains(&0), "{regions:?}");
}

#[test]
fn bypassing_copy_reads_from_a_replica_with_the_write() {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 3));
    rig.take_offline(B);
    rig.take_offline(C);
    rig.write(1, block(0));
    rig.respond_if(|sent| sent.header.kind == Kind::Write);
    let mut row = row(&[A, B, C], &[D], 3);
    row.revision = rig.row.revision + 1;
    rig.row = row.clone();
    rig.add(D, row);
    let is_query = |sent: &Sent| sent.header.kind == Kind::Extents;
    rig.run_if(3000, |sent| !is_query(sent));
    let sources = |rig: &Rig| {
        rig.sent
            .iter()
            .filter(|sent| is_query(sent))
            .map(|sent| sent.replica)
            .collect::<Vec<_>>()
    };
    assert_eq!(sources(&rig), [A]);
    // A disconnects. C reconnects but has not executed the write yet.
    let withheld = |sent: &Sent| is_query(sent) || (sent.replica == C && sent.header.kind == Kind::Write);
    rig.take_offline(A);
    rig.bring_online(C);
    rig.run_if(1000, |sent| !withheld(sent));
    assert_eq!(rig.waiting(Kind::Write), [C], "the write must be resent to C");
    assert_eq!(
        sources(&rig),
        [],
        "the source must not be a replica that lacks the write"
    );
    rig.respond_if(|sent| sent.header.kind == Kind::Write);
    rig.run_if(1000, |sent| !is_query(sent));
    assert_eq!(sources(&rig), [C]);
}

#[test]
fn resync_bypasses_a_write_acknowledged_by_a_disconnected_replica() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.write(1, block(0));
    rig.respond_if(|sent| sent.replica == B);
    rig.take_offline(B);
    rig.respond_if(|sent| sent.replica == A);
    assert!(!rig.is_done(1), "B may have lost the write since it disconnected");
    let mut row = row(&[A, B], &[C], 2);
    row.revision = rig.row.revision + 1;
    rig.row = row.clone();
    rig.add(C, row);
    rig.run(3000);
    assert!(
        matches!(rig.proposed.as_slice(), [(_, Change::Add { member: C, .. })]),
        "{:?}",
        rig.proposed
    );
}

#[test]
fn read_repair_releases_its_lock_when_its_target_disconnects() {
    let mut rig = Rig::serving(row(&[A, B], &[], 2));
    rig.submit(1, Request::Read(block(0)));
    let read = rig
        .sent
        .iter()
        .find(|sent| sent.header.kind == Kind::Read)
        .unwrap()
        .clone();
    rig.reject(&read, Status::MediaError);
    rig.run_if(100, |sent| sent.header.kind != Kind::Write);
    assert!(rig.is_done(1));
    assert_eq!(
        rig.waiting(Kind::Write),
        [read.replica],
        "the unreadable range must be rewritten"
    );
    let other = if read.replica == A { B } else { A };
    rig.take_offline(read.replica);
    rig.write(2, block(0));
    assert_eq!(
        rig.waiting(Kind::Write).first(),
        Some(&other),
        "the write must not wait for the read repair"
    );
}

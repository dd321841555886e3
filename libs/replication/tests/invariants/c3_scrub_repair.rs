//= docs/dev/replication.md#C3
//! Scrub repair: holds a range lock, copies from a replica with all acknowledged writes, is durable, and is
//! verified.

use stor_replication::digest::Unit;
use stor_replication::scrub::ScrubEnd;
use stor_replication::volume_row::Change;
use stor_replication::wire::Kind;

use super::bench::{A, B, C, Rig, block, cache, row};

fn other() -> Unit {
    Unit::of(b"other")
}

/// Returns an engine whose scrub has found a mismatched sector on A. The report to the catalogue is still
/// pending.
fn with_finding() -> Rig {
    let mut rig = Rig::serving(row(&[A, B, C], &[], 3));
    rig.set_sector(A, 20, other());
    rig.request_scrub(Some(1), 0);
    rig.run_if(100, |_| true);
    std::assert_matches!(rig.proposed[..], [(_, Change::Scrubbed { .. })]);
    rig
}

#[test]
fn repair_write_uses_fua() {
    let mut rig = with_finding();
    rig.decide();
    rig.respond_if(|sent| sent.header.kind == Kind::Read);
    let [write] = &rig
        .sent
        .iter()
        .filter(|sent| sent.header.kind == Kind::Write)
        .collect::<Vec<_>>()[..]
    else {
        panic!("expected exactly one write");
    };
    assert_eq!(write.replica, A);
    assert_eq!((write.header.offset, write.header.length), (20 * 4096, 4096));
    assert!(write.header.fua());
}

#[test]
fn client_write_waits_for_an_overlapping_repair() {
    let mut rig = with_finding();
    rig.decide();
    rig.respond_if(|sent| sent.header.kind == Kind::Read);
    assert_eq!(rig.waiting(Kind::Write), [A]);
    rig.write(1, block(20));
    assert_eq!(
        rig.waiting(Kind::Write),
        [A],
        "the client write must wait for the repair write"
    );
    rig.run(100);
    assert!(rig.is_done(1));
}

#[test]
fn replica_with_lost_writes_is_not_a_repair_source() {
    let mut rig = with_finding();
    // The repair waits for a write in flight. Meanwhile its source B loses its write cache, and the minimum
    // in-sync count prevents B's removal.
    let in_flight = |sent: &super::bench::Sent| sent.header.kind == Kind::Write && sent.replica == A;
    rig.write(1, block(20));
    rig.respond_if(|sent| !in_flight(sent));
    rig.decide();
    assert_eq!(rig.waiting(Kind::Read), []);
    rig.info.get_mut(&B).unwrap().cache = cache(2);
    rig.take_offline(B);
    rig.bring_online(B);
    rig.run_if(500, |sent| sent.header.kind != Kind::Read && !in_flight(sent));
    assert!(rig.engine.divergent_bytes() > 0);
    rig.run_if(50, |sent| sent.header.kind != Kind::Read);
    let sources = rig.waiting(Kind::Read);
    assert!(!sources.is_empty() && !sources.contains(&B), "{sources:?}");
}

#[test]
fn repair_waits_while_a_snapshot_is_created() {
    let mut rig = with_finding();
    rig.request_snapshot(Some(1), true);
    rig.run_if(20, |_| true);
    assert_eq!(rig.waiting(Kind::Snapshot).first(), None);
    rig.decide();
    rig.run_if(1000, |_| true);
    assert_eq!(
        rig.copied_from,
        [],
        "a repair must not run while writes are quiesced"
    );
    rig.request_snapshot(None, false);
    rig.run(100);
    assert_eq!(rig.copied_from, [B]);
}

#[test]
fn persistent_mismatch_is_reported_unrepaired_after_three_attempts() {
    let mut rig = with_finding();
    rig.ignore_repairs = true;
    rig.scrub(3000);
    assert_eq!(rig.copied_to, [A, A, A]);
    assert_eq!(rig.outcome, (0, 1));
    let mut rig = with_finding();
    rig.scrub(3000);
    assert_eq!((rig.copied_to.clone(), rig.outcome), (vec![A], (1, 0)));
}

#[test]
fn persistent_mismatches_in_one_block_are_each_reported_once() {
    let mut rig = with_finding();
    rig.ignore_repairs = true;
    rig.set_sector(A, 24, other());
    rig.scrub(10_000);
    assert_eq!(rig.copied_to, [A; 6]);
    assert_eq!((rig.outcome, rig.found.len()), ((0, 2), 2));
    assert_eq!(rig.ended, Some(ScrubEnd::Complete));
}

#[test]
fn client_write_invalidates_the_recorded_majority() {
    let mut rig = with_finding();
    rig.decide();
    // The sector is repaired, but a brief disconnection of C aborts the verification. A client then writes
    // the sector, and A's disk loses that write.
    rig.run_if(50, |sent| sent.header.kind != Kind::Digest);
    assert_eq!(rig.copied_to, [A]);
    rig.take_offline(C);
    rig.write(1, block(20));
    rig.bring_online(C);
    rig.run_if(100, |sent| sent.header.kind != Kind::Digest);
    assert!(rig.is_done(1));
    rig.set_sector(A, 20, Unit::Zeroes);
    for replica in [B, C] {
        rig.set_sector(replica, 20, other());
    }
    rig.copied_from.clear();
    rig.copied_to.clear();
    rig.scrub(3000);
    assert_eq!(
        rig.copied_to,
        [A],
        "the acknowledged write must not be treated as the mismatch"
    );
}

//! Unresponsive and slow replicas. A replica that does not respond to keepalives is removed quickly. One that
//! responds, but has a slow disk or is preparing its promise, gets the full request deadline of ten seconds.

use std::time::Duration;

use stor_replication::body::Body;
use stor_replication::engine::{Event, REQUEST_DEADLINE, Request, Timeouts};
use stor_replication::volume_row::{Change, EjectReason};
use stor_replication::wire::{Kind, Status};

use super::bench::{A, B, Rig, block, row};

fn removal_reason(rig: &Rig) -> Option<EjectReason> {
    rig.proposed.iter().find_map(|(_, change)| match change {
        Change::Remove { members, .. } => Some(members[0].1),
        _ => None,
    })
}

/// Returns the milliseconds until a removal is proposed, or `None` if that takes longer than `limit`.
fn time_to_removal(rig: &mut Rig, limit: u64, filter: impl Fn(&super::bench::Sent) -> bool) -> Option<u128> {
    let begin = rig.now;
    for _ in 0..limit / 10 {
        if removal_reason(rig).is_some() {
            return Some(rig.now.since(begin).as_millis());
        }
        rig.run_if(10, &filter);
    }
    None
}

#[test]
fn unresponsive_replica_is_removed_after_silence_timeout_despite_writes() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.run(1000);
    rig.write(1, block(0));
    // The kernel still accepts connections for the stopped process, but no request gets a response.
    let waited = time_to_removal(&mut rig, 20_000, |sent| sent.replica != B).expect("a removal is proposed");
    assert_eq!(removal_reason(&rig), Some(EjectReason::Unreachable));
    assert!(
        waited >= Timeouts::DEFAULT.silence.as_millis(),
        "removed after {waited} ms, before the silence timeout"
    );
    let max_wait = Timeouts::DEFAULT.silence.as_millis() + 50;
    assert!(waited <= max_wait, "removed too late, after {waited} ms");
    rig.decide();
    rig.run_if(100, |sent| sent.replica != B);
    assert!(rig.is_done(1));
}

#[test]
fn responsive_replica_with_slow_disk_gets_the_full_deadline() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.run(1000);
    rig.write(1, block(0));
    let waited = time_to_removal(&mut rig, 20_000, |sent| {
        sent.replica != B || sent.header.kind != Kind::Write
    });
    let waited = waited.expect("a removal is proposed");
    assert_eq!(removal_reason(&rig), Some(EjectReason::TimedOut));
    assert!(
        waited >= REQUEST_DEADLINE.as_millis(),
        "removed after {waited} ms although the replica responded to keepalives"
    );
}

/// Runs while B prepares its promise. B's Open gets no response, and its pings are rejected as they are
/// before a promise. The other replicas respond normally.
fn run_with_pending_promise(rig: &mut Rig, millis: u64) {
    for _ in 0..millis / 10 {
        rig.run_if(10, |sent| sent.replica != B);
        let pings: Vec<_> = rig
            .sent
            .iter()
            .filter(|sent| sent.replica == B && sent.header.kind == Kind::Ping)
            .cloned()
            .collect();
        rig.sent
            .retain(|sent| sent.replica != B || sent.header.kind != Kind::Ping);
        for ping in pings {
            rig.respond_with(&ping, Status::NotOpen, Body::None);
        }
    }
}

#[test]
fn replica_preparing_its_promise_is_not_offline() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.take_offline(B);
    rig.bring_online(B);
    rig.write(1, block(0));
    run_with_pending_promise(&mut rig, 8000);
    assert_eq!(removal_reason(&rig), None, "B has responded to keepalives");
    rig.run(100);
    assert!(rig.is_done(1), "B has promised and acknowledged the write");
    assert_eq!(rig.proposed.first(), None);
}

#[test]
fn keepalive_before_the_promise_does_not_renew_the_lease() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.run(1000);
    rig.take_offline(B);
    rig.bring_online(B);
    // B's lease expires and its promise is withheld. Its keepalive responses look like responses to lease
    // renewals.
    rig.run_if(3000, |sent| sent.header.kind != Kind::Open);
    rig.submit(1, Request::Read(block(0)));
    rig.run_if(100, |sent| sent.header.kind != Kind::Open);
    assert!(
        !rig.is_done(1),
        "the read must not complete without the lease of B"
    );
    rig.run(100);
    assert!(rig.is_done(1), "the read must complete once B has promised");
}

#[test]
fn silence_counts_from_the_first_request_of_an_idle_volume() {
    for idle in (0..2500).step_by(170) {
        let mut rig = Rig::serving(row(&[A, B], &[], 1));
        rig.run(8000);
        rig.run_if(idle, |sent| sent.replica != B);
        rig.write(1, block(0));
        let waited = time_to_removal(&mut rig, 5000, |sent| sent.replica != B);
        assert!(waited.is_some_and(|waited| waited <= 1550), "{idle}: {waited:?}");
    }
}

#[test]
fn probe_response_prevents_the_removal_but_grants_no_lease() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, Some(A));
    rig.run(1000);
    let behind_full_queue = |sent: &super::bench::Sent| sent.replica != B || sent.link.is_probe();
    rig.write(1, block(0));
    rig.run_if(1200, behind_full_queue);
    rig.read(2, block(1));
    rig.run_if(1500, behind_full_queue);
    assert!(!rig.is_done(2), "the lease of B has expired");
    rig.run(100);
    assert!(rig.is_done(1) && rig.is_done(2));
    assert_eq!((rig.proposed, rig.closed), (vec![], vec![]));
}

#[test]
fn probe_is_dialled_again_if_its_syn_is_lost() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    let behind_full_queue = |sent: &super::bench::Sent| sent.replica != B || sent.link.is_probe();
    rig.write(1, block(0));
    rig.offline.push(B);
    rig.run_if(900, behind_full_queue);
    rig.offline.clear();
    rig.run_if(1500, behind_full_queue);
    assert_eq!((rig.proposed, rig.closed), (vec![], vec![]));
}

#[test]
fn replicas_that_return_one_after_the_other_are_kept() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.run_if(2000, |_| false);
    rig.run_if(400, |sent| sent.replica == A);
    rig.run(100);
    assert!(rig.is_done(1));
    assert_eq!((rig.proposed, rig.closed), (vec![], vec![]));
}

#[test]
fn pause_of_the_engine_is_not_silence_of_a_replica() {
    for before_pause in [100, 500, 1000] {
        let mut rig = Rig::serving(row(&[A, B], &[], 1));
        rig.write(1, block(0));
        rig.run_if(before_pause, |sent| sent.replica == A);
        rig.now = rig.now + Duration::from_millis(1400);
        rig.run_if(400, |sent| sent.replica == A);
        rig.run(100);
        assert!(rig.is_done(1));
        assert_eq!(rig.proposed, []);
    }
}

#[test]
fn pending_removal_of_a_silent_replica_is_cancelled_only_when_it_responds() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.run_if(2800, |sent| sent.replica == A);
    assert_eq!(rig.proposed.len(), 1);
    assert!(!rig.is_done(1));
    rig.run(100);
    assert!(rig.proposed[1].1.withdraws());
}

#[test]
fn changed_timeouts_apply_to_pending_requests() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    assert_eq!(time_to_removal(&mut rig, 1000, |sent| sent.replica != B), None);
    rig.step(Event::Timeouts(Timeouts::from_millis(Some(8000), Some(20_000))));
    assert_eq!(time_to_removal(&mut rig, 6500, |sent| sent.replica != B), None);
    let slow_disk = |sent: &super::bench::Sent| sent.replica != B || sent.header.kind != Kind::Write;
    assert_eq!(time_to_removal(&mut rig, 12_000, slow_disk), None);
    assert!(time_to_removal(&mut rig, 1500, slow_disk).is_some());
    assert_eq!(removal_reason(&rig), Some(EjectReason::TimedOut));
}

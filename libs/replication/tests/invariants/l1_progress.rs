//= docs/dev/replication.md#L1
//! A replica is judged by the progress of its oldest request, and not by the age of the others.

use stor_replication::body::Body;
use stor_replication::engine::{Event, REQUEST_DEADLINE, State};
use stor_replication::ids::OpId;
use stor_replication::volume_row::{Change, EjectReason};
use stor_replication::wire::{Header, Kind};

use super::bench::{A, B, Rig, Sent, VOLUME, block, row};

fn is_write_to_b(sent: &Sent) -> bool {
    sent.replica == B && sent.header.kind == Kind::Write
}

/// Returns an engine with 30 writes that `A` has acknowledged and `B` has not.
fn with_queue_on_b() -> Rig {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    (1..=30).for_each(|io| rig.write(io, block(io)));
    rig
}

/// Completes one write of `B` after `millis`.
fn complete_next(rig: &mut Rig, millis: u64) {
    rig.run_if(millis, |sent| !is_write_to_b(sent));
    let write = rig.take(Kind::Write, B);
    rig.respond(&write);
}

fn notify(rig: &mut Rig, op: OpId) {
    rig.step(Event::Response {
        replica: B,
        link: rig.links[&B],
        header: Header::progress_notice(VOLUME, B, op),
        body: Body::None,
    });
}

fn assert_undisturbed(rig: &Rig) {
    assert_eq!((&rig.proposed, &rig.closed), (&vec![], &vec![]));
}

/// Repeats `step` until the removal of `B` is proposed, which must take the request timeout.
fn assert_times_out(rig: &mut Rig, mut step: impl FnMut(&mut Rig)) {
    let start = rig.now;
    while rig.proposed.is_empty() {
        assert!(rig.now.since(start).as_secs() <= REQUEST_DEADLINE.as_secs());
        step(rig);
    }
    assert!(rig.now.since(start) >= REQUEST_DEADLINE);
    std::assert_matches!(&rig.proposed[..], [(_, Change::Remove { members, .. })] if members == &[(B, EjectReason::TimedOut)]);
}

#[test]
fn replica_that_works_through_a_long_queue_stays() {
    let mut rig = with_queue_on_b();
    (1..=30).for_each(|_| complete_next(&mut rig, 2000));
    assert!(rig.is_done(30));
    assert_undisturbed(&rig);
}

#[test]
fn disk_that_hangs_behind_a_long_queue_is_found_in_time() {
    let mut rig = with_queue_on_b();
    (1..=10).for_each(|_| complete_next(&mut rig, 2000));
    assert_times_out(&mut rig, |rig| rig.run_if(100, |sent| !is_write_to_b(sent)));
}

#[test]
fn request_that_others_pass_is_found_in_time() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.write(1, block(0));
    rig.take(Kind::Write, B);
    let mut io = 1;
    assert_times_out(&mut rig, |rig| {
        io += 1;
        rig.write(io, block(io));
        if let Some(passing) = rig.sent.iter().find(|sent| is_write_to_b(sent)) {
            notify(rig, passing.header.op);
        }
        rig.run(100);
    });
}

#[test]
fn message_that_is_still_being_transferred_keeps_its_connection() {
    let mut rig = Rig::serving(row(&[A, B], &[], 1));
    rig.run(10);
    rig.write(1, block(0));
    let write = rig.take(Kind::Write, B);
    for _ in 0..200 {
        // Nothing passes the write on its connection, not even a ping.
        rig.run_if(250, |sent| sent.replica != B);
        notify(&mut rig, write.header.op);
    }
    rig.respond(&write);
    assert!(rig.is_done(1));
    assert_undisturbed(&rig);
}

#[test]
fn request_that_waits_for_its_turn_on_the_disk_is_not_late() {
    let mut rig = with_queue_on_b();
    for _ in 0..60 {
        rig.run_if(500, |sent| !is_write_to_b(sent));
        notify(&mut rig, OpId(0));
    }
    assert_undisturbed(&rig);
    assert_times_out(&mut rig, |rig| rig.run_if(100, |sent| !is_write_to_b(sent)));
}

#[test]
fn response_that_is_queued_behind_later_ones_is_not_late() {
    let mut rig = with_queue_on_b();
    let first = rig.take(Kind::Write, B);
    for _ in 2..=30 {
        rig.run_if(600, |sent| sent.replica != B);
        let write = rig.take(Kind::Write, B);
        rig.respond(&write);
    }
    rig.respond(&first);
    assert!(rig.is_done(1));
    assert_undisturbed(&rig);
}

#[test]
fn queue_that_is_sent_again_after_a_reconnect_is_not_a_stall() {
    let mut rig = with_queue_on_b();
    rig.take_offline(B);
    rig.bring_online(B);
    (1..=30).for_each(|_| complete_next(&mut rig, 1000));
    assert!(rig.is_done(30));
    assert_undisturbed(&rig);
}

#[test]
fn shutdown_waits_for_a_long_queue() {
    let mut rig = with_queue_on_b();
    rig.step(Event::Stop);
    (1..=30).for_each(|_| complete_next(&mut rig, 2000));
    rig.run(2000);
    assert!(rig.done.values().all(Result::is_ok));
    assert_eq!(rig.engine.state(rig.now), State::Stopped { clean: true });
}

//= docs/dev/replication.md#L2
//! An engine sends a replica as much as it completes in a short time, and keeps the rest.

use std::collections::VecDeque;
use std::time::Duration;

use stor_replication::congestion::{Window, weight};
use stor_replication::engine::{Event, IoError, Request, State};
use stor_replication::range::ByteRange;
use stor_replication::wire::Kind;

use super::bench::{A, B, Rig, block, row, view};
use super::full_resync::{FullResync, MIB};

/// A client with a deep queue, whose writes take their turns on one disk.
struct Client {
    rig: Rig,
    submitted: u64,
}

impl Client {
    const DEPTH: u64 = 400;

    fn new() -> Self {
        let rig = Rig::serving(row(&[A], &[], 1));
        Self { rig, submitted: 0 }
    }

    fn in_flight(&self) -> usize {
        self.rig.waiting(Kind::Write).len()
    }

    fn fill(&mut self) {
        while self.submitted < self.rig.done.len() as u64 + Self::DEPTH {
            self.submitted += 1;
            self.rig.write(self.submitted, block(self.submitted % 2000));
        }
    }

    /// Runs for `rounds` of 10 ms, in each of which the disk completes up to `rate` writes.
    fn run(&mut self, rounds: u64, rate: usize) {
        for _ in 0..rounds {
            self.fill();
            self.rig.run_if(10, |sent| sent.header.kind != Kind::Write);
            for _ in 0..rate.min(self.in_flight()) {
                let write = self.rig.take(Kind::Write, A);
                self.rig.respond(&write);
            }
        }
        self.fill();
    }
}

#[test]
fn requests_in_flight_follow_the_rate_of_the_disk() {
    let mut client = Client::new();
    client.run(5, 1000);
    assert_eq!(client.in_flight() as u64, Client::DEPTH);
    assert_eq!(client.rig.engine.lasting_backlog(client.rig.now), 0);
    client.run(2500, 1);
    assert!(client.rig.engine.lasting_backlog(client.rig.now) > 300);
    assert!((15..30).contains(&client.in_flight()), "{}", client.in_flight());
    client.run(10, 1000);
    assert_eq!(client.in_flight() as u64, Client::DEPTH);
}

#[test]
fn backlog_starts_in_order_and_before_a_shutdown() {
    let mut client = Client::new();
    client.fill();
    client.rig.step(Event::Stop);
    for io in 1..=Client::DEPTH {
        let write = client.rig.take(Kind::Write, A);
        assert_eq!(write.header.range(), block(io));
        client.rig.respond(&write);
    }
    client.rig.run(2000);
    assert!(client.rig.done.values().all(Result::is_ok));
    assert_eq!(
        client.rig.engine.state(client.rig.now),
        State::Stopped { clean: true }
    );
}

#[test]
fn fence_fails_the_backlog() {
    let mut client = Client::new();
    client.fill();
    let mut newer = client.rig.row.clone();
    (newer.view, newer.revision) = (view(4, 1), 6);
    client.rig.step(Event::Row(newer));
    assert_eq!(client.rig.done.len() as u64, Client::DEPTH);
    assert!(
        client
            .rig
            .done
            .values()
            .all(|result| *result == Err(IoError::Fenced))
    );
}

#[test]
fn writes_wait_for_a_resync_target_in_a_busy_pool() {
    const SIZE: u64 = 1024 * MIB;
    let mut resync = FullResync::new(SIZE, &[A], &[ByteRange::new(0, SIZE)]);
    (0..40).for_each(|_| resync.round(1));
    resync.rig.service_times.insert(B, Duration::from_millis(7));
    let (rig, submitted) = (resync.rig, 0);
    let mut client = Client { rig, submitted };
    for _ in 0..2000 {
        // The pool of B gives the volume a turn in each round, and A keeps up with any rate.
        client.fill();
        let rig = &mut client.rig;
        rig.run_if(10, |sent| sent.replica == A || sent.header.kind != Kind::Write);
        if rig.waiting(Kind::Write).contains(&B) {
            let write = rig.take(Kind::Write, B);
            rig.respond(&write);
        }
    }
    assert!((1..60).contains(&client.in_flight()), "{}", client.in_flight());
    assert!(client.rig.done.len() < 3000, "{}", client.rig.done.len());
}

#[test]
fn read_completes_beside_writes_that_take_longer_than_a_lease() {
    let mut rig = Rig::new(row(&[A, B], &[], 1), true, Some(A));
    rig.run(200);
    let mut submitted = 0;
    for round in 0..100 {
        while submitted < rig.done.len() as u64 + 2 {
            submitted += 1;
            rig.write(submitted, block(submitted));
        }
        if round == 10 {
            rig.submit(1000, Request::Read(block(0)));
        }
        // The link to B takes a second for a write, and no time for anything else. Probes have their own connections.
        let is_first = |rig: &Rig, kind| {
            rig.sent
                .iter()
                .find(|sent| sent.replica == B)
                .map(|sent| sent.header.kind == kind)
        };
        rig.run_if(1000, |sent| sent.replica == A || sent.link.is_probe());
        if is_first(&rig, Kind::Write) == Some(true) {
            let write = rig.take(Kind::Write, B);
            rig.respond(&write);
        }
        while is_first(&rig, Kind::Write) == Some(false) {
            let at = rig.sent.iter().position(|sent| sent.replica == B).unwrap();
            let message = rig.sent.remove(at).unwrap();
            rig.respond(&message);
        }
        if rig.is_done(1000) {
            return assert!(round < 16, "{round}");
        }
    }
    panic!("the read never completed");
}

#[test]
fn windows_share_a_link_evenly_and_keep_its_queue_short() {
    const SIZE: u64 = 128 << 10;
    let (target, transfer) = (Duration::from_millis(200), Duration::from_millis(1));
    let mut flows = [(Window::default(), 0, 0_u64); 6];
    let mut link: VecDeque<(usize, u32)> = VecDeque::new();
    for now in 0..60_000_u32 {
        // The first volume has the link to itself for a while.
        for (index, (window, in_flight, _)) in
            flows.iter_mut().enumerate().take(if now < 5000 { 1 } else { 6 })
        {
            while window.has_room(*in_flight) {
                *in_flight += weight(SIZE);
                link.push_back((index, now));
            }
        }
        let (index, sent) = link.pop_front().unwrap();
        let (window, in_flight, completed) = &mut flows[index];
        window.on_completion(weight(SIZE), *in_flight, transfer * (now + 1 - sent), target);
        *in_flight -= weight(SIZE);
        *completed += u64::from(now >= 40_000);
    }
    let completed = flows.map(|(_, _, completed)| completed);
    assert!(
        completed.iter().min().unwrap() * 10 >= completed.iter().max().unwrap() * 8,
        "{completed:?}"
    );
    assert!((180..230).contains(&link.len()), "{}", link.len());
}

//! G6: a persistently slow replica leaves the write path while the volume can spare it.
//= docs/dev/replication.md#G6

use std::collections::BTreeMap;
use std::time::Duration;

use stor_replication::engine::{Event, ReplicaFault, Timeouts};
use stor_replication::ids::{OpId, ReplicaId};
use stor_replication::range::ByteRange;
use stor_replication::time::Time;
use stor_replication::volume_row::{Change, EjectReason, SyncState, decide};
use stor_replication::wire::Kind;

use super::bench::{A, B, C, Rig, SIZE, block, row};

/// A client that rewrites one range, at most 100 times per second.
struct Load {
    rig: Rig,
    /// The latency of each replica in milliseconds, for the `delayed` kinds of requests.
    latencies: [u64; 4],
    delayed: &'static [Kind],
    due: BTreeMap<OpId, Time>,
    range: ByteRange,
    writes: u64,
    has_controller: bool,
    changes: Vec<Change>,
}

impl Load {
    fn new(members: &[ReplicaId], min_in_sync: u8, latencies: [u64; 4]) -> Self {
        Self::on(None, members, min_in_sync, latencies)
    }

    fn on(local: Option<ReplicaId>, members: &[ReplicaId], min_in_sync: u8, latencies: [u64; 4]) -> Self {
        let mut rig = Rig::new(row(members, &[], min_in_sync), true, local);
        rig.run(200);
        Self {
            rig,
            latencies,
            delayed: &[Kind::Write, Kind::Flush],
            due: BTreeMap::new(),
            range: block(0),
            writes: 0,
            has_controller: true,
            changes: Vec::new(),
        }
    }

    fn with_slow_c() -> Self {
        Self::new(&[A, B, C], 2, [0, 0, 200, 0])
    }

    fn without_c() -> Self {
        let mut load = Self::with_slow_c();
        load.run(40);
        assert_eq!(load.in_sync(), [A, B]);
        load
    }

    /// Returns the number of writes per second.
    fn run(&mut self, seconds: u64) -> u64 {
        let (rig, before) = (&mut self.rig, self.writes);
        for _ in 0..seconds * 100 {
            if rig.engine.in_flight() == 0 {
                self.writes += 1;
                rig.write(1000 + self.writes, self.range);
            }
            let now = rig.now;
            for sent in &rig.sent {
                let latency = Duration::from_millis(self.latencies[sent.replica.0 as usize - 1]);
                self.due.entry(sent.header.op).or_insert(now + latency);
            }
            rig.run_if(10, |sent| {
                !self.delayed.contains(&sent.header.kind)
                    || self.due.get(&sent.header.op).is_some_and(|due| *due <= now)
            });
            if self.has_controller && !rig.proposed.is_empty() {
                self.changes.push(rig.proposed[0].1.clone());
                rig.decide();
            }
        }
        (self.writes - before) / seconds
    }

    fn in_sync(&self) -> Vec<ReplicaId> {
        self.rig.row.in_sync().collect()
    }

    fn slow(&self) -> Vec<ReplicaId> {
        let faults = self.rig.engine.replica_faults(self.rig.now).into_iter();
        faults
            .filter(|(_, fault)| matches!(fault, ReplicaFault::Slow { persistent: true, .. }))
            .map(|(replica, _)| replica)
            .collect()
    }

    fn seconds_until(&mut self, members: &[ReplicaId]) -> u64 {
        (1..2000)
            .find(|_| {
                self.run(1);
                self.in_sync() == members
            })
            .expect("the in-sync set changes")
    }
}

#[test]
fn slow_replica_leaves_and_stays_out_until_it_is_fast() {
    let mut load = Load::with_slow_c();
    assert!(load.run(25) <= 5 && load.changes.is_empty());
    load.run(15);
    assert_eq!(load.run(300), 100);
    std::assert_matches!(&load.changes[..], [Change::Remove { members, .. }] if members == &[(C, EjectReason::TimedOut)]);
    assert_eq!(load.slow(), [C]);
    load.latencies = [0; 4];
    assert!(load.seconds_until(&[A, B, C]) <= 40);
    assert_eq!(load.slow(), []);
}

#[test]
fn replica_that_is_slow_only_under_load_fails_its_trials() {
    let mut load = Load::without_c();
    // This latency is too low for a removal, and too high for a return.
    (load.delayed, load.latencies[2]) = (&[Kind::Write], 80);
    load.rig.closed.clear();
    assert!(load.run(600) >= 95);
    assert_eq!((load.changes.len(), load.rig.closed), (1, vec![C; 4]));
}

#[test]
fn trial_of_a_hung_disk_sends_it_one_write_and_pauses_the_client_for_a_second() {
    let mut load = Load::without_c();
    (load.delayed, load.latencies[2]) = (&[Kind::Write], 60_000);
    load.rig.closed.clear();
    let mut longest = Duration::ZERO;
    for second in 0..60 {
        load.range = block(second);
        load.run(1);
        longest = longest.max(load.rig.engine.longest_wait(load.rig.now));
        assert!(load.rig.waiting(Kind::Write).len() <= 1);
    }
    assert!((1..=1100).contains(&longest.as_millis()), "{longest:?}");
    assert_eq!(load.rig.closed, [C]);
}

#[test]
fn each_relapse_doubles_the_delay() {
    let mut load = Load::with_slow_c();
    for delay in [30, 60, 120] {
        load.latencies[2] = 200;
        load.seconds_until(&[A, B]);
        load.latencies[2] = 0;
        let seconds = load.seconds_until(&[A, B, C]);
        assert!((delay..delay + 20).contains(&seconds), "{seconds}");
    }
}

#[test]
fn excluded_replica_returns_at_once_when_another_fails() {
    let mut load = Load::without_c();
    load.rig.take_offline(B);
    assert!(load.seconds_until(&[A, C]) <= 3);
    assert!(load.run(60) >= 4);
    assert_eq!(load.in_sync(), [A, C]);
}

#[test]
fn operator_ends_an_exclusion() {
    let mut load = Load::without_c();
    std::assert_matches!(load.rig.engine.resync_delays(load.rig.now)[..], [(C, _)]);
    load.rig.step(Event::ResyncNow);
    assert!(load.seconds_until(&[A, B, C]) <= 3);
}

#[test]
fn needed_replica_stays_and_is_read_last() {
    for (members, min_in_sync) in [(&[A, B][..], 1), (&[A, B, C], 3)] {
        let mut load = Load::on(Some(A), members, min_in_sync, [200, 0, 0, 0]);
        load.run(60);
        assert_eq!((load.slow(), load.changes.len()), (vec![A], 0));
        load.rig.read(1, block(9));
        assert_eq!(load.rig.waiting(Kind::Read), [B]);
        load.rig.run(75_000);
        assert_eq!(load.slow(), [], "the finding expires on an idle volume");
    }
}

#[test]
fn three_machines_shed_a_slow_replica_wherever_the_engine_runs() {
    for local in [A, C] {
        let mut load = Load::on(Some(local), &[A, B, C], 2, [0, 0, 200, 0]);
        load.run(60);
        assert_eq!((load.slow(), load.in_sync()), (vec![C], vec![A, B]));
    }
}

#[test]
fn excluded_replica_returns_so_that_a_move_can_end() {
    let (mut load, new) = (Load::without_c(), ReplicaId(4));
    let mut entry = load.rig.row.replicas[&C].clone();
    (entry.node, entry.joined) = ("n4".to_owned(), None);
    entry.state = SyncState::Stale {
        since: None,
        reason: EjectReason::New,
    };
    load.rig.row.replicas.insert(new, entry);
    load.rig.info.insert(new, load.rig.info[&C].clone());
    load.rig.row.revision += 1;
    load.rig.step(Event::Row(load.rig.row.clone()));
    assert!(load.seconds_until(&[A, B, C, new]) <= 20);
    assert!(load.seconds_until(&[A, B, new]) <= 60);
}

#[test]
fn replica_that_is_being_deleted_does_not_count() {
    let mut load = Load::new(&[A, B, C], 1, [0, 0, 200, 0]);
    load.seconds_until(&[A, B]);
    load.rig.row = decide(&load.rig.row, &Change::RequestRemoval { replica: B }).unwrap();
    load.rig.step(Event::Row(load.rig.row.clone()));
    assert!(load.seconds_until(&[A, C]) <= 3);
}

#[test]
fn two_of_four_replicas_leave() {
    let mut load = Load::new(&[A, B, C, ReplicaId(4)], 2, [0, 0, 200, 300]);
    assert!(load.seconds_until(&[A, B]) <= 60);
}

#[test]
fn healthy_differences_are_not_slow() {
    type Adjust = fn(&mut Load);
    let cases: [(&str, Adjust); 6] = [
        ("all are slow", |load| load.latencies = [300; 4]),
        ("only one is fast", |load| {
            load.latencies = [0, 150, 200, 0];
        }),
        ("overload", |load| load.latencies = [40, 50, 300, 0]),
        ("a hard disk beside SSDs", |load| load.latencies[2] = 60),
        ("a saturated link", |load| load.range = ByteRange::new(0, SIZE)),
        ("a patient class", |load| {
            load.rig
                .step(Event::Timeouts(Timeouts::from_millis(None, Some(30_000))));
        }),
    ];
    for (name, adjust) in cases {
        let mut load = Load::with_slow_c();
        adjust(&mut load);
        load.run(90);
        assert_eq!((load.slow(), load.changes), (vec![], vec![]), "{name}");
    }
}

#[test]
fn loaded_replica_is_judged_by_its_service_time() {
    for (service_time, in_sync) in [(60, vec![A, B, C]), (150, vec![A, B])] {
        let mut load = Load::with_slow_c();
        load.rig.service_times = BTreeMap::from([(C, Duration::from_millis(service_time))]);
        load.run(60);
        assert_eq!(load.in_sync(), in_sync);
        assert_eq!(
            load.rig.engine.replica_faults(load.rig.now).len(),
            3 - in_sync.len()
        );
    }
}

#[test]
fn full_link_of_the_client_does_not_make_the_one_quiet_node_slow() {
    let mut load = Load::new(&[A, B, C], 2, [300; 4]);
    load.rig.service_times = BTreeMap::from([A, B].map(|replica| (replica, Duration::from_millis(1))));
    load.run(60);
    assert_eq!(load.rig.engine.replica_faults(load.rig.now), []);
    assert_eq!(load.changes, []);
}

#[test]
fn bursts_that_saturate_a_link_are_not_slow() {
    let mut load = Load::with_slow_c();
    load.range = ByteRange::new(0, SIZE);
    for _ in 0..10 {
        load.run(2);
        load.rig.run(8000);
    }
    assert_eq!((load.slow(), load.changes), (vec![], vec![]));
}

#[test]
fn short_episodes_do_not_add_up() {
    let mut load = Load::with_slow_c();
    for latency in [500, 0].repeat(5) {
        load.latencies[2] = latency;
        load.run(20);
    }
    assert_eq!(load.changes, []);
}

#[test]
fn pending_removal_blocks_no_write_and_is_cancelled_when_another_replica_fails() {
    let mut load = Load::with_slow_c();
    load.has_controller = false;
    load.run(40);
    assert!(load.run(20) >= 4);
    std::assert_matches!(&load.rig.proposed[..], [(_, change)] if change.removes());
    load.rig.take_offline(B);
    load.run(1);
    assert!(load.rig.proposed[1].1.withdraws());
}

//= docs/dev/replication.md#G5
//! Resync slots: a node receives the copies of only a few volumes at a time, the least redundant first.

use std::time::Duration;

use stor_replication::ids::ReplicaId;
use stor_replication::range::ByteRange;
use stor_replication::resync_queue::{AGING, ResyncQueue, TIME_SLICE, ends_resync, is_slot_request};
use stor_replication::wire::Kind;

use super::bench::{A, B, C, at};
use super::full_resync::{FullResync, MIB};

/// The duration of a round trip in milliseconds. With it, a resync copies 5 MiB per second.
const ROUND: u64 = 100;

/// A node that holds the resync targets of several volumes. No controller commits their additions.
struct Node {
    queue: ResyncQueue,
    volumes: Vec<FullResync>,
    now: u64,
    /// The volumes whose engines hang.
    hung: Vec<usize>,
    /// The volumes in the order in which they finished.
    finished: Vec<usize>,
}

impl Node {
    fn new(slots: usize) -> Self {
        let mut queue = ResyncQueue::default();
        queue.set_slots(slots);
        Self {
            queue,
            volumes: Vec::new(),
            now: 0,
            hung: Vec::new(),
            finished: Vec::new(),
        }
    }

    fn add(&mut self, mebibytes: u64, members: &[ReplicaId]) {
        let size = mebibytes * MIB;
        self.volumes
            .push(FullResync::new(size, members, &[ByteRange::new(0, size)]));
    }

    /// Runs for `seconds`. Returns the largest number of volumes that copied at the same time.
    fn run(&mut self, seconds: u64) -> usize {
        let mut most = 0;
        for _ in 0..seconds * 1000 / ROUND {
            self.now += ROUND;
            let (now, mut copying) = (at(self.now), 0);
            for (index, volume) in self.volumes.iter_mut().enumerate() {
                if self.hung.contains(&index) {
                    continue;
                }
                volume.round_with(ROUND, |response| {
                    if is_slot_request(response) {
                        response.offset = self.queue.request(now, index as u64, response.length);
                    } else if ends_resync(response) {
                        self.queue.release(index as u64);
                    }
                });
                copying += usize::from(volume.jobs() > 0);
                if volume.is_finished() && !self.finished.contains(&index) {
                    self.finished.push(index);
                }
            }
            most = most.max(copying);
        }
        most
    }
}

#[test]
fn concurrent_resyncs_are_limited_and_all_finish_without_a_controller() {
    let mut node = Node::new(2);
    (0..7).for_each(|_| node.add(8, &[A]));
    assert_eq!(node.run(2), 2);
    assert_eq!(node.volumes[6].rig.engine.resync_queued_on(), Some("n2"));
    assert_eq!(node.run(13), 2);
    assert_eq!(node.finished, [0, 1, 2, 3, 4, 5, 6]);
    assert_eq!(node.volumes[6].rig.engine.resync_queued_on(), None);
}

#[test]
fn less_redundant_volume_takes_the_slot_of_a_running_resync() {
    let mut node = Node::new(1);
    node.add(32, &[A, C]);
    node.add(8, &[A, C]);
    node.run(2);
    node.add(32, &[A]);
    node.run(25);
    assert_eq!(node.finished, [2, 0, 1]);
    assert_eq!(
        node.volumes[0].bytes(B, Kind::Write),
        32 * MIB,
        "a pause must lose no progress"
    );
}

#[test]
fn hung_engines_lose_their_slot_and_their_position() {
    let mut node = Node::new(1);
    (0..3).for_each(|_| node.add(16, &[A]));
    node.run(2);
    node.hung = vec![0, 1];
    node.run(11);
    assert_eq!(node.finished, [2]);
}

#[test]
fn resync_without_a_source_loses_its_slot() {
    let mut node = Node::new(1);
    (0..2).for_each(|_| node.add(16, &[A]));
    node.run(2);
    node.volumes[0].rig.take_offline(A);
    node.run(11);
    assert_eq!(node.finished, [1]);
}

#[test]
fn restarted_node_grants_its_slots_again() {
    let mut node = Node::new(1);
    (0..3).for_each(|_| node.add(16, &[A]));
    node.run(2);
    node.queue = Node::new(1).queue;
    node.run(15);
    assert_eq!(node.finished.len(), 3);
}

/// Returns the seconds until a second resync gets the only slot from one that never ends.
fn seconds_until_granted(holder_length: u32, length: u32) -> Duration {
    let mut queue = Node::new(1).queue;
    let granted = (0..10_000).find(|second| {
        let now = at(second * 1000);
        let positions = [
            queue.request(now, 1, holder_length),
            queue.request(now, 2, length),
        ];
        assert_ne!(positions, [0, 0]);
        positions[1] == 0
    });
    Duration::from_secs(granted.expect("the resync starves"))
}

#[test]
fn no_volume_starves_behind_an_endless_resync() {
    assert_eq!(seconds_until_granted(2, 2), TIME_SLICE);
    let waited = seconds_until_granted(2, 3);
    assert!((AGING..=AGING + TIME_SLICE).contains(&waited), "{waited:?}");
}

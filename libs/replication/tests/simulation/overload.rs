//! Disks and links with a finite rate, and a client that wants far more (L1, L2).
//!
//! Such a run begins without any fault. During that time, the engine must neither remove a replica nor close a
//! connection, which would send requests again. The other faults of the seed then meet a full queue.

use stor_replication::body::Body;
use stor_replication::ids::OpId;
use stor_replication::wire::Header;

use super::disk::BLOCK;
use super::faults::Plan;
use super::rng::Rng;
use super::world::{Dir, MS, NODES, Packet, SECOND, SIZE, VOLUME, WITH_OVERLOAD, World};
use super::{run_until, scenario};

/// The rates of a run. The default has no limits.
#[derive(Default, Debug)]
pub(crate) struct Overload {
    /// The time that every disk needs for one request. It serves one at a time.
    disk_time: u64,
    /// The time that every connection needs for 4 KiB.
    block_time: u64,
    disk_busy_until: [u64; NODES],
    noticed_at: [u64; NODES],
    /// No fault occurs before this time.
    pub(crate) calm_until: u64,
}

impl Overload {
    pub(crate) fn new(seed: u64, plan: &mut Plan) -> Self {
        let mut rng = Rng::new(seed ^ 0x6c6f_6164);
        let calm_until = rng.between(20, 30) * SECOND;
        plan.length = calm_until + plan.length / 2;
        (plan.steady, plan.depth) = (true, 100);
        // Requests to a few areas would wait for their range locks, and not for the disks.
        plan.hot.extend((0..200).map(|_| rng.below(SIZE / BLOCK - 8)));
        // Corrupted and misrouted messages are faults.
        (plan.misrouted, plan.corrupted) = (0, 0);
        let (disk_time, block_time) = match rng.below(3) {
            0 => (rng.log_uniform(5 * MS, 400 * MS), 0),
            1 => (0, rng.log_uniform(MS, 15 * MS)),
            _ => (rng.log_uniform(5 * MS, 100 * MS), rng.log_uniform(MS, 15 * MS)),
        };
        Self {
            disk_time,
            block_time,
            calm_until,
            ..Self::default()
        }
    }

    /// Returns the client's pause before its next request.
    pub(crate) fn think_time(&self, usual: u64) -> u64 {
        if self.calm_until > 0 { usual / 20 } else { usual }
    }
}

impl World {
    /// Queues a request on the disk of `node`, and returns the time until it is done.
    pub(crate) fn disk_queue_delay(&mut self, node: usize) -> u64 {
        if self.faults_ended {
            return 0;
        }
        let busy_until = &mut self.overload.disk_busy_until[node];
        *busy_until = (*busy_until).max(self.now) + self.overload.disk_time;
        *busy_until - self.now
    }

    /// Sends a progress notice, as the satellite does while requests wait for a disk that has just completed one.
    pub(crate) fn notify_of_disk_queue(&mut self, node: usize) {
        let (Some((replica, _)), Some(satellite)) = (&self.nodes[node].store, &self.nodes[node].satellite)
        else {
            return;
        };
        let has_queue = self.overload.disk_busy_until[node] > self.now;
        if has_queue && !satellite.paused && self.now >= self.overload.noticed_at[node] + 500 * MS {
            self.overload.noticed_at[node] = self.now;
            let notice = Header::progress_notice(VOLUME, *replica, OpId(0));
            for conn in satellite.conns.values().copied().collect::<Vec<_>>() {
                self.send_message(conn, Dir::ToEngine, notice, Body::None);
            }
        }
    }

    /// Returns the time for which a packet occupies its connection.
    pub(crate) fn transfer_time(&self, packet: &Packet) -> u64 {
        match packet {
            Packet::Message(_, Body::Data(data)) if !self.faults_ended => {
                data.blocks.len() as u64 * self.overload.block_time
            }
            _ => 0,
        }
    }

    /// Returns whether the run is still in its time without faults and without requests of an operator.
    pub(crate) fn is_only_overloaded(&self) -> bool {
        self.now < self.overload.calm_until
    }

    /// Fails the run if the engine has done `what` under overload alone.
    pub(crate) fn check_calm(&mut self, what: &str) {
        if self.is_only_overloaded() {
            self.violate(format!("the engine {what} although nothing has failed"));
        }
    }
}

#[test]
fn overloaded_disks_and_links_stay_busy() {
    for seed in 1..7 {
        let mut world = World::new(seed | WITH_OVERLOAD, false);
        let calm = world.overload.calm_until;
        let mut longest_pause = 0;
        let (mut completed, mut completed_at) = (0, 0);
        run_until(&mut world, calm - SECOND, |world| {
            if world.completed != completed {
                (completed, completed_at) = (world.completed, world.now);
            }
            longest_pause = longest_pause.max(world.now - completed_at);
            false
        });
        // A snapshot may hold the writes for 5 s.
        assert!(longest_pause < 8 * SECOND, "seed {seed}: {longest_pause}");
        scenario(&mut world);
        assert_eq!(world.violation, None, "seed {seed}");
    }
}

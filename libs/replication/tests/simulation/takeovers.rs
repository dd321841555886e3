//! Takeovers from an engine that dies together with one of its replicas (R5, R18).

use super::faults::{Fault, Plan};
use super::rng::Rng;
use super::run_until;
use super::targeted_faults::Trigger;
use super::world::{MS, NODES, SECOND, World};

impl Plan {
    /// Lets engines die while a replica is out of sync, and adds faults around the join of that replica.
    pub(crate) fn add_takeovers(&mut self, rng: &mut Rng) {
        (self.replicas, self.min_in_sync) = (3, if rng.chance(25) { 1 } else { 2 });
        self.steady = rng.chance(30);
        self.spread_writes(rng);
        self.faults.truncate(2);
        self.faults.extend([
            Fault::SatelliteCrash,
            Fault::MachineCrash,
            Fault::PrimaryCrash,
            Fault::PowerLossButOne,
        ]);
        self.max_fault_interval = rng.between(3, 12) * SECOND;
        self.max_fault_duration = rng.between(5, 30) * SECOND;
        self.length = 80 * SECOND;
        self.triggers.extend([
            (Trigger::Removal, Fault::PrimaryCrash),
            (Trigger::Removal, Fault::Split),
            (Trigger::Addition, Fault::EngineCrash),
            (Trigger::Addition, Fault::SatelliteCrash),
            (Trigger::Addition, Fault::MachineCrash),
        ]);
    }
}

impl World {
    /// Leaves the unflushed writes on one replica, which answers within the wait of R5 but later than the others.
    pub(crate) fn cut_power_except(&mut self, node: usize) {
        self.apply_fault(Fault::SatellitePause, node, node, 15 * SECOND);
        for other in (0..NODES).filter(|other| *other != node) {
            self.crash_machine(other, 6 * SECOND);
        }
    }
}

/// Cuts the power of node 1, which runs the engine, and attaches the volume on node 2. Returns the time until a
/// request completes.
fn take_over(world: &mut World) -> u64 {
    world.apply_fault(Fault::MachineCrash, 1, 1, 3600 * SECOND);
    world.attach_on(2, true);
    let (start, completed) = (world.now, world.completed);
    let is_served = run_until(world, 600 * SECOND, |world| world.completed > completed);
    assert!(is_served, "{:?}; {}", world.violation, world.describe());
    let pause = world.now - start;
    run_until(world, 3 * SECOND, |_| false);
    assert_eq!(world.violation, None);
    pause
}

#[test]
fn takeover_waits_only_for_the_silence_timeout() {
    for seed in 1..9 {
        let mut rng = Rng::new(seed);
        let mut plan = Plan::without_faults(&mut rng);
        (plan.replicas, plan.min_in_sync) = (3, 2);
        (plan.begin_stale, plan.latency_spikes) = (false, false);
        let mut world = World::with(rng, plan, false);
        world.attach_on(1, true);
        run_until(&mut world, 3 * SECOND, |_| false);
        let pause = take_over(&mut world) / MS;
        assert!((1400..2500).contains(&pause), "seed {seed}: {pause} ms");
    }
}

#[test]
fn excluded_slow_replica_replaces_the_one_that_dies_with_the_engine() {
    for seed in [1, 4] {
        let mut world = super::slow_disks::excluded(seed);
        take_over(&mut world);
        assert!(world.row.in_sync().map(|id| id.0).eq([1, 3]), "seed {seed}");
    }
}

//! Disks that are slow for long enough to be excluded (G6), while the other faults of the seed go on.

use stor_replication::engine::ReplicaFault;

use super::faults::{Fault, Plan};
use super::rng::Rng;
use super::world::{MS, SECOND, WITH_SLOW_DISK, World};
use super::{SEEDS, run_until, seeds_of};

/// The slow disk of a run. The default is never slow.
#[derive(Default, Debug)]
pub(crate) struct SlowDisk {
    node: usize,
    latency: u64,
    until: u64,
    /// Flushes are fast, so only a trial shows that the disk is still slow.
    spares_flushes: bool,
    /// No other fault occurs before this time. Most seeds would otherwise restart the engine too often.
    pub(crate) calm_until: u64,
    /// An engine has found a replica slow. `was_excluded` is set if that replica was out of sync.
    was_found: bool,
    pub(crate) was_excluded: bool,
}

impl SlowDisk {
    pub(crate) fn new(seed: u64, plan: &mut Plan) -> Self {
        let mut rng = Rng::new(seed ^ 0x736c_6f77);
        // The other faults begin around the removal, or around the first trial.
        let calm_until = rng.between(28, 40) * SECOND + if rng.chance(40) { 35 * SECOND } else { 0 };
        plan.length = calm_until + plan.length / 2;
        plan.steady = true;
        Self {
            node: rng.index(plan.replicas),
            latency: rng.log_uniform(200 * MS, SECOND),
            until: rng.between(32 * SECOND, plan.length),
            spares_flushes: rng.chance(50),
            calm_until,
            ..Self::default()
        }
    }

    /// Returns the additional latency of a disk operation.
    pub(crate) fn delay(&self, node: usize, now: u64, is_flush: bool) -> u64 {
        let is_slow = node == self.node && now < self.until && !(is_flush && self.spares_flushes);
        if is_slow { self.latency } else { 0 }
    }
}

impl World {
    pub(crate) fn note_slow_replicas(&mut self) {
        for process in self.engines.values() {
            for (replica, fault) in process
                .engine
                .replica_faults(self.nodes[process.node].clock(self.now))
            {
                if let ReplicaFault::Slow { persistent: true, .. } = fault {
                    self.slow_disk.was_found = true;
                    self.slow_disk.was_excluded |= process.engine.row().in_sync().all(|id| id != replica);
                }
            }
        }
    }
}

/// Runs a volume with three replicas until the one on node 0 has been excluded.
pub(super) fn excluded(seed: u64) -> World {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::without_faults(&mut rng);
    (
        plan.replicas,
        plan.min_in_sync,
        plan.begin_stale,
        plan.latency_spikes,
    ) = (3, 2, false, false);
    let mut world = World::with(rng, plan, false);
    // On the slow node, beside a fast replica, or on a diskless node.
    world.attach_on([0, 1, 3][seed as usize % 3], true);
    world.slow_disk = SlowDisk {
        latency: 200 * MS,
        until: u64::MAX,
        spares_flushes: seed.is_multiple_of(2),
        ..SlowDisk::default()
    };
    assert!(
        run_until(&mut world, 60 * SECOND, |world| world.slow_disk.was_excluded),
        "seed {seed}: {:?}",
        world.violation
    );
    world
}

#[test]
fn slow_disk_is_excluded_once_and_returns_when_it_recovers() {
    for seed in 1..5 {
        let mut world = excluded(seed);
        let (view, completed, elapsed) = (world.row.view, world.completed, world.now);
        run_until(&mut world, 2 * elapsed, |_| false);
        assert_eq!(world.row.view, view, "seed {seed}");
        assert!(
            world.completed > 5 * completed,
            "seed {seed}: {completed}, then {}",
            world.completed
        );
        world.slow_disk.until = 0;
        assert!(
            run_until(&mut world, 90 * SECOND, |world| world.row.in_sync().count() == 3),
            "seed {seed}: {:?}",
            world.violation
        );
    }
}

#[test]
fn slow_disk_replaces_a_replica_that_fails() {
    for seed in 1..5 {
        let mut world = excluded(seed);
        run_until(&mut world, 2 * SECOND, |_| false);
        world.apply_fault(Fault::SatellitePause, 1, 1, 60 * SECOND);
        let is_replaced = |world: &World| world.row.in_sync().map(|id| id.0).eq([1, 3]);
        assert!(
            run_until(&mut world, 15 * SECOND, is_replaced),
            "seed {seed}: {:?}",
            world.violation
        );
    }
}

#[test]
fn other_faults_of_the_regression_seeds_make_no_replica_slow() {
    for seed in seeds_of(SEEDS)
        .into_iter()
        .filter(|seed| seed & WITH_SLOW_DISK == 0)
    {
        let mut world = World::new(seed, false);
        super::scenario(&mut world);
        assert!(!world.slow_disk.was_found, "seed {seed}");
    }
}

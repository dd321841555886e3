//! The length of the stall that a silent node causes, in simulated time, and the delays that must not cause a
//! removal.

use stor_replication::engine::Timeouts;

use super::faults::{Fault, Plan};
use super::rng::Rng;
use super::run_until;
use super::world::{MS, SECOND, World};

const SEEDS: std::ops::Range<u64> = 1..9;

/// Runs a healthy volume under load for a random time. Returns the world, the engine's node and a remote storage
/// node.
fn serving(seed: u64, timeouts: Timeouts) -> (World, usize, usize) {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::without_faults(&mut rng);
    (plan.min_in_sync, plan.begin_stale) = (u8::try_from(plan.replicas - 1).unwrap(), false);
    (plan.latency_spikes, plan.timeouts) = (false, timeouts);
    let warm_up = rng.between(SECOND, 2 * SECOND);
    let mut world = World::with(rng, plan, false);
    run_until(&mut world, warm_up, |_| false);
    assert!(world.completed > 0, "seed {seed}");
    let engine = world.engines.values().next().unwrap().node;
    (world, engine, usize::from(engine == 0))
}

/// Returns the time from the last response of a node until the requests that waited for it have completed.
fn stall(seed: u64, timeouts: Timeouts, fault: Fault) -> u64 {
    let (mut world, engine, node) = serving(seed, timeouts);
    world.apply_fault(fault, node, engine, 60 * SECOND);
    let replicas = world.plan.replicas;
    let removed = run_until(&mut world, 20 * SECOND, |world| {
        world.row.in_sync().count() < replicas
    });
    assert!(removed, "seed {seed}: {:?}", world.violation);
    let pending = |world: &World| -> Vec<u64> {
        let clients = world.clients.values();
        clients.flat_map(|client| client.ops.keys().copied()).collect()
    };
    let stalled = pending(&world);
    assert!(!stalled.is_empty(), "seed {seed}");
    let resumed = run_until(&mut world, 20 * SECOND, |world| {
        pending(world).iter().all(|op| !stalled.contains(op))
    });
    assert!(resumed, "seed {seed}: {:?}", world.violation);
    world.now - world.nodes[node].last_response
}

#[test]
fn silent_node_stalls_io_for_less_than_two_seconds() {
    for fault in [Fault::SatellitePause, Fault::Partition] {
        let stalls: Vec<u64> = SEEDS
            .map(|seed| stall(seed, Timeouts::DEFAULT, fault) / MS)
            .collect();
        println!("{fault:?}: {stalls:?} ms");
        assert!(
            stalls.iter().all(|stall| (1400..2000).contains(stall)),
            "{stalls:?}"
        );
    }
}

#[test]
fn stall_follows_the_silence_timeout() {
    for millis in [500, 5000] {
        let timeouts = Timeouts::from_millis(Some(millis), None);
        let stall = stall(1, timeouts, Fault::SatellitePause) / MS;
        assert!(
            stall.abs_diff(millis.into()) < 300,
            "{stall} ms instead of {millis}"
        );
    }
}

#[test]
fn busy_node_is_not_removed() {
    let delays: [fn(&mut World, usize, usize); 3] = [
        |world, _, node| world.apply_fault(Fault::SatellitePause, node, node, 1300 * MS),
        |world, engine, _| world.apply_fault(Fault::Sleep, engine, engine, 2500 * MS),
        // A full send queue delays everything on the existing connection.
        |world, _, node| {
            for conn in world.conns.values_mut().filter(|conn| conn.node == node) {
                conn.to_replica.last = world.now + 2500 * MS;
            }
        },
    ];
    for (seed, delay) in SEEDS.zip(delays.into_iter().cycle()) {
        let (mut world, engine, node) = serving(seed, Timeouts::DEFAULT);
        let view = world.row.view;
        delay(&mut world, engine, node);
        run_until(&mut world, 3500 * MS, |_| false);
        assert_eq!((world.row.view, world.violation), (view, None), "seed {seed}");
    }
}

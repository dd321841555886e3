//! Crash-point sweep. Repeats a short run without random faults once for each command that an engine or a
//! replica executes, and crashes the process or machine just before that command. Random runs mostly crash
//! between events, while this covers the points between two commands of one step.
//!
//! `STOR_SIM_STRIDE=1` tests every crash point (default: every 10th, with a different first point for each
//! kind of victim).

use super::faults::Plan;
use super::rng::Rng;
use super::unaligned::Unaligned;
use super::world::{MS, SECOND, ScheduledCrash, SimEvent, Victim, World};
use super::{env_number, run_world};

/// Creates a short run: startup, writes, and a replica that leaves and rejoins. Seeds above 4 also create
/// snapshots continuously, and seed 7 submits unaligned requests.
fn short_run(seed: u64, crash: ScheduledCrash, trace: bool) -> World {
    let mut rng = Rng::new(seed);
    let mut plan = Plan::without_faults(&mut rng);
    plan.replicas = 2 + (seed % 2) as usize;
    plan.min_in_sync = 1;
    plan.begin_stale = seed % 4 >= 2;
    plan.length = 3 * SECOND;
    plan.snapshots = if seed > 4 { 100 } else { 0 };
    let mut world = World::with(rng, plan, trace);
    if seed == 7 {
        world.unaligned = Unaligned::new(seed, &world.plan.hot);
    }
    world.scheduled_crash = Some(crash);
    world.after(SECOND, SimEvent::Kill(1, 900 * MS));
    world
}

fn sweep(victim: Victim, first: u64) {
    let stride = env_number("STOR_SIM_STRIDE").unwrap_or(10).max(1);
    let mut runs = 0;
    for seed in 1..=7 {
        let count = |after| {
            let mut world = short_run(
                seed,
                ScheduledCrash {
                    victim,
                    after,
                    downtime: 700 * MS,
                },
                false,
            );
            while world.now < world.plan.length && world.step() {}
            world.scheduled_crash.map_or(0, |crash| crash.after)
        };
        let crash_points = u64::MAX - count(u64::MAX);
        assert!(
            crash_points > 300,
            "{victim:?} has only {crash_points} crash points"
        );
        for after in (1 + first % stride..=crash_points).step_by(stride as usize) {
            let crash = ScheduledCrash {
                victim,
                after,
                downtime: 700 * MS,
            };
            runs += 1;
            let Some(violation) = run_world(short_run(seed, crash, false)).violation else {
                continue;
            };
            for line in run_world(short_run(seed, crash, true))
                .log
                .iter()
                .rev()
                .take(150)
                .rev()
            {
                println!("{line}");
            }
            panic!("{victim:?} crash before command {after} of seed {seed}: {violation}");
        }
    }
    println!("{runs} crash points tested");
}

#[test]
fn engine_crash_at_any_command_is_safe() {
    sweep(Victim::Engine, 0);
}

#[test]
fn satellite_crash_at_any_command_is_safe() {
    sweep(Victim::Satellite, 13);
}

#[test]
fn machine_crash_at_any_command_is_safe() {
    sweep(Victim::Machine, 29);
}

//! Deterministic simulation: runs the real state machines under random faults that are derived from one seed.
//!
//! Each seed creates its own world with two or three replicas. Engines crash, pause and are superseded.
//! Machines lose unflushed writes. The network stalls, drops connections and corrupts messages, and the
//! catalogue responds slowly. An oracle checks every read. After all faults have ended, the volume must
//! recover, serve I/O, and shut down cleanly.
//!
//! Two fifths of the seeds also run scrubs, and finally corrupt blocks that another scrub has to repair. A
//! third of the seeds create snapshots. Adding 2^40 to a seed gives the same world with snapshots. Adding
//! 2^41 gives it with unaligned requests, and every run repeats a fifth of its seeds in that way. Adding 2^42 gives
//! it with checksums and damage, and every run repeats half of its seeds in that way. Adding 2^43 gives it with a
//! slow disk, for a twentieth of the seeds. Adding 2^44 gives it with takeovers at the minimum in-sync count.
//! Adding 2^45 gives it with overloaded disks and links, for a twentieth of the seeds.
//!
//! `STOR_SIM_SEEDS=n` runs n seeds starting at `STOR_SIM_FIRST` (default: 2000 seeds starting at 1, in four
//! tests). The tests in `quick` run the first 300 of them. `night` runs many seeds and collects the failures.
//! `history` prints the trace of one seed (`STOR_SIM_SEED=n`). Regression seeds are listed in `seeds.txt` and
//! always run, with the features that were enabled when they failed. `sweep` injects crashes systematically
//! instead of at random.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::cast_possible_truncation,
    clippy::cast_precision_loss,
    clippy::print_stdout,
    reason = "test code"
)]

pub(crate) mod blocks;
mod checks;
mod checksums;
mod control_plane;
pub(crate) mod disk;
mod engines;
mod faults;
mod frames;
mod net;
mod oracle;
mod overload;
mod replicas;
pub(crate) mod rng;
mod rollbacks;
mod scrubs;
mod silence;
mod slow_disks;
mod snapshot_rebuilds;
mod snapshots;
mod sweep;
pub(crate) mod table_copy;
mod takeovers;
mod targeted_faults;
mod trace;
mod unaligned;
mod world;

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, Once};

use world::{SECOND, World};
pub(crate) use world::{WITH_CHECKSUMS, WITH_OVERLOAD, WITH_SLOW_DISK, WITH_TAKEOVERS, WITH_UNALIGNED};

/// Maximum number of trace lines that are kept.
pub(crate) const MAX_TRACE_LINES: usize = 200_000;
pub(crate) const SEEDS: &str = include_str!("seeds.txt");
/// Separator in the seed list. Seeds above it run without snapshots, planned removals, permanently offline
/// machines, rollbacks and scrubs, as they did when they failed. Seeds below it run like any other seed.
const LEGACY_SEEDS_END: &str = "# As found:";
/// Number of tests among which the seeds are divided.
const SHARDS: u64 = 4;
/// Number of seeds in a full run, in addition to the regression seeds.
const FULL_SEEDS: u64 = 2000;
/// Number of seeds in a quick run, in addition to the regression seeds.
const QUICK_SEEDS: u64 = 300;

/// One in this many seeds is repeated with unaligned requests.
const UNALIGNED_SHARE: u64 = 5;

/// The result of simulating one seed.
pub(crate) struct Outcome {
    pub(crate) violation: Option<String>,
    pub(crate) completed: u64,
    pub(crate) lost: bool,
    /// Numbers of snapshots that became ready and that failed.
    pub(crate) snapshots: (u64, u64),
    /// Number of rebuilt snapshot replicas.
    pub(crate) rebuilt: u64,
    /// Numbers of finished scrubs and of extents that they repaired.
    pub(crate) scrubs: (u64, u64),
    pub(crate) rollbacks: u64,
    /// Number of checksum errors that were repaired.
    pub(crate) healed: u64,
    /// A slow replica was excluded.
    pub(crate) excluded: bool,
    pub(crate) joined_at_start: u64,
    pub(crate) log: Vec<String>,
}

pub(crate) fn run(seed: u64, trace: bool) -> Outcome {
    run_world(World::new(seed, trace))
}

pub(crate) fn run_world(mut world: World) -> Outcome {
    let mut lost = false;
    let result = without_panic_output(|| catch_unwind(AssertUnwindSafe(|| lost = scenario(&mut world))));
    if let Err(panic) = result {
        let text = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        world.violate(format!("panic: {}", text.unwrap_or_default()));
    }
    Outcome {
        violation: world.violation,
        completed: world.completed,
        lost,
        snapshots: (world.snapshots.ready.len() as u64, world.snapshots.failed),
        rebuilt: world.snapshots.rebuilt,
        scrubs: (world.scrubs.finished, world.scrubs.repaired),
        rollbacks: world.rollbacks.count,
        healed: world.checksums.repaired,
        excluded: world.slow_disk.was_excluded,
        joined_at_start: world.joined_at_start,
        log: world.log.into_iter().flatten().collect(),
    }
}

thread_local! {
    static QUIET: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` without printing panics. They are reported as violations, together with their seed.
fn without_panic_output<T>(work: impl FnOnce() -> T) -> T {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let default_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if !QUIET.get() {
                default_hook(info);
            }
        }));
    });
    QUIET.set(true);
    let result = work();
    QUIET.set(false);
    result
}

/// Runs the world until `done` returns true. Returns `false` after a violation or when `limit` has elapsed.
fn run_until(world: &mut World, limit: u64, mut done: impl FnMut(&World) -> bool) -> bool {
    let end = world.now + limit;
    let mut steps = 0_u64;
    while world.now < end {
        if !world.step() {
            return false;
        }
        steps += 1;
        if steps.is_multiple_of(64) {
            world.check_consistent(false);
            world.check_changed_snapshots();
            world.note_slow_replicas();
        }
        if world.violation.is_some() {
            return false;
        }
        if done(world) {
            return true;
        }
    }
    false
}

/// Runs the fault phase, the recovery and a clean shutdown. Returns whether the volume was lost because no
/// healthy in-sync replica remained, which is not a violation.
fn scenario(world: &mut World) -> bool {
    let length = world.plan.length;
    run_until(world, length, |_| false);
    if world.violation.is_some() {
        return false;
    }
    world.heal();
    run_until(world, 3 * SECOND, |_| false);
    world.io_paused = true;
    // A partial write would copy the corruption that a scrub has to find to the other replicas.
    world.unaligned.stop();
    let mut steps = 0;
    let recovered = run_until(world, 2700 * SECOND, |world| {
        steps += 1;
        steps % 16 == 0 && (world.recovery_blocker().is_none() || world.is_lost())
    });
    if world.violation.is_some() {
        return false;
    }
    if world.is_lost() {
        return true;
    }
    if !recovered {
        let reason = world.recovery_blocker().unwrap_or_default();
        let state = world.describe();
        world.violate(format!("the volume does not recover: {reason}; {state}"));
        return false;
    }
    world.check_consistent(false);
    let all = world.oracle.touched();
    world.check_flushed(&all);
    world.check_snapshots();
    world.check_rebuilds_finish();
    if world.may_corrupt() && !(world.corrupt_and_scrub() && recover_after_scrub(world)) {
        return world.violation.is_none();
    }
    world.finished = true;
    world.stopped_clean = None;
    for client in world.clients.values_mut() {
        client.stopping = true;
    }
    run_until(world, 60 * SECOND, |world| world.stopped_clean.is_some());
    if world.violation.is_none() && world.stopped_clean != Some(true) {
        let state = world.describe();
        world.violate(format!(
            "the engine does not shut down cleanly: {:?}; {state}",
            world.stopped_clean
        ));
    }
    run_until(world, 10 * SECOND, |_| false);
    if world.violation.is_none() {
        world.check_clean();
    }
    false
}

/// Waits for recovery from the crashes during the last scrub. Returns `false` after a violation or if the
/// volume is lost.
fn recover_after_scrub(world: &mut World) -> bool {
    let mut steps = 0;
    let recovered = run_until(world, 2700 * SECOND, |world| {
        steps += 1;
        steps % 16 == 0 && (world.recovery_blocker().is_none() || world.is_lost())
    });
    if world.violation.is_none() && !recovered {
        let state = world.describe();
        world.violate(format!("the volume does not recover after a scrub: {state}"));
    }
    world.check_consistent(false);
    world.violation.is_none() && !world.is_lost()
}

fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

fn seeds_of(list: &str) -> Vec<u64> {
    let seed = |line: &str| line.split('#').next()?.trim().parse().ok();
    list.lines().filter_map(seed).collect()
}

/// Returns whether `seed` is listed above [`LEGACY_SEEDS_END`] and so runs with fewer features.
pub(crate) fn is_legacy_seed(list: &str, seed: u64) -> bool {
    let legacy = list.split_once(LEGACY_SEEDS_END).map_or("", |(legacy, _)| legacy);
    seeds_of(legacy).contains(&seed)
}

#[test]
fn regression_seed_runs_with_its_original_features() {
    let world = |seed: u64, list: &str| {
        let world = World::with_seed_list(seed, false, list);
        let features = (
            world.removals.is_some(),
            world.loses_machine,
            world.scrubs.is_enabled(),
        );
        format!("{:?} {features:?}", world.plan)
    };
    let (legacy, current) = SEEDS
        .split_once(LEGACY_SEEDS_END)
        .expect("the seed list has a separator line");
    assert!(seeds_of(current).len() >= 5);
    for seed in seeds_of(current) {
        assert_eq!(world(seed, SEEDS), world(seed, ""), "{seed}");
    }
    let differs = |seed: &u64| world(*seed, SEEDS) != world(*seed, "");
    assert!(seeds_of(legacy).iter().any(differs));
}

#[test]
fn same_seed_produces_the_same_trace() {
    let (first, second) = (run(5, true), run(5, true));
    assert!(first.log.len() > 1000, "the trace is too short");
    assert_eq!(first.log, second.log);
}

/// Statistics and failures accumulated over many seeds.
#[derive(Default)]
struct Totals {
    seeds: AtomicU64,
    with_checksums: AtomicU64,
    completed: AtomicU64,
    lost: Mutex<Vec<u64>>,
    snapshots: AtomicU64,
    aborted_snapshots: AtomicU64,
    rebuilt: AtomicU64,
    scrubs: AtomicU64,
    repaired: AtomicU64,
    rollbacks: AtomicU64,
    healed: AtomicU64,
    excluded: AtomicU64,
    joined_at_start: AtomicU64,
    failed: Mutex<Vec<(u64, String)>>,
}

impl Totals {
    fn run(&self, seed: u64) {
        let outcome = run(seed, false);
        self.seeds.fetch_add(1, Ordering::Relaxed);
        self.with_checksums
            .fetch_add(u64::from(seed & WITH_CHECKSUMS != 0), Ordering::Relaxed);
        self.completed.fetch_add(outcome.completed, Ordering::Relaxed);
        if outcome.lost {
            self.lost.lock().unwrap().push(seed);
        }
        self.snapshots.fetch_add(outcome.snapshots.0, Ordering::Relaxed);
        self.aborted_snapshots
            .fetch_add(outcome.snapshots.1, Ordering::Relaxed);
        self.rebuilt.fetch_add(outcome.rebuilt, Ordering::Relaxed);
        self.scrubs.fetch_add(outcome.scrubs.0, Ordering::Relaxed);
        self.repaired.fetch_add(outcome.scrubs.1, Ordering::Relaxed);
        self.excluded
            .fetch_add(outcome.excluded.into(), Ordering::Relaxed);
        self.joined_at_start
            .fetch_add(outcome.joined_at_start, Ordering::Relaxed);
        self.healed.fetch_add(outcome.healed, Ordering::Relaxed);
        self.rollbacks.fetch_add(outcome.rollbacks, Ordering::Relaxed);
        if let Some(violation) = outcome.violation {
            println!("{seed:<8}# {violation}");
            self.failed.lock().unwrap().push((seed, violation));
        }
    }

    /// Prints the statistics and the end of the trace of the lowest failing seed. Panics if a seed has failed
    /// or the seeds exercised too little.
    fn report_and_check(self) {
        let (seeds, completed) = (self.seeds.into_inner(), self.completed.into_inner());
        let mut all_lost = self.lost.into_inner().unwrap();
        all_lost.sort_unstable();
        let lost = all_lost.len() as u64;
        println!(
            "{seeds} seeds, {completed} requests completed, {lost} volumes lost to disk failures: \
             {all_lost:?}"
        );
        let (snapshots, aborted) = (self.snapshots.into_inner(), self.aborted_snapshots.into_inner());
        let rebuilt = self.rebuilt.into_inner();
        println!("{rebuilt} snapshot replicas rebuilt");
        let (scrubs, repaired) = (self.scrubs.into_inner(), self.repaired.into_inner());
        println!("{snapshots} snapshots, {aborted} aborted; {scrubs} scrubs, {repaired} extents repaired");
        let rollbacks = self.rollbacks.into_inner();
        let healed = self.healed.into_inner();
        println!("{rollbacks} disks rolled back, {healed} checksum errors repaired");
        let excluded = self.excluded.into_inner();
        let joined = self.joined_at_start.into_inner();
        println!("{excluded} slow replicas excluded, {joined} replicas added by starting engines");
        let failed = self.failed.into_inner().unwrap();
        if let Some((seed, violation)) = failed.iter().min() {
            let log = run(*seed, true).log;
            println!(
                "--- end of the trace of seed {seed}; for the full trace, run: {}",
                command(*seed)
            );
            for line in log.iter().skip(log.len().saturating_sub(150)) {
                println!("{line}");
            }
            panic!(
                "{} of {seeds} seeds failed; the first is seed {seed}: {violation}",
                failed.len()
            );
        }
        assert!(completed > 10 * seeds, "too few requests were completed");
        // A sample of 4,000 seeds lost no volume. A lost volume skips all further checks, so losses must stay
        // rare.
        assert!(
            lost <= 1 + seeds / 1000,
            "{lost} volumes lost, more than disk failures can explain"
        );
        assert!(snapshots > seeds / 3, "too few snapshots were created");
        assert!(rebuilt > seeds / 10, "too few snapshot replicas were rebuilt");
        assert!(rollbacks > seeds / 10, "too few disks were rolled back");
        assert!(excluded >= seeds / 500, "too few slow replicas were excluded");
        assert!(
            joined >= seeds / 200,
            "too few replicas were added by starting engines"
        );
        let with_checksums = self.with_checksums.into_inner();
        assert!(healed > with_checksums, "too few checksum errors were repaired");
        assert!(repaired > seeds - with_checksums, "too few extents were repaired");
    }
}

fn command(seed: u64) -> String {
    format!(
        "STOR_SIM_SEED={seed} cargo test -p stor-replication --test integration -- --ignored --nocapture simulation::history"
    )
}

/// Returns `count` seeds from `first` on, and their repetitions with further features.
fn seeds_from(first: u64, count: u64) -> Vec<u64> {
    let shares = [
        (0, 1),
        (WITH_UNALIGNED, UNALIGNED_SHARE),
        (WITH_CHECKSUMS, 2),
        (WITH_CHECKSUMS | WITH_UNALIGNED, 2 * UNALIGNED_SHARE),
        (WITH_SLOW_DISK, 20),
        (WITH_OVERLOAD, 20),
        (WITH_TAKEOVERS, 10),
        (WITH_TAKEOVERS | WITH_CHECKSUMS, 20),
    ];
    let shares = shares.into_iter().filter(|(bits, _)| first & bits == 0);
    shares
        .flat_map(|(bits, share)| (first..first + count / share).map(move |seed| seed | bits))
        .collect()
}

/// Runs shard `index` of the regression seeds and of `count` further seeds.
fn shard(index: u64, count: u64) {
    let first = env_number("STOR_SIM_FIRST").unwrap_or(1);
    let totals = Totals::default();
    let seeds = seeds_of(SEEDS).into_iter().chain(seeds_from(first, count));
    for (_, seed) in (0..).zip(seeds).filter(|(at, _)| at % SHARDS == index) {
        totals.run(seed);
        if totals.failed.lock().unwrap().len() >= 10 {
            break;
        }
    }
    totals.report_and_check();
}

/// The regression seeds and the first few hundred. Each test runs a subset of the seeds of the same shard in
/// [`full`].
mod quick {
    fn run_shard(index: u64) {
        super::shard(index, super::QUICK_SEEDS);
    }

    #[test]
    fn volume_survives_quick_run_1_of_4() {
        run_shard(0);
    }

    #[test]
    fn volume_survives_quick_run_2_of_4() {
        run_shard(1);
    }

    #[test]
    fn volume_survives_quick_run_3_of_4() {
        run_shard(2);
    }

    #[test]
    fn volume_survives_quick_run_4_of_4() {
        run_shard(3);
    }
}

/// The regression seeds and `STOR_SIM_SEEDS` further seeds.
mod full {
    fn run_shard(index: u64) {
        super::shard(
            index,
            super::env_number("STOR_SIM_SEEDS").unwrap_or(super::FULL_SEEDS),
        );
    }

    #[test]
    fn volume_survives_full_run_1_of_4() {
        run_shard(0);
    }

    #[test]
    fn volume_survives_full_run_2_of_4() {
        run_shard(1);
    }

    #[test]
    fn volume_survives_full_run_3_of_4() {
        run_shard(2);
    }

    #[test]
    fn volume_survives_full_run_4_of_4() {
        run_shard(3);
    }
}

/// Runs many seeds on all CPUs without stopping at a failure. Each failure is printed as a line for
/// `seeds.txt`.
#[test]
#[ignore = "long-running; see docs/dev/simulation.md"]
fn night() {
    let first = env_number("STOR_SIM_FIRST").unwrap_or(10_000);
    let count = env_number("STOR_SIM_SEEDS").unwrap_or(100_000);
    let cpus = std::thread::available_parallelism().map_or(2, std::num::NonZero::get) as u64;
    let threads = env_number("STOR_SIM_THREADS").unwrap_or(cpus);
    let (totals, next) = (Totals::default(), AtomicU64::new(0));
    let seeds = seeds_from(first, count);
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed) as usize) {
                    totals.run(*seed);
                    let done = totals.seeds.load(Ordering::Relaxed);
                    if done.is_multiple_of(5000) {
                        println!("# {done} seeds");
                    }
                }
            });
        }
    });
    totals.report_and_check();
}

/// Prints the trace of one seed.
#[test]
#[ignore = "prints the trace of STOR_SIM_SEED"]
fn history() {
    let seed = env_number("STOR_SIM_SEED").unwrap_or(1);
    let outcome = run(seed, true);
    for line in &outcome.log {
        println!("{line}");
    }
    assert_eq!(outcome.violation, None, "seed {seed}");
}

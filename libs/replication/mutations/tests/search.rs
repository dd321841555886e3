//! Mutation search: finds the tests and simulation seeds that detect each mutation, and writes the table.

use std::panic;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use stor_replication::mutations::{Mutation, switch};

use super::simulation;
use super::table::{Detection, failing, write};

/// Returns the first of `seeds` whose simulation fails with the mutation enabled, and the failure message.
pub(crate) fn first_failing_seed(
    mutation: Mutation,
    seeds: impl Iterator<Item = u64>,
) -> Option<(u64, String)> {
    let seeds: Vec<u64> = seeds.collect();
    let (next, limit) = (AtomicU64::new(0), AtomicU64::new(u64::MAX));
    let found = Mutex::new(Vec::new());
    panic::set_hook(Box::new(|_| {}));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                switch(Some(mutation));
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some(seed) = usize::try_from(index).ok().and_then(|at| seeds.get(at)) else {
                        return;
                    };
                    if index > limit.load(Ordering::Relaxed) {
                        return;
                    }
                    if let Some(failure) = simulation::run(*seed, false).violation {
                        limit.fetch_min(index, Ordering::Relaxed);
                        found.lock().unwrap().push((index, *seed, failure));
                    }
                }
            });
        }
    });
    drop(panic::take_hook());
    let found = found.into_inner().unwrap();
    found.into_iter().min().map(|(_, seed, failure)| (seed, failure))
}

/// Returns the first `count` seeds whose worlds use the rule of the mutation.
pub(crate) fn seeds_for(mutation: Mutation, count: u64) -> impl Iterator<Item = u64> {
    let features = match mutation.rule() {
        "R17" => simulation::WITH_UNALIGNED,
        "R5" if mutation == Mutation::AnyPromiseEndsGrace => simulation::WITH_TAKEOVERS,
        "R18" => simulation::WITH_TAKEOVERS,
        "G6" => simulation::WITH_SLOW_DISK,
        rule if rule.starts_with('L') => simulation::WITH_OVERLOAD,
        rule if rule.starts_with('K') => simulation::WITH_CHECKSUMS,
        _ => 0,
    };
    (1..=count).map(move |seed| seed | features)
}

/// Regenerates the mutation table.
///
/// * `STOR_MUTATION_SEEDS`: number of seeds to try per mutation (default 2000).
/// * `STOR_MUTATION`: comma-separated mutations to run. The other rows of the table are kept.
#[test]
#[ignore = "slow; regenerates the mutation table in docs/dev/generated/mutations.md"]
#[expect(
    clippy::disallowed_methods,
    reason = "prints the elapsed time of each mutation as progress output"
)]
fn make_the_table() {
    let seeds = std::env::var("STOR_MUTATION_SEEDS")
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(2000);
    let only = std::env::var("STOR_MUTATION").ok();
    let selected = |mutation: &&Mutation| {
        only.as_deref()
            .is_none_or(|only| only.split(',').any(|name| name == mutation.name()))
    };
    let mut found = Vec::new();
    for mutation in Mutation::ALL.iter().filter(selected) {
        let started = std::time::Instant::now();
        let tests = failing(*mutation, &["invariants::", "formats::"]);
        let seed = first_failing_seed(*mutation, seeds_for(*mutation, seeds));
        let elapsed = started.elapsed().as_secs();
        println!(
            "{} {}: {} tests, {seed:?} ({elapsed} s)",
            mutation.rule(),
            mutation.name(),
            tests.len()
        );
        found.push((*mutation, Detection { tests, seed }));
    }
    write(&found);
    let missed: Vec<&str> = found
        .iter()
        .filter(|(_, caught)| caught.tests.is_empty() && caught.seed.is_none())
        .map(|(mutation, _)| mutation.name())
        .collect();
    assert!(
        missed.is_empty(),
        "mutations that no test or seed detects: {missed:?}"
    );
}

//! Runs every fuzz entry on its corpus, on mutations of the corpus, and on random bytes.
//!
//! Allocations are counted. An entry fails if its total exceeds its limit, even if it frees the memory again.
//! An entry that hangs aborts the process, and its name and input are printed.
//!
//! One test covers all entries, because allocations are counted for the whole process and tests run
//! concurrently.

#![allow(
    clippy::unwrap_used,
    clippy::panic,
    clippy::indexing_slicing,
    clippy::print_stdout
)]

use std::alloc::System;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use proptest::strategy::{Strategy as _, ValueTree as _};
use proptest::test_runner::{Config, RngAlgorithm, TestRng, TestRunner};
use stats_alloc::{INSTRUMENTED_SYSTEM, Region, StatsAlloc};
use stor_fuzz::{ENTRIES, Entry};

use watchdog::Watchdog;

mod watchdog;

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Default number of generated inputs for each entry.
const DEFAULT_INPUTS: u32 = 3000;
const INPUTS_VAR: &str = "STOR_FUZZ_INPUTS";
const MAX_INPUT_BYTES: usize = 4096;
/// CPU time limit for one input. The slowest input of a run takes 16 ms in a debug build.
const CPU_TIME_LIMIT: Duration = Duration::from_secs(10);
/// Environment variable that makes the child process run an entry that never returns.
const ENDLESS_VAR: &str = "STOR_FUZZ_ENDLESS";

fn corpus(entry: &Entry) -> Vec<Vec<u8>> {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("corpus")
        .join(entry.name);
    let mut paths: Vec<PathBuf> = fs::read_dir(&dir)
        .unwrap_or_else(|error| panic!("{}: {error}", dir.display()))
        .map(|file| file.unwrap().path())
        .collect();
    paths.sort();
    assert!(!paths.is_empty(), "{} is empty", dir.display());
    paths.iter().map(|path| fs::read(path).unwrap()).collect()
}

/// Runs one input and returns the number of bytes that it allocated.
fn run(entry: &Entry, input: &[u8], watchdog: &Watchdog) -> usize {
    watchdog.begin(entry.name, input);
    let region = Region::new(ALLOCATOR);
    let result = std::panic::catch_unwind(|| (entry.run)(input));
    let allocated = region.change().bytes_allocated;
    watchdog.end();
    let limit = entry.memory(input.len());
    assert!(
        result.is_ok() && allocated <= limit,
        "{}: panicked or exceeded its memory limit (allocated {} bytes, limit {limit}) on input {}",
        entry.name,
        allocated,
        hex::encode(input)
    );
    allocated
}

/// Returns a corpus input with some bytes changed, inserted, truncated or repeated, or with a part of another
/// input appended.
fn mutate(runner: &mut TestRunner, corpus: &[Vec<u8>]) -> Vec<u8> {
    let any = |runner: &mut TestRunner, limit: usize| (0..limit.max(1)).new_tree(runner).unwrap().current();
    let mut input = corpus[any(runner, corpus.len())].clone();
    for _ in 0..=any(runner, 4) {
        let at = any(runner, input.len());
        match any(runner, 6) {
            0 if !input.is_empty() => input[at] ^= 1 << any(runner, 8),
            1 if !input.is_empty() => input[at] = [0, 1, 0x7f, 0x80, 0xff][any(runner, 5)],
            2 => input.truncate(at),
            3 => {
                let other = &corpus[any(runner, corpus.len())];
                input.extend_from_slice(&other[..any(runner, other.len())]);
            }
            4 => {
                let part = input[at..].to_vec();
                input.extend(part);
            }
            _ => input.insert(at, u8::try_from(any(runner, 256)).unwrap()),
        }
        input.truncate(MAX_INPUT_BYTES);
    }
    input
}

/// Never returns.
fn run_endless() {
    let mut entry = ENTRIES[0];
    entry.name = "endless";
    entry.run = |_| {
        loop {
            std::hint::spin_loop();
        }
    };
    run(&entry, &[0xde, 0xad], &Watchdog::new(Duration::from_millis(100)));
}

/// Runs this test in a child process with an entry that never returns. The watchdog must abort the child and
/// name the entry and its input.
fn check_watchdog_reports_hang() {
    let output = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "nothing_panics_or_hangs_and_memory_is_bounded"])
        .env(ENDLESS_VAR, "1")
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success(),
        "the process with the endless entry exited successfully"
    );
    assert!(
        stderr.contains("endless: ") && stderr.contains("on input dead\n"),
        "the watchdog did not name the entry and its input: {stderr}"
    );
}

#[test]
fn nothing_panics_or_hangs_and_memory_is_bounded() {
    if std::env::var_os(ENDLESS_VAR).is_some() {
        return run_endless();
    }
    check_watchdog_reports_hang();
    let watchdog = Watchdog::new(CPU_TIME_LIMIT);
    let count = std::env::var(INPUTS_VAR).map_or(DEFAULT_INPUTS, |text| text.parse().unwrap());
    for entry in ENTRIES {
        let corpus = corpus(entry);
        let mut max_allocated = corpus
            .iter()
            .map(|input| run(entry, input, &watchdog))
            .max()
            .unwrap_or(0);
        // A fixed seed gives the same inputs in every run.
        let random = TestRng::deterministic_rng(RngAlgorithm::ChaCha);
        let mut runner = TestRunner::new_with_rng(Config::default(), random);
        let random_bytes = proptest::collection::vec(proptest::num::u8::ANY, 0..600);
        for number in 0..count {
            let input = match number % 4 {
                0 => random_bytes.new_tree(&mut runner).unwrap().current(),
                _ => mutate(&mut runner, &corpus),
            };
            max_allocated = max_allocated.max(run(entry, &input, &watchdog));
        }
        println!(
            "{}: {} corpus inputs and {count} generated inputs, at most {max_allocated} bytes allocated",
            entry.name,
            corpus.len()
        );
    }
}

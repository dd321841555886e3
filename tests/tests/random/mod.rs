//! Operates Stor at random, with faults, and checks nine invariants against a small model.
//!
//! `docs/dev/random-operations.md` describes the steps, the invariants and the variables.

#![allow(
    clippy::indexing_slicing,
    clippy::print_stdout,
    clippy::enum_glob_use,
    reason = "tests"
)]

mod answers;
mod atlas;
mod catalogue;
mod commands;
mod disks;
mod draw;
mod faults;
mod guest;
mod io;
mod machines;
mod model;
mod operations;
mod overload;
mod protection;
mod remote;
mod serving;
mod settle;
mod shrink;
mod site;
mod sites;
mod soak;
mod undo;
mod verdicts;
mod waits;
mod world;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};
use std::{env, fs, thread};

use anyhow::{Context as _, anyhow, ensure};
use stor_tests::cluster::Cluster;
use stor_tests::network::Network;
use stor_tests::{reflink, skip};

use draw::{Draw, Operation, Place};
use guest::Plan;
use operations::{Group, OPERATIONS};
use shrink::{Run, replay, shrink};
use site::transport_of;
use verdicts::{Summary, invariant};
use world::World;

const STEPS: usize = 30;
/// How many runs take place at a time.
const JOBS: u64 = 3;
const GUEST_JOBS: u64 = 2;
/// From this many seeds on, every operation must have succeeded.
const SEEDS_FOR_ALL_OPERATIONS: u64 = 20;
/// The operations that have not are then favoured in up to this many rounds of further seeds.
const EXTRA_ROUNDS: u64 = 8;
const SEEDS_PER_ROUND: u64 = 3;

fn setting(name: &str, default: u64) -> anyhow::Result<u64> {
    let name = format!("STOR_RANDOM_{name}");
    env::var(&name).map_or(Ok(default), |text| {
        text.parse().with_context(|| format!("{name}={text}"))
    })
}

fn fresh_seed() -> anyhow::Result<u64> {
    setting("SEED", SystemTime::UNIX_EPOCH.elapsed()?.as_secs() * 1000)
}

fn can_run() -> bool {
    let missing = reflink::XFS
        .missing()
        .or(reflink::EXT4.missing())
        .or(Cluster::missing_faketime())
        .or(Network::missing());
    missing
        .inspect(|missing| skip::skipped("random operations", missing))
        .is_none()
}

/// Runs drawn steps, and lets the cluster settle.
fn operate(world: &mut World, mut draw: Draw) -> anyhow::Result<()> {
    let end = world.steps.len() + STEPS;
    while world.steps.len() < end {
        draw.advance(world)?;
    }
    world.step("settle").map(drop)
}

fn run_seed(seed: u64, place: Place<'_>, favourites: &[Operation]) -> anyhow::Result<Summary> {
    let mut draw = Draw::new(seed, place).favouring(favourites);
    let mut world = World::start(&draw.cluster(place))?;
    let result = world.step("steady").and_then(|_| operate(&mut world, draw));
    report((world, result))
}

fn read_steps(path: &Path) -> anyhow::Result<Vec<String>> {
    let text = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    let steps = text
        .lines()
        .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "));
    Ok(steps
        .filter(|step| !step.is_empty() && !step.starts_with('#'))
        .collect())
}

/// Saves the logs and the steps of a run that has failed, and shrinks the steps.
fn report((world, result): Run) -> anyhow::Result<Summary> {
    if result.is_ok() && env::var_os("STOR_TESTS_KEEP_LOGS").is_none() {
        return Ok(world.summary);
    }
    let dir = world.site.cluster.keep_logs_with_suffix("");
    fs::write(dir.join("all.steps"), world.steps.join("\n") + "\n")?;
    let Err(error) = result else {
        return Ok(world.summary);
    };
    let (steps, time) = (
        world.steps.clone(),
        Duration::from_mins(setting("SHRINK_MINUTES", 0)?),
    );
    drop(world);
    if let Some(violated) = invariant(&error).filter(|_| !time.is_zero()) {
        fs::write(
            dir.join("shrunk.steps"),
            shrink(steps, violated, time)?.join("\n") + "\n",
        )?;
    }
    Err(error.context(format!("the steps are in {}", dir.display())))
}

/// The logs of a cluster are named after its thread.
fn in_thread(name: String, run: impl FnOnce() -> anyhow::Result<Summary> + Send) -> anyhow::Result<Summary> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name(name).spawn_scoped(scope, run)?;
        thread.join().map_err(|_| anyhow!("the test panicked"))?
    })
}

/// Makes each named run on a cluster of its own, by default `jobs` at a time. `run` also gets the number of its job.
fn run_all<T: Sync>(
    runs: &[(String, T)],
    jobs: u64,
    run: impl Fn(&T, usize) -> anyhow::Result<Summary> + Sync,
) -> anyhow::Result<Summary> {
    let (next, start) = (AtomicUsize::new(0), Instant::now());
    let work = |job| {
        let mut results = Vec::new();
        while let Some((name, input)) = runs.get(next.fetch_add(1, Ordering::SeqCst)) {
            let result = in_thread(format!("random-{name}"), || run(input, job));
            let verdict = result
                .as_ref()
                .map_or_else(|error| format!("{error:#}"), |_| "passed".to_owned());
            println!("{} s, {name}: {verdict}", start.elapsed().as_secs());
            results.push((name, result));
        }
        results
    };
    let jobs = usize::try_from(setting("JOBS", jobs)?)?;
    ensure!(
        jobs > 0 && !runs.is_empty(),
        "there is nothing to run: the numbers of jobs, seeds and lists must be at least 1"
    );
    let (mut summary, mut failed) = (Summary::default(), Vec::new());
    thread::scope(|scope| {
        let workers: Vec<_> = (0..jobs).map(|job| scope.spawn(move || work(job))).collect();
        for (name, result) in workers.into_iter().flat_map(|worker| {
            worker
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        }) {
            result.map_or_else(|_| failed.push(name), |passed| summary.add(&passed));
        }
    });
    println!("{summary}");
    ensure!(
        failed.is_empty(),
        "{} of {} runs have failed: {failed:?}",
        failed.len(),
        runs.len()
    );
    Ok(summary)
}

fn named_seeds(first: u64, count: u64) -> Vec<(String, u64)> {
    (first..first + count)
        .map(|seed| (seed.to_string(), seed))
        .collect()
}

/// Runs seeds. If they are many, further ones follow until each of `operations` has succeeded.
fn run_seeds(
    (first, count): (u64, u64),
    jobs: u64,
    operations: fn(Group) -> bool,
    run: impl Fn(u64, &[Operation], usize) -> anyhow::Result<Summary> + Sync,
) -> anyhow::Result<()> {
    let mut summary = run_all(&named_seeds(first, count), jobs, |seed, job| run(*seed, &[], job))?;
    for round in (0..=EXTRA_ROUNDS).filter(|_| count >= SEEDS_FOR_ALL_OPERATIONS) {
        let mut untested = OPERATIONS.to_vec();
        untested.retain(|(group, _, template)| operations(*group) && !summary.has_succeeded(template));
        if untested.is_empty() {
            break;
        }
        ensure!(round < EXTRA_ROUNDS, "these never succeeded: {untested:?}");
        let seeds = named_seeds(first + count + round * SEEDS_PER_ROUND, SEEDS_PER_ROUND);
        summary.add(&run_all(&seeds, jobs, |seed, job| run(*seed, &untested, job))?);
    }
    Ok(())
}

fn run_on_host(first: u64, count: u64) -> anyhow::Result<()> {
    if !can_run() {
        return Ok(());
    }
    let run = |seed, favourites: &[Operation], _| run_seed(seed, Place::Host, favourites);
    run_seeds((first, count), JOBS, |group| group != Group::ThinPools, run)
}

#[test]
fn fixed_seeds_keep_the_invariants() -> anyhow::Result<()> {
    run_on_host(1, 2)
}

#[test]
fn fresh_seeds_keep_the_invariants() -> anyhow::Result<()> {
    run_on_host(fresh_seed()?, setting("SEEDS", 20)?)
}

fn run_in_this_guest(plan: &Plan) -> anyhow::Result<Summary> {
    match plan {
        Plan::Steps(steps) => report(replay(steps)?),
        Plan::Seed(seed, transport, templates) => {
            let mut favourites = OPERATIONS.to_vec();
            favourites.retain(|one| templates.iter().any(|template| template == one.2));
            run_seed(*seed, Place::Guest(transport), &favourites)
        }
    }
}

#[test]
fn guest_seeds_keep_the_invariants() -> anyhow::Result<()> {
    if let Some(result) = guest::serve(run_in_this_guest) {
        return result;
    }
    let transports: Vec<_> = ["nbd", "ublk"]
        .into_iter()
        .filter(|one| guest::can_run(one))
        .collect();
    if transports.is_empty() {
        return Ok(());
    }
    let run = |seed: u64, favourites: &[Operation], job| {
        let transport = transports[usize::try_from(seed % transports.len() as u64)?];
        let templates = favourites.iter().map(|one| one.2.to_owned()).collect();
        guest::run(&Plan::Seed(seed, transport.to_owned(), templates), transport, job)
    };
    let seeds = (fresh_seed()?, setting("SEEDS", 4)?);
    run_seeds(seeds, GUEST_JOBS, |group| group == Group::ThinPools, run)
}

#[test]
fn two_sites_keep_the_application_whole() -> anyhow::Result<()> {
    if can_run() {
        let count = setting("SEEDS", 6)?;
        let summary = run_all(&named_seeds(fresh_seed()?, count), JOBS, |seed, _| {
            sites::run(*seed)
        })?;
        let untested: Vec<_> = sites::STEPS
            .iter()
            .filter(|(_, step)| !summary.has_succeeded(step))
            .collect();
        ensure!(
            count < sites::SEEDS_FOR_ALL_STEPS || untested.is_empty(),
            "these never succeeded: {untested:?}"
        );
    }
    Ok(())
}

#[test]
fn saved_lists_keep_the_invariants() -> anyhow::Result<()> {
    let saved = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/random/lists"));
    let path = env::var_os("STOR_RANDOM_STEPS").map_or(saved, PathBuf::from);
    let files: Vec<_> = match fs::read_dir(&path) {
        Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
        Err(_) => vec![path],
    };
    let mut lists = Vec::new();
    for file in files {
        let name = file.file_stem().unwrap_or_default().to_string_lossy();
        for repeat in 1..=setting("REPEATS", 1)? {
            lists.push((format!("{name}-{repeat}"), read_steps(&file)?));
        }
    }
    if can_run() {
        run_all(&lists, JOBS, |steps, job| {
            match transport_of(steps.first().map_or("", String::as_str)) {
                "socket" => report(replay(steps)?),
                transport => guest::run(&Plan::Steps(steps.clone()), transport, job),
            }
        })?;
    }
    Ok(())
}

#[test]
fn nothing_leaks_in_a_soak() -> anyhow::Result<()> {
    if !can_run() {
        return Ok(());
    }
    let mut world = World::start("cluster 1 xfs ext4 xfs")?;
    let result = soak::soak(
        &mut world,
        fresh_seed()?,
        Duration::from_mins(setting("MINUTES", 20)?),
    );
    report((world, result)).map(|summary| println!("{summary}"))
}

//! Invariant 6: rounds of random steps on one cluster whose processes never restart, beside a verifying writer.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use stor_tests::clients::run_ok;
use stor_tests::cluster::{CLIENT, Cluster, STORAGE};
use stor_tests::volume::Volume;

use super::draw::{Draw, Place};
use super::serving::STEADY_VOLUME;
use super::verdicts::LEAK;
use super::world::World;

/// Each measure, with the growth that is noise in addition to a twentieth.
const MEASURES: [(&str, u64); 4] = [
    ("KiB", 2048),
    ("descriptors", 4),
    ("threads", 4),
    ("KiB of catalogue", 16),
];
/// The catalogue keeps a fixed number of rows in these tables, which a soak does not reach.
const LOGS: &str = "'events', 'audit', 'backup_jobs', 'volume_changes'";
/// The first half is for caches to fill. The comparison of the others needs a few samples each.
const MIN_ROUNDS: usize = 8;

/// The measures of each process.
type Sample = BTreeMap<String, [u64; 4]>;

pub(super) fn soak(world: &mut World, first_seed: u64, time: Duration) -> anyhow::Result<()> {
    restart_with_one_heap(&world.site.cluster)?;
    // The first `wait` makes the controller build its OpenAPI document, which grows the heap by 10 MiB, once. A run may
    // draw that command at any time.
    world.step("steady")?;
    world.step(&format!("wait volume {STEADY_VOLUME} --for state=healthy"))?;
    let (start, mut samples) = (Instant::now(), Vec::new());
    for seed in first_seed.. {
        super::operate(world, Draw::new(seed, Place::Soak))?;
        let sample = measure(world)?;
        println!("{} s, seed {seed}: {sample:?}", start.elapsed().as_secs());
        samples.push(sample);
        if start.elapsed() >= time && samples.len() >= MIN_ROUNDS {
            break;
        }
    }
    check_flat(&samples)
}

fn daemons(cluster: &Cluster) -> Vec<&str> {
    [cluster.controllers(), &STORAGE, &[CLIENT]].concat()
}

/// glibc gives threads heaps of their own. Each grows to its peak at a random time, which would look like a leak.
fn restart_with_one_heap(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.kill(&daemons(cluster))?;
    for name in daemons(cluster) {
        cluster.start_one(name, &[("MALLOC_ARENA_MAX", "1")])?;
    }
    cluster.wait_healthy()
}

fn measure(world: &World) -> anyhow::Result<Sample> {
    let cluster = &world.site.cluster;
    let mut pids = vec![("engine", Volume::of(cluster, STEADY_VOLUME).engine(CLIENT)?)];
    for name in daemons(cluster) {
        pids.push((
            name,
            cluster.pid(name).with_context(|| format!("{name} has exited"))?,
        ));
    }
    let mut sample = Sample::new();
    for (name, pid) in pids {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let field = |name: &str| -> Option<u64> {
            status.split_once(name)?.1.split_whitespace().next()?.parse().ok()
        };
        let (memory, threads) = field("RssAnon:")
            .zip(field("Threads:"))
            .context("unexpected /proc/PID/status")?;
        let descriptors = fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64;
        let mut catalogue = 0;
        if cluster.controllers().contains(&name) {
            let file = cluster.dir().join(name).join("catalogue.db");
            let query = format!(
                "SELECT sum(payload) / 1024 FROM dbstat JOIN sqlite_schema USING (name) WHERE tbl_name NOT IN ({LOGS})"
            );
            catalogue = run_ok("sqlite3", &["-readonly", &file.to_string_lossy(), &query])?
                .trim()
                .parse()?;
        }
        sample.insert(name.to_owned(), [memory, descriptors, threads, catalogue]);
    }
    Ok(sample)
}

/// Compares the last quarter of the samples with the third. A leak raises even the lowest value.
fn check_flat(samples: &[Sample]) -> anyhow::Result<()> {
    let second_half = &samples[samples.len() / 2..];
    let (third, fourth) = second_half.split_at(second_half.len() / 2);
    for process in samples[0].keys() {
        for (index, (unit, noise)) in MEASURES.into_iter().enumerate() {
            let lowest = |part: &[Sample]| {
                part.iter()
                    .map(|sample| sample[process][index])
                    .min()
                    .unwrap_or(0)
            };
            let (before, after) = (lowest(third), lowest(fourth));
            ensure!(
                after <= before + before / 20 + noise,
                "{LEAK}: {process} has grown from {before} to {after} {unit}"
            );
        }
    }
    Ok(())
}

#[test]
fn steady_growth_is_a_leak_and_a_peak_is_not() {
    let samples = |descriptors: fn(u64) -> u64| -> Vec<Sample> {
        let sample = |round| Sample::from([("s1".to_owned(), [9000, descriptors(round), 9, 0])]);
        (0..40).map(sample).collect()
    };
    assert!(check_flat(&samples(|round| 30 + round)).is_err());
    assert!(
        check_flat(&samples(|round| if round == 39 {
            90
        } else {
            30 + round.min(15)
        }))
        .is_ok()
    );
}

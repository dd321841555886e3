//! Nemesis test. Injects faults of all kinds for minutes into a cluster of isolated machines, and checks the
//! complete history of the clients' operations.
//!
//! `STOR_FAULTS_MINUTES` runs rounds for that many minutes. `STOR_FAULTS_SEED` sets the first seed.

#![allow(clippy::print_stdout)]

mod lossy;
mod split;

use std::time::{Duration, Instant};

use anyhow::Context as _;
use stor_tests::cluster::{self, Cluster};
use stor_tests::nemesis::{Report, Round};
use stor_tests::network::Network;
use stor_tests::skip;

/// Duration of the single round that runs by default.
const DEFAULT_ROUND_DURATION: Duration = Duration::from_mins(1);
/// Duration of each round when `STOR_FAULTS_MINUTES` is set.
const LONG_ROUND_DURATION: Duration = Duration::from_secs(150);
/// Seed of the first round, unless `STOR_FAULTS_SEED` is set.
const DEFAULT_SEED: u64 = 1;

fn env_number(variable: &str) -> anyhow::Result<Option<u64>> {
    let Some(text) = std::env::var_os(variable) else {
        return Ok(None);
    };
    let text = text.to_string_lossy().into_owned();
    let number = text.parse().with_context(|| format!("{variable}={text}"));
    number.map(Some)
}

#[test]
fn history_stays_consistent_under_random_faults() -> anyhow::Result<()> {
    if let Some(missing) = Network::missing() {
        skip::skipped("network faults between machines", &missing);
        return Ok(());
    }
    if let Some(missing) = Cluster::missing_faketime() {
        skip::skipped("wall clock jumps", &missing);
    }
    let seed = env_number("STOR_FAULTS_SEED")?.unwrap_or(DEFAULT_SEED);
    let minutes = env_number("STOR_FAULTS_MINUTES")?;
    let end = Instant::now() + Duration::from_mins(minutes.unwrap_or(0));
    let length = if minutes.is_some() {
        LONG_ROUND_DURATION
    } else {
        DEFAULT_ROUND_DURATION
    };
    cluster::with_machines(|cluster| {
        let (mut faults, mut completed, mut operations) = (0, 0, 0);
        for number in 0.. {
            let round = Round {
                seed: seed + u64::from(number),
                length,
                number,
            };
            let report: Report = round.run(cluster)?;
            println!("round {number}: {report}\n");
            faults += report.faults;
            completed += report.completed;
            operations += report.operations.0;
            if Instant::now() >= end {
                println!(
                    "{} rounds: {faults} faults, {completed} requests completed, {operations} block \
                     operations, no violation",
                    number + 1
                );
                break;
            }
        }
        Ok(())
    })
}

#[test]
fn single_replica_has_no_checksum_error_under_random_faults() -> anyhow::Result<()> {
    if let Some(missing) = Network::missing() {
        skip::skipped("network faults between machines", &missing);
        return Ok(());
    }
    let round = Round {
        seed: env_number("STOR_FAULTS_SEED")?.unwrap_or(DEFAULT_SEED),
        length: DEFAULT_ROUND_DURATION,
        number: 0,
    };
    cluster::with_machines(|cluster| round.run_on(cluster, &["s1"]).map(drop))
}

//! Runs with two sites. An application has a changing group of volumes and several schedules, and moves between the
//! sites by switches and disasters.
//!
//! Each write puts a new stamp on all members, so their stamps show whether they are from one instant.

mod failover;
mod work;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde::de::DeserializeOwned;
use stor_tests::cluster::{Cluster, Setup};
use stor_tests::lossy::rng::LossRng;

use super::remote::Remote;
use super::site::{Answer, Site};
use super::verdicts::{LOST, Outcome, Summary};

const STEPS_PER_RUN: usize = 9;
/// From this many seeds on, every step must have succeeded.
pub(super) const SEEDS_FOR_ALL_STEPS: u64 = 50;
/// How long a command or a standby may take.
const PATIENCE: Duration = Duration::from_secs(90);

/// The steps with their weights.
pub(super) const STEPS: &[(u64, &str)] = &[
    (3, "write"),
    (3, "run the group"),
    (2, "run another schedule"),
    (1, "run a frequent schedule"),
    (2, "create a namesake"),
    (2, "set a limit"),
    (3, "join"),
    (2, "leave"),
    (2, "step the clock"),
    (3, "catch up"),
    (2, "drill"),
    (3, "switch"),
    (2, "promote both"),
    (3, "disaster"),
    (1, "force after a demotion"),
];

/// The stamps of the members, by name.
type Stamps = BTreeMap<String, u8>;

struct Pair {
    sites: [Site; 2],
    /// The index of the site that serves the application.
    primary: usize,
    rng: LossRng,
    /// The standby site creates the standbys of later members.
    follows_group: bool,
    members: Stamps,
    /// Volumes that have left the group, and that both sites may still have.
    former: BTreeSet<String>,
    /// The number of volumes so far.
    volumes: u8,
    stamp: u8,
    /// The stamps at each run of the group, and the name of the last one's backups.
    instants: Vec<Stamps>,
    last_run: String,
    /// The backups that must exist, oldest first. A schedule is known by the number that it keeps.
    kept: BTreeMap<(u16, String), Vec<String>>,
}

/// Runs the steps of a seed on two new clusters.
pub(super) fn run(seed: u64) -> anyhow::Result<Summary> {
    let (mut pair, mut summary, mut steps) = (Pair::start(seed)?, Summary::default(), Vec::new());
    let mut operate = || {
        pair.set_up()?;
        for _ in 0..STEPS_PER_RUN {
            let step = pair.draw();
            steps.push(step);
            summary.count(step, pair.step(step)?, 1);
        }
        steps.push("settle");
        pair.settle()
    };
    let result = operate();
    if result.is_err() {
        for (site, suffix) in pair.sites.iter().zip(["-a", "-b"]) {
            site.cluster.keep_logs_with_suffix(suffix);
        }
    }
    result
        .map(|()| summary)
        .with_context(|| format!("after {}", steps.join(", ")))
}

/// Runs a command that must succeed.
fn ok(site: &Site, line: &str) -> anyhow::Result<Answer> {
    let answer = site.storctl(line)?;
    ensure!(
        answer.outcome == Outcome::Done,
        "{LOST}: `{line}` has failed: {}",
        answer.stderr
    );
    Ok(answer)
}

fn get<T: DeserializeOwned>(site: &Site, line: &str) -> anyhow::Result<T> {
    site.get(line)?.with_context(|| format!("`{line}` has failed"))
}

impl Pair {
    fn start(seed: u64) -> anyhow::Result<Self> {
        let setup = Setup::ONE_CONTROLLER.with_timeouts("mirror-poll=1");
        let [a, b] = [Cluster::start(setup)?, Cluster::start(setup)?];
        let remote = a.scratch().join("remote");
        let mut sites = [
            Site::with_remote(a, Remote::directory(&remote))?,
            Site::with_remote(b, Remote::directory(&remote))?,
        ];
        for site in &mut sites {
            site.patience = PATIENCE;
        }
        let mut rng = LossRng::new(seed);
        Ok(Self {
            sites,
            primary: 0,
            follows_group: rng.below(3) > 0,
            rng,
            members: Stamps::new(),
            former: BTreeSet::new(),
            volumes: 0,
            stamp: 0,
            instants: Vec::new(),
            last_run: String::new(),
            kept: BTreeMap::new(),
        })
    }

    fn primary(&self) -> &Site {
        &self.sites[self.primary]
    }

    fn standby(&self) -> &Site {
        &self.sites[1 - self.primary]
    }

    fn draw(&mut self) -> &'static str {
        let all: Vec<_> = STEPS
            .iter()
            .flat_map(|(weight, step)| (0..*weight).map(|_| *step))
            .collect();
        all[usize::try_from(self.rng.below(all.len() as u64)).unwrap_or(0)]
    }

    fn step(&mut self, step: &str) -> anyhow::Result<Outcome> {
        match step {
            "write" => self.write()?,
            "run the group" => self.run_group()?,
            "run another schedule" => self.run_other(&work::MONTHLY, 2)?,
            "run a frequent schedule" => self.run_other(&work::OFTEN, 9)?,
            "create a namesake" => return self.create_namesake(),
            "set a limit" => self.set_limit()?,
            "join" => return self.join(),
            "leave" => return self.leave(),
            "step the clock" => self.step_clock()?,
            "catch up" => self.catch_up()?,
            "drill" => return self.drill(),
            "switch" => return self.switch(),
            "promote both" => return self.promote_both(),
            "disaster" => self.disaster()?,
            _ => return self.force_after_demotion(),
        }
        Ok(Outcome::Done)
    }
}

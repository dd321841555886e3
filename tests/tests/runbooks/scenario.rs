//! Runs the `console` blocks of one section of `docs/admin/recovery.md`, and compares their output with the page.
//!
//! The lines of the page must appear in that order, among others. Sizes, times and IDs may differ, and `…` stands for
//! the rest of a line. A command that only looks at the cluster is repeated until it shows them, as a user would.

use std::collections::VecDeque;
use std::fs;

use anyhow::{Context as _, anyhow, ensure};
use stor_tests::cluster::Cluster;
use stor_tests::wait;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/admin/recovery.md");
const LOOKING: [&str; 4] = ["status", "list", "groups", "--dry-run"];
/// No other test has volumes with these names.
const OWN_DEVICES: [&str; 2] = ["/dev/stor/db1-view", "/dev/stor/db1-old"];
const UNITS: [&str; 8] = ["B", "KiB", "MiB", "GiB", "TiB", "s", "min", "%"];

pub(crate) struct Scenario<'a> {
    cluster: &'a Cluster,
    blocks: VecDeque<String>,
    /// The page's paths, addresses and services, each with what stands for it here. A later entry comes first.
    stand_ins: VecDeque<(&'static str, String)>,
}

impl<'a> Scenario<'a> {
    pub(crate) fn open(cluster: &'a Cluster, heading: &str) -> anyhow::Result<Self> {
        let page = fs::read_to_string(PAGE)?;
        let mut sections = page.split("\n##").map(|text| text.trim_start_matches(['#', ' ']));
        let section = sections.find(|text| text.lines().next() == Some(heading));
        let blocks = section
            .context("the page has no such section")?
            .split("```console\n")
            .skip(1);
        Ok(Self {
            cluster,
            blocks: blocks
                .filter_map(|rest| Some(rest.split_once("```")?.0.to_owned()))
                .collect(),
            stand_ins: VecDeque::new(),
        })
    }

    pub(crate) fn replace(&mut self, written: &'static str, here: impl std::fmt::Display) {
        self.stand_ins.push_front((written, here.to_string()));
    }

    /// Runs the next block.
    pub(crate) fn step(&mut self) -> anyhow::Result<()> {
        let block = self
            .blocks
            .pop_front()
            .context("the section has no further block")?;
        let mut block = format!("\n{block}").replace("\\\n", "");
        for (written, here) in &self.stand_ins {
            block = block.replace(written, here);
        }
        for entry in block.split("\n$ ").skip(1) {
            let (command, shown) = entry.split_once('\n').unwrap_or((entry, ""));
            let scratch = self.cluster.scratch().display().to_string();
            let is_foreign = |word: &str| {
                word.starts_with('/') && !word.starts_with(&scratch) && !OWN_DEVICES.contains(&word)
                    || word.contains("10.0.0.")
                    || word == "systemctl"
            };
            ensure!(
                !command.split(' ').any(is_foreign),
                "this would reach beyond the test's cluster: {command}"
            );
            if command.split(' ').any(|word| LOOKING.contains(&word)) {
                wait::that(wait::LONG, command, || self.run(command, shown))?;
            } else {
                self.run(command, shown)?
                    .map_err(|difference| anyhow!("{command}: {difference}"))?;
            }
        }
        Ok(())
    }

    /// Runs the remaining blocks, of which there must be one.
    pub(crate) fn finish(mut self) -> anyhow::Result<()> {
        (0..self.blocks.len().max(1)).try_for_each(|_| self.step())
    }

    fn run(&self, command: &str, shown: &str) -> anyhow::Result<Result<(), String>> {
        let mut shell = self.cluster.shell(&format!("exec 2>&1; {command}"));
        let output = shell
            .env("STOR_URL", self.cluster.client().urls().join(","))
            .output()?;
        let seen = String::from_utf8_lossy(&output.stdout);
        if output.status.success() == shown.starts_with("error:") {
            return Ok(Err(format!("{}:\n{seen}", output.status)));
        }
        if let Some(line) = first_missing(shown, &seen) {
            return Ok(Err(format!("{line:?} is not in:\n{seen}")));
        }
        print!("$ {command}\n{seen}");
        Ok(Ok(()))
    }
}

fn first_missing<'a>(shown: &'a str, seen: &str) -> Option<&'a str> {
    let mut rest = seen.lines().map(stable);
    let mut lines = shown.lines().filter(|line| !line.trim().is_empty());
    lines.find(|line| match line.strip_suffix('…') {
        Some(start) => !rest.any(|one| one.starts_with(&stable(start))),
        None => !rest.any(|one| one == stable(line)),
    })
}

/// The words of a line, without amounts, times and IDs.
fn stable(line: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for word in line.split_whitespace() {
        if UNITS.contains(
            &word
                .trim_end_matches([',', ';', ':', '.', ')'])
                .trim_end_matches("/s"),
        ) {
            words.pop();
            words.push("AMOUNT");
        } else if word.contains('%') || word.matches(|one: char| one.is_ascii_digit()).count() > 5 {
            words.push("VARIES");
        } else {
            words.push(word);
        }
    }
    words
}

#[test]
fn states_counts_and_the_order_must_match() {
    let seen = "db1  64.0 MiB  degraded  1 of 2\nother\nlog1 8.0 KiB healthy 2 of 2 2027-01-03";
    assert_eq!(
        first_missing("db1 1.0 GiB degraded …\nlog1 1 B healthy 2 of 2 2026-03-02", seen),
        None
    );
    for wrong in [
        "db1 64.0 MiB healthy …",
        "db1 64.0 MiB degraded 2 of 2",
        "db1",
        "other\ndb1 …",
    ] {
        assert!(first_missing(wrong, seen).is_some(), "{wrong}");
    }
}

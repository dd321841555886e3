//! Failure points of a cluster's satellites: which an operation passes, and death at one of them. And, of every
//! cluster, whether anything is left that belongs to nothing.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use stor_api::client::Filter;

use super::{CLIENT, CONTROLLERS, Cluster, STORAGE};
use crate::{process, wait};

/// What satellites read it from.
const VARIABLE: &str = "STOR_TEST_FAILURE_POINTS";
/// The list of what belongs to nothing is made anew as often.
const LISTED: Duration = Duration::from_secs(2);

fn directory(root: &Path) -> PathBuf {
    root.join("points")
}

/// What daemons of this cluster are started with: nothing, unless [`prepare`] was called.
pub(super) fn environment(root: &Path) -> Option<(&'static str, PathBuf)> {
    let directory = directory(root);
    directory.exists().then_some((VARIABLE, directory))
}

impl Cluster {
    /// To be called before a cluster starts, with its directory: its satellites' failure points count.
    pub fn prepare_points(dir: &Path) -> anyhow::Result<()> {
        let root = dir.parent().unwrap_or(dir);
        Ok(fs::create_dir(directory(root))?)
    }

    /// The points that were passed since this was asked last, with the node.
    pub fn points_passed(&self) -> anyhow::Result<BTreeSet<(String, String)>> {
        let mut passed = BTreeSet::new();
        for node in STORAGE.iter().chain([&CLIENT]) {
            let path = directory(&self.root).join(format!("{node}.passed"));
            let text = fs::read_to_string(&path).unwrap_or_default();
            passed.extend(text.lines().map(|line| ((*node).to_owned(), line.to_owned())));
            if path.exists() {
                fs::remove_file(path)?;
            }
        }
        Ok(passed)
    }

    /// The node's satellite dies when it passes the point next; with a number behind its name, when it does so for that time.
    pub fn die_at(&self, node: &str, point: &str) -> anyhow::Result<()> {
        let path = directory(&self.root).join(format!("{node}.die"));
        // Whole at once: it may be looked at any time.
        fs::write(path.with_extension("new"), point)?;
        Ok(fs::rename(path.with_extension("new"), path)?)
    }

    /// Has `begin` lead the node's satellite to a point, and keeps it from going beyond until `meanwhile` is done.
    pub fn hold_at(
        &self,
        node: &str,
        point: &str,
        begin: impl FnOnce() -> anyhow::Result<()>,
        meanwhile: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let file = |end| directory(&self.root).join(format!("{node}.{end}"));
        fs::write(file("passed"), "")?;
        fs::write(file("stop"), point)?;
        let is_there = || {
            Ok(fs::read_to_string(file("passed"))?
                .lines()
                .any(|passed| passed == point))
        };
        let done = begin()
            .and_then(|()| wait::until(wait::LONG, &format!("{node} is at {point}"), is_there))
            .and_then(|()| meanwhile());
        fs::remove_file(file("stop"))?;
        done
    }

    /// Whether the node's satellite has died where it was to; from now on it does not.
    pub fn has_died(&self, node: &str) -> anyhow::Result<bool> {
        let path = directory(&self.root).join(format!("{node}.die"));
        let waits = path.exists();
        if waits {
            fs::remove_file(path)?;
        }
        Ok(!waits)
    }

    /// Says that the test ends with a cluster that can't be made whole: nobody asks what is left in its pools.
    pub fn is_given_up(&mut self) {
        self.given_up = true;
    }

    /// Nothing in the cluster's pools belongs to nothing, and each of them was looked through. What is stopped goes on first,
    /// and what is dead is started.
    pub fn leaves_nothing(&self) -> anyhow::Result<()> {
        if self.given_up {
            return Ok(());
        }
        for pid in process::all_of(&self.root) {
            // It may end this very moment.
            _ = process::resume(pid, &self.root);
        }
        if self.status()?.is_none() {
            let there = |name: &&str| self.dir().join(name).exists();
            self.start_missing(&CONTROLLERS.into_iter().filter(there).collect::<Vec<_>>())?;
        }
        let nodes = wait::that(wait::LONG, "the nodes are told", || {
            Ok(self.run(self.client().nodes()).map_err(|error| error.to_string()))
        })?;
        let known = |name: &&str| nodes.iter().any(|node| node.name == *name);
        let storage: Vec<_> = STORAGE.into_iter().filter(known).collect();
        self.start_missing(&storage)?;
        for round in 0..2 {
            if round > 0 {
                std::thread::sleep(LISTED);
            }
            wait::that(
                wait::LONG,
                "every pool was looked through, and nothing in them belongs to nothing",
                || Ok(self.all_belongs().map_err(|error| format!("{error:#}"))),
            )?;
        }
        Ok(())
    }

    fn start_missing(&self, names: &[&str]) -> anyhow::Result<()> {
        let missing = names.iter().filter(|name| self.pid(name).is_none());
        self.start_again(&missing.copied().collect::<Vec<_>>())
    }

    fn all_belongs(&self) -> anyhow::Result<()> {
        let pools = self.run(self.client().pools())?;
        let unchecked: Vec<_> = pools.iter().filter(|pool| !pool.checked).collect();
        ensure!(
            !pools.is_empty() && unchecked.is_empty(),
            "not looked through: {unchecked:?}, of {} pools",
            pools.len()
        );
        let left = self.run(self.client().orphans(&Filter::default()))?;
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    }
}

//! Failpoints of a cluster's satellites: recording which ones an operation passes, and crashing or pausing at
//! one. Also the check for orphans that runs at the end of every cluster test.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::ensure;
use stor_api::client::Filter;

use super::{CLIENT, CONTROLLERS, Cluster, STORAGE};
use crate::{process, wait};

/// Environment variable from which satellites read the failpoint directory.
const FAILPOINTS_VAR: &str = "STOR_TEST_FAILURE_POINTS";
/// Interval at which the list of orphans is refreshed.
const ORPHAN_REFRESH_INTERVAL: Duration = Duration::from_secs(2);

fn directory(root: &Path) -> PathBuf {
    root.join("points")
}

/// Returns the failpoint variable for the cluster's daemons, or `None` unless [`Cluster::enable_failpoints`]
/// was called.
pub(super) fn environment(root: &Path) -> Option<(&'static str, PathBuf)> {
    let directory = directory(root);
    directory.exists().then_some((FAILPOINTS_VAR, directory))
}

impl Cluster {
    /// Enables the satellites' failpoints. Call it with the cluster directory before the cluster starts.
    pub fn enable_failpoints(dir: &Path) -> anyhow::Result<()> {
        let root = dir.parent().unwrap_or(dir);
        Ok(fs::create_dir(directory(root))?)
    }

    /// Returns the (node, failpoint) pairs that were passed since the last call.
    pub fn failpoints_passed(&self) -> anyhow::Result<BTreeSet<(String, String)>> {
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

    /// Makes the node's satellite crash the next time it reaches the failpoint. If a number N follows the
    /// name, it crashes the Nth time.
    pub fn crash_at(&self, node: &str, point: &str) -> anyhow::Result<()> {
        let path = directory(&self.root).join(format!("{node}.die"));
        // Write the file atomically, because the satellite may read it at any time.
        fs::write(path.with_extension("new"), point)?;
        Ok(fs::rename(path.with_extension("new"), path)?)
    }

    /// Runs `begin` to drive the node's satellite to a failpoint, and pauses it there until `meanwhile` has
    /// finished.
    pub fn pause_at(
        &self,
        node: &str,
        point: &str,
        begin: impl FnOnce() -> anyhow::Result<()>,
        meanwhile: impl FnOnce() -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let file = |end| directory(&self.root).join(format!("{node}.{end}"));
        fs::write(file("passed"), "")?;
        fs::write(file("stop"), point)?;
        let is_reached = || {
            Ok(fs::read_to_string(file("passed"))?
                .lines()
                .any(|passed| passed == point))
        };
        let result = begin()
            .and_then(|()| wait::until(wait::LONG, &format!("{node} is at {point}"), is_reached))
            .and_then(|()| meanwhile());
        fs::remove_file(file("stop"))?;
        result
    }

    /// Returns whether the node's satellite has crashed at the armed failpoint, and disarms the failpoint.
    pub fn has_crashed(&self, node: &str) -> anyhow::Result<bool> {
        let path = directory(&self.root).join(format!("{node}.die"));
        let is_armed = path.exists();
        if is_armed {
            fs::remove_file(path)?;
        }
        Ok(!is_armed)
    }

    /// Disables the final check for orphans, for a test that leaves the cluster beyond repair.
    pub fn skip_orphan_check(&mut self) {
        self.skips_orphan_check = true;
    }

    /// Checks that every pool has been scanned and contains no orphans. First resumes stopped processes and
    /// restarts daemons that are down.
    pub fn check_no_orphans(&self) -> anyhow::Result<()> {
        if self.skips_orphan_check {
            return Ok(());
        }
        for pid in process::all_of(&self.root) {
            // The process may have just exited.
            _ = process::resume(pid, &self.root);
        }
        if self.status()?.is_none() {
            let exists = |name: &&str| self.dir().join(name).exists();
            self.start_missing(&CONTROLLERS.into_iter().filter(exists).collect::<Vec<_>>())?;
        }
        let nodes = wait::that(wait::LONG, "the API lists the nodes", || {
            Ok(self.run(self.client().nodes()).map_err(|error| error.to_string()))
        })?;
        let known = |name: &&str| nodes.iter().any(|node| node.name == *name);
        let storage: Vec<_> = STORAGE.into_iter().filter(known).collect();
        self.start_missing(&storage)?;
        for round in 0..2 {
            if round > 0 {
                std::thread::sleep(ORPHAN_REFRESH_INTERVAL);
            }
            wait::that(
                wait::LONG,
                "every pool has been scanned and contains no orphans",
                || {
                    Ok(self
                        .ensure_scanned_without_orphans()
                        .map_err(|error| format!("{error:#}")))
                },
            )?;
        }
        Ok(())
    }

    fn start_missing(&self, names: &[&str]) -> anyhow::Result<()> {
        let missing = names.iter().filter(|name| self.pid(name).is_none());
        self.start_again(&missing.copied().collect::<Vec<_>>())
    }

    fn ensure_scanned_without_orphans(&self) -> anyhow::Result<()> {
        let pools = self.run(self.client().pools())?;
        let unchecked: Vec<_> = pools.iter().filter(|pool| !pool.checked).collect();
        ensure!(
            !pools.is_empty() && unchecked.is_empty(),
            "pools not scanned yet: {unchecked:?}, of {} pools",
            pools.len()
        );
        let orphans = self.run(self.client().orphans(&Filter::default()))?;
        ensure!(orphans.is_empty(), "{orphans:?}");
        Ok(())
    }
}

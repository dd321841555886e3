//! Breaking a cluster, and what is left of it to look at.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Context as _, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use stor_api::objects::NodeState;

use super::{CLIENT, Cluster, STORAGE, start_quickstart};
use crate::volume::Volume;
use crate::{process, wait};

/// A quickstart asked to end takes its devices down first.
const END: Duration = Duration::from_secs(45);

impl Cluster {
    /// The process of a daemon, when it lives.
    pub fn pid(&self, name: &str) -> Option<i32> {
        let path = self.dir().join("run").join(format!("{name}.pid"));
        let pid = fs::read_to_string(path).ok()?.trim().parse().ok()?;
        process::is_of(pid, &self.root).then_some(pid)
    }

    /// Kills daemons with SIGKILL, all at once, and waits until they are gone.
    pub fn kill(&self, names: &[&str]) -> anyhow::Result<()> {
        let mut pids = Vec::new();
        for name in names {
            let pid = self.pid(name).with_context(|| format!("{name} does not run"))?;
            process::signal(pid, Signal::KILL, &self.root)?;
            pids.push((name, pid));
        }
        for (name, pid) in pids {
            wait::until(wait::LONG, &format!("{name} is gone"), || {
                Ok(process::is_gone(pid))
            })?;
        }
        Ok(())
    }

    /// Starts daemons again, by their scripts.
    pub fn start_again(&self, names: &[&str]) -> anyhow::Result<()> {
        names.iter().try_for_each(|name| self.start_one(name, &[]))
    }

    /// Starts a daemon by its script, with variables of its own.
    pub fn start_one(&self, name: &str, variables: &[(&str, &str)]) -> anyhow::Result<()> {
        self.start_script(name, variables)?;
        wait::until(wait::LONG, &format!("{name} runs"), || {
            Ok(self.pid(name).is_some())
        })
    }

    /// Starts a storage node as after a power cut: what its disks had not written is taken for lost.
    pub fn start_without_cache(&self, node: &str, boot: &str) -> anyhow::Result<()> {
        self.start_one(node, &[("STOR_TEST_CACHE_ID", boot)])
    }

    /// The engine and both replicas, on s1 and s2, end at once, and only the device's users live on. What the replicas of `lost`
    /// had not flushed is gone, they say.
    pub fn restart_engine_and_replicas(&self, volume: Volume<'_>, lost: &[&str]) -> anyhow::Result<()> {
        let engine = volume.engine(CLIENT)?;
        self.kill(&["s1", "s2"])?;
        process::kill(engine, &self.dir())?;
        for node in ["s1", "s2"] {
            if lost.contains(&node) {
                self.start_without_cache(node, "after-the-cut")?;
            } else {
                self.start_again(&[node])?;
            }
        }
        Ok(())
    }

    /// Runs a start script without looking whether its daemon stays.
    pub fn start_script(&self, name: &str, variables: &[(&str, &str)]) -> anyhow::Result<()> {
        let script = self.dir().join("run").join(format!("{name}.start"));
        let output = Command::new(&script)
            .envs(self.setup.environment(&self.root))
            .envs(variables.iter().copied())
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("running {}", script.display()))?;
        ensure!(output.status.success(), "{} failed: {output:?}", script.display());
        Ok(())
    }

    /// Ends the quickstart as Ctrl-C does, and starts it again in the same directory.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        self.end()?;
        self.begin()
    }

    /// Ends the quickstart as Ctrl-C does.
    pub fn end(&mut self) -> anyhow::Result<()> {
        ensure!(self.interrupt(), "the quickstart did not end:\n{}", self.said());
        let left = process::all_of(&self.root);
        ensure!(left.is_empty(), "the quickstart left processes {left:?}");
        Ok(())
    }

    /// Starts the quickstart again after [`Cluster::end`].
    pub fn begin(&mut self) -> anyhow::Result<()> {
        self.begin_without("")
    }

    /// The same where one daemon can't start.
    pub fn begin_without(&mut self, missing: &str) -> anyhow::Result<()> {
        ensure!(self.network.is_none(), "no quickstart made this cluster");
        self.quickstart = Some(start_quickstart(&self.root, self.setup, &[])?);
        wait::until(wait::LONG, "every daemon runs", || {
            self.quickstart_runs()?;
            let names = self.controllers().iter().chain(&STORAGE).chain([&CLIENT]);
            let mut names = names.filter(|name| **name != missing);
            Ok(names.all(|name| self.pid(name).is_some()))
        })?;
        for node in STORAGE.iter().chain([&CLIENT]) {
            self.wait_node(node, NodeState::Online)?;
        }
        Ok(())
    }

    /// The end of a daemon's log.
    pub fn log(&self, name: &str) -> String {
        fs::read_to_string(self.dir().join("log").join(format!("{name}.log"))).unwrap_or_default()
    }

    /// An error with what it said when it does not.
    pub(super) fn quickstart_runs(&mut self) -> anyhow::Result<()> {
        let child = self.quickstart.as_mut().context("there is no quickstart")?;
        if let Some(status) = child.try_wait()? {
            bail!("storctl quickstart ended with {status}:\n{}", self.said());
        }
        Ok(())
    }

    /// Asks the quickstart to end; `false` when it had to be killed.
    pub(super) fn interrupt(&mut self) -> bool {
        let Some(quickstart) = self.quickstart.as_mut() else {
            return true;
        };
        let pid = i32::try_from(quickstart.id()).ok().and_then(Pid::from_raw);
        let start = Instant::now();
        if let Some(pid) = pid
            && matches!(quickstart.try_wait(), Ok(None))
        {
            // It may end this very moment.
            _ = kill_process(pid, Signal::INT);
        }
        while matches!(quickstart.try_wait(), Ok(None)) {
            if start.elapsed() > END {
                _ = quickstart.kill();
                _ = quickstart.wait();
                return false;
            }
            thread::sleep(Duration::from_millis(20));
        }
        true
    }

    /// Keeps the logs for whoever wants to know why a test failed.
    pub fn keep_logs(&self) {
        let name = thread::current().name().unwrap_or("test").replace("::", "-");
        let to = std::env::temp_dir().join("stor-tests-failed").join(name);
        _ = fs::remove_dir_all(&to);
        _ = fs::create_dir_all(&to);
        let mut paths = inside(&self.dir().join("log"));
        paths.push(self.root.join("quickstart.log"));
        // Of what a test has put beside it.
        for place in inside(&self.dir()) {
            for log in inside(&place.join("log")) {
                let of = [&place, &log].map(|path| path.file_name().unwrap_or_default().display());
                _ = fs::copy(&log, to.join(format!("{}-{}", of[0], of[1])));
            }
        }
        // A node's directory is in the cluster's, or in that of what was put beside it.
        let places = inside(&self.dir());
        let nodes = places
            .iter()
            .flat_map(|place| inside(place))
            .chain(places.clone());
        for node in nodes {
            for engine in inside(&node.join("engines")) {
                let of = [&node, &engine].map(|path| path.file_name().unwrap_or_default().display());
                let name = format!("{}-engine-{}.log", of[0], of[1]);
                _ = fs::copy(engine.join("engine.log"), to.join(name));
            }
        }
        for path in paths {
            _ = fs::copy(&path, to.join(path.file_name().unwrap_or_default()));
        }
        eprintln!("the cluster's logs are in {}", to.display());
    }
}

/// What is in a directory, if it is one.
fn inside(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

//! Process-level fault injection for a test cluster, and collection of its logs.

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

/// Time limit for the quickstart to exit. It removes its devices first.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(45);

impl Cluster {
    /// Returns the process id of a daemon, if it is running.
    pub fn pid(&self, name: &str) -> Option<i32> {
        let path = self.dir().join("run").join(format!("{name}.pid"));
        let pid = fs::read_to_string(path).ok()?.trim().parse().ok()?;
        process::belongs_to(pid, &self.root).then_some(pid)
    }

    /// Kills all the daemons at once with SIGKILL, and waits until they have exited.
    pub fn kill(&self, names: &[&str]) -> anyhow::Result<()> {
        let mut pids = Vec::new();
        for name in names {
            let pid = self.pid(name).with_context(|| format!("{name} is not running"))?;
            process::signal(pid, Signal::KILL, &self.root)?;
            pids.push((name, pid));
        }
        for (name, pid) in pids {
            wait::until(wait::LONG, &format!("{name} has exited"), || {
                Ok(process::has_exited(pid))
            })?;
        }
        Ok(())
    }

    /// Starts daemons again with their start scripts.
    pub fn start_again(&self, names: &[&str]) -> anyhow::Result<()> {
        names.iter().try_for_each(|name| self.start_one(name, &[]))
    }

    /// Starts a daemon with its start script and additional environment variables.
    pub fn start_one(&self, name: &str, variables: &[(&str, &str)]) -> anyhow::Result<()> {
        self.start_script(name, variables)?;
        wait::until(wait::LONG, &format!("{name} is running"), || {
            Ok(self.pid(name).is_some())
        })
    }

    /// Starts a storage node as if after a power loss. Its replicas treat unflushed writes as lost.
    pub fn start_without_cache(&self, node: &str, boot: &str) -> anyhow::Result<()> {
        self.start_one(node, &[("STOR_TEST_CACHE_ID", boot)])
    }

    /// Kills the engine and the satellites s1 and s2 together, so that only the users of the device survive,
    /// then restarts the satellites. The nodes in `lost` report that they lost their unflushed writes.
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

    /// Runs a start script without checking that its daemon keeps running.
    pub fn start_script(&self, name: &str, variables: &[(&str, &str)]) -> anyhow::Result<()> {
        let script = self.dir().join("run").join(format!("{name}.start"));
        let output = Command::new(&script)
            .envs(self.setup.environment(&self.root))
            .envs(variables.iter().copied())
            .stdin(Stdio::null())
            .output()
            .with_context(|| format!("cannot run {}", script.display()))?;
        ensure!(output.status.success(), "{} failed: {output:?}", script.display());
        Ok(())
    }

    /// Stops the quickstart as Ctrl-C does, and starts it again in the same directory.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        self.stop_quickstart()?;
        self.resume_quickstart()
    }

    /// Stops the quickstart as Ctrl-C does.
    pub fn stop_quickstart(&mut self) -> anyhow::Result<()> {
        ensure!(
            self.interrupt(),
            "the quickstart did not exit:\n{}",
            self.quickstart_output()
        );
        let remaining = process::all_of(&self.root);
        ensure!(
            remaining.is_empty(),
            "processes {remaining:?} are still running after the quickstart exited"
        );
        Ok(())
    }

    /// Starts the quickstart again after [`Cluster::stop_quickstart`].
    pub fn resume_quickstart(&mut self) -> anyhow::Result<()> {
        self.resume_quickstart_without("")
    }

    /// Like [`Cluster::resume_quickstart`], but does not wait for the daemon `missing`, which cannot start.
    pub fn resume_quickstart_without(&mut self, missing: &str) -> anyhow::Result<()> {
        ensure!(
            self.network.is_none(),
            "this cluster was not created by the quickstart"
        );
        self.quickstart = Some(start_quickstart(&self.root, self.setup, &[])?);
        wait::until(wait::LONG, "every daemon is running", || {
            self.ensure_quickstart_running()?;
            let names = self.controllers().iter().chain(&STORAGE).chain([&CLIENT]);
            let mut names = names.filter(|name| **name != missing);
            Ok(names.all(|name| self.pid(name).is_some()))
        })?;
        for node in STORAGE.iter().chain([&CLIENT]) {
            self.wait_node(node, NodeState::Online)?;
        }
        Ok(())
    }

    /// Returns a daemon's log.
    pub fn log(&self, name: &str) -> String {
        fs::read_to_string(self.log_file(name)).unwrap_or_default()
    }

    /// Waits until a daemon has logged `text` so many times, and returns its log.
    pub fn wait_logged(&self, name: &str, text: &str, times: usize) -> anyhow::Result<String> {
        wait::logged(&self.log_file(name), text, times)
    }

    fn log_file(&self, name: &str) -> PathBuf {
        self.dir().join("log").join(format!("{name}.log"))
    }

    /// Fails with the quickstart's output if it has exited.
    pub(super) fn ensure_quickstart_running(&mut self) -> anyhow::Result<()> {
        let child = self
            .quickstart
            .as_mut()
            .context("the cluster has no quickstart process")?;
        if let Some(status) = child.try_wait()? {
            bail!(
                "storctl quickstart exited with {status}:\n{}",
                self.quickstart_output()
            );
        }
        Ok(())
    }

    /// Sends SIGINT to the quickstart and waits for it to exit. Returns `false` if it had to be killed.
    pub(super) fn interrupt(&mut self) -> bool {
        let Some(quickstart) = self.quickstart.as_mut() else {
            return true;
        };
        let pid = i32::try_from(quickstart.id()).ok().and_then(Pid::from_raw);
        let start = Instant::now();
        if let Some(pid) = pid
            && matches!(quickstart.try_wait(), Ok(None))
        {
            // The process may have just exited.
            _ = kill_process(pid, Signal::INT);
        }
        while matches!(quickstart.try_wait(), Ok(None)) {
            if start.elapsed() > SHUTDOWN_TIMEOUT {
                _ = quickstart.kill();
                _ = quickstart.wait();
                return false;
            }
            thread::sleep(Duration::from_millis(20));
        }
        true
    }

    /// Copies the logs to a temporary directory for diagnosing a failed test.
    pub fn keep_logs(&self) {
        self.keep_logs_with_suffix("");
    }

    /// Like [`Cluster::keep_logs`], for a test with several clusters. Returns the directory.
    pub fn keep_logs_with_suffix(&self, suffix: &str) -> PathBuf {
        let name = thread::current().name().unwrap_or("test").replace("::", "-") + suffix;
        let to = std::env::temp_dir().join("stor-tests-failed").join(name);
        _ = fs::remove_dir_all(&to);
        _ = fs::create_dir_all(&to);
        let mut paths = list_dir(&self.dir().join("log"));
        paths.push(self.root.join("quickstart.log"));
        // Also copy the logs of components that the test added in subdirectories.
        for subdir in list_dir(&self.dir()) {
            for log in list_dir(&subdir.join("log")) {
                let names = [&subdir, &log].map(|path| path.file_name().unwrap_or_default().display());
                _ = fs::copy(&log, to.join(format!("{}-{}", names[0], names[1])));
            }
        }
        // A node's directory is either in the cluster directory or in the subdirectory of an added component.
        let subdirs = list_dir(&self.dir());
        let nodes = subdirs
            .iter()
            .flat_map(|subdir| list_dir(subdir))
            .chain(subdirs.clone());
        for node in nodes {
            for engine in list_dir(&node.join("engines")) {
                let names = [&node, &engine].map(|path| path.file_name().unwrap_or_default().display());
                let name = format!("{}-engine-{}.log", names[0], names[1]);
                _ = fs::copy(engine.join("engine.log"), to.join(name));
            }
        }
        for path in paths {
            _ = fs::copy(&path, to.join(path.file_name().unwrap_or_default()));
        }
        eprintln!("the cluster's logs are in {}", to.display());
        to
    }
}

/// Lists a directory. Returns an empty list if the path is not a directory.
fn list_dir(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| entry.path()).collect()
}

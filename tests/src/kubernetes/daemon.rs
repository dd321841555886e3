//! Process management for the CSI driver and the satellites of the Kubernetes nodes.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Mutex;

use anyhow::Context as _;
use stor_host::lock;

/// A process that can be killed and started again.
#[derive(Debug)]
pub(super) struct Daemon {
    program: PathBuf,
    arguments: Vec<String>,
    log: PathBuf,
    child: Mutex<Option<Child>>,
}

impl Daemon {
    pub(super) fn start(program: &Path, arguments: Vec<String>, log: PathBuf) -> anyhow::Result<Self> {
        let daemon = Self {
            program: program.to_owned(),
            arguments,
            log,
            child: Mutex::new(None),
        };
        daemon.run()?;
        Ok(daemon)
    }

    pub(super) fn run(&self) -> anyhow::Result<()> {
        let log = File::options().append(true).create(true).open(&self.log)?;
        let child = Command::new(&self.program)
            .args(&self.arguments)
            // As in every pod. The driver connects to it only for failover and NFS.
            .env("KUBERNETES_SERVICE_HOST", "127.0.0.1")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("cannot start {}", self.program.display()))?;
        *lock(&self.child) = Some(child);
        Ok(())
    }

    pub(super) fn pid(&self) -> anyhow::Result<i32> {
        let child = lock(&self.child);
        Ok(i32::try_from(
            child.as_ref().context("the daemon is not running")?.id(),
        )?)
    }

    pub(super) fn kill(&self) -> anyhow::Result<()> {
        let child = lock(&self.child).take();
        let mut child = child.context("the daemon is not running")?;
        child.kill()?;
        child.wait()?;
        Ok(())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The process may have exited already.
        _ = self.kill();
    }
}

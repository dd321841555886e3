//! `storctl` commands against a test cluster.

use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

use super::Cluster;

/// Ends a command that hangs. The longest one transfers 2 GiB.
const COMMAND_TIMEOUT: &str = "300s";

impl Cluster {
    /// A shell that runs `script` with the cluster's programs. Its home is the scratch directory.
    pub fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("timeout");
        command
            .args([COMMAND_TIMEOUT, "sh", "-ec", script])
            .current_dir(self.scratch());
        let path = format!("{}/bin:/usr/bin:/bin:/usr/sbin:/sbin", self.scratch().display());
        command.env_clear().env("PATH", path).env("HOME", self.scratch());
        command
    }

    /// Runs `storctl` against the cluster. Returns its exit status, standard output and standard error.
    pub fn storctl(&self, args: &[&str]) -> anyhow::Result<(i32, String, String)> {
        let output = Command::new(self.root.join("bin/storctl"))
            .args(args)
            .env("STOR_URL", self.client.urls().join(","))
            .stdin(Stdio::null())
            .output()
            .context("cannot run storctl")?;
        Ok((
            output.status.code().unwrap_or(-1),
            String::from_utf8_lossy(&output.stdout).into_owned(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        ))
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub fn storctl_ok(&self, args: &[&str]) -> anyhow::Result<String> {
        Ok(self.storctl_expecting(args, 0)?.0)
    }

    /// Like [`Self::storctl_ok`], with the words of a line.
    pub fn storctl_line(&self, line: &str) -> anyhow::Result<String> {
        self.storctl_ok(&words(line))
    }

    /// Runs a line that must exit with `status`, and returns both outputs.
    pub fn storctl_exits(&self, line: &str, status: i32) -> anyhow::Result<String> {
        let (stdout, stderr) = self.storctl_expecting(&words(line), status)?;
        Ok(stdout + &stderr)
    }

    fn storctl_expecting(&self, args: &[&str], expected: i32) -> anyhow::Result<(String, String)> {
        let (status, stdout, stderr) = self.storctl(args)?;
        ensure!(
            status == expected,
            "storctl {args:?} exited with {status}: {stdout}{stderr}"
        );
        Ok((stdout, stderr))
    }
}

/// A tab stays in its word, as between the fields of a cron expression.
fn words(line: &str) -> Vec<&str> {
    line.split([' ', '\n']).filter(|word| !word.is_empty()).collect()
}

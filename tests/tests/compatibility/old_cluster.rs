//! The cluster that a release wrote, unpacked and run with the current programs.
//!
//! It has the controller `c1`, the storage nodes `s1` and `s2`, and the diskless node `k1`. The stored files
//! need no editing to run elsewhere:
//!
//! * The pools are at `/proc/self/cwd/pool`, and each satellite runs in its state directory.
//! * The remotes are in `/proc/self/cwd`. The controller runs beside them, and the storage nodes have links.
//! * Each schedule matches no volume or is paused, so overdue runs add nothing.
//! * The gateway `g1` stays offline, so no kernel needs to serve its target.
//! * The stored addresses are on 127.0.1.10, where no test listens. Flags override them.
//! * Node certificates expire after a year, so the archive has renewed ones for the lifetime of the CA.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::time::SystemTime;

use anyhow::{Context as _, ensure};
use serde_json::Value;
use stor_tests::cluster::built;
use stor_tests::ports::Ports;
use stor_tests::{http, leftovers, wait};

use super::fixture::Release;

const STORAGE_NODES: [&str; 2] = ["s1", "s2"];
pub(crate) const DISKLESS_NODE: &str = "k1";
/// The volumes age with the fixture. A scheduled scrub would compete with the test for them.
const NO_MAINTENANCE: [&str; 4] = ["--scrub-days", "0", "--replace-after", "0"];

/// Owns the directory and the daemons, and removes both when dropped.
#[derive(Debug)]
pub(crate) struct OldCluster {
    pub(crate) release: Release,
    /// The controller was restored from the backup.
    pub(crate) is_restored: bool,
    root: PathBuf,
    ports: Ports,
    daemons: Vec<(&'static str, Child)>,
}

/// Runs `test` on an unpacked copy, in which nothing is started yet. Prints the logs if it fails.
pub(crate) fn with(
    release: Release,
    test: impl FnOnce(&mut OldCluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    leftovers::sweep();
    let mut cluster = OldCluster {
        release,
        is_restored: false,
        ports: Ports::reserve()?,
        root: leftovers::new_root()?,
        daemons: Vec::new(),
    };
    cluster.unpack()?;
    test(&mut cluster).inspect_err(|_| cluster.print_logs())
}

impl OldCluster {
    pub(crate) fn path(&self, relative: &str) -> PathBuf {
        self.root.join(relative)
    }

    fn unpack(&self) -> anyhow::Result<()> {
        let status = Command::new("tar")
            .args(["--no-same-owner", "-xzf"])
            .arg(self.release.path("cluster.tar.gz"))
            .current_dir(&self.root)
            .status()
            .context("running tar")?;
        ensure!(status.success(), "unpacking cluster.tar.gz failed: {status}");
        Ok(())
    }

    /// Starts the controller on its old directory.
    pub(crate) fn start_controller(&mut self) -> anyhow::Result<()> {
        let mut command = Command::new(built("stor-controller")?);
        command.arg("run");
        self.spawn_controller(command)?;
        self.retry(&["node", "list"]).map(drop)
    }

    /// Replaces the controller's directory with one restored from the old backup, and starts it. It accepts no token until
    /// most storage nodes have reported.
    pub(crate) fn restore_controller(&mut self) -> anyhow::Result<()> {
        self.is_restored = true;
        let ca = self.path("authority.pem");
        fs::rename(self.path("c1/authority.pem"), &ca)?;
        fs::remove_dir_all(self.path("c1"))?;
        let mut command = Command::new(built("stor-controller")?);
        command.args(["init", "--run", "--name", "c1"]);
        command
            .arg("--restore")
            .arg(self.release.path("catalogue.backup"));
        command.arg("--authority").arg(ca);
        self.spawn_controller(command)
    }

    fn spawn_controller(&mut self, mut command: Command) -> anyhow::Result<()> {
        command.arg("--dir").arg(self.path("c1")).args(NO_MAINTENANCE);
        command.args([
            "--api-listen",
            &self.address(0),
            "--peer-listen",
            &self.address(1),
        ]);
        command.current_dir(&self.root);
        command.env("STOR_TEST_TIMEOUTS", "webhook-delay=1");
        self.spawn("c1", command)
    }

    /// Starts the satellites on their old directories, and waits until each is online.
    pub(crate) fn start_nodes(&mut self) -> anyhow::Result<()> {
        for (port, node) in (2..).zip(STORAGE_NODES) {
            self.start_node(node, &["--data-listen", &self.address(port)])?;
        }
        self.start_node(DISKLESS_NODE, &[])?;
        for node in STORAGE_NODES.into_iter().chain([DISKLESS_NODE]) {
            wait::until(wait::LONG, &format!("node {node} is online"), || {
                let described = self.retry(&["node", "describe", node])?;
                Ok(described.get("state").is_some_and(|state| state == "online"))
            })?;
        }
        Ok(())
    }

    fn start_node(&mut self, node: &'static str, flags: &[&str]) -> anyhow::Result<()> {
        self.install_current_certificate(node)?;
        let mut command = Command::new(built("stor-satellite")?);
        command
            .args(["run", "--node", node, "--transports", "socket"])
            .args(flags);
        command.args(["--controller", &format!("https://{}", self.address(1))]);
        command.arg("--state-dir").arg(self.path(node));
        command.arg("--device-dir").arg(self.path(node).join("dev"));
        command.current_dir(self.path(node));
        self.spawn(node, command)
    }

    /// Gives a node the certificate that it would have by now if it had kept running its release.
    /// The files in `renewed/` are named after their time of issue, in seconds since 1970.
    fn install_current_certificate(&self, node: &str) -> anyhow::Result<()> {
        let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
        let dir = self.path("renewed").join(node);
        let mut latest = None;
        for entry in fs::read_dir(&dir)? {
            let issued: u64 = entry?.file_name().to_string_lossy().parse()?;
            latest = latest.max((issued <= now).then_some(issued));
        }
        if let Some(issued) = latest {
            let credentials = fs::read(dir.join(issued.to_string()))?;
            fs::write(self.path(node).join("identity.pem"), credentials)?;
        }
        Ok(())
    }

    fn spawn(&mut self, name: &'static str, mut command: Command) -> anyhow::Result<()> {
        let log = File::create(self.log(name))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().with_context(|| format!("starting {name}"))?;
        self.daemons.push((name, child));
        Ok(())
    }

    fn address(&self, index: u16) -> String {
        format!("127.0.0.1:{}", self.ports.get(index))
    }

    /// Runs `storctl` over TLS with one of the tokens that the release issued.
    pub(crate) fn storctl(&self, token: &str, args: &[&str]) -> anyhow::Result<Output> {
        Command::new(built("storctl")?)
            .args(["--url", &format!("https://{}", self.address(0)), "-o", "json"])
            .arg("--token-file")
            .arg(self.path("tokens").join(token))
            .args(args)
            .stdin(Stdio::null())
            .output()
            .context("running storctl")
    }

    /// Runs `storctl` with the admin token until it succeeds, and returns its JSON output.
    pub(crate) fn retry(&self, args: &[&str]) -> anyhow::Result<Value> {
        wait::that(
            wait::LONG,
            &format!("storctl {} succeeds", args.join(" ")),
            || {
                for (name, child) in &self.daemons {
                    let pid = i32::try_from(child.id())?;
                    ensure!(!stor_tests::process::has_exited(pid), "{name} has exited");
                }
                let output = self.storctl("admin", args)?;
                if !output.status.success() {
                    return Ok(Err(format!("{output:?}")));
                }
                Ok(Ok(serde_json::from_slice(&output.stdout)?))
            },
        )
    }

    /// The body of a successful `GET` on the controller's local socket.
    pub(crate) fn get(&self, path: &str) -> anyhow::Result<String> {
        wait::that(wait::LONG, &format!("GET {path} succeeds"), || {
            let response = http::request(&self.path("c1/api.sock"), "GET", path, "")?;
            Ok(match response.status {
                200 => Ok(response.body),
                _ => Err(format!("{response:?}")),
            })
        })
    }

    fn log(&self, name: &str) -> PathBuf {
        self.path(&format!("{name}.log"))
    }

    fn print_logs(&self) {
        for (name, _) in &self.daemons {
            let log = fs::read_to_string(self.log(name)).unwrap_or_default();
            eprintln!("log of {name}:\n{log}");
        }
    }
}

impl Drop for OldCluster {
    fn drop(&mut self) {
        for (_, child) in &mut self.daemons {
            // It may have exited already.
            _ = child.kill();
            _ = child.wait();
        }
        // This also ends the engines, which outlive their satellite.
        leftovers::remove(&self.root);
    }
}

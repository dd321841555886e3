//! Atomicity of restoring a controller from a backup. The restore is interrupted by a kill or a power cut
//! before each of a series of disk changes.
//!
//! Afterwards the restore is either incomplete or complete. If it is incomplete, the controller refuses to
//! run and repeating the restore succeeds. If it is complete, the controller reports that it was restored.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use stor_api::calls;
use stor_api::client::{Client, LOCAL_SOCKET, Options};
use stor_api::objects::{CatalogueInfo, NodeKind, NodeSpec};
use stor_tests::lossy::rng::LossRng;
use stor_tests::lossy::{self, Disk};
use stor_tests::ports::Ports;
use stor_tests::{skip, wait};

/// Default number of crash points, spread evenly over all disk changes of a restore.
const DEFAULT_CRASH_POINTS: u64 = 12;
/// Number of final disk changes that are always tested, because they decide whether the restore is complete.
const FINAL_CHANGES: u64 = 4;
/// Environment variable that sets the number of crash points. A value above the number of disk changes tests
/// all of them.
const CRASH_POINTS_VAR: &str = "STOR_RESTORE_MOMENTS";
/// The errors with which `run` rejects the directory of an incomplete `init --restore`.
const INCOMPLETE_ERRORS: [&str; 2] = ["is incomplete; repeat the interrupted", "is not initialised"];
const NODE: &str = "s1";

/// Creates an API client that uses the local socket of the controller in `dir`.
fn client(dir: &Path) -> anyhow::Result<Client> {
    Ok(Client::new(&Options {
        urls: vec![format!("unix:{}", dir.join(LOCAL_SOCKET).display())],
        token_file: None,
        ca_file: None,
        timeout: Duration::from_secs(5),
    })?)
}

/// Ports and runtime for running one controller at a time, in any directory.
struct Fixture {
    root: PathBuf,
    ports: Ports,
    runtime: tokio::runtime::Runtime,
}

impl Fixture {
    fn peer(&self) -> String {
        format!("127.0.0.1:{}", self.ports.get(0))
    }

    fn api(&self) -> String {
        format!("127.0.0.1:{}", self.ports.get(1))
    }

    fn controller(&self, verb: &str, dir: &Path) -> anyhow::Result<Command> {
        let mut command = Command::new(stor_tests::cluster::built("stor-controller")?);
        command.arg(verb).arg("--dir").arg(dir).stdin(Stdio::null());
        if verb == "init" {
            command.args(["--name", "c1", "--peer-listen", &self.peer()]);
            command.args(["--api-listen", &self.api()]);
        }
        Ok(command)
    }

    fn backup(&self) -> PathBuf {
        self.root.join("catalogue.backup")
    }

    fn restore(&self, dir: &Path) -> anyhow::Result<Command> {
        let mut command = self.controller("init", dir)?;
        command.arg("--restore").arg(self.backup());
        Ok(command)
    }

    /// Runs the controller in `dir` for the duration of `body`.
    fn with_controller<T>(
        &self,
        dir: &Path,
        body: impl FnOnce(&Client) -> anyhow::Result<T>,
    ) -> anyhow::Result<T> {
        let mut running = ChildGuard(self.controller("run", dir)?.stderr(Stdio::null()).spawn()?);
        let client = client(dir)?;
        wait::that(wait::LONG, "the controller responds", || {
            if let Some(status) = running.0.try_wait()? {
                bail!("the controller exited: {status}");
            }
            let response = self.runtime.block_on(client.catalogue());
            Ok(response.map(drop).map_err(|error| error.to_string()))
        })?;
        body(&client)
    }

    /// Checks that the controller has the catalogue from the backup, on a new timeline.
    fn check_restored(&self, client: &Client, before: &CatalogueInfo) -> anyhow::Result<()> {
        let info = self.runtime.block_on(client.catalogue())?;
        ensure!(
            info.cluster_id == before.cluster_id && info.generation == before.generation + 1,
            "{info:?} after {before:?}"
        );
        ensure!(
            info.restored.is_some() && info.history != before.history,
            "{info:?}"
        );
        self.runtime
            .block_on(client.node(NODE))
            .context("cannot get the node that the backup contains")?;
        Ok(())
    }

    /// If the restore is incomplete, checks that the controller refuses to run and that repeating the restore
    /// succeeds. Then checks the restored catalogue. Returns whether the first restore was complete.
    fn check_restore_is_atomic(&self, dir: &Path, before: &CatalogueInfo) -> anyhow::Result<bool> {
        let complete = is_complete(dir)?;
        if !complete {
            let output = self.controller("run", dir)?.output()?;
            let stderr = stderr_text(&output);
            ensure!(
                !output.status.success() && INCOMPLETE_ERRORS.iter().any(|reason| stderr.contains(reason)),
                "the controller did not reject the incomplete restore as expected: {stderr}"
            );
            let retry = self.restore(dir)?.output()?;
            ensure!(
                retry.status.success(),
                "the repeated restore failed: {}",
                stderr_text(&retry)
            );
        }
        self.with_controller(dir, |client| self.check_restored(client, before))?;
        Ok(complete)
    }
}

struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // The process may have exited already.
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

fn stderr_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Whether `controller.json` in `dir` marks the setup as complete.
fn is_complete(dir: &Path) -> anyhow::Result<bool> {
    match fs::read(dir.join("controller.json")) {
        Ok(text) => {
            let settings: serde_json::Value = serde_json::from_slice(&text)
                .with_context(|| format!("controller.json is {:?}", String::from_utf8_lossy(&text)))?;
            Ok(settings.get("complete") == Some(&true.into()))
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Creates a cluster with one node and backs up its catalogue.
fn create_backup(fixture: &Fixture) -> anyhow::Result<CatalogueInfo> {
    let dir = fixture.root.join("before");
    let output = fixture.controller("init", &dir)?.output()?;
    ensure!(output.status.success(), "{}", stderr_text(&output));
    fixture.with_controller(&dir, |client| {
        let node = NodeSpec {
            name: NODE.into(),
            address: "127.0.0.1".into(),
            kind: NodeKind::Storage,
            properties: [].into(),
            tenant: None,
        };
        fixture.runtime.block_on(client.send(calls::create_node(&node)))?;
        let mut file = fs::File::create(fixture.backup())?;
        fixture.runtime.block_on(client.backup(false, &mut file))?;
        Ok(fixture.runtime.block_on(client.catalogue())?)
    })
}

/// Restores into `dir` and kills the process when the disk blocks after `changes` changes. Returns whether
/// the restore succeeded before that point.
fn interrupt_restore(fixture: &Fixture, disk: &Disk, dir: &Path, changes: u64) -> anyhow::Result<bool> {
    disk.freeze_after(changes);
    let mut restoring = ChildGuard(fixture.restore(dir)?.stderr(Stdio::null()).spawn()?);
    let mut exit_status = None;
    wait::until(wait::LONG, "the restore is blocked or has exited", || {
        exit_status = restoring.0.try_wait()?;
        Ok(disk.is_frozen() || exit_status.is_some())
    })?;
    restoring.0.kill()?;
    disk.release();
    drop(restoring);
    Ok(exit_status.is_some_and(|status| status.success()))
}

fn crash_point_count() -> anyhow::Result<u64> {
    match std::env::var(CRASH_POINTS_VAR) {
        Ok(text) => text.parse().with_context(|| format!("{CRASH_POINTS_VAR}={text}")),
        Err(_) => Ok(DEFAULT_CRASH_POINTS),
    }
}

#[test]
fn interrupted_restore_is_complete_or_repeatable() -> anyhow::Result<()> {
    if let Some(missing) = lossy::missing() {
        skip::skipped("an interrupted restore", &missing);
        return Ok(());
    }
    let root = tempfile::tempdir()?;
    let fixture = Fixture {
        root: root.path().to_owned(),
        ports: Ports::reserve()?,
        runtime: tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?,
    };
    let before = create_backup(&fixture)?;
    let mount_point = root.path().join("disk");
    fs::create_dir(&mount_point)?;
    let mut disk = Disk::mount(&mount_point)?;
    let uninterrupted = mount_point.join("whole");
    let output = fixture.restore(&uninterrupted)?.output()?;
    ensure!(output.status.success(), "{}", stderr_text(&output));
    let total_changes = disk.changes();
    fixture.with_controller(&uninterrupted, |client| fixture.check_restored(client, &before))?;

    let count = crash_point_count()?.min(total_changes);
    let (mut complete, mut incomplete) = (0, 0);
    // The number of disk changes differs between runs, because timers cause some. The last point follows them all.
    let mut crash_points: BTreeSet<u64> = (total_changes - FINAL_CHANGES..=total_changes + 1).collect();
    crash_points.insert(2 * total_changes);
    crash_points.extend((0..count).map(|index| total_changes * index / count));
    for changes in crash_points {
        for is_power_cut in [false, true] {
            let dir = mount_point.join(format!("at-{changes}-{is_power_cut}"));
            disk.sync_all()?;
            let succeeded = interrupt_restore(&fixture, &disk, &dir, changes)?;
            if is_power_cut {
                disk.power_cycle(&mut LossRng::new(changes))?;
            } else {
                disk.resume();
            }
            let kind = if is_power_cut { "power" } else { "kill" };
            let was_complete = fixture
                .check_restore_is_atomic(&dir, &before)
                .with_context(|| format!("{kind} before change {changes} of {total_changes}"))?;
            ensure!(
                was_complete || !succeeded,
                "{kind} before change {changes}: the restore reported success, but is incomplete"
            );
            *(if was_complete {
                &mut complete
            } else {
                &mut incomplete
            }) += 1;
        }
    }
    println!(
        "{total_changes} disk changes; the interrupted restore was incomplete {incomplete} times and complete {complete} \
         times"
    );
    ensure!(
        incomplete >= count && complete > 0,
        "the crash points must produce enough incomplete restores and at least one complete restore"
    );
    Ok(())
}

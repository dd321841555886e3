//! The life of a tenant's node: a reinstallation, a deletion, scaling away and an uninstallation.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};

use anyhow::{Context as _, ensure};
use rustix::process::Signal;
use serde_json::Value;
use stor_api::objects::NodeState;
use stor_tests::cluster::{self, Cluster, Setup};
use stor_tests::volume::Volume;
use stor_tests::{medium::Medium, nbd::Nbd, process, wait};

use super::with_mounts;

/// A Kubernetes node's satellite, with its files in the directory of `home`.
struct Machine<'a> {
    home: &'a Cluster,
    prefix: &'static str,
    satellite: Option<Child>,
}

impl<'a> Machine<'a> {
    fn new(home: &'a Cluster, prefix: &'static str) -> Self {
        Self {
            home,
            prefix,
            satellite: None,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.dir().join(format!("{}.{name}", self.prefix))
    }

    /// Runs a `storctl` command that prints Helm values, and gives their join token to the machine.
    fn install(&self, cluster: &Cluster, line: &str) -> anyhow::Result<()> {
        let values: Value = serde_json::from_str(&cluster.storctl_line(&format!("{line} -o json"))?)?;
        ensure!(values["satellitePort"] == cluster.peer_port("c1")?, "{values}");
        let token = values["secret"]["joinToken"].as_str().context("no join token")?;
        Ok(fs::write(self.path("token"), token)?)
    }

    fn command(&self, verb: &str) -> Command {
        let mut command = Command::new(self.home.program("stor-satellite"));
        command.arg(verb).arg("--state-dir").arg(self.path("state"));
        command
            .env("STOR_DEVICE_DIR", self.path("dev"))
            .stdin(Stdio::null());
        command
    }

    fn run(&self, verb: &str) -> anyhow::Result<Output> {
        Ok(self.command(verb).output()?)
    }

    /// Starts the satellite with an empty log, in place of the running one.
    fn start(&mut self, cluster: &Cluster, node: &str, rejoin: bool) -> anyhow::Result<()> {
        self.stop()?;
        let mut command = self.command("run");
        command
            .args(["--node", node, "--join-token-file"])
            .arg(self.path("token"));
        command.arg(format!("--controller=127.0.0.1:{}", cluster.peer_port("c1")?));
        let log = File::create(self.path("log"))?;
        command
            .args(rejoin.then_some("--rejoin"))
            .stdout(log.try_clone()?)
            .stderr(log);
        self.satellite = Some(command.spawn()?);
        Ok(())
    }

    fn stop(&mut self) -> anyhow::Result<()> {
        if let Some(mut satellite) = self.satellite.take() {
            satellite.kill()?;
            satellite.wait()?;
        }
        Ok(())
    }

    fn wait_log(&self, text: &str) -> anyhow::Result<()> {
        wait::that(wait::LONG, &format!("the satellite logs {text:?}"), || {
            let log = fs::read_to_string(self.path("log"))?;
            Ok(if log.contains(text) { Ok(()) } else { Err(log) })
        })
    }

    fn identity(&self) -> anyhow::Result<String> {
        let pem = fs::read_to_string(self.path("state").join("identity.pem"))?;
        Ok(pem.split("-----END").next().unwrap_or_default().to_owned())
    }
}

impl Drop for Machine<'_> {
    fn drop(&mut self) {
        _ = self.stop();
    }
}

/// Creates tenant `a` with volume `db`, and starts node `a.w`.
fn first_installation(cluster: &Cluster) -> anyhow::Result<(Machine<'_>, Volume<'_>)> {
    let mut machine = Machine::new(cluster, "w");
    machine.install(cluster, "tenant create a --kubernetes")?;
    machine.start(cluster, "a.w", true)?;
    cluster.wait_node("a.w", NodeState::Online)?;
    cluster.storctl_line("volume create db --size 16Mi --tenant a")?;
    Ok((machine, Volume::of(cluster, "db")))
}

#[test]
fn node_moves_to_another_cluster_and_tenant_once_its_volume_is_idle() -> anyhow::Result<()> {
    let (old, new) = (
        Cluster::start(Setup::ONE_CONTROLLER)?,
        Cluster::start(Setup::ONE_CONTROLLER)?,
    );
    let (mut machine, volume) = first_installation(&old)?;
    let Medium::Socket { path, export } = volume.medium(&volume.attach("a.w", "socket", false)?)? else {
        anyhow::bail!("not a socket");
    };
    let (client, identity) = (Nbd::connect(&path, &export)?, machine.identity()?);

    machine.install(&new, "tenant create a --kubernetes")?;
    machine.start(&new, "a.w", true)?;
    machine.wait_log("an NBD client is connected")?;
    ensure!(machine.identity()? == identity);
    drop(client);
    new.wait_node("a.w", NodeState::Online)?;
    ensure!(!path.exists() && process::all_of(&machine.path("state")).len() == 1);

    machine.install(&new, "tenant create b --kubernetes")?;
    machine.start(&new, "b.w", false)?;
    machine.wait_log("add --rejoin")?;
    // Without an answer from the leader, the state is kept and the probe succeeds.
    let identity = machine.identity()?;
    new.kill(&["c1"])?;
    machine.start(&new, "b.w", true)?;
    machine.wait_log("cannot reach any controller")?;
    ensure!(machine.run("probe")?.status.success() && machine.identity()? == identity);
    new.start_again(&["c1"])?;
    new.wait_node("b.w", NodeState::Online)
}

#[test]
fn deleted_node_returns_only_with_a_valid_token() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let (mut machine, _) = first_installation(cluster)?;
        let delete = |machine: &mut Machine<'_>| {
            machine.stop()?;
            cluster.wait_node("a.w", NodeState::Offline)?;
            cluster.storctl_line("node delete a.w --yes")
        };
        delete(&mut machine)?;
        machine.start(cluster, "a.w", false)?;
        machine.wait_log("start the satellite with --rejoin")?;
        machine.start(cluster, "a.w", true)?;
        cluster.wait_node("a.w", NodeState::Online)?;

        cluster.storctl_line("tenant join-token a")?;
        delete(&mut machine)?;
        let identity = machine.identity()?;
        machine.start(cluster, "a.w", true)?;
        machine.wait_log("the cluster rejects the join token")?;
        ensure!(machine.identity()? == identity);
        machine.install(cluster, "tenant helm-values a")?;
        cluster.wait_node("a.w", NodeState::Online)
    })
}

#[test]
fn second_cluster_with_the_same_values_takes_over_no_node() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let (mut first, volume) = first_installation(cluster)?;
        volume.attach("a.w", "socket", false)?;
        let mut second = Machine::new(cluster, "x");
        fs::copy(first.path("token"), second.path("token"))?;
        second.start(cluster, "a.w", true)?;
        ensure!(cluster.wait_check("NODE_DUPLICATE")?.objects == ["node/a.w"]);
        second.wait_log("another machine runs as node a.w")?;

        // Nor does it slip in while the node restarts. Its log has a line for each series of attempts.
        first.stop()?;
        cluster.wait_node("a.w", NodeState::Offline)?;
        second.start(cluster, "a.w", true)?;
        second.wait_log("another machine runs as node a.w")?;
        first.start(cluster, "a.w", true)?;
        cluster.wait_node("a.w", NodeState::Online)?;
        ensure!(second.identity().is_err());
        second.stop()?;

        // The node itself may change its token while it is online.
        let identity = first.identity()?;
        first.install(cluster, "tenant helm-values a")?;
        first.start(cluster, "a.w", true)?;
        wait::until(wait::LONG, "the node has a new key", || {
            Ok(first.identity()? != identity)
        })?;
        cluster.wait_node("a.w", NodeState::Online)?;

        // A reinstalled machine joins as soon as its predecessor is silent.
        let mut reinstalled = Machine::new(cluster, "y");
        fs::copy(first.path("token"), reinstalled.path("token"))?;
        first.stop()?;
        reinstalled.start(cluster, "a.w", true)?;
        reinstalled.wait_log("the node joined the cluster")
    })
}

#[test]
fn offline_node_warns_only_with_an_attachment_and_then_expires() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        cluster.kill(&["c1"])?;
        cluster.start_one("c1", &[("STOR_NODE_EXPIRY", "1")])?;
        cluster.wait_healthy()?;
        let (mut machine, volume) = first_installation(cluster)?;
        volume.attach("a.w", "socket", false)?;
        machine.stop()?;
        ensure!(cluster.wait_check("NODE_OFFLINE")?.objects == ["node/a.w"]);
        cluster.storctl_line("volume detach db --force --yes")?;
        cluster.wait_healthy()?;
        wait::until(4 * wait::LONG, "the node has expired", || {
            Ok(cluster
                .storctl_line("event list -o json")?
                .contains("node-expired"))
        })?;
        machine.start(cluster, "a.w", true)?;
        cluster.wait_node("a.w", NodeState::Online)
    })
}

#[test]
fn reset_removes_a_stopped_node_whose_device_is_idle() -> anyhow::Result<()> {
    with_mounts("reset_removes_a_stopped_node_whose_device_is_idle", |cluster| {
        let (mut machine, volume) = first_installation(cluster)?;
        let link = PathBuf::from(volume.attach("a.w", "fuse", false)?.device);
        let refused = |machine: &Machine<'_>, verb, reason: &str| {
            let output = machine.run(verb)?;
            let errors = String::from_utf8(output.stderr)?;
            ensure!(!output.status.success() && errors.contains(reason), "{errors}");
            Ok(())
        };
        refused(&machine, "reset", "a satellite is running")?;
        ensure!(machine.run("probe")?.status.success());
        let device = File::open(&link)?;
        let pid = i32::try_from(machine.satellite.as_ref().context("no satellite")?.id())?;
        process::signal(pid, Signal::TERM, &cluster.dir())?;
        wait::until(wait::LONG, "the satellite has exited", || {
            Ok(process::has_exited(pid))
        })?;
        machine.stop()?;
        refused(&machine, "probe", "no satellite is running")?;
        refused(&machine, "reset", "in use")?;

        let log = File::create(machine.path("log"))?;
        let mut reset = machine.command("reset").arg("--wait").stderr(log).spawn()?;
        let waited = machine.wait_log("waiting");
        drop(device);
        ensure!(reset.wait()?.success());
        waited?;
        ensure!(!machine.path("state").exists() && !link.is_symlink());
        ensure!(process::all_of(&machine.path("state")).is_empty());
        ensure!(machine.run("reset")?.status.success());
        Ok(())
    })
}

//! Controller membership changes: adding, permanently losing, replacing and removing controllers, and
//! transferring leadership. Each uses the commands in docs/admin/controllers.md, while a volume is written and the
//! catalogue changes.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use stor_api::objects::{ControllerRole, NodeState};
use stor_tests::cluster::{self, CLIENT, Cluster, STORAGE};
use stor_tests::ports::Ports;
use stor_tests::volume::{self, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::crashes::generate_commands;

/// The names of all controllers that the test ever creates.
const ALL: [&str; 7] = ["c1", "c2", "c3", "c4", "c5", "c6", "c7"];

/// The arguments that give a new controller its directory and listen addresses.
fn location_args(cluster: &Cluster, name: &str, ports: &Ports) -> anyhow::Result<Vec<String>> {
    let number = ALL.iter().position(|known| *known == name);
    let number = u16::try_from(number.context("unknown controller name")?)?;
    let listens = |index| format!("127.0.0.1:{}", ports.get(index));
    Ok(vec![
        "--dir".to_owned(),
        cluster.dir().join(name).display().to_string(),
        "--peer-listen".to_owned(),
        listens(2 * number),
        "--api-listen".to_owned(),
        listens(2 * number + 1),
    ])
}

/// Starts a new controller with a start script derived from that of c1.
fn start(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let script = |name: &str| cluster.dir().join("run").join(format!("{name}.start"));
    let text = fs::read_to_string(script("c1"))?;
    let text = text
        .replace("/c1", &format!("/{name}"))
        .replace(" c1", &format!(" {name}"));
    fs::copy(script("c1"), script(name))?;
    fs::write(script(name), text)?;
    cluster.start_again(&[name])
}

fn add(cluster: &Cluster, name: &str, ports: &Ports) -> anyhow::Result<()> {
    let location = location_args(cluster, name, ports)?;
    let mut words = vec!["controller", "add", name];
    words.extend(location.iter().map(String::as_str));
    cluster.storctl_ok(&words)?;
    start(cluster, name)
}

/// Like [`add`], but with a join token, as when `storctl` runs on a different machine than the new
/// controller.
fn join(cluster: &Cluster, name: &str, ports: &Ports) -> anyhow::Result<()> {
    let token = cluster.storctl_ok(&["controller", "token", name])?;
    let seed = format!("https://127.0.0.1:{}", cluster.peer_port("c1")?);
    let output = Command::new(cluster.program("stor-controller"))
        .args(["join", "--name", name, "--seed", &seed])
        .args(location_args(cluster, name, ports)?)
        .env("STOR_JOIN_TOKEN", token.trim())
        .stdin(Stdio::null())
        .output()?;
    ensure!(output.status.success(), "{name} did not join: {output:?}");
    start(cluster, name)
}

/// Waits until the controllers are exactly `names`, and each is online and a voter.
fn wait_voters(cluster: &Cluster, names: &[&str]) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("the controllers are {names:?}"), || {
        let found = cluster.run(cluster.client().controllers());
        let found = found.map_err(|error| error.to_string());
        Ok(found.and_then(|all| {
            let is_online_voter = |name: &str| {
                let mut all = all.iter();
                all.any(|one| one.name == name && one.online && one.role != ControllerRole::Learner)
            };
            if all.len() == names.len() && names.iter().all(|name| is_online_voter(name)) {
                Ok(())
            } else {
                Err(format!("{all:?}"))
            }
        }))
    })
}

/// Simulates the permanent loss of the controllers' machines.
fn lose(cluster: &Cluster, names: &[&str]) -> anyhow::Result<()> {
    cluster.kill(names)?;
    for name in names {
        fs::remove_dir_all(cluster.dir().join(name))?;
    }
    Ok(())
}

/// Removes a running controller and then stops it, as the command instructs.
fn remove(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    cluster.storctl_ok(&["controller", "remove", name, "--yes"])?;
    cluster.terminate(name)
}

fn transfer_leader(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    cluster.storctl_ok(&["controller", "transfer-leader", name])?;
    let leader = cluster.leader()?;
    ensure!(leader == name, "the leader is {leader}");
    Ok(())
}

#[test]
fn controller_membership_changes_while_volumes_are_in_use() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        cluster.use_controllers(&ALL)?;
        let (cluster, ports) = (&*cluster, Ports::reserve()?);
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        let changes = cluster.spawn(generate_commands(cluster.client().clone(), 0));
        let check_progress = |step: &str| {
            writer.wait_for(200)?;
            ensure!(!changes.is_finished(), "{step}: catalogue changes have failed");
            println!("{step}: longest wait {:?}", writer.max_latency());
            Ok(())
        };
        join(cluster, "c2", &ports)?;
        add(cluster, "c3", &ports)?;
        wait_voters(cluster, &["c1", "c2", "c3"])?;
        check_progress("grown from one controller to three")?;
        // The satellites opened their sessions to c1 and keep them until it is killed.
        transfer_leader(cluster, "c1")?;

        join(cluster, "c4", &ports)?;
        add(cluster, "c5", &ports)?;
        wait_voters(cluster, &["c1", "c2", "c3", "c4", "c5"])?;
        check_progress("grown from three controllers to five")?;

        lose(cluster, &["c2", "c3"])?;
        check_progress("two controllers lost")?;
        for name in ["c2", "c3"] {
            cluster.storctl_ok(&["controller", "remove", name, "--yes"])?;
        }
        add(cluster, "c6", &ports)?;
        add(cluster, "c7", &ports)?;
        wait_voters(cluster, &["c1", "c4", "c5", "c6", "c7"])?;
        check_progress("lost controllers replaced")?;

        // Now none of the controllers that the satellites started with is running, and ejecting a replica
        // needs a leader.
        cluster.kill(&["c1", "s1"])?;
        volume.wait_membership("s1", false)?;
        check_progress("the last original controller is offline")?;
        cluster.start_again(&["c1", "s1"])?;
        for node in STORAGE.into_iter().chain([CLIENT]) {
            cluster.wait_node(node, NodeState::Online)?;
        }
        volume.wait_in_sync()?;

        transfer_leader(cluster, "c4")?;
        transfer_leader(cluster, "c5")?;
        remove(cluster, "c4")?;
        // The current leader can be removed too.
        remove(cluster, "c5")?;
        wait_voters(cluster, &["c1", "c6", "c7"])?;
        check_progress("shrunk from five controllers to three")?;
        if changes.is_finished() {
            cluster.run(changes)??;
        } else {
            changes.abort();
        }
        cluster.wait_healthy()?;
        // The replicas must have the token signing keys of the current controllers.
        let other = Volume::create(cluster, "db2", volume::SIZE, &["s2", "s3"])?;
        let second = other.attach_socket()?;
        let history = other.fill(&second, 64)?;
        other.verify_and_detach(CLIENT, &second, history)?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

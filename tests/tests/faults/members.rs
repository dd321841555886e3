//! Controllers added, lost for good, replaced, led away from and removed, each by the commands that docs/operations.md has for it,
//! while a volume is written to and the catalogue changes.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use stor_api::objects::{ControllerRole, NodeState};
use stor_tests::cluster::{self, CLIENT, Cluster, STORAGE};
use stor_tests::ports::Ports;
use stor_tests::volume::{self, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::authority::storctl;
use super::controllers::commands;

/// All there ever are.
const ALL: [&str; 7] = ["c1", "c2", "c3", "c4", "c5", "c6", "c7"];

/// What an operator says about a new controller: its directory, and where it listens.
fn place(cluster: &Cluster, name: &str, ports: &Ports) -> anyhow::Result<Vec<String>> {
    let number = ALL.iter().position(|known| *known == name);
    let number = u16::try_from(number.context("there is no such controller")?)?;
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

/// Has its machine run it, as it runs the others.
fn run(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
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
    let place = place(cluster, name, ports)?;
    let mut words = vec!["controller", "add", name];
    words.extend(place.iter().map(String::as_str));
    storctl(cluster, &words)?;
    run(cluster, name)
}

/// The same where `storctl` reaches the cluster from another machine than the new controller's.
fn join(cluster: &Cluster, name: &str, ports: &Ports) -> anyhow::Result<()> {
    let token = storctl(cluster, &["controller", "token", name])?;
    let seed = format!("https://127.0.0.1:{}", cluster.peer_port("c1")?);
    let output = Command::new(cluster.program("stor-controller"))
        .args(["join", "--name", name, "--seed", &seed])
        .args(place(cluster, name, ports)?)
        .env("STOR_JOIN_TOKEN", token.trim())
        .stdin(Stdio::null())
        .output()?;
    ensure!(output.status.success(), "{name} did not join: {output:?}");
    run(cluster, name)
}

/// Waits until these are the controllers, each with a vote and there.
fn are(cluster: &Cluster, names: &[&str]) -> anyhow::Result<()> {
    wait::that(wait::LONG, &format!("the controllers are {names:?}"), || {
        let found = cluster.run(cluster.client().controllers());
        let found = found.map_err(|error| error.to_string());
        Ok(found.and_then(|all| {
            let well = |name: &str| {
                let mut all = all.iter();
                all.any(|one| one.name == name && one.online && one.role != ControllerRole::Learner)
            };
            if all.len() == names.len() && names.iter().all(|name| well(name)) {
                Ok(())
            } else {
                Err(format!("{all:?}"))
            }
        }))
    })
}

/// A machine that never comes back.
fn lose(cluster: &Cluster, names: &[&str]) -> anyhow::Result<()> {
    cluster.kill(names)?;
    for name in names {
        fs::remove_dir_all(cluster.dir().join(name))?;
    }
    Ok(())
}

/// Takes one out that runs, and ends it as the command says.
fn leave(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    storctl(cluster, &["controller", "remove", name, "--yes"])?;
    cluster.terminate(name)
}

fn lead(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    storctl(cluster, &["controller", "transfer-leader", name])?;
    let leader = cluster.leader()?;
    ensure!(leader == name, "{leader} leads");
    Ok(())
}

#[test]
fn controllers_come_and_go_by_hand_while_volumes_are_used() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        cluster.ask(&ALL)?;
        let (cluster, ports) = (&*cluster, Ports::take()?);
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        let changes = cluster.spawn(commands(cluster.client().clone(), 0));
        let goes_on = |what: &str| {
            writer.wait_for(200)?;
            ensure!(!changes.is_finished(), "{what}: the catalogue can't be changed");
            println!("{what}: longest wait {:?}", writer.longest());
            Ok(())
        };
        join(cluster, "c2", &ports)?;
        add(cluster, "c3", &ports)?;
        are(cluster, &["c1", "c2", "c3"])?;
        goes_on("one has become three")?;
        // The satellites' sessions began with it, and last until it dies.
        lead(cluster, "c1")?;

        join(cluster, "c4", &ports)?;
        add(cluster, "c5", &ports)?;
        are(cluster, &["c1", "c2", "c3", "c4", "c5"])?;
        goes_on("three have become five")?;

        lose(cluster, &["c2", "c3"])?;
        goes_on("two are lost")?;
        for name in ["c2", "c3"] {
            storctl(cluster, &["controller", "remove", name, "--yes"])?;
        }
        add(cluster, "c6", &ports)?;
        add(cluster, "c7", &ports)?;
        are(cluster, &["c1", "c4", "c5", "c6", "c7"])?;
        goes_on("they are replaced")?;

        // Of those that the satellites began with nobody is left; and a replica's removal needs a leader.
        cluster.kill(&["c1", "s1"])?;
        volume.wait_member("s1", false)?;
        goes_on("the last of the first three is away")?;
        cluster.start_again(&["c1", "s1"])?;
        for node in STORAGE.into_iter().chain([CLIENT]) {
            cluster.wait_node(node, NodeState::Online)?;
        }
        volume.wait_in_sync()?;

        lead(cluster, "c4")?;
        lead(cluster, "c5")?;
        leave(cluster, "c4")?;
        // One that leads goes as well.
        leave(cluster, "c5")?;
        are(cluster, &["c1", "c6", "c7"])?;
        goes_on("five have become three")?;
        if changes.is_finished() {
            cluster.run(changes)??;
        } else {
            changes.abort();
        }
        cluster.wait_healthy()?;
        // Replicas know the keys of the controllers there are now.
        let other = Volume::create(cluster, "db2", volume::SIZE, &["s2", "s3"])?;
        let second = other.attach_socket()?;
        let history = other.fill(&second, 64)?;
        other.closes_well(CLIENT, &second, history)?;
        volume.closes_well(CLIENT, &medium, writer.stop()?)
    })
}

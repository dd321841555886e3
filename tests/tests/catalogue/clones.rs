//! A second satellite with a copy of a node's state directory, as on a cloned VM.

use std::fs::File;
use std::process::{Child, Command, Stdio};

use anyhow::ensure;
use stor_api::objects::{MemberRole, NodeState};
use stor_tests::cluster::{self, Cluster};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, wait};

use super::commands::{copy, satellite_args, wait_check};

/// The satellite process of the clone. Dropping the value kills it.
struct ClonedSatellite(Child);

impl ClonedSatellite {
    fn start(cluster: &Cluster, node: &str, data: Option<&str>) -> anyhow::Result<Self> {
        let controller = format!("127.0.0.1:{}", cluster.peer_port("c1")?);
        let log = File::options()
            .create(true)
            .append(true)
            .open(cluster.dir().join("log/clone.log"))?;
        let child = Command::new(cluster.program("stor-satellite"))
            .args(satellite_args(
                node,
                &cluster.dir().join("clone"),
                &controller,
                data,
            ))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        Ok(Self(child))
    }
}

impl Drop for ClonedSatellite {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

fn clone_state(cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    copy(&cluster.dir().join(node), &cluster.dir().join("clone"))
}

#[test]
fn clone_is_rejected_across_restarts_while_original_serves_volume() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db", SIZE, &["s1", "s2"])?;
        let medium = volume.medium(&volume.attach("s1", "socket", false)?)?;
        let address = || anyhow::Ok(cluster.run(cluster.client().node("s1"))?.data_address);
        let (before, engine) = (address()?, volume.engine("s1")?);
        clone_state(cluster, "s1")?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        let data = format!("127.0.0.21:{}", cluster.spare_port(0));
        let clone = ClonedSatellite::start(cluster, "s1", Some(&data))?;
        wait_check(cluster, "NODE_DUPLICATE", "node/s1")?;
        writer.wait_for(50)?;
        ensure!(address()? == before && volume.engine("s1")? == engine);
        let history = writer.stop()?;

        // The clone restarts and connects to a new leader while the original satellite is down.
        cluster.kill(&["s1", "c1"])?;
        drop(clone);
        let clone = ClonedSatellite::start(cluster, "s1", Some(&data))?;
        cluster.start_again(&["c1"])?;
        cluster.wait_node("s1", NodeState::Offline)?;
        wait_check(cluster, "NODE_DUPLICATE", "node/s1")?;
        ensure!(address()? == before);
        cluster.start_again(&["s1"])?;
        cluster.wait_node("s1", NodeState::Online)?;
        ensure!(address()? == before && volume.engine("s1")? == engine);

        drop(clone);
        cluster.wait_healthy()?;
        volume.verify_and_detach("s1", &medium, history)
    })
}

#[test]
fn rejected_machine_stops_its_engines_and_rejoins_with_join_token() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db", SIZE, &["s1", "s2"])?;
        let mut history = volume.fill(&volume.attach_socket()?, 64)?;
        clone_state(cluster, "k1")?;
        // The clone connects first, so the machine with the running engine is rejected.
        let original = cluster.pid("k1").unwrap();
        process::pause(original, &cluster.dir())?;
        cluster.wait_node("k1", NodeState::Offline)?;
        let clone = ClonedSatellite::start(cluster, "k1", None)?;
        cluster.wait_node("k1", NodeState::Online)?;
        process::resume(original, &cluster.dir())?;
        wait_check(cluster, "NODE_DUPLICATE", "node/k1")?;
        wait::until(wait::LONG, "the rejected machine has stopped its engine", || {
            Ok(volume.engines("k1")?.is_empty())
        })?;

        drop(clone);
        let clones = cluster.dir().join("clone");
        for engine in process::all_of(&clones) {
            process::kill(engine, &clones)?;
        }
        cluster.wait_node("k1", NodeState::Offline)?;
        cluster.write_token(MemberRole::Node, "k1")?;
        cluster.kill(&["k1"])?;
        cluster.start_again(&["k1"])?;
        cluster.wait_node("k1", NodeState::Online)?;
        cluster.wait_healthy()?;
        volume.verify(&volume.medium(&volume.wait_attached("k1")?)?, &mut history)?;
        ensure!(!cluster.dir().join("k1/duplicate").exists());
        volume.detach("k1")
    })
}

//! Crashes of the agent on the node where a volume is attached. The engine keeps running without it.

use anyhow::ensure;
use stor_api::objects::NodeState;
use stor_tests::cluster::{self, CLIENT};
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};

#[test]
fn agent_killed_under_load_reconnects_to_its_engine() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let before = volume.attachment(CLIENT)?;
        let engine = volume.engine(CLIENT)?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;

        cluster.kill(&[CLIENT])?;
        writer.wait_for(500)?;
        cluster.wait_node(CLIENT, NodeState::Offline)?;
        println!("agent down: longest wait {:?}", writer.max_latency());
        cluster.start_again(&[CLIENT])?;
        cluster.wait_node(CLIENT, NodeState::Online)?;
        let after = volume.wait_attached(CLIENT)?;
        writer.wait_for(500)?;
        println!("agent restarted: longest wait {:?}", writer.max_latency());

        ensure!(volume.engine(CLIENT)? == engine, "engine {engine} was replaced");
        ensure!(
            (after.epoch, &after.nbd_uri) == (before.epoch, &before.nbd_uri),
            "{before:?} became {after:?}"
        );
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn replica_lost_while_agent_is_down_is_ejected_after_restart() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let engine = volume.engine(CLIENT)?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;

        cluster.kill(&[CLIENT, "s2"])?;
        // A write that s2 lacks must not be acknowledged before the ejection of s2 is committed.
        std::thread::sleep(std::time::Duration::from_secs(1));
        writer.check_suspended(std::time::Duration::from_secs(3))?;
        cluster.start_again(&[CLIENT])?;
        writer.wait_for(200)?;
        println!("longest wait {:?}", writer.max_latency());
        ensure!(volume.engine(CLIENT)? == engine, "engine {engine} was replaced");
        volume.wait_membership("s2", false)?;
        cluster.start_again(&["s2"])?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

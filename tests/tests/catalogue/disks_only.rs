//! Recovery without a backup: a new cluster adopts the volumes in the pools of a lost cluster.

use std::fs;

use anyhow::ensure;
use stor_api::objects::{MemberRole, NodeState};
use stor_tests::cluster::{self, CLIENT, Cluster, POOL, STORAGE};
use stor_tests::history::History;
use stor_tests::volume::{SIZE, Volume};
use stor_tests::writer::{OnLoss, Writer};

use super::commands::{copy, start_with, wait_check};

/// Discards all state except the pools, and creates a new cluster that contains only the diskless node.
pub(crate) fn reinstall(cluster: &Cluster) -> anyhow::Result<()> {
    fs::remove_dir_all(cluster.dir().join("c1"))?;
    for node in STORAGE.iter().chain([&CLIENT]) {
        let (dir, lost) = (
            cluster.dir().join(node),
            cluster.dir().join(format!("{node}.lost")),
        );
        fs::rename(&dir, &lost)?;
        fs::create_dir(&dir)?;
        if *node != CLIENT {
            fs::rename(lost.join("pool"), dir.join("pool"))?;
        }
    }
    let args = [
        "init".to_owned(),
        "--run".to_owned(),
        "--name=c1".to_owned(),
        format!("--dir={}", cluster.dir().join("c1").display()),
        format!("--peer-listen=127.0.0.1:{}", cluster.peer_port("c1")?),
        format!("--api-listen=127.0.0.1:{}", cluster.port("c1")?),
    ];
    start_with(cluster, "c1", &args)?;
    cluster.wait_healthy()?;
    enroll(cluster, CLIENT, &["--diskless"])
}

pub(crate) fn enroll(cluster: &Cluster, node: &str, extra_args: &[&str]) -> anyhow::Result<()> {
    cluster.storctl_ok(&[&["node", "create", node, "127.0.0.1"], extra_args].concat())?;
    cluster.write_token(MemberRole::Node, node)?;
    cluster.start_again(&[node])?;
    cluster.wait_node(node, NodeState::Online)
}

pub(crate) fn add_storage(cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    enroll(cluster, node, &[])?;
    let dir = cluster.dir().join(node).join("pool");
    cluster
        .storctl_ok(&[
            "pool",
            "create",
            POOL,
            "--node",
            node,
            "--dir",
            dir.to_str().unwrap(),
        ])
        .map(drop)
}

fn write_more(volume: &Volume<'_>, history: History) -> anyhow::Result<History> {
    let writer = Writer::resume(&volume.attach_socket()?, OnLoss::Fail, history)?;
    writer.wait_for(50)?;
    let history = writer.stop()?;
    volume.detach(CLIENT)?;
    Ok(history)
}

#[test]
fn volumes_are_adopted_from_their_newest_replicas() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let mut volumes = Vec::new();
        for name in ["intact", "old-copy", "missed-writes"] {
            let volume = Volume::create(cluster, name, SIZE, &["s1", "s2"])?;
            let mut history = volume.fill_and_detach(64)?;
            let id = volume.get()?.id;
            let (files, old) = (
                cluster.dir().join("s1/pool").join(&id),
                cluster.scratch().join("old"),
            );
            match name {
                "intact" => drop(cluster.storctl_ok(&["snapshot", "create", "intact@one"])?),
                "old-copy" => {
                    copy(&files, &old)?;
                    history = write_more(&volume, history)?;
                }
                _ => {
                    cluster.kill(&["s1"])?;
                    history = write_more(&volume, history)?;
                }
            }
            volumes.push((volume, id, history));
        }
        cluster.kill(&["c1", "s2", "s3", CLIENT])?;
        let rolled_back = cluster.dir().join("s1/pool").join(&volumes[1].1);
        fs::remove_dir_all(&rolled_back)?;
        copy(&cluster.scratch().join("old"), &rolled_back)?;
        reinstall(cluster)?;

        add_storage(cluster, "s1")?;
        for (volume, id, _) in &volumes {
            wait_check(cluster, "REPLICA_UNKNOWN", &format!("volume/{id}"))?;
            let (status, _, stderr) = cluster.storctl(&["volume", "adopt", volume.name, "--id", id])?;
            ensure!(status != 0 && stderr.contains("was not found"), "{stderr}");
        }
        add_storage(cluster, "s2")?;
        let (_, _, notes) = cluster.storctl(&["pool", "check"])?;
        for (volume, id, history) in &mut volumes {
            ensure!(
                notes.contains(&format!("storctl volume adopt NAME --id {id}")),
                "{notes}"
            );
            let plan = cluster.storctl_ok(&["volume", "adopt", volume.name, "--id", id, "--dry-run"])?;
            ensure!(
                plan.contains("run a full resync to s1") == (volume.name != "intact"),
                "{plan}"
            );
            cluster.storctl_ok(&["volume", "adopt", volume.name, "--id", id])?;
            let medium = volume.attach_socket()?;
            volume.verify(&medium, history)?;
            volume.wait_in_sync()?;
            volume.detach(CLIENT)?;
            volume.check_replicas_identical()?;
            volume.verify_replicas(history)?;
        }
        cluster.wait_healthy()?;
        // Only the snapshot's replicas are left as orphans, so removing orphans must not affect the volumes.
        cluster.storctl_ok(&["pool", "check", "--remove", "--yes"])?;
        volumes
            .iter()
            .try_for_each(|(volume, _, history)| volume.verify_replicas(history))
    })
}

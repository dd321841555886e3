//! Revoked access stays revoked, on open connections and after a restore. A backup shows no secret.

use std::fs;

use anyhow::ensure;
use stor_api::objects::NodeState;
use stor_pki::{Identity, JoinError, PrivateKey};
use stor_replication::ids::VolumeId;
use stor_replication::wire::Kind;
use stor_tests::cluster::{self, CLIENT, Cluster, STORAGE};
use stor_tests::raw_client::{self, RawDataClient};
use stor_tests::wait;

use super::restored::restore;

const SECRET: &str = "correct-horse-battery";

/// Runs each line. `DIR` stands for the scratch directory.
fn run(cluster: &Cluster, lines: &str) -> anyhow::Result<String> {
    let dir = cluster.scratch().display().to_string();
    lines
        .lines()
        .map(|line| cluster.storctl_line(&line.trim().replace("DIR", &dir)))
        .collect()
}

fn exits(cluster: &Cluster, token: &str, line: &str, status: i32) -> anyhow::Result<String> {
    let file = cluster.scratch().join(token);
    cluster.storctl_exits(
        &format!("{line} --timeout 3s --token-file {}", file.display()),
        status,
    )
}

fn grant_access(cluster: &Cluster) -> anyhow::Result<()> {
    fs::write(cluster.scratch().join("secret"), SECRET)?;
    run(
        cluster,
        &format!(
            "token create leaver --role admin --file DIR/leaver
             token create stayer --role viewer --file DIR/stayer
             tenant create gone
             tenant token gone --file DIR/gone
             tenant create kept
             tenant token kept --file DIR/kept
             remote create taken file://DIR/taken
             remote create given file://DIR/given --passphrase-file DIR/secret
             remote grant taken kept
             volume create image 4Mi
             snapshot create image@1
             snapshot grant image@1 kept
             remote grant given kept
             remote revoke given kept --yes
             remote grant given kept
             webhook create chat http://127.0.0.1:{}/{SECRET}
             controller backup DIR/catalogue",
            cluster.spare_port(0)
        ),
    )?;
    let backup = fs::read(cluster.scratch().join("catalogue"))?;
    ensure!(
        !String::from_utf8_lossy(&backup).contains(SECRET),
        "the backup shows a secret"
    );
    Ok(())
}

#[test]
fn a_restore_undoes_no_revocation() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        grant_access(cluster)?;
        let stored = |node: &str| fs::read_to_string(cluster.dir().join(node).join("identity.pem"));
        for line in [
            "token delete leaver",
            "tenant delete gone",
            "remote revoke taken kept",
            "snapshot revoke image@1 kept",
            "webhook delete chat",
        ] {
            let before: Vec<_> = STORAGE
                .iter()
                .map(|node| stored(node))
                .collect::<Result<_, _>>()?;
            run(cluster, &format!("{line} --yes"))?;
            wait::until(wait::LONG, "the nodes store the revocation", || {
                Ok(STORAGE
                    .iter()
                    .zip(&before)
                    .all(|(node, old)| stored(node).is_ok_and(|new| new != *old)))
            })?;
        }
        cluster.kill(&[cluster.controllers(), &["s1", "s2"]].concat())?;
        restore(cluster, &cluster.scratch().join("catalogue"))?;
        let held = exits(cluster, "stayer", "volume list", 7)?;
        ensure!(held.contains("controller resume-access"), "{held}");

        cluster.start_again(&["s1", "s2"])?;
        cluster.wait_healthy()?;
        for token in ["leaver", "gone"] {
            exits(cluster, token, "volume list", 5)?;
        }
        exits(cluster, "stayer", "volume list", 0)?;
        ensure!(run(cluster, "remote list -o name --token-file DIR/kept")? == "given\n");
        ensure!(run(cluster, "tenant list -o name")? == "kept\n");
        ensure!(run(cluster, "webhook list -o name")?.is_empty());
        ensure!(run(cluster, "snapshot list --granted -o name")?.is_empty());
        // The passphrase has come back.
        run(cluster, "backup list --remote given").map(drop)
    })
}

#[test]
fn a_restore_without_the_key_lacks_only_the_secrets() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        grant_access(cluster)?;
        let plan = run(
            cluster,
            "controller restore DIR/catalogue --name c9 --dir DIR/c9 --dry-run",
        )?;
        ensure!(
            plan.contains("remote given") && plan.contains("webhook chat") && !plan.contains("taken"),
            "{plan}"
        );
        let (peer, api) = (cluster.spare_port(1), cluster.spare_port(2));
        let output = run(
            cluster,
            &format!(
                "controller restore DIR/catalogue --name c9 --dir DIR/c9 --force --yes \
                 --peer-listen 127.0.0.1:{peer} --api-listen 127.0.0.1:{api}"
            ),
        )?;
        ensure!(
            output.contains("storctl remote create") && output.contains("resume-access"),
            "{output}"
        );
        let database = fs::read(cluster.scratch().join("c9/catalogue.db"))?;
        let text = String::from_utf8_lossy(&database);
        ensure!(text.contains("/given") && !text.contains(SECRET));
        Ok(())
    })
}

#[test]
fn deleting_a_token_ends_the_join_tokens_that_it_made() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        run(
            cluster,
            "token create joiner --role join --file DIR/joiner\ntenant create t\nnode create t.a 10.0.0.1 --diskless --tenant t",
        )?;
        for line in ["node token t.a", "node create t.b 10.0.0.2"] {
            exits(cluster, "joiner", line, 5)?;
        }
        let token = run(cluster, "controller token c2 --token-file DIR/joiner")?
            .trim()
            .parse()?;
        run(cluster, "token delete joiner --yes")?;
        let (seeds, key) = (
            [format!("127.0.0.1:{}", cluster.peer_port("c1")?)],
            PrivateKey::generate()?,
        );
        let joined = cluster.run(stor_pki::join(
            &seeds,
            &token,
            &Identity::controller("c2"),
            &key,
            &[],
            wait::LONG,
        ));
        ensure!(matches!(joined, Err(JoinError::Rejected { .. })));
        Ok(())
    })
}

#[test]
fn deleting_a_node_closes_its_data_connections() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        cluster.kill(&[CLIENT])?;
        cluster.wait_node(CLIENT, NodeState::Offline)?;
        let mut peer = RawDataClient::connect(cluster, "s1", &cluster.dir().join(CLIENT), false)?;
        let echo = raw_client::header(Kind::Echo, VolumeId::default(), 0, 0);
        ensure!(peer.request(&echo, &[])?.is_some());
        run(cluster, &format!("node delete {CLIENT} --yes"))?;
        peer.wait_closed()
    })
}

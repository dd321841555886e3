//! Address changes of controllers and nodes.

use std::process::Command;

use anyhow::ensure;
use stor_api::objects::NodeState;
use stor_tests::cluster::{self, CLIENT, CONTROLLERS, Cluster, STORAGE};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use super::commands::{satellite_args, start_with};

fn new_host(name: &str) -> String {
    format!("127.0.{}.{}", name.as_bytes()[0], &name[1..])
}

fn new_peer(cluster: &Cluster, name: &str) -> anyhow::Result<String> {
    Ok(format!("{}:{}", new_host(name), cluster.peer_port(name)?))
}

fn new_listen(cluster: &Cluster, name: &str) -> anyhow::Result<String> {
    Ok(format!("{}:{}", new_host(name), cluster.port(name)?))
}

fn start_moved_controller(cluster: &Cluster, name: &str, seed: Option<&str>) -> anyhow::Result<()> {
    let mut args = vec![
        "run".to_owned(),
        format!("--dir={}", cluster.dir().join(name).display()),
        format!("--peer-listen={}", new_peer(cluster, name)?),
        format!("--api-listen={}", new_listen(cluster, name)?),
    ];
    args.extend(seed.map(|seed| format!("--seed=https://{seed}")));
    start_with(cluster, name, &args)
}

fn wait_recorded(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let peer = format!("https://{}", new_peer(cluster, name)?);
    let api = format!("https://{}", new_listen(cluster, name)?);
    wait::that(wait::LONG, &format!("{name} is online at {peer}"), || {
        Ok(match cluster.run(cluster.client().controllers()) {
            Ok(all)
                if all
                    .iter()
                    .any(|one| one.online && one.peer_address == peer && one.api_address == api) =>
            {
                Ok(())
            }
            other => Err(format!("{other:?}")),
        })
    })
}

#[test]
fn all_addresses_change_at_once_while_volume_is_attached() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::create(cluster, "db", SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let history = volume.fill(&medium, 64)?;
        let token = cluster.scratch().join("api.token");
        cluster.storctl_ok(&[
            "token",
            "create",
            "t",
            "--role",
            "viewer",
            "--file",
            token.to_str().unwrap(),
        ])?;
        cluster.kill(&[CONTROLLERS.as_slice(), &STORAGE, &[CLIENT]].concat())?;

        for name in CONTROLLERS {
            start_moved_controller(cluster, name, None)?;
        }
        wait::that(wait::LONG, "the error message suggests `run --seed`", || {
            let (_, _, stderr) = cluster.storctl(&["status", "--timeout", "3s"])?;
            Ok(stderr.contains("run --seed").then_some(()).ok_or(stderr))
        })?;
        cluster.kill(&["c2", "c3"])?;
        let seed = new_peer(cluster, "c1")?;
        for name in ["c2", "c3"] {
            start_moved_controller(cluster, name, Some(&seed))?;
        }
        for name in CONTROLLERS {
            wait_recorded(cluster, name)?;
            let url = format!("https://{}", new_listen(cluster, name)?);
            let output = Command::new(cluster.program("storctl"))
                .args(["controller", "list", "--url", &url, "--token-file"])
                .arg(&token)
                .output()?;
            ensure!(output.status.success(), "{output:?}");
        }

        start_with(
            cluster,
            CLIENT,
            &satellite_args(CLIENT, &cluster.dir().join(CLIENT), &seed, None),
        )?;
        for node in STORAGE {
            let data = new_listen(cluster, node)?;
            let (_, _, note) = cluster.storctl(&["node", "set", node, "--address", &new_host(node)])?;
            ensure!(note.contains(&format!("--data-listen {data}")), "{note}");
            start_with(
                cluster,
                node,
                &satellite_args(node, &cluster.dir().join(node), &seed, Some(&data)),
            )?;
        }
        let writer = Writer::resume(&medium, OnLoss::Fail, history)?;
        writer.wait_for(50)?;
        let history = writer.stop()?;
        cluster.wait_healthy()?;
        volume.verify_and_detach(CLIENT, &medium, history)
    })
}

#[test]
fn satellites_follow_controller_addresses_changed_one_at_a_time() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let address_cache = cluster.dir().join(CLIENT).join("controllers.json");
        for name in CONTROLLERS {
            cluster.kill(&[name])?;
            start_moved_controller(cluster, name, None)?;
            wait_recorded(cluster, name)?;
            let peer = new_peer(cluster, name)?;
            wait::until(wait::LONG, "the satellite has stored the new address", || {
                Ok(std::fs::read_to_string(&address_cache)?.contains(&peer))
            })?;
            cluster.wait_healthy()?;
        }
        // The satellite's command line has only the old addresses, so it must use the stored ones.
        cluster.kill(&[CLIENT])?;
        cluster.wait_node(CLIENT, NodeState::Offline)?;
        cluster.start_again(&[CLIENT])?;
        cluster.wait_node(CLIENT, NodeState::Online)
    })
}

//! `storctl node check` on simulated machines with broken links, wrong clocks and stopped satellites.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::{Context as _, ensure};
use stor_api::objects::{CheckResult, NodeCheck, NodeFinding, NodeState, Page};
use stor_tests::cluster::{self, CLIENT, Cluster, machine_of};
use stor_tests::network::{Cut, Network, Traffic};
use stor_tests::{skip, wait};

fn on_machines(name: &str, test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    if let Some(missing) = Network::missing() {
        skip::skipped(name, &missing);
        return Ok(());
    }
    cluster::with_machines(test)
}

/// Runs the command, and returns its exit status and results.
fn check(cluster: &Cluster, arguments: &[&str]) -> anyhow::Result<(i32, Vec<NodeCheck>)> {
    let (code, stdout, stderr) = cluster.storctl(&[&["node", "check", "-o", "json"], arguments].concat())?;
    let page: Page<NodeCheck> = serde_json::from_str(&stdout).context(stderr)?;
    Ok((code, page.items))
}

fn finding<'a>(node: &'a NodeCheck, check: &str, subject: &str) -> &'a NodeFinding {
    let found = node
        .findings
        .iter()
        .find(|one| one.check == check && one.subject == subject);
    found.unwrap_or_else(|| panic!("no finding {check} {subject}: {node:#?}"))
}

#[test]
fn lost_large_packets_are_told_apart_from_a_blocked_port() -> anyhow::Result<()> {
    on_machines("a node check with broken links", |cluster| {
        let (code, nodes) = check(cluster, &[])?;
        ensure!(code == 0 && nodes.len() == 5, "{nodes:#?}");
        for node in &nodes {
            for target in cluster::STORAGE {
                ensure!(finding(node, "data-path", target).message.contains("exchanged"));
            }
        }
        println!("{}", cluster.storctl(&["node", "check"])?.1);

        cluster.network()?.cut(vec![
            Cut::between(CLIENT, &machine_of("s1"), Traffic::FullSizeData),
            Cut::between(&machine_of("s2"), CLIENT, Traffic::FullSizeData),
            Cut::between(CLIENT, &machine_of("s3"), Traffic::Data),
        ])?;
        let (code, nodes) = check(cluster, &[CLIENT, "s1"])?;
        ensure!(code == 1 && nodes[1].result <= CheckResult::Warning, "{nodes:#?}");
        for (target, message, remedy) in [
            ("s1", "large packets to s1", "MTU"),
            ("s2", "large packets from s2", "MTU"),
            ("s3", "cannot connect", "firewall"),
        ] {
            let found = finding(&nodes[0], "data-path", target);
            ensure!(found.result == CheckResult::Failed, "{found:?}");
            ensure!(
                found.message.contains(message) && found.remedy.contains(remedy),
                "{found:?}"
            );
        }

        // This link passes some data, so the path is either stalled or slow.
        cluster.network()?.heal_all()?;
        cluster
            .network()?
            .cut(vec![Cut::between(CLIENT, &machine_of("s1"), Traffic::LargeData)])?;
        let (_, nodes) = check(cluster, &[CLIENT])?;
        ensure!(
            finding(&nodes[0], "data-path", "s1").remedy.contains("MTU"),
            "{nodes:#?}"
        );

        cluster.network()?.heal_all()?;
        ensure!(check(cluster, &[CLIENT])?.0 == 0);
        Ok(())
    })
}

#[test]
fn wrong_clock_and_offline_node_fail() -> anyhow::Result<()> {
    if let Some(missing) = Cluster::missing_faketime() {
        skip::skipped("a node check with a wrong clock", &missing);
        return Ok(());
    }
    on_machines("a node check with a wrong clock", |cluster| {
        for (seconds, result, exit) in [(60, CheckResult::Warning, 0), (-600, CheckResult::Failed, 1)] {
            cluster.set_wall_clock("s1", seconds)?;
            wait::until(wait::LONG, "the check finds the clock offset", || {
                let (code, nodes) = check(cluster, &["s1"])?;
                Ok(code == exit && finding(&nodes[0], "clock", "").result == result)
            })?;
        }
        cluster.set_wall_clock("s1", 0)?;

        cluster.kill(&["s2"])?;
        cluster.wait_node("s2", NodeState::Offline)?;
        let (code, nodes) = check(cluster, &["s2", "s3"])?;
        ensure!(code == 1 && nodes[0].result == CheckResult::Offline, "{nodes:#?}");
        ensure!(finding(&nodes[1], "data-path", "s2").result == CheckResult::Warning);
        cluster.start_again(&["s2"])?;
        cluster.wait_healthy()
    })
}

#[test]
fn machine_without_a_cluster_is_checked_locally() -> anyhow::Result<()> {
    let home = tempfile::tempdir()?;
    let storctl = |arguments: &[&str]| {
        let mut command = std::process::Command::new(cluster::built("storctl")?);
        let command = command.args(["node", "check"]).args(arguments);
        // No LVM program is found, and no controller listens on the socket.
        let url = format!("unix:{}/api.sock", home.path().display());
        anyhow::Ok(
            command
                .env_clear()
                .env("PATH", home.path())
                .env("STOR_URL", url)
                .output()?,
        )
    };
    let output = storctl(&["--local", "-o", "json"])?;
    let page: Page<NodeCheck> =
        serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
    let lvm = finding(&page.items[0], "lvm", "lvm");
    ensure!(
        lvm.result == CheckResult::Warning && lvm.remedy.contains("lvm2"),
        "{lvm:?}"
    );
    ensure!(output.status.success() == (page.items[0].result == CheckResult::Warning));

    let output = storctl(&[])?;
    let suggests_local = String::from_utf8_lossy(&output.stderr).contains("node check --local");
    ensure!(output.status.code() == Some(6) && suggests_local, "{output:?}");
    Ok(())
}

#[test]
fn firewalld_without_the_ports_is_named_with_its_remedy() -> anyhow::Result<()> {
    let bin = tempfile::tempdir()?;
    let program = bin.path().join("firewall-cmd");
    let script = r#"#!/bin/sh
        case "$STATE $*" in
          stopped*) exit 252 ;;
          *--get-active-zones) printf 'public (default)\n  interfaces: eth0\nstorage\n  sources: fd00::/64\n' ;;
          denied*) exit 253 ;;
          'default --query-port=3369-3371/tcp' | 'zone --zone storage --query-port=3369-3371/tcp') ;;
          *) exit 1 ;;
        esac"#;
    fs::write(&program, script)?;
    fs::set_permissions(program, fs::Permissions::from_mode(0o755))?;
    let remedy = |state: &str| {
        let mut command = std::process::Command::new(cluster::built("storctl")?);
        command.args(["node", "check", "--local", "-o", "json"]);
        let output = command.env("PATH", bin.path()).env("STATE", state).output()?;
        let page: Page<NodeCheck> = serde_json::from_slice(&output.stdout)?;
        let mut findings = page.items.into_iter().flat_map(|node| node.findings);
        anyhow::Ok(
            findings
                .find(|one| one.check == "firewalld")
                .map(|one| one.remedy),
        )
    };
    ensure!(remedy("closed")?.is_some_and(|text| text.contains("--add-port=3369-3371/tcp")));
    ensure!(remedy("denied")?.is_some_and(|text| text.contains("as root")));
    ensure!(remedy("default")?.as_deref() == Some("") && remedy("zone")?.as_deref() == Some(""));
    ensure!(remedy("stopped")?.is_none());
    Ok(())
}

//! Certificate renewal and expiry in a running cluster.

use std::fs;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use stor_api::objects::NodeState;
use stor_pki::{CertificateAuthority, Credentials, Identity, Trust, certificate_pem};
use stor_tests::cluster::{self, CONTROLLERS, Cluster, Setup};
use stor_tests::wait;

use super::ca_rotation::{accepts_connection, can_renew};

const DAY: Duration = Duration::from_hours(24);
/// Certificate age just before renewal is due: a third of its one-year lifetime, minus five seconds for the
/// process to start.
const NEARLY_DUE: Duration = Duration::from_secs(365 * 24 * 3600 / 3 - 5);

fn load_credentials(cluster: &Cluster, name: &str) -> anyhow::Result<Credentials> {
    let path = cluster.dir().join(name).join("identity.pem");
    Credentials::load(&path)?.with_context(|| format!("{name} has no credentials"))
}

/// Kills a daemon and restarts it with a certificate that was issued `then`. Returns those credentials.
fn restart_with_certificate_from(
    cluster: &Cluster,
    name: &str,
    then: SystemTime,
) -> anyhow::Result<Credentials> {
    cluster.kill(&[name])?;
    let current = load_credentials(cluster, name)?;
    let ca_pem = fs::read_to_string(cluster.dir().join("c1/authority.pem"))?;
    let (identity, hosts) = if CONTROLLERS.contains(&name) {
        (Identity::controller(name), vec!["127.0.0.1".to_owned()])
    } else {
        (Identity::node(name), Vec::new())
    };
    let old =
        CertificateAuthority::from_pem(&ca_pem)?.issue_at(then, &identity, &current.public_key()?, &hosts)?;
    let path = cluster.dir().join(name).join("identity.pem");
    let (now, then) = (certificate_pem(current.certificate()), certificate_pem(&old));
    fs::write(&path, fs::read_to_string(&path)?.replacen(&now, &then, 1))?;
    let old = load_credentials(cluster, name)?;
    ensure!(
        old.certificate() != current.certificate(),
        "the certificate of {name} was not replaced"
    );
    cluster.start_again(&[name])?;
    Ok(old)
}

/// Restarts a daemon just before its certificate is due for renewal, and waits until it has renewed the
/// certificate.
pub(crate) fn check_renewal(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let old = restart_with_certificate_from(cluster, name, SystemTime::now() - NEARLY_DUE)?;
    wait_for_renewal(cluster, name, &old)
}

fn wait_for_renewal(cluster: &Cluster, name: &str, old: &Credentials) -> anyhow::Result<()> {
    wait::until(wait::LONG, &format!("{name} has a new certificate"), || {
        Ok(load_credentials(cluster, name)?.certificate() != old.certificate())
    })?;
    ensure!(
        !load_credentials(cluster, name)?.is_due(),
        "the new certificate of {name} is already due for renewal"
    );
    Ok(())
}

/// Simulates a storage node that was off for more than a year. The controllers reject its expired
/// certificate, and the node logs the reason. Other nodes still accept it, so that its data remains usable.
pub(crate) fn check_expiry(cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    let old = Trust::new(restart_with_certificate_from(
        cluster,
        node,
        SystemTime::now() - DAY * 400,
    )?)?;
    let message = wait::that(
        wait::LONG,
        &format!("{node} logs that its certificate has expired"),
        || {
            let log = cluster.log(node);
            let line = log.lines().find(|line| line.contains("has expired"));
            Ok(line.map(str::to_owned).ok_or_else(|| "not yet".to_owned()))
        },
    )?;
    ensure!(
        message.contains(&format!("storctl node token {node}")),
        "{message}"
    );
    cluster.wait_node(node, NodeState::Offline)?;
    ensure!(
        !can_renew(cluster, node, &old)?,
        "an expired certificate was renewed without a join token"
    );
    ensure!(
        accepts_connection(cluster, "s1", &old)?,
        "s1 rejects the expired certificate of {node}"
    );
    Ok(())
}

#[test]
fn certificate_from_a_clock_that_was_ahead_is_renewed() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        let old = restart_with_certificate_from(cluster, "s1", SystemTime::now() + DAY * 30)?;
        wait_for_renewal(cluster, "s1", &old)?;
        cluster.wait_healthy()
    })
}

#[test]
fn refused_node_is_not_shown_as_absent() -> anyhow::Result<()> {
    cluster::with(|cluster| {
        restart_with_certificate_from(cluster, "s1", SystemTime::now() - DAY * 400)?;
        let check = cluster.wait_check("NODE_REFUSED")?;
        ensure!(
            check.message == "node s1 is refused: its certificate has expired",
            "{check:?}"
        );
        ensure!(check.remedy.contains("storctl node token s1"), "{check:?}");
        ensure!(!cluster.storctl_line("status")?.contains("NODE_OFFLINE"));
        ensure!(cluster.storctl_line("node list")?.contains("refused"));
        wait::until(wait::LONG, "the refusal has an event", || {
            Ok(cluster.storctl_line("event list")?.contains("peer-refused"))
        })?;
        let logged = cluster
            .wait_logged(&cluster.leader()?, "a peer is refused", 1)?
            .matches("a peer is refused")
            .count();
        ensure!(logged == 1, "the refusal was logged {logged} times");

        let token: serde_json::Value = serde_json::from_str(&cluster.storctl_line("node token s1 -o json")?)?;
        cluster.kill(&["s1"])?;
        fs::write(
            cluster.token_file("s1"),
            token
                .get("token")
                .and_then(|text| text.as_str())
                .context("no token")?,
        )?;
        cluster.start_again(&["s1"])?;
        cluster.wait_healthy()
    })
}

#[test]
fn controller_of_another_cluster_blames_no_healthy_one() -> anyhow::Result<()> {
    let other = Cluster::start(Setup::THREE_CONTROLLERS)?;
    cluster::with_three_controllers(|cluster| {
        cluster.kill(&["c3"])?;
        for file in ["c3/identity.pem", "c3/key.pem", "c3/authority.pem"] {
            fs::copy(other.dir().join(file), cluster.dir().join(file))?;
        }
        cluster.start_again(&["c3"])?;
        let check = cluster.wait_check("CONTROLLER_REFUSED")?;
        ensure!(check.remedy.contains("controller remove c3"), "{check:?}");
        ensure!(cluster.storctl_line("controller list")?.contains("refused"));
        let log = cluster.wait_logged("c3", "a peer is refused", 1)?;
        ensure!(!log.contains("controller remove"));
        cluster.storctl_line("controller remove c3 --yes").map(drop)
    })
}

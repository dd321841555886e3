//! Certificates that grow old while everything goes on: renewed in time, or out of date.

use std::fs;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, ensure};
use stor_api::objects::NodeState;
use stor_pki::{Authority, Credentials, Identity, Trust, certificate_pem};
use stor_tests::cluster::{CONTROLLERS, Cluster};
use stor_tests::wait;

use super::authority::{renews, serves};

const DAY: Duration = Duration::from_hours(24);
/// A third of a certificate's year, but for the five seconds in which a program begins.
const NEARLY_DUE: Duration = Duration::from_secs(365 * 24 * 3600 / 3 - 5);

fn shown(cluster: &Cluster, name: &str) -> anyhow::Result<Credentials> {
    let path = cluster.dir().join(name).join("identity.pem");
    Credentials::load(&path)?.with_context(|| format!("{name} has no papers"))
}

/// Ends a program and starts it again with the certificate that it would have if the cluster had issued it so long ago.
fn age(cluster: &Cluster, name: &str, ago: Duration) -> anyhow::Result<Credentials> {
    cluster.kill(&[name])?;
    let known = shown(cluster, name)?;
    let authority = fs::read_to_string(cluster.dir().join("c1/authority.pem"))?;
    let (who, hosts) = if CONTROLLERS.contains(&name) {
        (Identity::controller(name), vec!["127.0.0.1".to_owned()])
    } else {
        (Identity::node(name), Vec::new())
    };
    let then = SystemTime::now() - ago;
    let old = Authority::from_pem(&authority)?.issue_at(then, &who, &known.public_key()?, &hosts)?;
    let path = cluster.dir().join(name).join("identity.pem");
    let (now, then) = (certificate_pem(known.certificate()), certificate_pem(&old));
    fs::write(&path, fs::read_to_string(&path)?.replacen(&now, &then, 1))?;
    let old = shown(cluster, name)?;
    ensure!(
        old.certificate() != known.certificate(),
        "{name} is as young as before"
    );
    cluster.start_again(&[name])?;
    Ok(old)
}

/// Starts a program again a moment before a third of its certificate's year is over, and waits until it has another one.
pub(crate) fn renewed_in_use(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let old = age(cluster, name, NEARLY_DUE)?;
    wait::until(wait::LONG, &format!("{name} has a new certificate"), || {
        Ok(shown(cluster, name)?.certificate() != old.certificate())
    })?;
    ensure!(
        !shown(cluster, name)?.is_due(),
        "the new certificate of {name} is old"
    );
    Ok(())
}

/// A storage node that was off for more than a year: no controller knows it any more, which it says. Other nodes do, so that what it
/// holds can be used.
pub(crate) fn expired(cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    let old = Trust::new(age(cluster, node, DAY * 400)?)?;
    let said = wait::that(wait::LONG, &format!("{node} says why it is out"), || {
        let log = cluster.log(node);
        let line = log.lines().find(|line| line.contains("has expired"));
        Ok(line.map(str::to_owned).ok_or_else(|| "not yet".to_owned()))
    })?;
    ensure!(said.contains(&format!("storctl node token {node}")), "{said}");
    cluster.wait_node(node, NodeState::Offline)?;
    ensure!(
        !renews(cluster, node, &old)?,
        "it gets a new certificate for nothing"
    );
    ensure!(serves(cluster, "s1", &old)?, "s1 does not know {node} any more");
    Ok(())
}

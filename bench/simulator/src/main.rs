//! Simulated satellites for `bench/scale`: `stor-simulator NODES_FILE CONTROLLER...`.
//!
//! Each line of the file has a node's name and its join token. Every node enrolls, and then keeps its own TLS
//! connection and session with the leader, as a satellite does. Controllers are `https://HOST:PORT`. The
//! simulator runs until it is killed, and prints a line for each session that is lost.

mod node;
mod session;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use stor_pki::{Identity, JoinToken, PrivateKey, Trust};
use tokio::task::JoinSet;

const JOIN_TIMEOUT: Duration = Duration::from_mins(1);

// One thread leaves the other cores to the controllers.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    const USAGE: &str = "usage: stor-simulator NODES_FILE https://HOST:PORT...";
    let mut arguments = std::env::args().skip(1);
    let file = arguments.next().context(USAGE)?;
    let controllers: Vec<String> = arguments.collect();
    ensure!(!controllers.is_empty(), USAGE);
    let nodes = std::fs::read_to_string(&file).with_context(|| format!("cannot read {file}"))?;

    let mut satellites = JoinSet::new();
    for line in nodes.lines() {
        let (name, token) = line
            .split_once(' ')
            .with_context(|| format!("each line of {file} must be NAME TOKEN"))?;
        let trust = enroll(name, token, &controllers)
            .await
            .with_context(|| format!("cannot enroll node {name}"))?;
        satellites.spawn(session::maintain(
            node::Node::new(name),
            controllers.clone(),
            trust,
        ));
    }
    satellites.join_all().await;
    Ok(())
}

async fn enroll(name: &str, token: &str, controllers: &[String]) -> Result<Trust> {
    let token: JoinToken = token.parse()?;
    let addresses: Vec<String> = controllers
        .iter()
        .map(|url| stor_pki::host_and_port(url).to_owned())
        .collect();
    let (identity, key) = (Identity::node(name), PrivateKey::generate()?);
    let credentials = stor_pki::join(&addresses, &token, &identity, &key, &[], JOIN_TIMEOUT).await?;
    Ok(Trust::new(credentials)?)
}

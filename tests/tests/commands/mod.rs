//! Commands that are invalid or mistaken. Each gets one clear error with a way out, and changes nothing.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout
)]

mod empty_storage;
mod invalid_lines;
mod invalid_requests;
mod refused;
mod repeated;
mod ways_out;

use stor_api::client::Filter;
use stor_api::objects::SnapshotState;
use stor_tests::cluster::Cluster;

use crate::backups::{MIB, fill, noise};

/// Checks that a command and its dry run are both refused with `expected`.
fn refused(cluster: &Cluster, line: &str, expected: &str) -> anyhow::Result<()> {
    crate::backups::refused(cluster, &format!("{line} --dry-run"), expected)?;
    crate::backups::refused(cluster, &format!("{line} --yes"), expected)
}

fn ready_snapshots(cluster: &Cluster, volume: &str) -> anyhow::Result<Vec<String>> {
    let all = cluster
        .run(cluster.client().snapshots(&Filter::default()))?
        .into_iter();
    let ready = all.filter(|one| one.volume == volume && one.state == SnapshotState::Ready);
    Ok(ready.map(|one| one.name).collect())
}

/// Lists all nodes, pools, classes and volumes, so that a test can check that the catalogue is unchanged.
fn catalogue(cluster: &Cluster) -> anyhow::Result<Vec<String>> {
    let client = cluster.client();
    let mut all: Vec<String> = Vec::new();
    for node in cluster.run(client.nodes())? {
        all.push(format!("node {} {}", node.name, node.revision));
    }
    for pool in cluster.run(client.pools())? {
        all.push(format!("pool {} {} {}", pool.name, pool.node, pool.revision));
    }
    for class in cluster.run(client.classes())? {
        all.push(format!("class {}", class.spec.name));
    }
    for volume in cluster.run(client.volumes(&Filter::default()))? {
        all.push(format!("volume {} {}", volume.name, volume.size_bytes));
    }
    Ok(all)
}

fn truncated(text: &str) -> String {
    let mut short: String = text.chars().take(160).collect();
    if short.len() < text.len() {
        short.push('…');
    }
    short
}

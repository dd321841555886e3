//! Mistakes of an operator, on healthy and on damaged storage: what is refused, what is reported, and the ways out.

#![allow(clippy::indexing_slicing, clippy::print_stdout, reason = "tests")]

mod commands;
mod empty_storage;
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

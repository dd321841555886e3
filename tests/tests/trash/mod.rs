//! A deleted or overwritten volume comes back, and a name can change.

#![allow(clippy::indexing_slicing, reason = "tests")]

mod defaults;
mod rename;
mod undelete;

use stor_tests::cluster::Cluster;

use crate::backups::digest;
use crate::consequences::run_all;

/// The digest of a volume or a snapshot.
fn content(cluster: &Cluster, object: &str) -> anyhow::Result<blake3::Hash> {
    run_all(
        cluster,
        &format!("volume export {object} {{dir}}/exported --force"),
    )?;
    digest(&cluster.scratch().join("exported"))
}

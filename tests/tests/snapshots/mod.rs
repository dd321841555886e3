//! Tests of snapshots of volumes in use. The replicas of a snapshot are identical, capture a single point in
//! time and can be restored. A crash during any operation leaves nothing behind.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "tests"
)]

pub(crate) mod aged;
mod btrfs;
mod clones;
pub(crate) mod consistency;
mod copy_on_write;
mod crashes;
pub(crate) mod damage;
mod every_step;
mod files;
mod freeze;
pub(crate) mod rebuild;
mod restore_placement;
mod restored;
mod schedules;
pub(crate) mod sparse;

use std::path::Path;

use stor_tests::cluster::{Cluster, Setup};
use stor_tests::{reflink, skip};

/// Runs a test on a cluster with one controller and pools that support reflink.
pub(crate) fn with(name: &str, test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    with_setup(name, Setup::ONE_CONTROLLER, test)
}

/// Like [`with`], but with a custom number of controllers or custom timeouts.
pub(crate) fn with_setup(
    name: &str,
    setup: Setup,
    test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    with_file_system(name, setup, reflink::XFS, test)
}

/// Like [`with_setup`], but with the pools on the given type of file system.
pub(crate) fn with_file_system(
    name: &str,
    setup: Setup,
    kind: reflink::Kind,
    test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if let Some(missing) = kind.missing() {
        skip::skipped(name, &missing);
        return Ok(());
    }
    let mut cluster = Cluster::start_prepared(setup, |dir: &Path| kind.mount(dir))?;
    let result = test(&mut cluster).and_then(|()| cluster.check_no_orphans());
    if result.is_err() {
        cluster.keep_logs();
    }
    result
}

//! Snapshots of volumes in use: their copies are equal, hold one moment, and become volumes again; whoever dies in
//! the middle, nothing is left behind.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::print_stdout,
    reason = "tests"
)]

mod anew;
mod btrfs;
mod clones;
mod copies;
mod copying;
mod deaths;
mod elsewhere;
mod every_step;
mod files;
mod restored;

use std::path::Path;

use stor_tests::cluster::{Cluster, Setup};
use stor_tests::{reflink, skip};

/// Runs a test on a cluster with one controller whose pools can share blocks.
pub(crate) fn with(name: &str, test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    with_setup(name, Setup::ONE_CONTROLLER, test)
}

/// The same with other controllers or timeouts.
pub(crate) fn with_setup(
    name: &str,
    setup: Setup,
    test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    with_on(name, setup, reflink::XFS, test)
}

/// The same on a file system of a certain kind.
pub(crate) fn with_on(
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
    let done = test(&mut cluster).and_then(|()| cluster.leaves_nothing());
    if done.is_err() {
        cluster.keep_logs();
    }
    done
}

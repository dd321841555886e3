//! The Kubernetes driver against real processes and real mounts: what the interface asks of every driver, what its own
//! suite does not test, and what happens when parts of it die.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout
)]

mod clusters;
mod data;
mod fitness;
mod killed;
mod kubelet;
mod machine;
mod outages;
mod places;
mod sanity;
mod unmade;

use std::time::Duration;

use stor_api::objects::TenantSpec;
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::skip;

/// Volumes of the tests. xfs wants 300 MiB and more; nothing of it is taken before it is used.
const SIZE: i64 = 384 << 20;

/// When something dies: `usual` moments, or as many as the variable `STOR_KILLS` says, spread over `span` as evenly as so many can be.
fn moments(usual: u32, span: Duration) -> anyhow::Result<impl Iterator<Item = Duration>> {
    /// The golden ratio's: however many there are, the next one falls into the largest gap.
    const STEP: f64 = 0.618_033_988_749_895;
    let count = std::env::var("STOR_KILLS").map_or(Ok(usual), |text| text.parse())?;
    Ok((0..count).map(move |number| span.mul_f64((f64::from(number) * STEP).fract())))
}

fn tenant(name: &str) -> TenantSpec {
    TenantSpec {
        name: name.to_owned(),
        ..TenantSpec::default()
    }
}

/// Runs a test where volumes can be mounted; devices of all clusters of a machine have names of one kind.
fn with_mounts(test: &str, body: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    cluster::with(|cluster| if_mounts_work(test, cluster, body))
}

/// Runs the body of a test, or reports the test as skipped if the node cannot mount volumes.
fn if_mounts_work(
    test: &str,
    cluster: &mut Cluster,
    body: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    match skip::without_lasting_devices(cluster, CLIENT, "fuse")? {
        Some(missing) => {
            skip::skipped(test, &missing);
            Ok(())
        }
        None => body(cluster),
    }
}

/// [`with_mounts`] on a cluster with three controllers.
fn with_three_controllers(
    test: &str,
    body: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| if_mounts_work(test, cluster, body))
}

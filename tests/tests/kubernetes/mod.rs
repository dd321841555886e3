//! Tests of the CSI driver with real processes and real mounts. They cover the requirements of the CSI
//! specification, cases that the CSI sanity suite omits, and crashes of the driver's components.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::indexing_slicing,
    clippy::panic,
    clippy::print_stdout
)]

mod backups;
mod churn;
mod clusters;
mod crashes;
mod data;
mod encryption;
mod failed_create;
mod file_systems;
mod kubelet;
mod liveness;
mod mounted;
mod node_lifecycle;
mod outages;
mod placement;
mod read_only;
mod refusals;
mod sanity;
mod storage_classes;
mod virtual_machine;

use std::time::Duration;

use stor_api::objects::TenantSpec;
use stor_tests::cluster::{self, CLIENT, Cluster};
use stor_tests::skip;

/// Size of the test volumes. xfs needs at least 300 MiB. Space is allocated only when it is written.
const SIZE: i64 = 384 << 20;

/// Delays after which to kill a process, spread evenly over `span`. Their number is `STOR_KILLS`, or
/// `default_count` if that variable is not set.
fn kill_delays(default_count: u32, span: Duration) -> anyhow::Result<impl Iterator<Item = Duration>> {
    /// Fractional part of the golden ratio. With this step, each new delay falls into the largest remaining
    /// gap.
    const STEP: f64 = 0.618_033_988_749_895;
    let count = std::env::var("STOR_KILLS").map_or(Ok(default_count), |text| text.parse())?;
    Ok((0..count).map(move |number| span.mul_f64((f64::from(number) * STEP).fract())))
}

fn tenant(name: &str) -> TenantSpec {
    TenantSpec {
        name: name.to_owned(),
        ..TenantSpec::default()
    }
}

/// Runs a test on a new cluster, or skips it if volumes cannot be mounted. All clusters on a machine share
/// one namespace for device names.
fn with_mounts(test: &str, body: impl FnOnce(&mut Cluster) -> anyhow::Result<()>) -> anyhow::Result<()> {
    cluster::with(|cluster| if_mounts_work(test, cluster, body))
}

/// Runs the body of a test, or reports the test as skipped if the node cannot mount volumes.
fn if_mounts_work(
    test: &str,
    cluster: &mut Cluster,
    body: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    match skip::missing_device_recovery(cluster, CLIENT, "fuse")? {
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

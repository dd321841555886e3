//! The current disks of a node, for a request that selects some.

use stor_proto::satellite::{Disk, ScanRequest};

use crate::cluster::Context;

/// The disks of a node.
#[derive(Debug)]
pub struct Scan {
    /// Its block devices.
    pub disks: Vec<Disk>,
    /// The node has not responded in time, so these are from its last status.
    pub is_late: bool,
}

/// Has the node scan its disks, so that one that was just plugged in or written to is seen as it is. Falls back to the
/// node's last status. Returns `None` if the node is not connected. Cancel-safe.
pub async fn scan(ctx: &Context, node: &str) -> Option<Scan> {
    let observed = ctx.cluster().observed.snapshot();
    let report = observed.node(node)?;
    Some(
        match ctx.cluster().sessions.request(node, ScanRequest::default()).await {
            Ok(response) => Scan {
                disks: response.disks,
                is_late: false,
            },
            Err(_) => Scan {
                disks: report.disks.clone(),
                is_late: true,
            },
        },
    )
}

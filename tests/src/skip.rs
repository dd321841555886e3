//! Checks for prerequisites whose absence makes a test skip.

pub use stor_test_support::skipped;

use crate::cluster::Cluster;

/// What a node lacks for devices that survive an engine restart: the transport itself, or a kernel that
/// resends outstanding requests to the next engine. `None` if nothing is missing.
pub fn missing_device_recovery(
    cluster: &Cluster,
    node: &str,
    transport: &str,
) -> anyhow::Result<Option<String>> {
    if let Some(missing) = missing_transport(cluster, node, transport)? {
        return Ok(Some(missing));
    }
    let node = cluster.run(cluster.client().node(node))?;
    let support = node.transports.into_iter().find(|t| t.name == transport);
    Ok(support.map(|t| t.remedy).filter(|remedy| !remedy.is_empty()))
}

/// Whether this process has the capability to grow a mounted ext4 file system.
pub fn may_grow_ext4() -> anyhow::Result<bool> {
    let capabilities = rustix::thread::capabilities(None)?;
    Ok(capabilities
        .effective
        .contains(rustix::thread::CapabilitySet::SYS_RESOURCE))
}

/// What a node reports as missing for a transport; `None` if the transport is available.
pub fn missing_transport(cluster: &Cluster, node: &str, transport: &str) -> anyhow::Result<Option<String>> {
    let node = cluster.run(cluster.client().node(node))?;
    let found = node.transports.iter().find(|t| t.name == transport);
    Ok(match found {
        Some(t) if t.available => None,
        Some(t) => Some(t.remedy.clone()),
        None => Some(format!(
            "node {} does not report transport {transport}",
            node.name
        )),
    })
}

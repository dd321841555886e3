//! What a test needs and the cluster can't give.

pub use stor_test_support::skipped;

use crate::cluster::Cluster;

/// What a node lacks for devices that outlive their engine: the transport itself, or a kernel that gives unanswered requests
/// to the next engine.
pub fn without_lasting_devices(
    cluster: &Cluster,
    node: &str,
    transport: &str,
) -> anyhow::Result<Option<String>> {
    if let Some(missing) = without_transport(cluster, node, transport)? {
        return Ok(Some(missing));
    }
    let node = cluster.run(cluster.client().node(node))?;
    let weak = node.transports.into_iter().find(|t| t.name == transport);
    Ok(weak.map(|t| t.remedy).filter(|remedy| !remedy.is_empty()))
}

/// Whether a mounted ext4 can be grown from here.
pub fn may_grow_ext4() -> anyhow::Result<bool> {
    let rights = rustix::thread::capabilities(None)?;
    Ok(rights
        .effective
        .contains(rustix::thread::CapabilitySet::SYS_RESOURCE))
}

/// What a node lacks for a transport, as it says itself; `None` when it lacks nothing.
pub fn without_transport(cluster: &Cluster, node: &str, transport: &str) -> anyhow::Result<Option<String>> {
    let node = cluster.run(cluster.client().node(node))?;
    let found = node.transports.iter().find(|t| t.name == transport);
    Ok(match found {
        Some(t) if t.available => None,
        Some(t) => Some(t.remedy.clone()),
        None => Some(format!(
            "node {} does not tell of transport {transport}",
            node.name
        )),
    })
}

//! What a storage team offers its tenants: a bill, and shared images. Their I/O limits are in the suite `overload`.

mod images;
pub(crate) mod usage;

use stor_tests::cluster::Cluster;

/// Creates a tenant, and returns the option that makes `storctl` act as it.
fn tenant(cluster: &Cluster, name: &str) -> anyhow::Result<String> {
    let file = cluster.scratch().join(name);
    drop(std::fs::remove_file(&file));
    cluster.storctl_line(&format!("tenant create {name}"))?;
    cluster.storctl_line(&format!("tenant token {name} --file {}", file.display()))?;
    Ok(format!("--token-file {}", file.display()))
}

//! Waiting for snapshots.

use stor_api::objects::{Pool, Snapshot};
use stor_api::{reads, size};
use stor_client::snapshot;

use super::until_read;
use crate::context::Context;
use crate::error::Failure;
use crate::snapshot_name::Name;

/// Warns in advance if the operation will be slow: pools without reflink support copy all allocated data.
pub async fn warn_of_copying(context: &Context, volumes: &[&str]) -> Result<(), Failure> {
    let pools = context.client.pools().await?;
    let mut copying = Vec::new();
    for volume in volumes {
        let Ok(volume) = context.client.volume(volume).await else {
            // The request that follows reports the error for this volume.
            continue;
        };
        for replica in &volume.replicas {
            let needs_full_copy = |pool: &&Pool| {
                pool.name == replica.pool && pool.node == replica.node && pool.snapshots == "copy"
            };
            if pools.iter().any(|pool| needs_full_copy(&pool)) {
                let location = format!(
                    "{} on {} ({})",
                    replica.pool,
                    replica.node,
                    size::format(replica.allocated_bytes)
                );
                if !copying.contains(&location) {
                    copying.push(location);
                }
            }
        }
    }
    if !copying.is_empty() {
        context.out.remark(&format!(
            "no reflink support in pool {}: all allocated data will be copied, which takes time and extra \
             space",
            copying.join(", ")
        ));
    }
    Ok(())
}

/// Waits until a snapshot is ready.
pub async fn wait_until_ready(context: &Context, name: &Name) -> Result<Snapshot, Failure> {
    let (operation, read) = (
        format!("creation of snapshot {name}"),
        reads::snapshot(&name.volume, &name.name),
    );
    until_read(context, &operation, read, |found| {
        snapshot::ready(&name.to_string(), found)
    })
    .await
}

/// Waits until the deletion of a snapshot is complete.
pub async fn wait_until_deleted(context: &Context, name: &Name) -> Result<(), Failure> {
    let (operation, read) = (
        format!("deletion of snapshot {name}"),
        reads::snapshot(&name.volume, &name.name),
    );
    until_read(context, &operation, read, snapshot::deleted).await
}

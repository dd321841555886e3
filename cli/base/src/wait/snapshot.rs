//! Waiting for snapshots.

use stor_api::client::Error;
use stor_api::objects::{Pool, Snapshot, SnapshotCopyState, SnapshotState};
use stor_api::size;

use crate::context::Context;
use crate::error::Failure;
use crate::snapshot_name::Name;
use crate::wait::{self, PollResult};

/// Returns the progress message for a snapshot that is not ready, and the percentage copied on its slowest
/// replica.
pub fn creation_progress(snapshot: &Snapshot) -> (&'static str, Option<f64>) {
    let copying = snapshot
        .copies
        .iter()
        .filter(|copy| copy.state == SnapshotCopyState::Copying);
    let slowest = copying
        .map(|copy| percent(copy.copied_bytes.unwrap_or(0), snapshot.size_bytes))
        .min();
    match slowest {
        Some(percent) => ("being copied; writes continue", Some(f64::from(percent))),
        None => ("being created", None),
    }
}

/// `done` as a percentage of `size`.
pub fn percent(done: u64, size: u64) -> u8 {
    u8::try_from(u128::from(done) * 100 / u128::from(size.max(1))).unwrap_or(100)
}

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
    wait::until(context, &format!("creation of snapshot {name}"), || async {
        let snapshot = context.client.snapshot(&name.volume, &name.name).await?;
        match snapshot.state {
            SnapshotState::Creating => {
                let (status, percent) = creation_progress(&snapshot);
                Ok(PollResult::Pending(status.to_owned(), percent))
            }
            SnapshotState::Ready => Ok(PollResult::Done(snapshot)),
            SnapshotState::Failed => {
                Err(Failure::failed(format!("cannot create snapshot {name}")).detail(snapshot.reason))
            }
            SnapshotState::Deleting => Err(Failure::failed(format!("snapshot {name} is being deleted"))),
        }
    })
    .await
}

/// Waits until the deletion of a snapshot is complete.
pub async fn wait_until_deleted(context: &Context, name: &Name) -> Result<(), Failure> {
    wait::until(context, &format!("deletion of snapshot {name}"), || async {
        match context.client.snapshot(&name.volume, &name.name).await {
            Err(Error::NotFound { .. }) => Ok(PollResult::Done(())),
            Err(error) => Err(error.into()),
            Ok(snapshot) if snapshot.state != SnapshotState::Deleting => Ok(PollResult::Done(())),
            Ok(snapshot) => {
                let nodes: Vec<&str> = snapshot.copies.iter().map(|copy| copy.node.as_str()).collect();
                Ok(PollResult::Pending(
                    format!("removing snapshot replicas on {}", nodes.join(", ")),
                    None,
                ))
            }
        }
    })
    .await
}

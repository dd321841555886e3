//! Waiting for volumes and their attachments.

use stor_api::objects::{Attachment, Volume};
use stor_api::reads;
use stor_client::{attachment, volume};

use super::until_read;
use crate::context::Context;
use crate::error::{Exit, Failure};

/// Waits until a volume can be attached.
pub async fn wait_until_created(context: &Context, name: &str) -> Result<Volume, Failure> {
    let operation = format!("creation of volume {name}");
    until_read(context, &operation, reads::volume(name), |found| {
        volume::created(name, found)
    })
    .await
}

/// Waits until a volume has at least `bytes`.
pub async fn wait_until_resized(context: &Context, name: &str, bytes: u64) -> Result<Volume, Failure> {
    let operation = format!("resize of volume {name}");
    until_read(context, &operation, reads::volume(name), |found| {
        volume::resized(name, bytes, found)
    })
    .await
}

/// Waits until an attachment serves I/O.
pub async fn wait_until_attached(context: &Context, name: &str, node: &str) -> Result<Attachment, Failure> {
    let operation = format!("attach of volume {name} on node {node}");
    until_read(context, &operation, reads::volume(name), |found| {
        attachment::attached(name, node, found)
    })
    .await
}

/// Waits until the volume is detached from `node`.
pub async fn wait_until_detached(context: &Context, name: &str, node: &str) -> Result<(), Failure> {
    let operation = format!("detach of volume {name} from node {node}");
    until_read(context, &operation, reads::volume(name), |found| {
        attachment::detached(node, found.as_ref())
    })
    .await
}

/// Waits until the deletion of a volume is complete.
pub async fn wait_until_deleted(context: &Context, name: &str) -> Result<(), Failure> {
    let operation = format!("deletion of volume {name}");
    let result = until_read(context, &operation, reads::volume(name), volume::deleted).await;
    result.map_err(|failure| match failure.exit {
        Exit::TimedOut => failure.help(format!(
            "the deletion continues when the nodes are available; to finish without them and list the \
             replicas left behind, run `storctl volume delete {name} --force`"
        )),
        _ => failure,
    })
}

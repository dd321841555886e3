//! Volumes of a quickstart: creates the demo volume of a new cluster, so that a device is available
//! immediately, and lists the volumes for the welcome screen.

use std::time::Duration;

use stor_api::calls;
use stor_api::client::Filter;
use stor_api::name::TransportKind;
use stor_api::objects::{Attachment, AttachmentSpec, AttachmentState, NodeKind, Volume, VolumeSpec};

use super::cluster::Cluster;
use super::topology::{CLIENT, POOL};
use crate::error::Failure;
use crate::output::note;
use crate::wait::Poller;
use crate::wait::volume::{wait_until_attached, wait_until_created, wait_until_detached};

/// Name of the demo volume.
pub(crate) const DEMO: &str = "demo";
/// Size of the volumes that a quickstart creates.
pub(crate) const SIZE: u64 = 1 << 30;
const OPERATION_TIMEOUT: Duration = Duration::from_mins(1);
/// Time allowed for a device to appear, which normally takes under a second. If the device cannot be created,
/// the satellite retries indefinitely.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time allowed for the engines of previously attached volumes to restart.
const REATTACH_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the spec of a volume of [`SIZE`] bytes with two replicas, or one replica if there is only one
/// storage node.
pub(crate) async fn spec(cluster: &Cluster, name: &str) -> Result<VolumeSpec, Failure> {
    let nodes = cluster.client().nodes().await?;
    let storage = nodes.iter().filter(|n| n.kind == NodeKind::Storage).count();
    Ok(VolumeSpec {
        name: name.to_owned(),
        size_bytes: SIZE,
        replicas: Some(if storage > 1 { 2 } else { 1 }),
        pool: Some(POOL.to_owned()),
        ..VolumeSpec::default()
    })
}

/// Creates the demo volume and attaches it on the client node. Errors are printed but are not fatal, because
/// the cluster is running anyway.
pub(crate) async fn create_demo(cluster: &Cluster) {
    note(&format!("creating volume {DEMO}"));
    if let Err(failure) = try_demo(cluster).await {
        note(&failure.render());
        note("continuing without the demo volume");
    }
}

async fn try_demo(cluster: &Cluster) -> Result<(), Failure> {
    cluster
        .client()
        .send(calls::create_volume(&spec(cluster, DEMO).await?))
        .await?;
    wait_until_created(&cluster.context(OPERATION_TIMEOUT), DEMO).await?;
    let Err(failure) = attach(cluster, None).await else {
        return Ok(());
    };
    // All clusters on a machine share `/dev/stor`, so another cluster may have a device with this name. A
    // socket is always available.
    note(&failure.render());
    note(&format!("serving volume {DEMO} on a socket instead"));
    cluster.client().send(calls::detach(DEMO, CLIENT, false)).await?;
    wait_until_detached(&cluster.context(OPERATION_TIMEOUT), DEMO, CLIENT).await?;
    attach(cluster, Some(TransportKind::Socket.as_str())).await
}

async fn attach(cluster: &Cluster, transport: Option<&str>) -> Result<(), Failure> {
    let attachment_spec = AttachmentSpec {
        node: CLIENT.to_owned(),
        transport: transport.map(str::to_owned),
        ..AttachmentSpec::default()
    };
    cluster
        .client()
        .send(calls::attach(DEMO, &attachment_spec))
        .await?;
    wait_until_attached(&cluster.context(DEVICE_TIMEOUT), DEMO, CLIENT)
        .await
        .map(drop)
}

/// Returns all volumes once every attachment is served again, or in their current state after a timeout. If
/// the request fails, prints the error and returns an empty list.
pub(crate) async fn wait_until_served(cluster: &Cluster) -> Vec<Volume> {
    let mut poller = Poller::new(REATTACH_TIMEOUT);
    loop {
        let mut volumes = match cluster.client().volumes(&Filter::default()).await {
            Ok(volumes) => volumes,
            Err(error) => {
                note(&Failure::from(error).with_context("cannot list volumes").render());
                return Vec::new();
            }
        };
        volumes.sort_by(|one, other| one.name.cmp(&other.name));
        let mut all = volumes.iter().flat_map(|volume| &volume.attachments);
        if all.all(is_settled) || !poller.pause().await {
            return volumes;
        }
    }
}

fn is_settled(attachment: &Attachment) -> bool {
    match attachment.state {
        AttachmentState::Attached | AttachmentState::Suspended => path(attachment).is_some(),
        AttachmentState::Failed | AttachmentState::Detaching => true,
        AttachmentState::Attaching | AttachmentState::Unknown => false,
    }
}

/// Returns the attachment's device path, or else its NBD URI.
pub(crate) fn path(attachment: &Attachment) -> Option<&str> {
    [&attachment.device, &attachment.nbd_uri]
        .into_iter()
        .map(String::as_str)
        .find(|path| !path.is_empty())
}

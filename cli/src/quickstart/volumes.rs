//! Volumes of a quickstart: the one a new cluster begins with, so that there is a device to try at once, and what is
//! shown of all of them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use stor_api::client::Filter;
use stor_api::objects::{Attachment, AttachmentSpec, AttachmentState, NodeKind, Volume, VolumeSpec};

use super::LOOK;
use super::cluster::Cluster;
use super::topology::{CLIENT, POOL};
use crate::commands::volume::{attached, created, detached};
use crate::error::Failure;
use crate::output::note;

/// The first volume.
pub(crate) const DEMO: &str = "demo";
/// Of the volumes a quickstart makes.
pub(crate) const SIZE: u64 = 1 << 30;
const CREATE: Duration = Duration::from_mins(1);
/// A device is there within a second. One that can't be made is tried again and again by its satellite.
const DEVICE: Duration = Duration::from_secs(10);
/// Engines of volumes that were attached when the cluster was stopped are there again within this time.
const BACK: Duration = Duration::from_secs(30);

/// A volume of [`SIZE`] with two copies, or with one where there is one storage node.
pub(crate) async fn spec(cluster: &Cluster, name: &str) -> Result<VolumeSpec, Failure> {
    let nodes = cluster.client().nodes().await?;
    let storage = nodes.iter().filter(|n| n.kind == NodeKind::Storage).count();
    Ok(VolumeSpec {
        name: name.to_owned(),
        size_bytes: SIZE,
        class: None,
        replicas: Some(if storage > 1 { 2 } else { 1 }),
        pool: Some(POOL.to_owned()),
        tags: Vec::new(),
        spread: None,
        together: None,
        near: BTreeMap::new(),
        min_in_sync: None,
        tenant: None,
    })
}

/// Makes the first volume and attaches it on the client node. What goes wrong is told and ends nothing: the cluster is
/// up all the same.
pub(crate) async fn make_demo(cluster: &Cluster) {
    note(&format!("making volume {DEMO}"));
    if let Err(failure) = try_demo(cluster).await {
        note(&failure.render());
        note("the cluster goes on without it");
    }
}

async fn try_demo(cluster: &Cluster) -> Result<(), Failure> {
    cluster
        .client()
        .create_volume(&spec(cluster, DEMO).await?)
        .await?;
    created(&cluster.context(CREATE), DEMO).await?;
    let Err(failure) = attach(cluster, None).await else {
        return Ok(());
    };
    // Clusters of one machine share /dev/stor: another one may have a volume of this name. A socket is always to be had.
    note(&failure.render());
    note(&format!("serving volume {DEMO} on a socket instead"));
    cluster.client().detach(DEMO, CLIENT, false).await?;
    detached(&cluster.context(CREATE), DEMO, CLIENT).await?;
    attach(cluster, Some("socket")).await
}

async fn attach(cluster: &Cluster, transport: Option<&str>) -> Result<(), Failure> {
    let wish = AttachmentSpec {
        node: CLIENT.to_owned(),
        transport: transport.map(str::to_owned),
        ..AttachmentSpec::default()
    };
    cluster.client().attach(DEMO, &wish).await?;
    attached(&cluster.context(DEVICE), DEMO, CLIENT).await.map(drop)
}

/// All volumes, once those that are attached are served again, or after a while as they are then. None, which is told,
/// when nobody answers.
pub(crate) async fn served(cluster: &Cluster) -> Vec<Volume> {
    let deadline = Instant::now() + BACK;
    loop {
        let mut volumes = match cluster.client().volumes(&Filter::default()).await {
            Ok(volumes) => volumes,
            Err(error) => {
                note(&Failure::from(error).during("volumes can't be listed").render());
                return Vec::new();
            }
        };
        volumes.sort_by(|one, other| one.name.cmp(&other.name));
        let mut all = volumes.iter().flat_map(|volume| &volume.attachments);
        if all.all(is_settled) || Instant::now() >= deadline {
            return volumes;
        }
        tokio::time::sleep(LOOK).await;
    }
}

fn is_settled(attachment: &Attachment) -> bool {
    match attachment.state {
        AttachmentState::Attached | AttachmentState::Suspended => path(attachment).is_some(),
        AttachmentState::Failed | AttachmentState::Detaching => true,
        AttachmentState::Attaching | AttachmentState::Unknown => false,
    }
}

/// The device, or where NBD clients reach it.
pub(crate) fn path(attachment: &Attachment) -> Option<&str> {
    [&attachment.device, &attachment.nbd_uri]
        .into_iter()
        .map(String::as_str)
        .find(|path| !path.is_empty())
}

//! The smoke test of `quickstart --once`. Each step prints its measurements, and the first failure ends the
//! test. In every case, [`clean`] removes the test's mount and attachments.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use stor_api::calls;
use stor_api::client::{Error, Filter};
use stor_api::name::TransportKind;
use stor_api::objects::{Attachment, AttachmentSpec, Node, NodeKind, Volume};
use stor_api::size;

use super::cluster::Cluster;
use super::topology::CLIENT;
use super::volumes::{self, SIZE};
use crate::error::{Exit, Failure};
use crate::output::Output;
use crate::wait::volume::{wait_until_attached, wait_until_created, wait_until_deleted, wait_until_detached};

mod command;
mod image;
mod load;
mod nbd;
mod outage;
mod replicas;
mod reporter;
mod tree;
mod volume_access;

use load::Written;
use reporter::Reporter;
use volume_access::VolumeAccess;

/// Name of the test volume. A volume with this name from an earlier, failed run is deleted.
const VOLUME: &str = "once";
/// Timeout for one step.
const STEP_TIMEOUT: Duration = Duration::from_mins(4);
const OPERATION_TIMEOUT: Duration = Duration::from_mins(1);

/// Runs the smoke test.
pub(crate) async fn run(cluster: &Cluster, out: &Output) -> Result<(), Failure> {
    let mut reporter = Reporter::new(out.clone(), cluster.layout().dir())?;
    let result = Box::pin(run_steps(cluster, &mut reporter)).await;
    reporter.end(result.is_ok())?;
    result
}

async fn run_steps(cluster: &Cluster, reporter: &mut Reporter) -> Result<(), Failure> {
    remove_leftovers(cluster).await?;
    let client = cluster.client().node(CLIENT).await?;
    let mounts = volume_access::can_mount(&client);
    let (volume, attachment) = reporter
        .step(
            "create a volume and attach it",
            STEP_TIMEOUT,
            create(cluster, &client, mounts.is_none()),
        )
        .await?;
    let access = VolumeAccess::of(cluster.layout(), &attachment, mounts)?;
    let content = reporter
        .step(access.fill_title(), STEP_TIMEOUT, access.fill())
        .await?;
    let outage = reporter
        .step(
            "kill -9 a storage node under load",
            STEP_TIMEOUT,
            outage::kill(cluster, &volume, &access),
        )
        .await?;
    let written = reporter
        .step(
            "restart the node, resync missed writes",
            STEP_TIMEOUT,
            outage::restart_node(cluster, outage),
        )
        .await?;
    reporter
        .step(
            "detach, compare replicas byte for byte",
            STEP_TIMEOUT,
            compare(cluster, &access),
        )
        .await?;
    let other = reporter
        .step(
            "attach on another node, verify all data",
            STEP_TIMEOUT,
            verify_on_other_node(cluster, &access, &content, &written),
        )
        .await?;
    reporter
        .step(
            "detach and delete",
            STEP_TIMEOUT,
            delete(cluster, &volume, &other),
        )
        .await
}

/// Removes the mount, attachments and volume of an earlier run.
async fn remove_leftovers(cluster: &Cluster) -> Result<(), Failure> {
    clean(cluster).await;
    match cluster.client().send(calls::delete_volume(VOLUME, false)).await {
        Ok(()) => wait_until_deleted(&cluster.context(OPERATION_TIMEOUT), VOLUME).await,
        Err(Error::NotFound { .. }) => Ok(()),
        Err(error) => {
            Err(Failure::from(error).with_context("cannot delete the volume of an earlier smoke test"))
        }
    }
}

/// Unmounts and detaches the test volume. Errors are printed, not returned.
pub(crate) async fn clean(cluster: &Cluster) {
    if let Err(failure) = volume_access::unmount(cluster.layout()).await {
        crate::output::note(&failure.render());
    }
    let Ok(volume) = cluster
        .client()
        .with_timeout(Duration::from_secs(5))
        .volume(VOLUME)
        .await
    else {
        return;
    };
    for attachment in volume.attachments {
        let result = match cluster
            .client()
            .send(calls::detach(VOLUME, &attachment.node, false))
            .await
        {
            Ok(()) => {
                wait_until_detached(
                    &cluster.context(Duration::from_secs(30)),
                    VOLUME,
                    &attachment.node,
                )
                .await
            }
            Err(error) => Err(error.into()),
        };
        if let Err(failure) = result {
            crate::output::note(&failure.render());
        }
    }
}

/// The result of a step: its value and a summary for the report.
type StepResult<T> = Result<(T, String), Failure>;

async fn create(cluster: &Cluster, client: &Node, over_nbd: bool) -> StepResult<(Volume, Attachment)> {
    let spec = volumes::spec(cluster, VOLUME).await?;
    let context = cluster.context(OPERATION_TIMEOUT);
    let begin = Instant::now();
    cluster.client().send(calls::create_volume(&spec)).await?;
    wait_until_created(&context, VOLUME).await?;
    let create_time = begin.elapsed();
    let transport = over_nbd.then(|| TransportKind::Socket.to_string());
    let attachment_spec = AttachmentSpec {
        node: client.name.clone(),
        transport,
        ..AttachmentSpec::default()
    };
    cluster
        .client()
        .send(calls::attach(VOLUME, &attachment_spec))
        .await?;
    let attachment = wait_until_attached(&context, VOLUME, &client.name).await?;
    let total_time = begin.elapsed();
    let volume = cluster.client().volume(VOLUME).await?;
    let nodes: Vec<&str> = volume.replicas.iter().map(|r| r.node.as_str()).collect();
    let summary = format!(
        "{} on {}; attached after {} ms (created after {} ms), {}",
        size::format(volume.size_bytes),
        nodes.join(" and "),
        total_time.as_millis(),
        create_time.as_millis(),
        if attachment.device.is_empty() {
            &attachment.nbd_uri
        } else {
            &attachment.device
        },
    );
    Ok(((volume, attachment), summary))
}

async fn compare(cluster: &Cluster, access: &VolumeAccess) -> StepResult<()> {
    access.release(cluster.layout()).await?;
    cluster
        .client()
        .send(calls::detach(VOLUME, CLIENT, false))
        .await?;
    wait_until_detached(&cluster.context(OPERATION_TIMEOUT), VOLUME, CLIENT).await?;
    let volume = cluster.client().volume(VOLUME).await?;
    let files: Vec<(String, PathBuf)> = volume
        .replicas
        .iter()
        .map(|r| {
            (
                r.node.clone(),
                replicas::data_file(&cluster.layout().pool(&r.node), &volume.id, r.id),
            )
        })
        .collect();
    let size = volume.size_bytes;
    let comparison = command::blocking(STEP_TIMEOUT, "compare the replicas", move || {
        replicas::compare(&files, size)
    })
    .await?;
    Ok((
        (),
        format!(
            "{} identical on {} replicas; {} of data",
            size::format(size),
            comparison.replicas,
            size::format(comparison.data)
        ),
    ))
}

async fn verify_on_other_node(
    cluster: &Cluster,
    access: &VolumeAccess,
    content: &volume_access::Content,
    written: &Written,
) -> StepResult<String> {
    let volume = cluster.client().volume(VOLUME).await?;
    let nodes = cluster.client().nodes().await?;
    let storage = || nodes.iter().filter(|n| n.kind == NodeKind::Storage);
    let has_replica = |node: &Node| volume.replicas.iter().any(|r| r.node == node.name);
    let node = storage().find(|n| !has_replica(n)).or_else(|| storage().next());
    let node = node.ok_or_else(|| Failure::new(Exit::NotFound, "no storage node found"))?;
    let attachment_spec = AttachmentSpec {
        node: node.name.clone(),
        transport: access.transport(),
        read_only: true,
        ..AttachmentSpec::default()
    };
    cluster
        .client()
        .send(calls::attach(VOLUME, &attachment_spec))
        .await?;
    let attachment = wait_until_attached(&cluster.context(OPERATION_TIMEOUT), VOLUME, &node.name).await?;
    let remote_access = access.with_attachment(&attachment)?;
    let summary = remote_access.check(content, written).await?;
    remote_access.release(cluster.layout()).await?;
    let locality = if has_replica(node) {
        "with a local replica"
    } else {
        "without a local replica"
    };
    Ok((node.name.clone(), format!("{}, {locality}: {summary}", node.name)))
}

async fn delete(cluster: &Cluster, volume: &Volume, node: &str) -> StepResult<()> {
    cluster.client().send(calls::detach(VOLUME, node, false)).await?;
    wait_until_detached(&cluster.context(OPERATION_TIMEOUT), VOLUME, node).await?;
    cluster.client().send(calls::delete_volume(VOLUME, false)).await?;
    // The trash keeps it under another name.
    let kept = cluster.client().deleted_volume(&volume.id).await?.name;
    cluster
        .client()
        .send(calls::purge_volume(&volume.id, false))
        .await?;
    wait_until_deleted(&cluster.context(OPERATION_TIMEOUT), &kept).await?;
    let remaining = volume
        .replicas
        .iter()
        .map(|r| replicas::data_file(&cluster.layout().pool(&r.node), &volume.id, r.id));
    let remaining: Vec<String> = remaining
        .filter(|p| p.exists())
        .map(|p| p.display().to_string())
        .collect();
    if !remaining.is_empty() {
        return Err(
            Failure::failed("the volume was deleted, but its files still exist").detail(remaining.join("\n")),
        );
    }
    let filter = Filter::volume(VOLUME);
    match cluster.client().replicas(&filter).await {
        Ok(replicas) if !replicas.is_empty() => Err(Failure::failed(
            "the volume was deleted, but its replicas are still listed",
        )),
        Ok(_) | Err(Error::NotFound { .. }) => Ok(((), "no replicas or files remain".to_owned())),
        Err(error) => Err(error.into()),
    }
}

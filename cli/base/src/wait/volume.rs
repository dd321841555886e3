//! Waiting for volumes and their attachments.

use std::time::{Duration, Instant};

use stor_api::client::{Client, Error};
use stor_api::objects::{Attachment, AttachmentState, Replica, ReplicaState, Volume, VolumeState};

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::wait::{self, PollResult};

/// Waits until a volume can be attached.
pub async fn wait_until_created(context: &Context, name: &str) -> Result<Volume, Failure> {
    let mut failing_since = None;
    wait::until(context, &format!("creation of volume {name}"), async || {
        poll_creation(&context.client, name, &mut failing_since).await
    })
    .await
}

/// How long a replica may stay failed before the creation is reported as failed. A failure that lasts this
/// long, such as a full pool or a broken disk, is unlikely to resolve soon.
const REPLICA_FAILURE_TIMEOUT: Duration = Duration::from_secs(5);

async fn poll_creation(
    client: &Client,
    name: &str,
    failing_since: &mut Option<Instant>,
) -> Result<PollResult<Volume>, Failure> {
    let volume = client.volume(name).await?;
    if !volume
        .replicas
        .iter()
        .any(|replica| replica.state == ReplicaState::Failed)
    {
        *failing_since = None;
    } else if failing_since.get_or_insert_with(Instant::now).elapsed() >= REPLICA_FAILURE_TIMEOUT
        && volume.state == VolumeState::Creating
    {
        return Err(Failure::failed(format!(
            "cannot create the replicas of volume {name} on the selected nodes"
        ))
        .detail(volume.reason)
        .help(format!(
            "fix the cause and the creation resumes automatically; or delete the volume and create it \
                 again to place it elsewhere: storctl volume delete {name}"
        )));
    }
    Ok(match volume.state {
        VolumeState::Creating => {
            let ready = volume
                .replicas
                .iter()
                .filter(|replica| is_created(replica))
                .count();
            let mut status = format!("creating replicas, {ready} of {} ready", volume.replicas.len());
            if !volume.reason.is_empty() {
                status = format!("{status}; {}", volume.reason);
            }
            let copied = volume
                .replicas
                .iter()
                .filter(|candidate| candidate.resync_left_bytes.is_some());
            let copied = copied
                .filter_map(|candidate| candidate.resync_percent)
                .min_by(f64::total_cmp);
            if copied.is_some() {
                status = format!("{status}; copying the snapshot");
            }
            PollResult::Pending(status, copied)
        }
        VolumeState::Failed => {
            return Err(Failure::failed(format!("cannot create volume {name}"))
                .detail(volume.reason)
                .help(format!(
                    "fix the cause, or delete the volume with `storctl volume delete {name}`"
                )));
        }
        VolumeState::Unknown => PollResult::Pending("no node has reported the volume yet".to_owned(), None),
        VolumeState::Healthy
        | VolumeState::Degraded
        | VolumeState::Suspended
        | VolumeState::CatalogueBehind => PollResult::Done(volume),
        VolumeState::Deleting => return Err(Failure::failed(format!("volume {name} is being deleted"))),
    })
}

/// Whether the replica's node has reported that the replica exists.
fn is_created(replica: &Replica) -> bool {
    match replica.state {
        ReplicaState::InSync | ReplicaState::Stale | ReplicaState::Syncing => true,
        ReplicaState::Creating | ReplicaState::Offline | ReplicaState::Failed | ReplicaState::Deleting => {
            false
        }
    }
}

/// Waits until an attachment serves I/O.
pub async fn wait_until_attached(context: &Context, name: &str, node: &str) -> Result<Attachment, Failure> {
    let operation = format!("attach of volume {name} on node {node}");
    wait::until(context, &operation, || {
        poll_attachment(&context.client, name, node)
    })
    .await
}

async fn poll_attachment(client: &Client, name: &str, node: &str) -> Result<PollResult<Attachment>, Failure> {
    let volume = client.volume(name).await?;
    let Some(attachment) = volume.attachments.into_iter().find(|a| a.node == node) else {
        return Err(Failure::new(
            Exit::Conflict,
            format!("volume {name} is no longer attached on node {node}"),
        )
        .detail("another request detached the volume or attached it on another node")
        .help(format!(
            "check its attachments with `storctl volume describe {name}`"
        )));
    };
    let pending = |status: &str| {
        let status = if attachment.reason.is_empty() {
            status.to_owned()
        } else {
            format!("{status}: {}", attachment.reason)
        };
        PollResult::Pending(status, None)
    };
    Ok(match attachment.state {
        AttachmentState::Attached if attachment.device.is_empty() && attachment.nbd_uri.is_empty() => {
            pending("creating the device")
        }
        AttachmentState::Attached => PollResult::Done(attachment),
        AttachmentState::Failed => {
            return Err(
                Failure::failed(format!("cannot attach volume {name} on node {node}"))
                    .detail(attachment.reason)
                    .help(format!(
                        "check the node's transports with `storctl node describe {node}`, or cancel with \
                     `storctl volume detach {name}`"
                    )),
            );
        }
        // The engine has reported what it is waiting for.
        AttachmentState::Attaching if !attachment.reason.is_empty() => {
            PollResult::Pending(attachment.reason.clone(), None)
        }
        AttachmentState::Attaching => pending("starting the engine"),
        AttachmentState::Suspended => pending("I/O is suspended"),
        AttachmentState::Detaching => pending("being detached"),
        AttachmentState::Unknown => pending("the node is offline"),
    })
}

/// Waits until the volume is detached from `node`.
pub async fn wait_until_detached(context: &Context, name: &str, node: &str) -> Result<(), Failure> {
    let operation = format!("detach of volume {name} from node {node}");
    wait::until(context, &operation, || async {
        let volume = context.client.volume(name).await?;
        Ok(match volume.attachments.iter().find(|a| a.node == node) {
            None => PollResult::Done(()),
            Some(a) if a.reason.is_empty() => {
                PollResult::Pending("draining I/O and stopping the engine".to_owned(), None)
            }
            Some(a) => PollResult::Pending(a.reason.clone(), None),
        })
    })
    .await
}

/// Waits until the deletion of a volume is complete.
pub async fn wait_until_deleted(context: &Context, name: &str) -> Result<(), Failure> {
    let result = wait::until(context, &format!("deletion of volume {name}"), || async {
        match context.client.volume(name).await {
            Err(Error::NotFound { .. }) => Ok(PollResult::Done(())),
            Err(error) => Err(error.into()),
            Ok(volume) => Ok(PollResult::Pending(deletion_progress(&volume), None)),
        }
    })
    .await;
    result.map_err(|failure: Failure| match failure.exit {
        Exit::TimedOut => failure.help(format!(
            "the deletion continues when the nodes are available; to finish without them and list the \
             replicas left behind, run `storctl volume delete {name} --force`"
        )),
        _ => failure,
    })
}

fn deletion_progress(volume: &Volume) -> String {
    if !volume.reason.is_empty() {
        return volume.reason.clone();
    }
    let nodes: Vec<&str> = volume.replicas.iter().map(|r| r.node.as_str()).collect();
    format!("removing replicas on {}", nodes.join(", "))
}

//! `storctl volume create --from-volume`: clones a volume. The controller completes the clone even if the
//! client stops waiting.

use stor_api::client::Error;
use stor_api::objects::{RestoreSpec, SnapshotState, Volume, VolumeState};
use stor_api::{calls, name, size};

use crate::context::Context;
use crate::error::Failure;
use crate::existing::Existing;
use crate::output::{Done, note};
use crate::wait::snapshot::{creation_progress, warn_of_copying};
use crate::wait::{self, PollResult};

pub(super) async fn clone(
    context: &Context,
    source: &str,
    spec: &RestoreSpec,
    existing: Option<Existing>,
) -> Result<(), Failure> {
    let request = context.prepare(calls::clone_volume(source, spec)).await?;
    if existing.is_none() {
        warn_of_copying(context, &[source]).await?;
    }
    request.send().await?;
    if context.no_wait {
        let message = format!("volume {} is being created from {source}\n", spec.name);
        return context
            .out
            .created(existing, &Done::new("volume", &spec.name, "creating"), |_| {
                message
            });
    }
    let operation = format!("creation of volume {}", spec.name);
    let volume = wait::until(context, &operation, || poll_clone(context, source, &spec.name)).await?;
    warn_of_loss(context, &spec.name).await;
    context.out.created(existing, &volume, |volume| {
        created_from_message(volume, source, true)
    })
}

/// Warns if a new volume has sectors that its source had lost. The volume exists, so a failed query is no error.
pub(super) async fn warn_of_loss(context: &Context, name: &str) {
    let details = context.client.volume(name).await;
    if details.is_ok_and(|details| !details.checksums.lost_offsets.is_empty()) {
        note(&format!(
            "warning: volume {name} has lost sectors, as its source does; list them with `storctl volume describe {name}`"
        ));
    }
}

async fn poll_clone(context: &Context, source: &str, new: &str) -> Result<PollResult<Volume>, Failure> {
    if let Some(result) = poll_volume(context, new).await? {
        return Ok(result);
    }
    match context.client.snapshot(source, &name::of_clone(new)).await {
        Ok(snapshot) if snapshot.state == SnapshotState::Failed => {
            Err(Failure::failed(format!("cannot create volume {new} from {source}")).detail(snapshot.reason))
        }
        Ok(snapshot) if snapshot.state == SnapshotState::Creating => {
            let (status, percent) = creation_progress(&snapshot);
            Ok(PollResult::Pending(
                format!("the snapshot of {source} is {status}"),
                percent,
            ))
        }
        Ok(_) => Ok(PollResult::Pending("placing replicas".to_owned(), None)),
        // The temporary snapshot is deleted once the volume exists, so check for the volume again.
        Err(Error::NotFound { .. }) => match poll_volume(context, new).await? {
            Some(result) => Ok(result),
            None => Err(
                Failure::failed(format!("cannot create volume {new} from {source}"))
                    .detail("The clone was cancelled or deleted. Run `storctl event list` to see why."),
            ),
        },
        Err(error) => Err(error.into()),
    }
}

async fn poll_volume(context: &Context, name: &str) -> Result<Option<PollResult<Volume>>, Failure> {
    match context.client.volume(name).await {
        Ok(volume) if volume.state == VolumeState::Creating => {
            let copied = volume
                .replicas
                .iter()
                .filter(|replica| replica.resync_left_bytes.is_some());
            let copied = copied
                .filter_map(|replica| replica.resync_percent)
                .min_by(f64::total_cmp);
            let status = "creating replicas".to_owned();
            Ok(Some(PollResult::Pending(status, copied)))
        }
        Ok(volume) => Ok(Some(PollResult::Done(volume))),
        Err(Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

/// Formats the result message for a volume created from a snapshot, a backup or another volume.
pub(crate) fn created_from_message(volume: &Volume, source: &str, done: bool) -> String {
    let nodes: Vec<&str> = volume.replicas.iter().map(|r| r.node.as_str()).collect();
    let (name, size) = (&volume.name, size::format(volume.size_bytes));
    let outcome = if done { "created" } else { "is being created" };
    format!(
        "volume {name} {outcome} from {source}: {size} on {}\n",
        nodes.join(", ")
    )
}

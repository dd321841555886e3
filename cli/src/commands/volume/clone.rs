//! `storctl volume create --from-volume`: clones a volume. The controller completes the clone even if the
//! client stops waiting.

use stor_api::objects::Volume;
use stor_api::{calls, size};
use stor_client::volume::Cloning;

use super::{CopyArgs, check_existing};
use crate::context::Context;
use crate::error::Failure;
use crate::output::{Done, note};
use crate::wait;
use crate::wait::snapshot::warn_of_copying;

pub(super) async fn clone(
    context: &Context,
    source: &str,
    name: String,
    args: CopyArgs,
) -> Result<(), Failure> {
    let existing = check_existing(context, &name, args.if_exists.of_copy()).await?;
    let spec = &args.request(name)?;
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
    let created = async || Ok(Cloning::read(context, source, &spec.name).await?.created());
    let volume = wait::until(context, &operation, created).await?;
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

/// Formats the result message for a volume created from a snapshot, a backup or another volume.
pub(crate) fn created_from_message(volume: &Volume, source: &str, done: bool) -> String {
    let replicas = stor_client::volume::staying(volume);
    let nodes: Vec<&str> = replicas.iter().map(|one| one.node.as_str()).collect();
    let (name, size) = (&volume.name, size::format(volume.size_bytes));
    let outcome = if done { "created" } else { "is being created" };
    let rest = match replicas.iter().filter(|one| done && !one.in_sync).count() {
        0 => String::new(),
        count => format!("; {count} of these replicas still get their data in the background"),
    };
    format!(
        "volume {name} {outcome} from {source}: {size} on {}{rest}\n",
        nodes.join(", ")
    )
}

//! `storctl volume resize`: grows a volume or cancels a pending resize.

use stor_api::client::Client;
use stor_api::objects::{Volume, VolumeChange};
use stor_api::{calls, size};

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::parse::{self, VolumeSize};
use crate::wait::{self, PollResult};

/// The size argument of `volume resize`.
#[derive(Clone, Copy, Debug)]
pub(crate) enum NewSize {
    Total(VolumeSize),
    /// Bytes to add to the current size.
    Increase(u64),
}

impl NewSize {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        match text.trim().strip_prefix('+') {
            Some(increase) => size::parse(increase)
                .map(Self::Increase)
                .map_err(|error| error.to_string()),
            None => parse::volume_size(text).map(Self::Total),
        }
    }
}

pub(super) async fn resize(context: &Context, name: &str, new_size: NewSize) -> Result<(), Failure> {
    let before = context.client.volume(name).await?;
    let wanted = match new_size {
        NewSize::Total(total) => total,
        NewSize::Increase(bytes) => parse::volume_size(&before.size_bytes.saturating_add(bytes).to_string())
            .map_err(|error| Failure::new(Exit::Usage, error))?,
    };
    let change = VolumeChange {
        size_bytes: Some(wanted.bytes),
        ..VolumeChange::default()
    };
    if let Some(requested) = wanted.rounded_from {
        context.out.remark(&format!(
            "size rounded up from {requested} to {} bytes, a multiple of {}",
            wanted.bytes,
            size::BLOCK
        ));
    }
    // The API refuses a size below a pending target, so that a repeated request cannot undo a resize.
    let replaces = |target: &u64| (before.size_bytes..*target).contains(&wanted.bytes);
    if let Some(target) = before.growing_to_bytes.filter(replaces) {
        context.send(calls::cancel_resize(name)).await?;
        context.out.remark(&format!(
            "cancelled the pending resize to {}",
            size::format(target)
        ));
    }
    let volume = context.send(calls::change_volume(name, &change)).await?;
    let volume = if context.no_wait {
        volume
    } else {
        let operation = format!("resize of volume {name}");
        wait::until(context, &operation, || {
            poll_resize(&context.client, name, wanted.bytes)
        })
        .await?
    };
    if volume.attachments.iter().any(|one| one.transport == "ublk") {
        context.out.remark(
            "before Linux 6.16, a ublk device keeps its size until you reattach the volume or move its target",
        );
    }
    context.out.object(&volume, |volume| {
        let current = size::format(volume.size_bytes);
        match volume.growing_to_bytes {
            Some(new_size) => format!(
                "volume {name} is being resized from {current} to {}\n",
                size::format(new_size)
            ),
            None => format!("the size of volume {name} is {current}\n"),
        }
    })
}

pub(super) async fn cancel(context: &Context, name: &str) -> Result<(), Failure> {
    let volume = context.send(calls::cancel_resize(name)).await?;
    context.out.object(&volume, |volume| {
        let size = size::format(volume.size_bytes);
        format!("the size of volume {name} is {size}; no resize is pending\n")
    })
}

async fn poll_resize(client: &Client, name: &str, bytes: u64) -> Result<PollResult<Volume>, Failure> {
    let volume = client.volume(name).await?;
    if volume.size_bytes >= bytes {
        return Ok(PollResult::Done(volume));
    }
    if volume.growing_to_bytes.is_none_or(|target| target < bytes) {
        let title = format!("the resize of volume {name} was cancelled");
        return Err(
            Failure::new(Exit::Conflict, title).help("run `storctl audit list` to see who changed it")
        );
    }
    let reasons: Vec<&str> = volume
        .replicas
        .iter()
        .filter(|replica| replica.in_sync && !replica.reason.is_empty())
        .map(|replica| replica.reason.as_str())
        .collect();
    let status = if reasons.is_empty() {
        "resizing replicas".to_owned()
    } else {
        format!("resizing replicas; {}", reasons.join("; "))
    };
    Ok(PollResult::Pending(status, None))
}

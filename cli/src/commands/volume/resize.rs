//! `storctl volume resize`: grows a volume or cancels a pending resize.

use std::time::Duration;

use stor_api::calls::Call;
use stor_api::objects::{Volume, VolumeChange};
use stor_api::{calls, size};

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::parse::{self, VolumeSize};
use crate::wait::Poller;
use crate::wait::volume::wait_until_resized;

/// How long an increase waits for the end of another resize.
const PENDING_RESIZE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of times that an increase starts again, because the volume has changed.
const MAX_ATTEMPTS: u32 = 64;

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
    let (volume, bytes) = match new_size {
        NewSize::Total(total) => {
            let before = context.client.volume(name).await?;
            (request(context, &before, total, None).await?, total.bytes)
        }
        NewSize::Increase(bytes) => increase(context, name, bytes).await?,
    };
    finish(context, volume, bytes).await
}

/// Adds `bytes` to the size, also if others do so at the same time. Returns the volume and its new size.
async fn increase(context: &Context, name: &str, bytes: u64) -> Result<(Volume, u64), Failure> {
    let mut patience = Poller::new(PENDING_RESIZE_TIMEOUT);
    for _ in 0..MAX_ATTEMPTS {
        let mut before = context.client.volume(name).await?;
        // A resize that stays pending is taken to be an earlier attempt of this one.
        while before.growing_to_bytes.is_some() && patience.pause().await {
            before = context.client.volume(name).await?;
        }
        let wanted = parse::volume_size(&before.size_bytes.saturating_add(bytes).to_string())
            .map_err(|error| Failure::new(Exit::Usage, error))?;
        let revision = before.growing_to_bytes.is_none().then_some(before.revision);
        let mut result = request(context, &before, wanted, revision).await;
        if result
            .as_ref()
            .is_err_and(|failure| failure.problem.as_ref().is_some_and(|one| one.status == 412))
        {
            if !context.client.has_repeated_a_request() {
                patience = Poller::new(PENDING_RESIZE_TIMEOUT);
                continue;
            }
            // The first attempt may have changed the revision.
            result = request(context, &before, wanted, None).await;
        }
        return Ok((result?, wanted.bytes));
    }
    Err(Failure::new(Exit::Conflict, format!("volume {name} keeps changing")).help("repeat the command"))
}

/// Starts the resize. With a `revision`, only if the volume still has it.
async fn request(
    context: &Context,
    before: &Volume,
    wanted: VolumeSize,
    revision: Option<u64>,
) -> Result<Volume, Failure> {
    let name = &before.name;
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
    let call = calls::change_volume(name, &change);
    context
        .send(revision.into_iter().fold(call, Call::if_revision))
        .await
}

/// Waits until the volume has `bytes`, and prints it.
async fn finish(context: &Context, volume: Volume, bytes: u64) -> Result<(), Failure> {
    let (name, label) = (&volume.name.clone(), volume.label());
    let volume = if context.no_wait {
        volume
    } else {
        wait_until_resized(context, name, bytes).await?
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
                "volume {label} is being resized from {current} to {}\n",
                size::format(new_size)
            ),
            None => format!("the size of volume {label} is {current}\n"),
        }
    })
}

pub(super) async fn cancel(context: &Context, name: &str) -> Result<(), Failure> {
    let volume = context.send(calls::cancel_resize(name)).await?;
    context.out.object(&volume, |volume| {
        let size = size::format(volume.size_bytes);
        format!(
            "the size of volume {} is {size}; no resize is pending\n",
            volume.label()
        )
    })
}

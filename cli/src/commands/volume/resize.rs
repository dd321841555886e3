//! `storctl volume resize`

use stor_api::client::{Client, Wish};
use stor_api::objects::{Volume, VolumeChange};
use stor_api::size;

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::parse::VolumeSize;
use crate::wait::{self, Look};

pub(super) async fn resize(context: &Context, name: &str, wanted: VolumeSize) -> Result<(), Failure> {
    let change = VolumeChange {
        size_bytes: Some(wanted.bytes),
        ..VolumeChange::default()
    };
    if let Some(asked) = wanted.rounded_from {
        context.out.remark(&format!(
            "{asked} bytes are rounded up to {}, a multiple of {}",
            wanted.bytes,
            size::BLOCK
        ));
    }
    let wish = Wish::ChangeVolume {
        name,
        change: &change,
    };
    // The API refuses a size below a pending target, so that a repeated request cannot undo a resize.
    let before = context.client.volume(name).await?;
    let replaces = |target: &u64| (before.size_bytes..*target).contains(&wanted.bytes);
    if let Some(target) = before.growing_to_bytes.filter(replaces) {
        if context.planned(&Wish::CancelResize { name }).await? {
            return Ok(());
        }
        context.client.cancel_resize(name).await?;
        context.out.remark(&format!(
            "the pending resize to {} is cancelled",
            size::format(target)
        ));
    }
    if context.planned(&wish).await? {
        return Ok(());
    }
    let volume = context.client.change_volume(name, &change).await?;
    let volume = if context.no_wait {
        volume
    } else {
        let what = format!("volume {name}");
        wait::until(context, &what, || look(&context.client, name, wanted.bytes)).await?
    };
    context.out.object(&volume, |volume| {
        let now = size::format(volume.size_bytes);
        match volume.growing_to_bytes {
            Some(to) => format!("volume {name} has {now} and grows to {}\n", size::format(to)),
            None => format!("volume {name} has {now}\n"),
        }
    })
}

pub(super) async fn cancel(context: &Context, name: &str) -> Result<(), Failure> {
    if context.planned(&Wish::CancelResize { name }).await? {
        return Ok(());
    }
    let volume = context.client.cancel_resize(name).await?;
    context.out.object(&volume, |volume| {
        let size = size::format(volume.size_bytes);
        format!("volume {name} has {size}; no resize is pending\n")
    })
}

async fn look(client: &Client, name: &str, bytes: u64) -> Result<Look<Volume>, Failure> {
    let volume = client.volume(name).await?;
    if volume.size_bytes >= bytes {
        return Ok(Look::Done(volume));
    }
    if volume.growing_to_bytes.is_none_or(|target| target < bytes) {
        let title = format!("the resize of volume {name} was cancelled");
        return Err(Failure::new(Exit::Conflict, title).help("`storctl audit list` shows who changed it"));
    }
    let waits: Vec<&str> = volume
        .replicas
        .iter()
        .filter(|one| one.in_sync && !one.reason.is_empty())
        .map(|one| one.reason.as_str())
        .collect();
    let doing = if waits.is_empty() {
        "its replicas grow".to_owned()
    } else {
        format!("its replicas grow; {}", waits.join("; "))
    };
    Ok(Look::Pending(doing, None))
}

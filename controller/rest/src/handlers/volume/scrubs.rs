//! Handlers for starting, cancelling and acknowledging scrubs.

use axum::http::StatusCode;
use stor_api::objects::ScrubSpec;
use stor_catalogue::Action;
use stor_catalogue::scrub::{EndScrub, StartScrub};
use stor_cluster::cluster::Context;
use stor_cluster::operations::Options;
use stor_cluster::operations::lookup::{require_unlocked, require_volume};

use crate::extract::{Body, Change};
use crate::handlers::volume::volumes::show_volume;
use crate::problem::Failure;
use crate::response::{HandlerResult, change};

/// Allowed scrub rates in bytes per second. A slower scrub would never finish, and a higher limit has no
/// effect.
const ALLOWED_RATES: std::ops::RangeInclusive<u64> = (64 << 10)..=(64 << 30);

pub(super) async fn start(
    Change(ctx, name, options, _): Change,
    Body(spec): Body<ScrubSpec>,
) -> HandlerResult {
    begin(ctx, name, options, spec, false).await
}

pub(super) async fn accept(
    Change(ctx, name, options, _): Change,
    Body(spec): Body<ScrubSpec>,
) -> HandlerResult {
    if spec.check_only {
        return Err(Failure::invalid("a check-only scrub cannot accept anything"));
    }
    begin(ctx, name, options, spec, true).await
}

async fn begin(
    ctx: Context,
    name: String,
    options: Options,
    spec: ScrubSpec,
    accepts: bool,
) -> HandlerResult {
    if spec.check_only && spec.prefer.is_some() {
        return Err(Failure::invalid(
            "check_only and prefer cannot be combined: a check-only scrub repairs nothing",
        ));
    }
    let rate = spec.bytes_per_second.unwrap_or(ctx.cluster().policy.scrub_rate);
    if !ALLOWED_RATES.contains(&rate) {
        return Err(Failure::invalid(format!(
            "invalid scrub rate {rate}: it must be between {} and {} bytes per second",
            ALLOWED_RATES.start(),
            ALLOWED_RATES.end()
        )));
    }
    let mut view = ctx.read_view().await?;
    let row = require_volume(&mut view, &name).await?;
    require_unlocked(&row, &view)?;
    drop(view);
    let scrub = StartScrub {
        volume: name.clone(),
        scheduled: false,
        repair: !spec.check_only,
        prefer: spec.prefer,
        rate,
    };
    let verb = if spec.check_only { "report" } else { "repair" };
    let step = format!("compare all replicas of volume {name} and {verb} mismatches");
    let (action, step) = if accepts {
        (
            Action::AcceptLostSectors(scrub),
            format!("{step}; accept the content of lost sectors"),
        )
    } else {
        (Action::StartScrub(scrub), step)
    };
    change(&ctx, options, action, step).await?;
    show_volume(&ctx, &name, StatusCode::ACCEPTED).await
}

pub(super) async fn cancel(Change(ctx, name, options, _): Change) -> HandlerResult {
    let action = Action::EndScrub(EndScrub {
        volume: name.clone(),
        run: None,
        overdue: false,
    });
    let step = format!("cancel the scrub of volume {name}");
    change(&ctx, options, action, step).await?;
    show_volume(&ctx, &name, StatusCode::OK).await
}

pub(super) async fn acknowledge(Change(ctx, name, options, _): Change) -> HandlerResult {
    let action = Action::AcknowledgeScrub { volume: name.clone() };
    let step = format!("acknowledge the scrub findings of volume {name}");
    change(&ctx, options, action, step).await?;
    show_volume(&ctx, &name, StatusCode::OK).await
}

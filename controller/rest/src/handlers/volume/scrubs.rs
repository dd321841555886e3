//! Handlers for starting, cancelling and acknowledging scrubs.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::{ScrubSpec, Volume};
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::scrub::{EndScrub, StartScrub};
use stor_cluster::cluster::Context;
use stor_cluster::operations::lookup::{require_unlocked, require_volume};

use crate::extract::{Body, MutationOptions, Params, PathParams};
use crate::handlers::volume::volumes::show_volume;
use crate::problem::Failure;
use crate::response::{HandlerResult, change};

/// Allowed scrub rates in bytes per second. A slower scrub would never finish, and a higher limit has no
/// effect.
const ALLOWED_RATES: std::ops::RangeInclusive<u64> = (64 << 10)..=(64 << 30);

/// Start a scrub, which compares all replicas of a volume. A scrub in progress continues with the new
/// options.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/scrub", operation_id = "volumes_scrub", tag = "volumes",
    params(("volume" = String, Path), MutationOptions), request_body = ScrubSpec,
    responses((status = 202, body = Volume, description = "Poll the volume until its scrub is no longer running"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn start(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    Body(spec): Body<ScrubSpec>,
) -> HandlerResult {
    begin(ctx, name, options, spec, false).await
}

/// Start a scrub that accepts the content of sectors that are damaged on every replica.
///
/// Reads of these sectors then succeed, and return wrong data. `prefer` selects the replica whose content is kept.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/scrub/accept", operation_id = "volumes_scrub_accept", tag = "volumes",
    params(("volume" = String, Path), MutationOptions), request_body = ScrubSpec,
    responses((status = 202, body = Volume, description = "Poll the volume until its scrub is no longer running"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn accept(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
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
    options: MutationOptions,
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
    change(&ctx, options, action, step, async |_| {
        show_volume(&ctx, &name, StatusCode::ACCEPTED).await
    })
    .await
}

/// Cancel the scrub in progress. Repairs that it has already made are kept.
#[utoipa::path(delete, path = "/api/v1/volumes/{volume}/scrub", operation_id = "volumes_scrub_cancel", tag = "volumes",
    params(("volume" = String, Path), MutationOptions),
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn cancel(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    let action = Action::EndScrub(EndScrub {
        volume: name.clone(),
        run: None,
        overdue: false,
    });
    let step = format!("cancel the scrub of volume {name}");
    change(&ctx, options, action, step, async |_| {
        show_volume(&ctx, &name, StatusCode::OK).await
    })
    .await
}

/// Acknowledge the scrub findings of a volume. This clears their health check.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/scrub/acknowledge", operation_id = "volumes_scrub_acknowledge",
    tag = "volumes", params(("volume" = String, Path), MutationOptions),
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn acknowledge(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    let action = Action::AcknowledgeScrub { volume: name.clone() };
    let step = format!("acknowledge the scrub findings of volume {name}");
    change(&ctx, options, action, step, async |_| {
        show_volume(&ctx, &name, StatusCode::OK).await
    })
    .await
}

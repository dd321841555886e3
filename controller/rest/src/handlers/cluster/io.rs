//! Handlers for live I/O rates and the history of the cluster.

use axum::response::IntoResponse;
use axum::{Extension, Json};
use serde::Deserialize;
use stor_cluster::cluster::Context;
use stor_cluster::operations::io;

use crate::extract::{Params, Plain};
use crate::response::HandlerResult;

/// Number of volumes and of nodes if the request has no `limit`.
const DEFAULT_LIMIT: u64 = 20;

/// Query parameters of the I/O report.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(in crate::handlers) struct IoParams {
    /// Report only this volume.
    volume: Option<String>,
    /// Report only the volumes of this tenant.
    tenant: Option<String>,
    /// Maximum number of volumes and of nodes to list, up to 1000. The default is 20.
    #[serde(default, deserialize_with = "crate::extract::limit")]
    #[param(value_type = u64, minimum = 1, maximum = 1000, required = false)]
    limit: Option<u64>,
}

pub(super) async fn get(
    Extension(ctx): Extension<Context>,
    Params(query): Params<IoParams>,
) -> HandlerResult {
    let limit = usize::try_from(query.limit.unwrap_or(DEFAULT_LIMIT)).unwrap_or(usize::MAX);
    Ok(
        Json(io::report(&ctx, (query.volume.as_deref(), query.tenant.as_deref()), limit).await?)
            .into_response(),
    )
}

pub(super) async fn history(Plain(ctx): Plain) -> HandlerResult {
    Ok(Json(io::history(&ctx).await?).into_response())
}

//! Handlers for imports and exports.

use axum::body::Bytes;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use serde::Deserialize;
use stor_api::transfer::{ExportRequest, ImportRequest, ImportSummary};
use stor_cluster::cluster::Context;
use stor_cluster::operations::transfer;

use crate::extract::{Body, Mutation, Named, Params, PathParams};
use crate::response::{HandlerResult, applied, created, no_content};

/// Query parameters of a write.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub(in crate::handlers) struct WriteParams {
    /// Offset in bytes, a multiple of 4096.
    offset: u64,
    /// BLAKE3 hash of the body, as 64 hexadecimal digits.
    #[param(required = true)]
    checksum: String,
}

/// Query parameters of a read.
#[derive(Debug, Default, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(default, deny_unknown_fields)]
pub(in crate::handlers) struct ReadParams {
    /// Offset in bytes, a multiple of 4096.
    offset: u64,
    /// Length in bytes, a multiple of 4096 up to 1 MiB.
    #[param(required = true)]
    length: u64,
}

async fn show(ctx: &Context, id: &str, status: StatusCode) -> HandlerResult {
    Ok((status, Json(transfer::renew(ctx, id).await?)).into_response())
}

pub(super) async fn import(
    Mutation(ctx, options): Mutation,
    Body(request): Body<ImportRequest>,
) -> HandlerResult {
    let id = request.id.clone();
    let result = transfer::start_import(&ctx, request, options).await?;
    show(&ctx, &id, created(&applied(result)?)).await
}

pub(super) async fn export(
    Mutation(ctx, options): Mutation,
    Body(request): Body<ExportRequest>,
) -> HandlerResult {
    let id = request.id.clone();
    let result = transfer::start_export(&ctx, request, options).await?;
    show(&ctx, &id, created(&applied(result)?)).await
}

pub(super) async fn renew(Named(ctx, id): Named) -> HandlerResult {
    show(&ctx, &id, StatusCode::OK).await
}

pub(super) async fn write(
    Extension(ctx): Extension<Context>,
    PathParams(id): PathParams<String>,
    Params(params): Params<WriteParams>,
    data: Bytes,
) -> HandlerResult {
    transfer::data::write(&ctx, &id, params.offset, (&data, &params.checksum)).await?;
    Ok(no_content())
}

pub(super) async fn read(
    Extension(ctx): Extension<Context>,
    PathParams(id): PathParams<String>,
    Params(params): Params<ReadParams>,
) -> HandlerResult {
    let data = transfer::data::read(&ctx, &id, params.offset, params.length).await?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], data).into_response())
}

pub(super) async fn finish(Named(ctx, id): Named, Body(summary): Body<ImportSummary>) -> HandlerResult {
    transfer::finish_import(&ctx, &id, summary).await?;
    show(&ctx, &id, StatusCode::ACCEPTED).await
}

pub(super) async fn end(Named(ctx, id): Named) -> HandlerResult {
    transfer::end(&ctx, &id).await?;
    Ok(no_content())
}

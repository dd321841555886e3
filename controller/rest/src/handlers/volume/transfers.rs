//! Handlers for imports and exports.

use axum::body::Bytes;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use serde::Deserialize;
use stor_api::problem::Problem;
use stor_api::transfer::{ExportRequest, ImportRequest, ImportSummary, Transfer};
use stor_cluster::cluster::Context;
use stor_cluster::operations::{Done, transfer};

use crate::extract::{Body, MutationOptions, NoParams, Params, PathParams};
use crate::response::{HandlerResult, created, dry_run, no_content};

/// Binary data.
#[derive(utoipa::ToSchema)]
#[schema(value_type = String, format = Binary)]
#[expect(dead_code, reason = "it only describes bodies in the OpenAPI document")]
struct Chunk(Vec<u8>);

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

async fn respond(ctx: &Context, id: &str, result: Done) -> HandlerResult {
    match result {
        Done::Planned(planned) => Ok(dry_run(&planned)),
        Done::Applied(outcome) => show(ctx, id, created(&outcome)).await,
    }
}

/// Start an import: create a volume that becomes usable once its data is written and verified.
#[utoipa::path(post, path = "/api/v1/imports", operation_id = "transfers_import", tag = "volumes", params(MutationOptions),
    request_body = ImportRequest,
    responses((status = 201, body = Transfer), (status = 200, body = Transfer, description = "The transfer already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn import(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
    Body(request): Body<ImportRequest>,
) -> HandlerResult {
    let id = request.id.clone();
    let result = transfer::start_import(&ctx, request, options.into()).await?;
    respond(&ctx, &id, result).await
}

/// Start an export of a snapshot, or of a volume through a temporary snapshot.
#[utoipa::path(post, path = "/api/v1/exports", operation_id = "transfers_export", tag = "volumes", params(MutationOptions),
    request_body = ExportRequest,
    responses((status = 201, body = Transfer), (status = 200, body = Transfer, description = "The transfer already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn export(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
    Body(request): Body<ExportRequest>,
) -> HandlerResult {
    let id = request.id.clone();
    let result = transfer::start_export(&ctx, request, options.into()).await?;
    respond(&ctx, &id, result).await
}

/// Keep a transfer alive and get its state. A transfer ends after 90 s without a request.
#[utoipa::path(post, path = "/api/v1/transfers/{id}/renew", operation_id = "transfers_renew", tag = "volumes",
    params(("id" = String, Path)),
    responses((status = 200, body = Transfer), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn renew(
    Extension(ctx): Extension<Context>,
    PathParams(id): PathParams<String>,
    _: Params<NoParams>,
) -> HandlerResult {
    show(&ctx, &id, StatusCode::OK).await
}

/// Write a chunk of an import: a multiple of 4096 bytes, up to 1 MiB. Ranges that are never written are zeroes.
#[utoipa::path(post, path = "/api/v1/transfers/{id}/data", operation_id = "transfers_write", tag = "volumes",
    params(("id" = String, Path), WriteParams),
    request_body(content = inline(Chunk), content_type = "application/octet-stream"),
    responses((status = 204, description = "Every replica has received the chunk"), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn write(
    Extension(ctx): Extension<Context>,
    PathParams(id): PathParams<String>,
    Params(params): Params<WriteParams>,
    data: Bytes,
) -> HandlerResult {
    transfer::data::write(&ctx, &id, params.offset, (&data, &params.checksum)).await?;
    Ok(no_content())
}

/// Read a chunk of an export.
#[utoipa::path(get, path = "/api/v1/transfers/{id}/data", operation_id = "transfers_read", tag = "volumes",
    params(("id" = String, Path), ReadParams),
    responses((status = 200, body = inline(Chunk), content_type = "application/octet-stream",
            description = "The data, followed by the 32 bytes of its BLAKE3 hash"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn read(
    Extension(ctx): Extension<Context>,
    PathParams(id): PathParams<String>,
    Params(params): Params<ReadParams>,
) -> HandlerResult {
    let data = transfer::data::read(&ctx, &id, params.offset, params.length).await?;
    Ok(([(header::CONTENT_TYPE, "application/octet-stream")], data).into_response())
}

/// Declare the data of an import complete. The volume becomes usable once every node has verified its replica.
#[utoipa::path(post, path = "/api/v1/transfers/{id}/finish", operation_id = "transfers_finish", tag = "volumes",
    params(("id" = String, Path)), request_body = ImportSummary,
    responses((status = 202, body = Transfer, description = "Renew the transfer until it is complete or has failed"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn finish(
    Extension(ctx): Extension<Context>,
    PathParams(id): PathParams<String>,
    _: Params<NoParams>,
    Body(summary): Body<ImportSummary>,
) -> HandlerResult {
    transfer::finish_import(&ctx, &id, summary).await?;
    show(&ctx, &id, StatusCode::ACCEPTED).await
}

/// End a transfer. This deletes the volume of an incomplete import, and the temporary snapshot of an export.
#[utoipa::path(delete, path = "/api/v1/transfers/{id}", operation_id = "transfers_end", tag = "volumes",
    params(("id" = String, Path)),
    responses((status = 204, description = "Ended"), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn end(
    Extension(ctx): Extension<Context>,
    PathParams(id): PathParams<String>,
    _: Params<NoParams>,
) -> HandlerResult {
    transfer::end(&ctx, &id).await?;
    Ok(no_content())
}

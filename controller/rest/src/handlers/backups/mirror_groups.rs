//! Handlers for mirror groups and their drills.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::{Extension, Json};
use stor_api::objects::{Drill, DrillSpec, MirrorGroup, MirrorGroupSpec, Page};
use stor_api::problem::Problem;
use stor_catalogue::outcome::Kind;
use stor_cluster::cluster::Context;
use stor_cluster::operations::Done;
use stor_cluster::operations::mirror::{self, Drilled};

use crate::extract::{Body, ListParams, MutationOptions, Params, PathParams};
use crate::problem::Failure;
use crate::response::{HandlerResult, created, no_content, paginate};

async fn summaries(ctx: &Context) -> Result<Vec<MirrorGroup>, Failure> {
    Ok(mirror::group_summaries(&mut ctx.read_view().await?).await?)
}

/// List the groups that this cluster follows or has a mirror of, sorted by name.
#[utoipa::path(get, path = "/api/v1/mirror-groups", operation_id = "mirror_groups_list", tag = "mirrors",
    params(ListParams), responses((status = 200, body = Page<MirrorGroup>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn list(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let key = |item: &MirrorGroup| format!("{} {}", item.name, item.id);
    let mut items = summaries(&ctx).await?;
    items.sort_by_key(key);
    Ok(paginate(items, &list, key))
}

/// Follow a group of another cluster.
///
/// The leader creates the standbys of its members, and of those that join later. A repeated request changes only the
/// settings for later standbys.
#[utoipa::path(post, path = "/api/v1/mirror-groups", operation_id = "mirror_groups_create", tag = "mirrors",
    params(MutationOptions), request_body = MirrorGroupSpec,
    responses((status = 201, body = MirrorGroup), (status = 200, body = MirrorGroup, description = "The group already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn create(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
    Body(spec): Body<MirrorGroupSpec>,
) -> HandlerResult {
    let (outcome, id) = match mirror::create_group(&ctx, &spec, options.into()).await? {
        (Done::Planned(plan), _) => return Ok(Json(plan).into_response()),
        (Done::Applied(outcome), id) => (outcome, id.to_string()),
    };
    let all = summaries(&ctx).await?;
    let group = all.into_iter().find(|one| one.id == id);
    let group = group.ok_or_else(|| Failure::not_found(Kind::MirrorGroup, &spec.name))?;
    Ok((created(&outcome), Json(group)).into_response())
}

/// Delete a group and the mirrors of its members. Their volumes, snapshots and backups are kept.
#[utoipa::path(delete, path = "/api/v1/mirror-groups/{group}", operation_id = "mirror_groups_delete", tag = "mirrors",
    params(("group" = String, Path), MutationOptions),
    responses((status = 204, description = "The group was deleted"), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn delete(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    Ok(match mirror::delete_group(&ctx, &name, options.into()).await? {
        Done::Planned(plan) => Json(plan).into_response(),
        Done::Applied(_) => no_content(),
    })
}

/// Clone all standbys of a group from one instant, or none. The mirrors continue.
#[utoipa::path(post, path = "/api/v1/failover/drill", operation_id = "mirrors_drill", tag = "mirrors",
    params(MutationOptions), request_body = DrillSpec,
    responses((status = 202, body = Drill, description = "The clones are complete when they leave the state creating"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn drill(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
    Body(spec): Body<DrillSpec>,
) -> HandlerResult {
    Ok(match mirror::drill(&ctx, &spec, options.into()).await? {
        Drilled::Planned(plan) => Json(plan).into_response(),
        Drilled::Cloned(drill) => (StatusCode::ACCEPTED, Json(drill)).into_response(),
    })
}

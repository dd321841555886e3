//! Handlers for mirror groups and their drills.

use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use stor_api::objects::{DrillSpec, MirrorGroup, MirrorGroupSpec};
use stor_catalogue::outcome::Kind;
use stor_cluster::cluster::Context;
use stor_cluster::operations::mirror::{self, Drilled};

use crate::extract::{Body, Change, List, Mutation};
use crate::problem::Failure;
use crate::response::{HandlerResult, applied, created, no_content, paginate};

async fn summaries(ctx: &Context) -> Result<Vec<MirrorGroup>, Failure> {
    Ok(mirror::group_summaries(&mut ctx.read_view().await?).await?)
}

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let key = |item: &MirrorGroup| format!("{} {}", item.name, item.id);
    let mut items = summaries(&ctx).await?;
    items.sort_by_key(key);
    Ok(paginate(items, &list, key))
}

pub(super) async fn create(
    Mutation(ctx, options): Mutation,
    Body(spec): Body<MirrorGroupSpec>,
) -> HandlerResult {
    let (done, id) = mirror::create_group(&ctx, &spec, options).await?;
    let (outcome, id) = (applied(done)?, id.to_string());
    let all = summaries(&ctx).await?;
    let group = all.into_iter().find(|one| one.id == id);
    let group = group.ok_or_else(|| Failure::not_found(Kind::MirrorGroup, &spec.name))?;
    Ok((created(&outcome), Json(group)).into_response())
}

pub(super) async fn delete(Change(ctx, name, options, _): Change) -> HandlerResult {
    applied(mirror::delete_group(&ctx, &name, options).await?)?;
    Ok(no_content())
}

pub(super) async fn drill(Mutation(ctx, options): Mutation, Body(spec): Body<DrillSpec>) -> HandlerResult {
    Ok(match mirror::drill(&ctx, &spec, options).await? {
        Drilled::Planned(plan) => Json(plan).into_response(),
        Drilled::Cloned(drill) => (StatusCode::ACCEPTED, Json(drill)).into_response(),
    })
}

//! Handlers for mirrors.

use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use stor_api::objects::{Mirror, MirrorSpec, MirrorSwitch, MirrorsSwitched};
use stor_catalogue::Action;
use stor_catalogue::mirror::Switch;
use stor_catalogue::outcome::Kind;
use stor_cluster::cluster::Context;
use stor_cluster::operations::Options;
use stor_cluster::operations::mirror::{self, Switched};

use crate::extract::{Body, Change, List, Mutation, Named};
use crate::problem::Failure;
use crate::response::{HandlerResult, applied, change, created, no_content, paginate};

async fn summaries(ctx: &Context) -> Result<Vec<Mirror>, Failure> {
    Ok(mirror::summaries(&mut ctx.read_view().await?).await?)
}

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let mut items = summaries(&ctx).await?;
    items.retain(|item| {
        (list.tenant.is_none() || list.tenant == item.tenant)
            && list.volume.as_ref().is_none_or(|name| *name == item.name)
    });
    Ok(paginate(items, &list, |item: &Mirror| item.name.clone()))
}

pub(super) async fn get(Named(ctx, name): Named) -> HandlerResult {
    show(&ctx, &name, StatusCode::OK).await
}

async fn show(ctx: &Context, name: &str, code: StatusCode) -> HandlerResult {
    let found = summaries(ctx).await?.into_iter().find(|one| one.name == name);
    Ok((
        code,
        Json(found.ok_or_else(|| Failure::not_found(Kind::Mirror, name))?),
    )
        .into_response())
}

pub(super) async fn create(Mutation(ctx, options): Mutation, Body(spec): Body<MirrorSpec>) -> HandlerResult {
    let outcome = applied(mirror::create(&ctx, &spec, options).await?)?;
    show(&ctx, &spec.name, created(&outcome)).await
}

pub(super) async fn delete(Change(ctx, name, options, _): Change) -> HandlerResult {
    let step = format!("stop mirroring volume {name}, and keep it");
    change(&ctx, options, Action::DeleteMirror { name }, step).await?;
    Ok(no_content())
}

pub(super) async fn demote(
    Mutation(ctx, options): Mutation,
    Body(request): Body<MirrorSwitch>,
) -> HandlerResult {
    switch(&ctx, &request, Switch::Demote(None), options).await
}

pub(super) async fn promote(
    Mutation(ctx, options): Mutation,
    Body(request): Body<MirrorSwitch>,
) -> HandlerResult {
    let kind = if options.force {
        Switch::Force
    } else {
        Switch::Promote
    };
    switch(&ctx, &request, kind, options).await
}

pub(super) async fn rejoin(
    Mutation(ctx, options): Mutation,
    Body(request): Body<MirrorSwitch>,
) -> HandlerResult {
    switch(&ctx, &request, Switch::Rejoin, options).await
}

async fn switch(ctx: &Context, request: &MirrorSwitch, kind: Switch, options: Options) -> HandlerResult {
    let (names, warnings) = match mirror::switch(ctx, request, kind, options).await? {
        Switched::Planned(plan) => return Ok(Json(plan).into_response()),
        Switched::Volumes(names, warnings) => (names, warnings),
    };
    let mut body = MirrorsSwitched {
        warnings,
        mirrors: summaries(ctx).await?,
    };
    body.mirrors.retain(|one| names.contains(&one.name));
    Ok((StatusCode::ACCEPTED, Json(body)).into_response())
}

//! Volumes and their replicas.

use axum::Extension;
use axum::http::StatusCode;
use stor_api::objects::{Page, Replica, Volume, VolumeSpec};
use stor_api::problem::Problem;
use stor_catalogue::Outcome;
use stor_catalogue::load::{self, Which};
use stor_cluster::cluster::Context;
use stor_cluster::operations::lookup::need_volume;
use stor_cluster::operations::{Done, volume_create};
use stor_cluster::status;

use crate::extract::{At, Body, List, Manner, Nothing, Params};
use crate::response::{Answer, created, cut, object, page, plan};

/// Volumes, by name; with `node`, those with a replica or an attachment there.
#[utoipa::path(get, path = "/api/v1/volumes", operation_id = "volumes_list", tag = "volumes", params(List),
    responses((status = 200, body = Page<Volume>), (status = "default", body = Problem)))]
pub(super) async fn list(Extension(ctx): Extension<Context>, Params(list): Params<List>) -> Answer {
    let mut look = ctx.look().await?;
    let name = |volume: &Volume| volume.name.clone();
    let tenant = ctx.tenant().map(str::to_owned).or_else(|| list.tenant.clone());
    if list.node.is_some() || tenant.is_some() {
        let which = match (&list.node, &tenant) {
            (Some(node), _) => Which::On(node),
            (None, Some(tenant)) => Which::Of(tenant),
            (None, None) => Which::All,
        };
        let mut rows = load::volumes_which(look.rows(), which).await?;
        rows.retain(|row| tenant.is_none() || row.wish.tenant == tenant);
        return Ok(cut(
            rows.iter().map(|row| status::volume(row, &look.seen)).collect(),
            &list,
            name,
        ));
    }
    let which = Which::Page {
        after: &list.after,
        limit: list.limit() + 1,
    };
    let rows = load::volumes_which(look.rows(), which).await?;
    Ok(page(
        rows.iter().map(|row| status::volume(row, &look.seen)).collect(),
        &list,
        name,
    ))
}

/// One volume with its replicas and attachments.
#[utoipa::path(get, path = "/api/v1/volumes/{volume}", operation_id = "volumes_get", tag = "volumes", params(("volume" = String, Path)),
    responses((status = 200, body = Volume), (status = "default", body = Problem)))]
pub(super) async fn get(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    _: Params<Nothing>,
) -> Answer {
    show_volume(&ctx, &name, StatusCode::OK).await
}

pub(super) async fn show_volume(ctx: &Context, name: &str, status: StatusCode) -> Answer {
    let mut look = ctx.look().await?;
    let row = need_volume(&mut look, name).await?;
    Ok(object(
        status,
        row.row.revision,
        &status::volume(&row, &look.seen),
    ))
}

/// The response to an operation on a volume: its plan, or the volume with the status for the outcome.
pub(super) async fn respond(
    ctx: &Context,
    name: &str,
    done: Done,
    status: fn(&Outcome) -> StatusCode,
) -> Answer {
    match done {
        Done::Planned(planned) => Ok(plan(planned.steps, planned.placement)),
        Done::Applied(outcome) => show_volume(ctx, name, status(&outcome)).await,
    }
}

/// Replicas of one volume.
#[utoipa::path(get, path = "/api/v1/volumes/{volume}/replicas", operation_id = "volumes_replicas_of", tag = "volumes",
    params(("volume" = String, Path), List),
    responses((status = 200, body = Page<Replica>), (status = "default", body = Problem)))]
pub(super) async fn replicas_of(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(list): Params<List>,
) -> Answer {
    let mut look = ctx.look().await?;
    let row = need_volume(&mut look, &name).await?;
    Ok(cut(status::replicas(&row, &look.seen), &list, replica_key))
}

/// Numbers have at most ten digits; padded, they sort as text.
fn replica_key(replica: &Replica) -> String {
    format!("{} {:010}", replica.volume, replica.id)
}

/// Replicas, by volume and number.
#[utoipa::path(get, path = "/api/v1/replicas", operation_id = "volumes_replicas", tag = "volumes", params(List),
    responses((status = 200, body = Page<Replica>), (status = "default", body = Problem)))]
pub(super) async fn replicas(Extension(ctx): Extension<Context>, Params(list): Params<List>) -> Answer {
    let mut look = ctx.look().await?;
    let rows = match (&list.volume, &list.node) {
        (Some(volume), _) => vec![need_volume(&mut look, volume).await?],
        (None, Some(node)) => load::volumes_which(look.rows(), Which::On(node)).await?,
        (None, None) => load::volumes_which(look.rows(), Which::All).await?,
    };
    let mut replicas: Vec<Replica> = rows
        .iter()
        .filter(|row| look.may_see(row.wish.tenant.as_ref()))
        .flat_map(|row| status::replicas(row, &look.seen))
        .collect();
    replicas.retain(|replica| list.node.as_ref().is_none_or(|node| *node == replica.node));
    replicas.sort_by_key(replica_key);
    Ok(cut(replicas, &list, replica_key))
}

/// Make a volume.
#[utoipa::path(post, path = "/api/v1/volumes", operation_id = "volumes_create", tag = "volumes", params(Manner), request_body = VolumeSpec,
    responses((status = 201, body = Volume), (status = 200, body = Volume, description = "It was there already"),
        (status = "default", body = Problem)))]
pub(super) async fn create(
    Extension(ctx): Extension<Context>,
    Params(manner): Params<Manner>,
    Body(spec): Body<VolumeSpec>,
) -> Answer {
    let name = spec.name.clone();
    let done = volume_create::create(&ctx, spec, manner.into()).await?;
    respond(&ctx, &name, done, created).await
}

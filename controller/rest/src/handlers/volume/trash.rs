//! Handlers for the trash. A path names a volume by its former name, its name in the trash or its ID.

use axum::http::StatusCode;
use stor_api::objects::{Volume, VolumeName};
use stor_catalogue::Action;
use stor_catalogue::volume::{self, VolumeFilter};
use stor_cluster::operations::volumes::trash;
use stor_cluster::operations::volumes::volume_delete::Request;

use crate::backup_coverage::Coverage;
use crate::extract::{Body, Change, List, Named};
use crate::handlers::volume::volume_delete;
use crate::handlers::volume::volumes::show_volume;
use crate::response::{HandlerResult, change, page};

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let which = VolumeFilter::TrashPage {
        tenant: ctx.tenant().or(list.tenant.as_deref()),
        after: &list.after,
        limit: list.limit() + 1,
    };
    let rows = volume::volumes_matching(view.rows(), which).await?;
    let coverage = Coverage::load(&mut view, ctx.tenant(), &rows).await?;
    let items = rows.iter().map(|row| coverage.details(row, &view.observations));
    Ok(page(items.collect(), &list, |volume: &Volume| {
        volume.name.clone()
    }))
}

pub(super) async fn get(Named(ctx, key): Named) -> HandlerResult {
    let row = trash::find(&mut ctx.read_view().await?, &key).await?;
    show_volume(&ctx, &row.name, StatusCode::OK).await
}

pub(super) async fn undelete(
    Change(ctx, name, options, expect): Change,
    Body(body): Body<VolumeName>,
) -> HandlerResult {
    let ctx = &ctx;
    let args = trash::draft_undelete(&mut ctx.read_view().await?, &name, body.name, expect).await?;
    let name = args.to.clone();
    let step = format!("take volume {} out of the trash as {name}", args.from);
    let done = change(ctx, options, Action::UndeleteVolume(args), step).await;
    done.map_err(|failure| match failure.code() {
        "exists" => failure.remedy("give the volume another name: storctl volume undelete NAME --as NEW"),
        _ => failure,
    })?;
    show_volume(ctx, &name, StatusCode::OK).await
}

pub(super) async fn purge(Change(ctx, name, options, expect): Change) -> HandlerResult {
    let row = trash::find(&mut ctx.read_view().await?, &name).await?;
    let purge = Request {
        // A volume that waits for its snapshots would keep its name if it were undeleted meanwhile.
        expect: expect.or((!row.is_hidden()).then_some(row.row.revision)),
        name: row.name,
        with_snapshots: true,
        is_purge: true,
    };
    volume_delete::remove(&ctx, &purge, options).await
}

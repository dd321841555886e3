//! Handlers for the snapshots that are granted to tenants.

use std::collections::BTreeSet;

use axum::Json;
use axum::response::IntoResponse;
use stor_api::kubernetes::FILE_SYSTEM;
use stor_api::objects::{Image, ImageChange};
use stor_catalogue::Action;
use stor_catalogue::snapshot::{self, ChangeGrants, Snapshot, SnapshotFilter};
use stor_catalogue::volume::{self, Volume};
use stor_cluster::operations::lookup::require_snapshot;

use crate::extract::{Body, Change, List};
use crate::problem::Failure;
use crate::response::{HandlerResult, change, paginate};

fn to_api(row: Snapshot, volume: Option<Volume>, tenants: impl IntoIterator<Item = String>) -> Image {
    Image {
        volume: row.volume_name,
        name: row.name,
        size_bytes: row.size,
        created: row.created.to_string(),
        file_system: volume.and_then(|mut volume| volume.properties.remove(FILE_SYSTEM)),
        tenants: tenants.into_iter().collect(),
    }
}

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let mut grants = snapshot::grants(view.rows()).await?;
    grants.retain(|_, tenants| {
        tenants.retain(|tenant| view.may_see(Some(tenant)));
        !tenants.is_empty()
    });
    let (ids, mut images) = (grants.keys().copied().collect(), Vec::new());
    for row in snapshot::snapshots(view.rows(), SnapshotFilter::Listed(&ids)).await? {
        let volume = volume::volume(view.rows(), row.volume).await?;
        if row.is_live() && !volume.as_ref().is_some_and(Volume::is_hidden) {
            let tenants = grants.remove(&row.id).unwrap_or_default();
            images.push(to_api(row, volume, tenants));
        }
    }
    let key = |image: &Image| format!("{}@{}", image.volume, image.name);
    images.sort_by_cached_key(key);
    Ok(paginate(images, &list, key))
}

pub(super) async fn set(
    Change(ctx, (volume, name), options, _): Change<(String, String)>,
    Body(request): Body<ImageChange>,
) -> HandlerResult {
    let row = require_snapshot(&mut ctx.read_view().await?, &volume, &name).await?;
    let [grant, revoke] = [request.grant, request.revoke].map(BTreeSet::from_iter);
    let parts = [("grant", "to", &grant), ("revoke", "from", &revoke)]
        .into_iter()
        .filter(|(.., all)| !all.is_empty());
    let steps: Vec<String> = parts
        .map(|(verb, to, all)| {
            format!(
                "{verb} snapshot {volume}@{name} {to} {}",
                Vec::from_iter(all.clone()).join(", ")
            )
        })
        .collect();
    if steps.is_empty() {
        return Err(Failure::invalid(
            "the request names no tenant in `grant` or `revoke`",
        ));
    }
    let action = Action::ChangeSnapshotGrants(ChangeGrants {
        snapshot: row.id,
        grant,
        revoke,
    });
    change(&ctx, options, action, steps.join(", and ")).await?;
    let mut view = ctx.read_view().await?;
    let tenants = snapshot::grants(view.rows())
        .await?
        .remove(&row.id)
        .unwrap_or_default();
    let volume = volume::volume(view.rows(), row.volume).await?;
    Ok(Json(to_api(row, volume, tenants)).into_response())
}

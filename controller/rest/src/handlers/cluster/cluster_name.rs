//! Handler that names the cluster.

use axum::Json;
use axum::response::IntoResponse;
use stor_api::name::{NAME_FORM, RESERVED};
use stor_api::objects::ClusterName;
use stor_backup::site;
use stor_catalogue::Action;

use crate::extract::{Body, Mutation};
use crate::problem::Failure;
use crate::response::{HandlerResult, change};

pub(super) async fn rename(
    Mutation(ctx, options): Mutation,
    Body(request): Body<ClusterName>,
) -> HandlerResult {
    let name = request.name.clone();
    if !site::ClusterName::is_valid(&name) {
        return Err(Failure::invalid(format!(
            "invalid cluster name: use {NAME_FORM}; it must not be a UUID, or one of {}",
            RESERVED.join(", ")
        )));
    }
    let step = format!("rename the cluster to {name}");
    change(&ctx, options, Action::RenameCluster { name }, step).await?;
    Ok(Json(request).into_response())
}

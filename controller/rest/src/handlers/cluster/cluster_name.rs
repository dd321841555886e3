//! Handler that names the cluster.

use axum::response::IntoResponse;
use axum::{Extension, Json};
use stor_api::name::{NAME_FORM, RESERVED};
use stor_api::objects::ClusterName;
use stor_api::problem::Problem;
use stor_backup::site;
use stor_catalogue::Action;
use stor_cluster::cluster::Context;

use crate::extract::{Body, MutationOptions, Params};
use crate::problem::Failure;
use crate::response::{HandlerResult, change};

/// Give the cluster a name, which the status, the console and the mirrors of other clusters show. Its ID stays the same.
#[utoipa::path(post, path = "/api/v1/cluster/rename", operation_id = "cluster_rename", tag = "cluster",
    params(MutationOptions), request_body = ClusterName,
    responses((status = 200, body = ClusterName), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn rename(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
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
    let respond = async |_| Ok(Json(request).into_response());
    change(&ctx, options, Action::RenameCluster { name }, step, respond).await
}

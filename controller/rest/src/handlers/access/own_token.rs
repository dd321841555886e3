//! Handler that describes the caller.

use axum::response::IntoResponse;
use axum::{Extension, Json};
use stor_api::objects::Identity;
use stor_api::problem::Problem;
use stor_catalogue::cluster_name;
use stor_cluster::cluster::Context;

use crate::auth::authorize::Authorized;
use crate::extract::{NoParams, Params};
use crate::handlers::OPERATIONS;
use crate::response::HandlerResult;

/// Show the caller's name, role and tenant, and the operations that it may call.
#[utoipa::path(get, path = "/api/v1/own-token", operation_id = "tokens_own", tag = "tokens",
    responses((status = 200, body = Identity), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn get(
    Extension(ctx): Extension<Context>,
    Extension(caller): Extension<Authorized>,
    Params(NoParams {}): Params<NoParams>,
) -> HandlerResult {
    let permitted = OPERATIONS
        .iter()
        .filter(|operation| operation.requirement.is_met(caller.role));
    let name = crate::handlers::access::sessions::bare_name(&caller.name);
    let mut identity = Identity::new(
        name,
        crate::handlers::access::tokens::role_to_api(caller.role.word()),
        caller.tenant,
        permitted.map(|operation| operation.id.clone()).collect(),
    );
    identity.cluster_name = cluster_name::own(ctx.cluster().local_read_view().await?.rows()).await?;
    Ok(Json(identity).into_response())
}

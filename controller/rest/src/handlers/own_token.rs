//! Handler that describes the caller.

use std::sync::LazyLock;

use axum::response::IntoResponse;
use axum::{Extension, Json};
use stor_api::objects::Identity;
use stor_api::problem::Problem;

use crate::auth::authorize::{Authorized, is_permitted};
use crate::extract::{NoParams, Params};
use crate::response::HandlerResult;

/// The ids of all operations.
static OPERATIONS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let (_, document) = super::leader_routes().split_for_parts();
    let operations = document
        .paths
        .paths
        .values()
        .flat_map(crate::auth::authorize::operations);
    operations
        .filter_map(|(_, operation)| operation.operation_id.clone())
        .collect()
});

/// Show the caller's name, role and tenant, and the operations that it may call.
#[utoipa::path(get, path = "/api/v1/own-token", operation_id = "tokens_own", tag = "tokens",
    responses((status = 200, body = Identity), (status = "default", body = Problem)))]
pub(super) async fn get(
    Extension(caller): Extension<Authorized>,
    Params(NoParams {}): Params<NoParams>,
) -> HandlerResult {
    let permitted = OPERATIONS
        .iter()
        .filter(|operation| is_permitted(caller.role, operation));
    let name = caller.name.trim_start_matches("token ").to_owned();
    Ok(Json(Identity::new(
        name,
        super::tokens::role_to_api(caller.role.word()),
        caller.tenant,
        permitted.cloned().collect(),
    ))
    .into_response())
}

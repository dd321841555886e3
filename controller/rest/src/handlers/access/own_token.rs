//! Handler that describes the caller.

use axum::response::IntoResponse;
use axum::{Extension, Json};
use stor_api::objects::Identity;
use stor_catalogue::cluster_name;

use crate::auth::authorize::Authorized;
use crate::extract::Plain;
use crate::handlers::OPERATIONS;
use crate::response::HandlerResult;

pub(super) async fn get(Plain(ctx): Plain, Extension(caller): Extension<Authorized>) -> HandlerResult {
    let permitted = OPERATIONS
        .iter()
        .filter(|operation| operation.requirement.is_met(caller.role));
    let name = crate::handlers::access::sessions::bare_name(&caller.name);
    let mut identity = Identity::new(
        name,
        crate::handlers::access::tokens::role_to_api(caller.role.word()),
        caller.tenant,
        permitted.map(|operation| operation.id.to_owned()).collect(),
    );
    identity.cluster_name = cluster_name::own(ctx.cluster().local_read_view().await?.rows()).await?;
    Ok(Json(identity).into_response())
}

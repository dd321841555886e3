//! The pages that show the cluster. They only read; their buttons lead to [`crate::actions`].

pub(crate) mod backups;
pub(crate) mod logs;
pub(crate) mod maintenance;
pub(crate) mod mirrors;
pub(crate) mod nodes;
pub(crate) mod overview;
pub(crate) mod pools;
pub(crate) mod schedules;
pub(crate) mod settings;
pub(crate) mod snapshots;
pub(crate) mod targets;
pub(crate) mod trash;
pub(crate) mod volume;
pub(crate) mod volumes;

use axum::response::Response;

use crate::api;
use crate::session::Session;

pub(crate) async fn not_found(session: Session) -> Response {
    session.page(
        "Page not found",
        Err(api::problem(404, "The console has no page at this address.")),
    )
}

//! Handler for the event log.

use axum::http::Uri;
use axum::response::IntoResponse;
use axum::{Extension, Json};
use serde::Deserialize;
use stor_api::objects::{Page, Severity};
use stor_catalogue::event;
use stor_cluster::cluster::Context;
use stor_cluster::reconcile::status;

use crate::extract;
use crate::handlers::cluster::log_filter::LogParams;
use crate::response::HandlerResult;

/// Page size if the request has no `limit`.
const DEFAULT_PAGE_SIZE: u64 = 500;

/// Pagination parameters of the event list.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(in crate::handlers) struct EventParams {
    /// Return only the events that follow this sequence number in the order of the list.
    #[serde(default)]
    #[param(required = false)]
    after: u64,
    /// Maximum number of events to return, up to 1000.
    #[serde(default, deserialize_with = "crate::extract::limit")]
    #[param(value_type = u64, minimum = 1, maximum = 1000, required = false)]
    limit: Option<u64>,
    /// List the newest events first.
    #[serde(default, deserialize_with = "crate::extract::flag")]
    #[param(value_type = bool, required = false)]
    newest_first: bool,
    /// Return only the events of this object, such as `volume/db1`.
    #[serde(default)]
    #[param(required = false)]
    object: String,
    /// Return only the events of at least this severity.
    severity: Option<Severity>,
}

pub(super) async fn events(Extension(ctx): Extension<Context>, uri: Uri) -> HandlerResult {
    let (log, rest) = LogParams::split(&uri)?;
    let query: EventParams = extract::query(&rest)?;
    let limit = query.limit.unwrap_or(DEFAULT_PAGE_SIZE);
    let mut view = ctx.read_view().await?;
    let rows = event::events_of(
        view.rows(),
        &query.object,
        query.severity.unwrap_or(Severity::Info),
        log.filter(),
        query.newest_first,
        query.after,
        limit + 1,
    )
    .await?;
    let mut items = status::events(&mut view, &rows).await?;
    let more = items.len() as u64 > limit;
    items.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
    let next = items.last().filter(|_| more).map(|event| event.seq.to_string());
    Ok(Json(Page { items, next }).into_response())
}

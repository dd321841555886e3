//! Helpers that build the responses of handlers.

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use stor_api::objects::{Page, Plan};
use stor_catalogue::{Action, Outcome};
use stor_cluster::cluster::Context;
use stor_cluster::operations::{Done, Draft, Options, differences, submit};
use stor_raft::HttpResponse;

use super::extract::ListParams;
use super::problem::Failure;

pub(super) type HandlerResult = Result<Response, Failure>;

/// Returns an object as JSON, with its revision as the ETag.
pub(super) fn object<T: Serialize>(status: StatusCode, revision: u64, value: &T) -> Response {
    let mut response = (status, Json(value)).into_response();
    // A quoted number is always a valid header value.
    if let Ok(tag) = HeaderValue::from_str(&format!("\"{revision}\"")) {
        response.headers_mut().insert(header::ETAG, tag);
    }
    response
}

/// Returns 201 for a new object and 200 for one that already existed.
pub(super) fn created(outcome: &Outcome) -> StatusCode {
    if matches!(outcome, Outcome::Unchanged) {
        StatusCode::OK
    } else {
        StatusCode::CREATED
    }
}

/// Returns an empty 204 response.
pub(super) fn no_content() -> Response {
    StatusCode::NO_CONTENT.into_response()
}

/// Returns one page of `items`, which must already start after `list.after`. `key` gives the key for the next
/// page.
pub(super) fn page<T: Serialize>(
    mut items: Vec<T>,
    list: &ListParams,
    key: impl Fn(&T) -> String,
) -> Response {
    let limit = usize::try_from(list.limit()).unwrap_or(usize::MAX);
    let next = if items.len() > limit {
        items.truncate(limit);
        items.last().map(key)
    } else {
        None
    };
    Json(Page { items, next }).into_response()
}

/// Returns one page of a complete in-memory list that is sorted by `key`.
pub(super) fn paginate<T: Serialize>(
    items: Vec<T>,
    list: &ListParams,
    key: impl Fn(&T) -> String,
) -> Response {
    let rest = items
        .into_iter()
        .filter(|item| list.after.is_empty() || key(item) > list.after)
        .collect();
    page(rest, list, key)
}

/// Returns the plan of a dry run.
pub(super) fn dry_run(plan: &Plan) -> Response {
    Json(plan).into_response()
}

/// Returns the plan of a dry run that has no consequences.
pub(super) fn plan(steps: Vec<String>) -> Response {
    dry_run(&Plan::new(steps, Vec::new()))
}

/// Returns the outcome of a change. A dry run ends here with its plan, so a handler cannot go on by mistake.
pub(super) fn applied(done: Done) -> Result<Outcome, Failure> {
    match done {
        Done::Planned(plan) => Err(Failure::planned(plan)),
        Done::Applied(outcome) => Ok(outcome),
    }
}

/// Makes the change of one command, which `step` describes, and returns like [`applied`].
pub(super) async fn change(
    ctx: &Context,
    options: Options,
    action: Action,
    step: String,
) -> Result<Outcome, Failure> {
    applied(submit(ctx, options, Draft::new(action, vec![step])).await?)
}

/// Like [`change`], for a command that turns the settings `old` of `object` into `new`.
pub(super) async fn change_settings<T: Serialize + Sync>(
    ctx: &Context,
    options: Options,
    action: Action,
    (object, old, new): (&str, &T, &T),
) -> Result<Outcome, Failure> {
    applied(submit(ctx, options, Draft::new(action, differences(object, old, new))).await?)
}

/// Converts a response from its forwarding format to an HTTP response.
pub(crate) fn unpacked(packed: HttpResponse) -> Response {
    let mut response = Response::new(Body::from(packed.body));
    *response.status_mut() = u16::try_from(packed.status)
        .ok()
        .and_then(|status| StatusCode::from_u16(status).ok())
        .unwrap_or(StatusCode::BAD_GATEWAY);
    for header in packed.headers {
        // The server sets the length of the outgoing response itself.
        if header.name == header::CONTENT_LENGTH.as_str() {
            continue;
        }
        // These values came from valid headers, so the conversion succeeds.
        if let (Ok(name), Ok(value)) = (
            HeaderName::try_from(header.name),
            HeaderValue::try_from(header.value),
        ) {
            response.headers_mut().append(name, value);
        }
    }
    response
}

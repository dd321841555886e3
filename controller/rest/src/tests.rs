//! Tests that the routes match the OpenAPI document, and that errors report the correct outcome.
#![allow(clippy::unwrap_used, clippy::panic)]

use std::collections::BTreeSet;

use axum::Router;
use axum::response::IntoResponse;

use super::problem::{Failure, OUTCOME_HEADER, Outcome};
use super::{LEADER_PATHS, entry_routes, leader_routes};

/// Returns the paths of a router. axum exposes them only in its `Debug` output; if that changes, the
/// comparison fails.
fn paths<S>(router: &Router<S>) -> BTreeSet<String> {
    let text = format!("{router:?}");
    // Every router has fallbacks, which are not routes.
    let text = text.split("fallback_router").next().unwrap();
    let quoted = text.split('"').skip(1).step_by(2);
    quoted
        .filter(|part| part.starts_with('/'))
        .map(str::to_owned)
        .collect()
}

/// A conditional change that was applied must not be retried, because the retry would fail its precondition.
#[test]
fn error_after_a_change_reports_an_unknown_outcome() {
    let classify = |failure: Failure| {
        let response = failure.into_response();
        let value = response
            .headers()
            .get(OUTCOME_HEADER)
            .map(|value| value.as_bytes().to_vec());
        let outcome = value.and_then(|value| Outcome::from_bytes(&value));
        (response.status().as_u16(), outcome)
    };
    assert_eq!(classify(Failure::no_leader()), (503, Some(Outcome::NotDone)));
    // A 503 would promise the client that nothing was changed.
    assert_eq!(
        classify(Failure::no_leader().after_change()),
        (504, Some(Outcome::Unknown))
    );
    assert_eq!(classify(Failure::part_not_found("x").after_change()), (404, None));
}

#[test]
fn every_route_is_in_the_document() {
    let (leader_router, ..) = leader_routes(None).into_parts();
    let mut served = paths(&leader_router);
    served.extend(paths(&entry_routes()));
    assert!(served.remove(LEADER_PATHS), "{served:?}");
    let (document, _) = crate::handlers::openapi::generated();
    let documented_paths: BTreeSet<String> = document.paths.paths.keys().cloned().collect();
    assert_eq!(served, documented_paths);
}

//! Tests that the routes match the OpenAPI document, and that errors report the correct outcome.
#![allow(clippy::unwrap_used, clippy::panic)]

use std::collections::BTreeSet;

use axum::Router;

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

#[test]
fn every_route_is_in_the_document() {
    let mut served = paths(&crate::routes::router(leader_routes()));
    served.extend(paths(&entry_routes()));
    assert!(served.remove(LEADER_PATHS), "{served:?}");
    let document = crate::openapi();
    let documented_paths: BTreeSet<String> = document["paths"].as_object().unwrap().keys().cloned().collect();
    assert_eq!(served, documented_paths);
}

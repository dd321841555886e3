//! One action on several volumes: a request for each, and a table of the results.
//!
//! The requests are independent. A refusal for one volume neither stops nor undoes the others.

use std::collections::BTreeSet;

use axum::response::{IntoResponse, Response};
use maud::{Markup, html};

use super::definition::Action;
use super::{edit, field};
use crate::params::{Params, SELECTION};
use crate::session::Session;
use crate::{api, layout, widgets};

/// Maximum number of volumes in one action: a page of the list.
pub(crate) const MAX_SELECTED: usize = 50;
pub(super) const PAGE: &str = "/ui/volumes";

/// The actions that the list offers.
pub(super) const IDS: [&str; 11] = [
    "volume-attach",
    "volume-detach-from",
    "snapshot-create",
    "backup-create",
    "volume-scrub",
    "volume-class",
    "volume-limits",
    "volume-properties",
    "volume-protect",
    "volume-unprotect",
    "volume-delete",
];

/// The selected volumes. Empty if the form is for one object.
pub(super) fn selection<'a>(action: &Action, params: &'a Params) -> BTreeSet<&'a str> {
    field::items(params.get(SELECTION))
        .filter(|_| IDS.contains(&action.id))
        .collect()
}

pub(super) fn for_volume(params: &Params, volume: &str) -> Params {
    let mut params = params.clone();
    params.set("volume", volume);
    params
}

/// The parameters for the title and the confirmation, in which "3 volumes" stands for a selection.
pub(super) fn summarized(action: &Action, params: &Params) -> Params {
    let volumes = selection(action, params);
    match (volumes.first(), volumes.len()) {
        (None, _) => params.clone(),
        (Some(volume), 1) => for_volume(params, volume),
        (_, count) => for_volume(params, &format!("{count} volumes")),
    }
}

/// Runs or previews the action. Returns the number of accepted requests, and the table.
pub(super) async fn send(
    session: &Session,
    action: &Action,
    params: &Params,
    is_preview: bool,
) -> api::Result<(usize, Markup)> {
    let volumes = selection(action, params);
    if volumes.len() > MAX_SELECTED {
        return Err(api::problem(
            400,
            format!("select at most {MAX_SELECTED} volumes, or use storctl"),
        ));
    }
    // A mistake in the form is reported once.
    action.request(&summarized(action, params))?;
    let (mut rows, mut accepted, mut is_unavailable) = (Vec::new(), 0, false);
    for volume in volumes {
        let attempt = async {
            if is_unavailable {
                return Err(api::problem(
                    503,
                    "not attempted, because the cluster is unavailable",
                ));
            }
            let call = edit::call(session, action, &for_volume(params, volume)).await?;
            if is_preview {
                let plan = session.api.send(call.dry_run()).await?;
                return Ok(html! {
                    @for step in &plan.steps { p { (widgets::sentence(step)) } }
                    @if plan.steps.is_empty() { "Nothing would change." }
                });
            }
            session.api.send(call).await.map(|()| widgets::badge(&"accepted"))
        };
        let result = attempt.await;
        accepted += usize::from(result.is_ok());
        // Without a leader, each further request would wait for its own timeout.
        if !is_unavailable && result.as_ref().is_err_and(|problem| problem.status == 503) {
            is_unavailable = api::identity(&session.api).await.is_err();
        }
        rows.push([
            widgets::link("volume", volume),
            result.unwrap_or_else(|problem| widgets::problem(&problem)),
        ]);
    }
    Ok((accepted, widgets::table(["Volume", "Result"], rows, "")))
}

pub(super) async fn run(session: &Session, action: &Action, params: &Params) -> api::Result<Response> {
    let (accepted, results) = send(session, action, params, false).await?;
    let title = format!(
        "{}: {accepted} of {} accepted",
        action.label,
        selection(action, params).len()
    );
    let content = html! {
        h1 { (title) }
        section.card { (results) p { a.button.primary href=(PAGE) { "Done" } } }
    };
    Ok(layout::form_page(Some(&session.frame()), &title, &content).into_response())
}

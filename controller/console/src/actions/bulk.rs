//! One action on several volumes: a request for each, and a list of the results.
//!
//! The requests are independent. A refusal for one volume neither stops nor undoes the others. A consequence for
//! one volume needs a confirmation before any request is sent.

use std::collections::BTreeSet;

use axum::response::{IntoResponse, Response};
use maud::{Markup, html};
use stor_api::calls::Call;
use stor_api::objects::Plan;

use super::definition::Action;
use super::{confirmation, edit, field};
use crate::params::{Params, SELECTION};
use crate::session::Session;
use crate::{api, layout, widgets};

/// Maximum number of volumes in one action: a page of the list.
pub(crate) const MAX_SELECTED: usize = 50;
pub(super) const PAGE: &str = "/ui/volumes";

/// The actions that the list offers, the usual ones first.
pub(super) const IDS: [&str; 11] = [
    "snapshot-create",
    "backup-create",
    "volume-attach",
    "volume-detach-from",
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

/// The link to each selected volume, and its call with the plan or the reason why it has none.
type Planned = Vec<(Markup, api::Result<(Call<()>, Plan)>)>;

/// Remembers that the cluster is unavailable. Without a leader, each further request would wait for its own timeout.
#[derive(Default)]
struct Attempts {
    is_unavailable: bool,
}

impl Attempts {
    async fn make<T>(
        &mut self,
        session: &Session,
        attempt: impl Future<Output = api::Result<T>>,
    ) -> api::Result<T> {
        if self.is_unavailable {
            return Err(api::problem(
                503,
                "not attempted, because the cluster is unavailable",
            ));
        }
        let result = attempt.await;
        if result.as_ref().is_err_and(|problem| problem.status == 503) {
            self.is_unavailable = api::identity(&session.api).await.is_err();
        }
        result
    }
}

async fn plan(session: &Session, action: &Action, params: &Params, is_preview: bool) -> api::Result<Planned> {
    let volumes = selection(action, params);
    if volumes.len() > MAX_SELECTED {
        return Err(api::problem(
            400,
            format!("select at most {MAX_SELECTED} volumes, or use storctl"),
        ));
    }
    // A mistake in the form is reported once.
    drop(action.call(&summarized(action, params))?);
    let (mut planned, mut attempts) = (Vec::new(), Attempts::default());
    for volume in volumes {
        let attempt = async {
            let call = edit::call(session, action, &for_volume(params, volume)).await?;
            let plan = if is_preview {
                session.api.send(call.clone().dry_run()).await?
            } else {
                confirmation::plan(session, &call).await?
            };
            Ok((call, plan))
        };
        let claim = attempts
            .make(session, session.claim(volume))
            .await
            .unwrap_or_default();
        planned.push((
            widgets::volume(volume, claim.as_deref()),
            attempts.make(session, attempt).await,
        ));
    }
    Ok(planned)
}

/// The plans of all volumes as one.
fn combined(planned: &Planned) -> Plan {
    let mut all = Plan::default();
    for (_, plan) in planned.iter().filter_map(|(_, result)| result.as_ref().ok()) {
        all.append(plan.clone());
    }
    all
}

/// The results, refusals first, after their sum. `verb` says what happens to a volume that is not refused.
fn results(verb: &str, mut results: Vec<(Markup, api::Result<Markup>)>) -> Markup {
    results.sort_by_key(|(_, result)| result.is_ok());
    let refused = results.iter().filter(|(_, result)| result.is_err()).count();
    html! {
        p.sum { (results.len() - refused) " " (verb) @if refused > 0 { ", " (refused) " refused" } }
        ul.results { @for (volume, result) in &results { li {
            p { (widgets::badge(&if result.is_ok() { verb } else { "refused" })) " " (volume) }
            @match result {
                Ok(details) => (details),
                Err(problem) => { (widgets::problem_text(problem)) (widgets::placement(&problem.placement)) }
            }
        } } }
    }
}

/// Returns the plans, and all of them as one.
pub(super) async fn preview(
    session: &Session,
    action: &Action,
    params: &Params,
) -> api::Result<(Markup, Plan)> {
    let planned = plan(session, action, params, true).await?;
    let all = combined(&planned);
    let details = |(_, plan): (Call<()>, Plan)| {
        html! {
            (confirmation::consequences(&plan))
            @if plan.steps.is_empty() { p { "Nothing would change." } }
            @else if plan.consequences.is_empty() { @for step in &plan.steps { p.muted { (widgets::sentence(step)) } } }
        }
    };
    let planned = planned
        .into_iter()
        .map(|(volume, result)| (volume, result.map(details)));
    let verb = if action.id == "volume-delete" {
        "to delete"
    } else {
        "to change"
    };
    Ok((results(verb, planned.collect()), all))
}

pub(super) async fn run(session: &Session, action: &Action, params: &Params) -> api::Result<Response> {
    let planned = plan(session, action, params, false).await?;
    if combined(&planned).risks().next().is_some() {
        confirmation::require(action, &summarized(action, params))?;
    }
    let (mut sent, mut attempts) = (Vec::new(), Attempts::default());
    for (volume, result) in planned {
        let attempt = async {
            let (call, plan) = result?;
            confirmation::reject_existing(&plan)?;
            let call = confirmation::bind(call, params);
            session.api.send(call).await.map(|()| html! {})
        };
        sent.push((volume, attempts.make(session, attempt).await));
    }
    let accepted = sent.iter().filter(|(_, result)| result.is_ok()).count();
    let title = format!("{}: {accepted} of {} accepted", action.label, sent.len());
    let sent = results("accepted", sent);
    let content = html! {
        (widgets::heading(&title, html! { a.button.primary href=(params.back().unwrap_or(PAGE)) { "Done" } }))
        section.card { (sent) }
    };
    Ok(layout::form_page(Some(&session.frame()), &title, &content).into_response())
}

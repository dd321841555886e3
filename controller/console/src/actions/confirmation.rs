//! The check before an action runs. The controller's plan decides whether the user must type a confirmation.

use maud::{Markup, html};
use stor_api::calls::Call;
use stor_api::objects::{ConsequenceKind, Plan};

use super::definition::{Action, fill_text};
use crate::params::Params;
use crate::session::Session;
use crate::{api, widgets};

/// The hidden field that binds a form to the preview that it shows.
pub(super) const CONFIRMED: &str = "confirmed";

/// Has the controller refuse the call if it has a consequence that the form's preview did not show. A form that
/// had no preview has shown none.
pub(super) fn bind(call: Call<()>, params: &Params) -> Call<()> {
    let shown = params.get(CONFIRMED);
    call.confirmed(Some(if shown.is_empty() {
        Plan::default().confirmation()
    } else {
        shown.to_owned()
    }))
}

/// The text that confirms the action: the name of its object. `params` stand for the whole selection.
pub(super) fn word(action: &Action, params: &Params) -> String {
    let in_title = action.title.find('{').zip(action.title.find('}'));
    let in_title = in_title.and_then(|(start, end)| action.title.get(start..=end));
    let word = fill_text(action.confirm.or(in_title).unwrap_or("{name}"), params);
    if word.is_empty() { "yes".to_owned() } else { word }
}

pub(super) fn require(action: &Action, params: &Params) -> api::Result<()> {
    let word = word(action, params);
    if params.get("confirm") == word {
        return Ok(());
    }
    Err(api::problem(
        400,
        format!("Nothing was changed. To confirm, type {word}."),
    ))
}

/// The plan of a call. If it is refused, the plan is empty: the call itself is refused in the same way, and only that
/// reaches the audit log.
pub(super) async fn plan(session: &Session, call: &Call<()>) -> api::Result<Plan> {
    match session.api.send(call.clone().dry_run()).await {
        Err(refusal) if refusal.status < 500 && refusal.status != 429 => Ok(Plan::default()),
        result => result,
    }
}

/// Refuses to create what exists, because that would look like a success.
pub(super) fn reject_existing(plan: &Plan) -> api::Result<()> {
    let mut all = plan.consequences.iter();
    match all.find(|one| one.kind == ConsequenceKind::AlreadyExists) {
        Some(existing) => Err(api::problem(409, &existing.message)),
        None => Ok(()),
    }
}

/// The consequences and the notes of a plan.
pub(super) fn consequences(plan: &Plan) -> Markup {
    html! {
        @for one in &plan.consequences {
            p.notice.bad data-consequence=(one.kind.word()) { (widgets::sentence(&one.message)) }
        }
        @for note in &plan.notes { p.muted { "Note: " (widgets::sentence(note)) } }
    }
}

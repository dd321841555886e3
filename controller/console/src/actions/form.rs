//! The form page of an action.

use std::collections::BTreeSet;

use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use maud::{Markup, html};
use serde::Deserialize;
use stor_api::objects::{PLAN_CHANGED, Page, Plan};
use stor_api::problem::Problem;
use stor_api::reads::{self, Filter};

use super::confirmation::CONFIRMED;
use super::definition::{Action, fill_path, fill_text};
use super::field::{Field, Kind};
use super::{bulk, confirmation, edit};
use crate::layout::Frame;
use crate::params::{BACK, Params, SELECTION};
use crate::session::Session;
use crate::{api, layout, widgets};

/// Maximum number of plan steps in a preview.
const MAX_STEPS: usize = 50;
/// Maximum number of volumes that a field suggests. Every preview lists them again.
const MAX_SUGGESTIONS: usize = 200;

/// Renders the form with its values. `failure` is the result of an attempt to run the action.
pub(super) async fn page(
    session: &Session,
    action: &Action,
    params: &Params,
    failure: Option<&Problem>,
) -> Response {
    let volumes = bulk::selection(action, params);
    let params = &bulk::summarized(action, params);
    let title = title(session, action, params).await;
    let (back, command) = if volumes.is_empty() {
        (fill_path(action.page, params), action.command(params))
    } else {
        let lines = volumes
            .iter()
            .map(|volume| action.command(&bulk::for_volume(params, volume)));
        (bulk::PAGE.to_owned(), lines.collect::<Vec<_>>().join("\n"))
    };
    let is_bulk_edit = !volumes.is_empty() && !action.current.is_empty();
    let mut inputs = Vec::new();
    for field in action.fields.iter().filter(|field| !field.label.is_empty()) {
        let hint = if is_bulk_edit { "unchanged" } else { field.hint };
        inputs.push(input(session, &Field { hint, ..*field }, params.get(field.name)).await);
        inputs.push(forgotten_secret(field, params));
    }
    let muted = |text: &str| (html! { p.muted { (text) } }, None);
    let has_risks = |plan: &Plan| plan.risks().next().is_some();
    let (preview, shown) = match failure {
        Some(problem) => {
            // If the confirmation is missing or out of date, the user must see what it is for.
            let mut planned = None;
            if problem.status == 400 || problem.code() == PLAN_CHANGED {
                planned = plan(session, action, params).await.ok();
            }
            let (steps, shown) = planned.filter(|(_, plan)| has_risks(plan)).unzip();
            let failure = html! {
                (widgets::problem(problem))
                @if action.has_secrets() { p.muted { "Enter the secrets again." } }
                (steps.unwrap_or_default())
            };
            (failure, shown)
        }
        None if action.only_reads() => muted("Nothing is changed."),
        // A preview runs while the user types, and must not try a key at a half-typed address.
        None if action.has_secrets() => muted("The settings are checked when you submit the form."),
        None if action.is_untouched(params) => muted("Change a value to see what will happen."),
        None if action.is_complete(params) => plan(session, action, params).await.map_or_else(
            |problem| (widgets::problem(&problem), None),
            |(steps, plan)| (steps, Some(plan)),
        ),
        None => muted("Fill in the required fields to see what will happen."),
    };
    let content = html! {
        h1 { (widgets::text(&title)) }
        div.columns {
            form.card.action method="post" action={ "/ui/actions/" (action.id) } {
                p.notice[action.confirm.is_some()].bad[action.confirm.is_some()] { (action.description) }
                input type="hidden" name="csrf" value=(session.csrf_token());
                @if let Some(page) = params.back() { input type="hidden" name=(BACK) value=(page); }
                @for name in hidden_names(action) { input type="hidden" name=(name) value=(params.get(name)); }
                @for name in action.fields.iter().map(Field::original).filter(|name| !params.get(name).is_empty()) {
                    input type="hidden" name=(name) value=(params.get(&name));
                }
                @if !volumes.is_empty() {
                    input type="hidden" name=(SELECTION) value=(params.get(SELECTION));
                    details { summary { "Selected volumes" } (widgets::chips(&volumes)) }
                }
                @for input in inputs { (input) }
                div #confirmation {
                    input type="hidden" name=(CONFIRMED) value=[shown.as_ref().map(Plan::confirmation)];
                    @if shown.as_ref().is_some_and(has_risks) || action.confirm.is_some() {
                        label for="confirm" { "To confirm, type " code { (widgets::text(confirmation::word(action, params))) } }
                        input #confirm name="confirm" required autocomplete="off" spellcheck="false";
                    }
                }
                div.buttons {
                    button.primary.danger[action.confirm.is_some()] { (action.label) }
                    noscript { button name="intent" value="preview" formnovalidate { "Preview" } }
                    a.button href=(params.back().unwrap_or(&back)) { "Cancel" }
                }
            }
            section #preview.card aria-live="polite" {
                h2 { @if failure.is_some() { "The request failed" } @else { "What will happen" } }
                (preview)
                (controls_for_flags(action, &preview))
                h2 { "Equivalent command" }
                (widgets::command(&command))
            }
        }
    };
    let status = failure.map_or(StatusCode::OK, layout::status_of);
    (
        status,
        layout::form_page(
            Some(&Frame {
                path: action.page,
                ..session.frame()
            }),
            &title,
            &content,
        ),
    )
        .into_response()
}

/// The title, with the claim of its volume.
async fn title(session: &Session, action: &Action, params: &Params) -> String {
    let mut claim = None;
    if action.title.contains("{volume}") {
        // A volume in the trash has another name than the title shows.
        let is_deleted = action.names == ["{id}"];
        claim = if is_deleted {
            let volume = session.api.send(reads::deleted_volume(params.get("id"))).await;
            volume.ok().and_then(|volume| volume.claim())
        } else {
            session.claim(params.get("volume")).await.unwrap_or_default()
        };
    }
    let title = fill_text(action.title, params);
    claim.map_or_else(|| title.clone(), |claim| format!("{claim}: {title}"))
}

/// The controller's advice names the flags of `storctl`. This says which controls of the form they are.
fn controls_for_flags(action: &Action, preview: &Markup) -> Markup {
    let words: BTreeSet<_> = preview
        .0
        .split(|c: char| !c.is_alphanumeric() && c != '-')
        .collect();
    let named = action
        .fields
        .iter()
        .filter(|field| field.flag.starts_with("--") && words.contains(field.flag));
    html! { @for field in named { p { "In this form, " code { (field.flag) } " is “" (field.label) "”." } } }
}

/// A form comes back without its secrets. One that was entered must be entered again or given up explicitly, or a
/// forgotten passphrase would turn encryption off.
fn forgotten_secret(field: &Field, params: &Params) -> Markup {
    let [entered, omitted] = field.secret_markers();
    let was_entered = [field.name, &entered]
        .iter()
        .any(|name| !params.get(name).is_empty());
    html! { @if matches!(field.kind, Kind::Secret) && !field.is_required && was_entered {
        input type="hidden" name=(entered) value="yes";
        label.switch { input type="checkbox" name=(omitted) checked[!params.get(&omitted).is_empty()]; "Leave it empty this time" }
    } }
}

#[derive(Deserialize)]
struct Named {
    name: String,
}

async fn named(session: &Session, list: &str) -> api::Result<Vec<Named>> {
    session
        .api
        .list(api::operation(list, str::to_owned)?.returning())
        .await
}

/// The parameters that the link to the form supplies.
pub(super) fn hidden_names(action: &Action) -> BTreeSet<&'static str> {
    let templates = [action.title, action.command, action.page];
    let parts = templates
        .into_iter()
        .chain(action.names.iter().copied())
        .flat_map(|template| template.split('{').skip(1));
    let mut names: BTreeSet<_> = parts.filter_map(|part| part.split('}').next()).collect();
    for field in action.fields {
        if field.label.is_empty() {
            names.insert(field.name);
        } else {
            names.remove(field.name);
        }
    }
    names
}

/// Returns the preview, and the plan that it shows.
async fn plan(session: &Session, action: &Action, params: &Params) -> api::Result<(Markup, Plan)> {
    if !bulk::selection(action, params).is_empty() {
        return bulk::preview(session, action, params).await;
    }
    let call = edit::call(session, action, params).await?;
    let plan = session.api.send(call.dry_run()).await?;
    Ok((steps(&plan), plan))
}

fn steps(plan: &Plan) -> Markup {
    html! {
        (confirmation::consequences(plan))
        @if plan.steps.is_empty() { p { "Nothing would change." } }
        ul.steps {
            @for step in plan.steps.iter().take(MAX_STEPS) { li { (widgets::sentence(step)) } }
            @if plan.steps.len() > MAX_STEPS { li { "and " (plan.steps.len() - MAX_STEPS) " more steps" } }
        }
        (widgets::placement(&plan.placement))
    }
}

async fn input(session: &Session, field: &Field, value: &str) -> Markup {
    let Field {
        name,
        label,
        hint,
        is_required,
        ..
    } = *field;
    let choices: Option<Vec<String>> = match field.kind {
        Kind::OneOf(values) => Some(values.iter().map(ToString::to_string).collect()),
        Kind::YesNo => Some(vec!["yes".to_owned(), "no".to_owned()]),
        Kind::NameFrom("tenants_list") if session.identity.tenant.is_some() => return html! {},
        // If the list cannot be read, the name can still be typed.
        Kind::NameFrom(list) => named(session, list).await.ok().map(|all| {
            all.into_iter()
                .map(|one| one.name)
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect()
        }),
        Kind::Switch | Kind::QuerySwitch => {
            return html! { label.switch { input type="checkbox" name=(name) checked[!value.is_empty()]; (label) } };
        }
        Kind::Text
        | Kind::Size
        | Kind::Rate
        | Kind::Number
        | Kind::Duration
        | Kind::List
        | Kind::Names
        | Kind::Properties
        | Kind::PropertyLines
        | Kind::Factor
        | Kind::Secret
        | Kind::Repeat(_)
        | Kind::Pem
        | Kind::Suggested(_)
        | Kind::VolumeName
        | Kind::Query => None,
    };
    let suggestions: Vec<(String, &str)> = match field.kind {
        Kind::Suggested(all) => all
            .iter()
            .map(|(value, meaning)| ((*value).to_owned(), *meaning))
            .collect(),
        Kind::VolumeName => {
            let list = reads::volumes(&Filter::default()).limit(MAX_SUGGESTIONS);
            let page = session.api.send(list.returning::<Page<Named>>()).await;
            page.into_iter()
                .flat_map(|page| page.items)
                .map(|one| (one.name, ""))
                .collect()
        }
        _ => Vec::new(),
    };
    let list = (!suggestions.is_empty()).then(|| format!("{name}-suggestions"));
    html! {
        label for=(name) { (label) @if !is_required { span.muted { " (optional)" } } }
        @if let Some(choices) = choices {
            select id=(name) name=(name) required[is_required] {
                option value="" { (hint) @if choices.iter().any(|choice| choice == hint) { " (default)" } }
                // Without its option, a current value that is no longer offered would be reset.
                @if !value.is_empty() && !choices.iter().any(|choice| choice == value) { option selected { (value) } }
                @for choice in choices { option selected[choice == value] { (choice) } }
            }
        } @else if matches!(field.kind, Kind::Secret | Kind::Repeat(_)) {
            input type="password" id=(name) name=(name) placeholder=(hint) required[is_required] autocomplete="new-password";
        } @else if matches!(field.kind, Kind::Pem | Kind::PropertyLines) {
            textarea id=(name) name=(name) placeholder=(hint) rows=(value.lines().count().min(10) + 2) spellcheck="false" { (value) }
        } @else {
            input id=(name) name=(name) value=(value) placeholder=(hint) required[is_required] autocomplete="off"
                autocapitalize="off" spellcheck="false" list=[&list];
            @if let Some(list) = &list {
                datalist id=(list) { @for (value, meaning) in &suggestions { option value=(value) { (meaning) } } }
            }
        }
    }
}

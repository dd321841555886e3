//! The list of schedules, and the page of one.

use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use stor_api::objects::Schedule;
use stor_api::reads;

use crate::actions::button;
use crate::session::Session;
use crate::widgets::{self, badge, card, link, number, optional, text};

fn when(schedule: &Schedule) -> Markup {
    html! { code { (schedule.cron) } " " span.muted { (text(schedule.time_zone.as_deref().unwrap_or("UTC"))) } }
}

fn target(schedule: &Schedule) -> Markup {
    html! {
        (text(schedule.target.to_string()))
        @if schedule.group { " " span.muted { "at one instant" } }
        @if schedule.freeze { " " span.muted { "with freeze" } }
    }
}

fn next_run(schedule: &Schedule) -> Markup {
    match &schedule.next_run {
        _ if schedule.paused => text("on request"),
        Some(time) => widgets::time(time),
        None => text("never"),
    }
}

pub(super) fn table(session: &Session, schedules: &[Schedule], empty: &str) -> Markup {
    let rows = schedules.iter().map(|schedule| {
        let failure = schedule.failures.first();
        let failure =
            failure.map(|one| format!("{}: {}", one.claim.as_ref().unwrap_or(&one.volume), one.reason));
        let reason = optional(failure.as_ref().or(schedule.missed.as_ref()));
        [
            link("schedule", &schedule.name),
            when(schedule),
            target(schedule),
            optional(schedule.remote.as_ref()),
            text(schedule.describe_retention()),
            html! { (badge(&schedule.state)) " " span.muted { (reason) } },
            number(schedule.volumes),
            number(schedule.snapshots),
            next_run(schedule),
            button(session, "schedule-run", &[("schedule", &schedule.name)]),
        ]
    });
    let columns = [
        "Name",
        "Cron",
        "Target",
        "~Remote",
        "~Keep",
        "State",
        "~>Volumes",
        "~>Snapshots",
        "~Next run",
        ">",
    ];
    widgets::table(columns, rows, empty)
}

pub(crate) async fn list(session: Session) -> Response {
    let empty =
        "No schedules yet. A schedule takes snapshots or backups at fixed times and deletes its old ones.";
    let content = session
        .api
        .list(reads::schedules())
        .await
        .map(|all: Vec<Schedule>| {
            html! {
                (widgets::heading("Schedules", button(&session, "schedule-create", &[])))
                section.card { (table(&session, &all, empty)) }
            }
        });
    session.page("Schedules", content)
}

pub(crate) async fn page(session: Session, Path(name): Path<String>) -> Response {
    let schedule = session.api.send(reads::schedule(&name)).await;
    session.page(&name, schedule.map(|schedule| details(&session, &schedule)))
}

fn details(session: &Session, schedule: &Schedule) -> Markup {
    let every = |runs: u16| match runs {
        _ if schedule.remote.is_none() => html! {},
        0 => text("never"),
        1 => text("every run"),
        _ => html! { "every " (runs) " runs" },
    };
    let facts = [
        ("Cron", when(schedule)),
        ("Target", target(schedule)),
        ("Volumes", number(schedule.volumes)),
        ("Remote", optional(schedule.remote.as_ref())),
        ("Keep", text(schedule.describe_retention())),
        ("Verify", every(schedule.verify_every)),
        ("Read all data", every(schedule.full_every)),
        (
            "Last run",
            schedule.last_run.as_deref().map_or_default(widgets::time),
        ),
        ("Next run", next_run(schedule)),
        ("Missed", optional(schedule.missed.as_ref())),
    ];
    let failures = schedule.failures.iter().map(|one| {
        [
            widgets::time(&one.run),
            widgets::known_as(&one.volume, one.claim.as_deref()),
            widgets::sentence(&one.reason),
        ]
    });
    let pause = if schedule.paused {
        "schedule-resume"
    } else {
        "schedule-pause"
    };
    let buttons = html! { @for id in ["schedule-run", pause, "schedule-set", "schedule-delete"] {
        (button(session, id, &[("schedule", &schedule.name)]))
    } };
    html! {
        (widgets::heading(html! { (text(&schedule.name)) " " (badge(&schedule.state)) }, buttons))
        (card("Details", "", widgets::facts(&facts)))
        (card("Failures", "", widgets::table(["Run", "Volume", "Reason"], failures, "No failures.")))
    }
}

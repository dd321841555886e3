//! The pages for backups: the remotes with the jobs and schedules, and the backups in one remote.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use axum::extract::{Path, State};
use axum::response::{IntoResponse as _, Response};
use maud::{Markup, html};
use stor_api::kubernetes::{claim, label};
use stor_api::name;
use stor_api::objects::{Backup, BackupJob, CATALOGUE_VOLUME, Remote, Schedule, Volume};
use stor_api::reads::{self, Filter};
use stor_api::size;

use super::schedules;
use crate::actions::button;
use crate::api::{self, encode};
use crate::layout;
use crate::session::Session;
use crate::state::Console;
use crate::volume_index::is_found;
use crate::widgets::{self, badge, bytes, card, chips, optional, text};

const MAX_JOBS_SHOWN: usize = 30;
const PAGE_SIZE: usize = 50;

pub(crate) async fn overview(session: Session) -> Response {
    session.page("Backups", overview_content(&session).await)
}

async fn overview_content(session: &Session) -> api::Result<Markup> {
    let remotes: Vec<Remote> = session.api.list(reads::remotes()).await?;
    let jobs = session.api.list(reads::backup_jobs(&Filter::default())).await?;
    Ok(html! {
        h1 { "Backups" }
        (card("Remotes", button(session, "remote-create", &[]), remote_table(session, &remotes)))
        (card("Jobs", "", job_table(session, jobs)))
        @if session.may("schedules_list") { (schedules_card(session).await?) }
    })
}

pub(super) fn remote_link(name: &str) -> Markup {
    html! { a href={ "/ui/backups/" (encode(name)) } { (text(name)) } }
}

fn encryption(remote: &Remote) -> Markup {
    text(if remote.encrypted { "yes" } else { "no" })
}

fn limit(remote: &Remote) -> Markup {
    html! { @if let Some(rate) = remote.max_bytes_per_second { (bytes(rate)) "/s" } }
}

fn remote_table(session: &Session, remotes: &[Remote]) -> Markup {
    let rows = remotes.iter().map(|remote| {
        [
            remote_link(&remote.name),
            optional(remote.url.as_ref()),
            encryption(remote),
            limit(remote),
            chips(&remote.tenants),
            html! {
                a.button href={ "/ui/backups/" (encode(&remote.name)) } { "Show backups" }
                (button(session, "remote-delete", &[("remote", &remote.name)]))
            },
        ]
    });
    widgets::table(
        ["Name", "URL", "~Encrypted", "~>Limit per node", "~Tenants", ">"],
        rows,
        "No remotes yet. A remote is a bucket or a shared directory that an administrator adds for backups.",
    )
}

/// The running jobs, the queued ones and the finished ones, each newest first.
pub(super) fn job_table(session: &Session, mut jobs: Vec<BackupJob>) -> Markup {
    jobs.sort_by_cached_key(|job| {
        (
            job.state.is_finished(),
            job.nodes.is_empty() && !job.state.is_finished(),
            Reverse(job.id.clone()),
        )
    });
    let rows = jobs.iter().take(MAX_JOBS_SHOWN).map(|job| {
        let (backup, is_active) = (job.source(), !job.state.is_finished());
        let percent = u128::from(job.done_bytes) * 100 / u128::from(job.total_bytes.max(1));
        let params = [("job", job.id.as_str()), ("kind", job.kind.word()), ("backup", &backup)];
        [
            html! {
                (widgets::known_as(&backup, job.claim.as_deref()))
                @if let Some(target) = &job.target { (if job.in_place { " into " } else { " as " }) (widgets::link("volume", target)) }
                @if let Some(snapshot) = &job.snapshot { div.muted { "previous content: " (text(snapshot)) } }
            },
            text(job.kind.word()),
            html! { @if !job.remote.is_empty() { (remote_link(&job.remote)) } },
            badge(&job.state_name()),
            html! {
                @if is_active && job.total_bytes > 0 { (widgets::progress(u8::try_from(percent).unwrap_or(100).into())) }
                @if let Some(pace) = job.pace { span.muted { " " (pace.to_string()) " " } }
                @if !is_active && job.uploaded_bytes > 0 { span.muted { (bytes(job.uploaded_bytes)) " uploaded " } }
                @else if !is_active && job.downloaded_bytes > 0 { span.muted { (bytes(job.downloaded_bytes)) " downloaded " } }
                @if let Some(reason) = &job.reason { (widgets::sentence(reason)) }
            },
            widgets::time(&job.created),
            html! { @if is_active { (button(session, "backup-cancel", &params)) } },
        ]
    });
    html! {
        (widgets::table(
            ["Backup", "Kind", "~Remote", "State", "Progress", "Created", ">"],
            rows,
            "No jobs yet. To start a backup, open a volume.",
        ))
        @if jobs.len() > MAX_JOBS_SHOWN {
            p.muted { (MAX_JOBS_SHOWN) " of " (jobs.len()) " jobs. " code { "storctl backup jobs" } " lists all." }
        }
    }
}

async fn schedules_card(session: &Session) -> api::Result<Markup> {
    let mut schedules: Vec<Schedule> = session.api.list(reads::schedules()).await?;
    schedules.retain(|schedule| schedule.remote.is_some());
    let table = schedules::table(session, &schedules, "No schedule makes backups yet.");
    Ok(card("Schedules", button(session, "schedule-create", &[]), table))
}

/// Not refreshed by the script, because each listing sends billed requests to the bucket.
pub(crate) async fn remote(
    State(console): State<Console>,
    session: Session,
    Path(name): Path<String>,
) -> Response {
    let remote: Remote = match session.api.send(reads::remote(&name)).await {
        Ok(remote) => remote,
        Err(problem) => return session.page(&name, Err(problem)),
    };
    let is_s3 = remote.url.as_ref().is_some_and(|url| url.starts_with("s3:"));
    let params = [("remote", name.as_str())];
    let buttons = html! {
        @if is_s3 { (button(&session, "remote-connection", &params)) }
        @if is_s3 && !remote.instance_credentials { (button(&session, "remote-credentials", &params)) }
        @for id in ["remote-limit", "remote-grant", "remote-hand-over"] { (button(&session, id, &params)) }
        @if !remote.tenants.is_empty() { (button(&session, "remote-revoke", &params)) }
    };
    // The buttons that repair an unreachable remote stay available.
    let backups = backup_page(&console, &session, &name)
        .await
        .unwrap_or_else(|problem| widgets::problem(&problem));
    let filter = html! { form.filters method="get" data-static {
        input type="search" name="volume" value=(session.query.get("volume")) placeholder="Claim or volume" aria-label="Volume";
        button { "Show" }
    } };
    let content = html! {
        (widgets::heading(html! { "Remote " (text(&name)) }, buttons))
        section.card { (details(&remote)) }
        (card("Backups", filter, backups))
    };
    layout::form_page(Some(&session.frame()), &name, &content).into_response()
}

fn details(remote: &Remote) -> Markup {
    widgets::facts(&[
        ("URL", optional(remote.url.as_ref())),
        ("Endpoint", optional(remote.endpoint.as_ref())),
        ("Region", optional(remote.region.as_ref())),
        ("Proxy", optional(remote.proxy.as_ref())),
        (
            "Addressing",
            html! { @if remote.virtual_hosted { "bucket in the host name" } },
        ),
        (
            "Credentials",
            html! { @if remote.instance_credentials { "from each node's cloud instance" } },
        ),
        ("Encrypted", encryption(remote)),
        ("Limit per node", limit(remote)),
        ("Tenants", chips(&remote.tenants)),
    ])
}

/// The volumes of this cluster, with those in the trash, whose claim or name has the words of a search.
async fn volumes_like(
    console: &Console,
    session: &Session,
    search: &str,
) -> api::Result<BTreeMap<String, Option<String>>> {
    let tenant = session.identity.tenant.as_ref();
    let present = console.volumes.get(&session.api, tenant, false).await?;
    let deleted: Vec<Volume> = session
        .api
        .list(reads::deleted_volumes(&Filter::default()))
        .await?;
    let deleted = deleted
        .iter()
        .filter_map(|one| Some((one.deleted.as_ref()?.name.clone(), one.claim())));
    let all = deleted.chain(present.iter().map(|one| (one.name.clone(), one.claim.clone())));
    Ok(all
        .filter(|(name, claim)| is_found(&label(name, claim.as_deref()).to_lowercase(), search))
        .collect())
}

/// A remote lists the backups of one exact name, which may be that of another cluster's volume. If it has none, the
/// search is for a part of a name or a claim.
async fn backup_page(console: &Console, session: &Session, remote: &str) -> api::Result<Markup> {
    let search = session.query.get("volume");
    let (is_empty, exact) =
        if search.is_empty() || name::check(name::Kind::Volume, search).is_ok() || search == CATALOGUE_VOLUME
        {
            backups_of(session, remote, search).await?
        } else {
            (true, html! { p.muted { "No volume of this cluster matches." } })
        };
    if !is_empty || search.is_empty() {
        return Ok(exact);
    }
    let mut similar = volumes_like(console, session, search).await?;
    if similar.contains_key(search) {
        similar.clear();
    }
    Ok(match (similar.first_key_value(), similar.len()) {
        (None, _) => exact,
        (Some((name, _)), 1) => backups_of(session, remote, name).await?.1,
        (Some(_), count) => html! {
            p { (count) " volumes match. Choose one:" }
            ul.steps { @for (name, claim) in similar.iter().take(PAGE_SIZE) {
                li { a href=(session.query.query_with(&[("volume", name)])) { (text(label(name, claim.as_deref()))) } }
            } }
        },
    })
}

/// A page of the backups of `volume`, or of all if that is empty. The flag says that there are none.
async fn backups_of(session: &Session, remote: &str, volume: &str) -> api::Result<(bool, Markup)> {
    let query = &session.query;
    let is_trash = !query.get("deleted").is_empty();
    let filter = Filter {
        volume: Some(volume.to_owned()).filter(|name| !name.is_empty()),
        ..Filter::default()
    };
    let (list, other, other_label) = if is_trash {
        (reads::deleted_backups(remote, &filter), "", "Kept backups")
    } else {
        (reads::backups(remote, &filter), "1", "Deleted backups")
    };
    let page = session
        .api
        .send(list.limit(PAGE_SIZE).after(query.get("after")))
        .await?;
    // A tenant may not read the status, and sees every cluster by its ID.
    let own = match session.identity.tenant {
        None => session.api.send(reads::status()).await?.cluster_id,
        Some(_) => String::new(),
    };
    Ok((
        page.items.is_empty(),
        html! {
            (widgets::table(
                ["Name", "Created", "Tenant", "Cluster", "~>Size", "~>Data", "~>Uploaded", ">"],
                page.items.iter().map(|backup| backup_row(session, backup, &own)),
                "No backups found.",
            ))
            nav.pager aria-label="Pages" {
                @if !query.get("after").is_empty() { a.button href=(query.query_with(&[("after", "")])) { "First" } }
                @if let Some(next) = &page.next { a.button href=(query.query_with(&[("after", next), ("volume", volume)])) { "Next" } }
                a.button href={ "?deleted=" (other) "&volume=" (encode(volume)) } { (other_label) }
            }
        },
    ))
}

fn backup_row(session: &Session, backup: &Backup, own_cluster: &str) -> [Markup; 8] {
    let params = [
        ("remote", backup.remote.as_str()),
        ("volume", &backup.volume),
        ("backup", &backup.name),
        ("tenant", backup.tenant.as_deref().unwrap_or_default()),
    ];
    let in_place = [&params[..], &[("into", backup.volume.as_str())]].concat();
    let is_readable = backup.error.is_none();
    let amount = |value| html! { @if is_readable { (size::format(value)) } };
    [
        html! {
            (widgets::known_as(&format!("{}@{}", backup.volume, backup.name), claim(&backup.properties).as_deref()))
            @if backup.pinned { " " span.muted { "pinned" } }
            @for problem in backup.error.iter().chain(&backup.damage) { div { (badge(&"error")) " " (widgets::sentence(problem)) } }
            div { (widgets::properties(backup.properties.iter().filter(|(key, _)| !key.starts_with("kubernetes/")))) }
        },
        widgets::time(&backup.created),
        optional(backup.tenant.as_ref()),
        html! { @if is_readable { span title=(backup.cluster_id) {
            @if backup.cluster_id == own_cluster { "this" } @else if let Some(name) = &backup.cluster_name { (text(name)) } @else { (text(backup.cluster_id.rsplit('-').next().unwrap_or_default())) }
        } } },
        amount(backup.size_bytes),
        amount(backup.data_bytes),
        amount(backup.uploaded_bytes),
        html! { @if let Some(time) = &backup.expires {
            div.muted { "purged after " (widgets::time(time)) }
            @for id in ["backup-undelete", "backup-purge"] { (button(session, id, &params)) }
        } @else {
            @let can_restore = is_readable && backup.volume != CATALOGUE_VOLUME;
            @if can_restore { (button(session, "backup-restore", &params)) }
            (widgets::menu(&html! {
                @if can_restore {
                    (button(session, "backup-restore-into", &in_place))
                    (button(session, "backup-open", &params))
                    @if backup.group.is_some() {
                        (button(session, "backup-restore-group", &params))
                        (button(session, "backup-restore-group-into", &in_place))
                    }
                }
                (button(session, "backup-verify", &params))
                @if is_readable { (button(session, if backup.pinned { "backup-unpin" } else { "backup-pin" }, &params)) }
                @if !backup.pinned { (button(session, "backup-delete", &params)) }
            }))
        } },
    ]
}

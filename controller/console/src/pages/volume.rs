//! The page of one volume: its attachments and replicas as a diagram, I/O, snapshots and events.

use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use stor_api::objects::{Attachment, AttachmentRole, Replica, ScrubState, Volume, VolumeState};
use stor_api::reads::{self, Filter};

use super::{backups, logs, snapshots, trash};
use crate::actions::button;
use crate::api::{self};
use crate::chart;
use crate::session::Session;
use crate::widgets::{self, badge, bytes, card, link, optional, text, tone, word};

pub(crate) async fn page(session: Session, Path(name): Path<String>) -> Response {
    session.page(&name, content(&session, &name).await)
}

async fn content(session: &Session, name: &str) -> api::Result<Markup> {
    let volume = session.api.send(reads::volume(name)).await?;
    let snapshots = session.api.list(reads::snapshots(&Filter::volume(name))).await?;
    let io = session.api.send(reads::io(Some(name), 1)).await?;
    let events = logs::events_card(session, &format!("volume/{name}")).await?;
    let params = [("volume", name)];
    let protection = if volume.protected {
        "volume-unprotect"
    } else {
        "volume-protect"
    };
    let state = word(&volume.state);
    let offer = |ids: &[&str]| html! { @for id in ids { (button(session, id, &params)) } };
    let buttons = match (&volume.deleted, &volume.target) {
        (Some(_), _) => trash::buttons(session, &volume),
        _ if volume.view_ends.is_some() => offer(&["volume-attach", "volume-delete"]),
        (None, Some(_)) => offer(&["volume-resize", "volume-clone", "backup-create", protection]),
        (None, None) => offer(&[
            "volume-attach",
            "volume-resize",
            "volume-clone",
            "backup-create",
            "volume-rename",
            protection,
            "volume-delete",
        ]),
    };
    let schedule_buttons = html! {
        (offer(&["schedule-join", "schedule-create"]))
        @if volume.schedules.is_empty() { (offer(&["volume-accept-no-backups"])) }
    };
    let snapshot_buttons = html! {
        (offer(&["snapshot-create"]))
        @if !snapshots.is_empty() && !volume.retired && volume.target.is_none() { (offer(&["volume-retire"])) }
    };
    Ok(html! {
        (widgets::heading(html! { (text(name)) " " (badge(&state)) }, buttons))
        @if !volume.reason.is_empty() && volume.state != VolumeState::Healthy {
            p class={ "notice " (tone(&state)) } { (widgets::sentence(&volume.reason)) }
        }
        @if let Some((reason, remedy)) = volume.attach_obstacle() {
            p.notice.warn {
                (widgets::sentence(&format!("Cannot be attached, because {reason}: {remedy}. ")))
                @if volume.standby && session.may("mirrors_get") { "See the mirror " (link("mirror", name)) "." }
            }
        }
        (source(&volume))
        @if let Some(target) = &volume.target {
            p.notice.neutral {
                "Other hosts use this volume through the target "
                @if session.may("targets_get") { (link("target", target)) } @else { (text(target)) } "."
            }
        }
        @if !volume.outdated_rules.is_empty() {
            p.notice.warn {
                "Its class has changed in " (volume.outdated_rules.join(", ")) ". Set the class again to apply that."
            }
        }
        (damage(session, &volume))
        div.columns.wide-first {
            (card("Attachments and replicas", offer(&["replica-add", "volume-replicas", "volume-min-in-sync"]), diagram(session, &volume)))
            (card("Details", offer(&["volume-class", "volume-limits", "volume-checksums", "volume-properties"]), details(&volume)))
        }
        div.columns { (card("Backups", schedule_buttons, backup_facts(session, &volume))) (scrub(session, &volume)) }
        (chart::all(&io))
        (card("Snapshots", snapshot_buttons, snapshots::table(session, &snapshots, false)))
        (card("Export", html! {}, html! {
            p.muted { "Write the volume to a raw, qcow2 or VMDK image. It may stay in use." }
            (widgets::command(&format!("storctl volume export {0} {0}.img", volume.name)))
        }))
        (events)
    })
}

/// What a volume that fills, or a view, depends on.
fn source(volume: &Volume) -> Markup {
    html! {
        @if let Some(ends) = &volume.view_ends {
            p.notice.neutral { "This read-only view of a backup is deleted after " (widgets::time(ends)) ", once it is detached." }
        } @else if let Some(fill) = &volume.fill {
            div.notice.neutral {
                "The volume can be used, and still depends on " (text(&fill.source)) ": " (fill.to_string()) ". "
                (widgets::progress(fill.percent().into()))
            }
        }
        @if let Some(reason) = volume.fill.as_ref().and_then(|fill| fill.reason.as_ref()) {
            p.notice.warn { (widgets::sentence(reason)) }
        }
    }
}

fn backup_facts(session: &Session, volume: &Volume) -> Markup {
    // After a rename, the name may also stand for the backup of another volume.
    let key = if volume.former_names.is_empty() {
        &volume.name
    } else {
        &volume.id
    };
    let last = html! { @if let Some(backup) = &volume.last_backup {
        (text(&backup.name)) " in " (backups::remote_link(&backup.remote)) ", " (widgets::age(&backup.created)) " "
        (button(session, "backup-restore", &[
            ("remote", &backup.remote), ("volume", key), ("backup", &backup.name),
            ("tenant", volume.tenant.as_deref().unwrap_or_default()),
        ]))
    } @else { "None" } };
    let schedules = html! {
        @for name in &volume.schedules {
            @if session.may("schedules_get") { (link("schedule", name)) } @else { (text(name)) } " "
        }
        @if volume.schedules.is_empty() { "None" }
    };
    widgets::facts(&[("Last backup", last), ("Schedules", schedules)])
}

fn scrub(session: &Session, volume: &Volume) -> Markup {
    let is_running = volume
        .scrub
        .as_ref()
        .is_some_and(|scrub| scrub.state == ScrubState::Running);
    let action = if is_running {
        "scrub-cancel"
    } else {
        "volume-scrub"
    };
    let content = html! { @if let Some(scrub) = &volume.scrub {
        @if is_running { (widgets::progress(scrub.percent)) }
        p {
            (word(&scrub.state)) ", " (scrub.found) " mismatches, " (scrub.mended) " repaired "
            @if let Some(time) = &scrub.ended { (widgets::age(time)) }
        }
        @if !scrub.reason.is_empty() { p.muted { (widgets::sentence(&scrub.reason)) } }
    } @else { p.muted { "Never scrubbed." } } };
    card(
        "Scrub",
        button(session, action, &[("volume", &volume.name)]),
        content,
    )
}

fn damage(session: &Session, volume: &Volume) -> Markup {
    let (lost, snapshots) = (
        &volume.checksums.lost_offsets,
        &volume.checksums.damaged_snapshots,
    );
    html! {
        @if !lost.is_empty() {
            (card("Lost sectors", button(session, "volume-accept", &[("volume", &volume.name)]), html! {
                p { "No replica has a good copy of the 4 KiB at these offsets. Reads fail until they are overwritten or accepted." }
                (widgets::chips(lost.iter().map(ToString::to_string)))
            }))
        }
        @if !snapshots.is_empty() {
            (card("Damaged snapshots", "", widgets::chips(snapshots.iter().map(ToString::to_string))))
        }
    }
}

fn diagram(session: &Session, volume: &Volume) -> Markup {
    html! {
        div.diagram {
            ul.above aria-label="Attachments" {
                @for one in &volume.attachments { li { (attachment(session, one, volume.target.is_none())) } }
                @if volume.attachments.is_empty() { li { div.box.absent { "Not attached" } } }
            }
            div class={ "box centre " (tone(&word(&volume.state))) } { strong { (text(&volume.name)) } (bytes(volume.size_bytes)) }
            ul.below aria-label="Replicas" { @for one in &volume.replicas { li { (replica(session, one)) } } }
        }
    }
}

fn attachment(session: &Session, attachment: &Attachment, can_detach: bool) -> Markup {
    html! {
        div class={ "box " (tone(&word(&attachment.state))) } {
            strong { (link("node", &attachment.node)) " " (badge(&attachment.state)) }
            span.muted {
                (text(&attachment.transport))
                @if attachment.read_only { ", read-only" }
                @if attachment.role == AttachmentRole::Forwarding { ", secondary" }
            }
            @for path in [&attachment.device, &attachment.nbd_uri] { @if !path.is_empty() { code { (text(path)) } } }
            @if !attachment.reason.is_empty() { span { (widgets::sentence(&attachment.reason)) } }
            @if can_detach { (button(session, "volume-detach", &[("volume", &attachment.volume), ("node", &attachment.node)])) }
        }
    }
}

fn replica(session: &Session, replica: &Replica) -> Markup {
    let (id, volume) = (replica.id.to_string(), replica.volume.as_str());
    // A tenant has no page for a storage node.
    let node = if session.identity.tenant.is_some() {
        text(&replica.node)
    } else {
        link("node", &replica.node)
    };
    html! {
        div class={ "box " (tone(&word(&replica.state))) } {
            strong { (node) " " (badge(&replica.state)) }
            span.muted { "pool " (text(&replica.pool)) ", " (bytes(replica.allocated_bytes)) " used" }
            @if let Some(percent) = replica.resync_percent.filter(|_| !replica.in_sync || replica.resync_left_bytes.is_some()) { (widgets::progress(percent)) }
            @if replica.leaving { span { "being removed" } }
            @if !replica.reason.is_empty() { span { (widgets::sentence(&replica.reason)) } }
            div.buttons {
                (button(session, "replica-move", &[("volume", volume), ("from", &replica.node), ("replaces", &id)]))
                (button(session, "replica-remove", &[("volume", volume), ("node", &replica.node), ("replica", &id)]))
            }
        }
    }
}

fn details(volume: &Volume) -> Markup {
    widgets::facts(&[
        (
            "Size",
            html! { (bytes(volume.size_bytes)) @if let Some(target) = volume.growing_to_bytes { ", growing to " (bytes(target)) } },
        ),
        ("Sector size", html! { (volume.sector_size) " bytes" }),
        ("Checksums", text(volume.checksums.to_string())),
        (
            "Encryption",
            html! {
                @if volume.encrypted {
                    "AES-256-XTS"
                    @if let Some(name) = &volume.key_name { ", with the key " (name) }
                    @if let Some(since) = &volume.key_since { ", since " (widgets::time(since)) }
                    ". Change the key with " code { "storctl volume rekey" }
                    ", because a controller must never see a key."
                } @else { "None" }
            },
        ),
        (
            "Protection",
            html! { @if volume.protected { "Against deletion and rollback" } @else { "None" } },
        ),
        ("Class", optional(volume.class.as_ref())),
        (
            "Locality",
            text(
                volume
                    .locality
                    .as_ref()
                    .map_or_else(|| "off".to_owned(), ToString::to_string),
            ),
        ),
        ("Tenant", optional(volume.tenant.as_ref())),
        ("Minimum in sync", widgets::number(volume.min_in_sync)),
        ("Rate limit", widgets::limits(&volume.limits)),
        (
            "Limit with ceilings",
            volume.effective_limits.as_ref().map_or_default(widgets::limits),
        ),
        ("Properties", widgets::properties(&volume.properties)),
        ("Created", widgets::time(&volume.created)),
        ("Former names", widgets::chips(&volume.former_names)),
        ("Id", html! { code { (volume.id) } }),
    ])
}

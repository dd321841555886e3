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
    match session.api.send(reads::volume(&name)).await {
        Ok(volume) => session.page(&volume.claim().unwrap_or(name), content(&session, &volume).await),
        Err(problem) => session.page(&name, Err(problem)),
    }
}

/// The usual actions, and a menu with the others. An action that the volume's role always forbids is left out.
fn buttons(session: &Session, volume: &Volume, has_snapshots: bool) -> Markup {
    let offer = |ids: &[(&str, bool)]| {
        html! {
            @for (id, _) in ids.iter().filter(|(_, applies)| *applies) { (button(session, id, &[("volume", &volume.name)])) }
        }
    };
    if volume.view_ends.is_some() {
        return offer(&[("volume-attach", true), ("volume-delete", true)]);
    }
    let is_usable = volume.attach_obstacle().is_none();
    let (is_own, is_exported) = (!volume.standby, volume.target.is_some());
    let can_go = is_own && !is_exported;
    html! {
        (offer(&[
            ("volume-attach", is_usable && !is_exported),
            ("snapshot-create", is_usable),
            ("backup-create", is_usable),
            ("volume-resize", is_own),
        ]))
        (widgets::menu(&offer(&[
            ("volume-clone", true),
            ("volume-rename", !is_exported),
            ("volume-protect", !volume.protected),
            ("volume-unprotect", volume.protected),
            ("volume-class", true),
            ("volume-limits", true),
            ("volume-checksums", true),
            ("volume-properties", true),
            ("volume-replicas", true),
            ("volume-min-in-sync", true),
            ("replica-add", true),
            ("volume-scrub", !is_scrubbed(volume)),
            ("schedule-join", true),
            ("schedule-create", true),
            ("volume-accept-no-backups", volume.schedules.is_empty()),
            ("volume-retire", can_go && has_snapshots),
            ("volume-delete", can_go),
        ])))
    }
}

async fn content(session: &Session, volume: &Volume) -> api::Result<Markup> {
    let name = volume.name.as_str();
    let snapshots = session.api.list(reads::snapshots(&Filter::volume(name))).await?;
    let events = logs::events_card(session, &format!("volume/{name}")).await?;
    let (state, claim) = (volume.state_name(), volume.claim());
    let heading = |name: &str, buttons| {
        html! {
            (widgets::heading(html! { (text(claim.as_deref().unwrap_or(name))) " " (badge(&state)) }, buttons))
            @if claim.is_some() { p.subtitle { code { (text(name)) } } }
        }
    };
    let snapshot_card = card(
        "Snapshots",
        "",
        snapshots::table(session, &snapshots, Some(volume)),
    );
    if let Some(deleted) = &volume.deleted {
        return Ok(html! {
            (heading(&deleted.name, trash::buttons(session, volume)))
            p.notice.neutral {
                "Deleted " (widgets::age(&deleted.time)) ". "
                @if let Some(time) = &deleted.expires { "It is purged after " (widgets::time(time)) "." }
            }
            (card("Details", "", details(volume)))
            (snapshot_card)
            (events)
        });
    }
    let io = session.api.send(reads::io(Some(name), 1)).await?;
    Ok(html! {
        (heading(name, buttons(session, volume, !snapshots.is_empty())))
        @if !volume.reason.is_empty() && volume.state != VolumeState::Healthy {
            p class={ "notice " (tone(state)) } { (widgets::sentence(&volume.reason)) }
        }
        @if let Some((reason, remedy)) = volume.attach_obstacle() {
            p.notice.warn {
                (widgets::sentence(&format!("Cannot be attached, because {reason}: {remedy}. ")))
                @if volume.standby && session.may("mirrors_get") { "See the mirror " (link("mirror", name)) "." }
            }
        }
        (source(volume))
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
        (damage(session, volume))
        div.columns.wide-first {
            (card("Attachments and replicas", "", diagram(session, volume)))
            (card("Details", "", details(volume)))
        }
        div.columns { (card("Backups", "", backup_facts(session, volume))) (scrub(session, volume)) }
        (snapshot_card)
        (chart::all(&io))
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

fn is_scrubbed(volume: &Volume) -> bool {
    let scrub = volume.scrub.as_ref();
    scrub.is_some_and(|scrub| scrub.state == ScrubState::Running)
}

fn scrub(session: &Session, volume: &Volume) -> Markup {
    let is_running = is_scrubbed(volume);
    let content = html! { @if let Some(scrub) = &volume.scrub {
        @if is_running { (widgets::progress(scrub.percent)) }
        p {
            (word(&scrub.state)) ", " (scrub.found) " mismatches, " (scrub.mended) " repaired "
            @if let Some(time) = &scrub.ended { (widgets::age(time)) }
        }
        @if !scrub.reason.is_empty() { p.muted { (widgets::sentence(&scrub.reason)) } }
    } @else { p.muted { "Never scrubbed." } } };
    let cancel = html! { @if is_running { (button(session, "scrub-cancel", &[("volume", &volume.name)])) } };
    card("Scrub", cancel, content)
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
            div class={ "box centre " (tone(volume.state_name())) } { strong { (text(volume.claim().as_ref().unwrap_or(&volume.name))) } (bytes(volume.size_bytes)) }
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
            div.buttons { (widgets::menu(&html! {
                (button(session, "replica-move", &[("volume", volume), ("from", &replica.node), ("replaces", &id)]))
                (button(session, "replica-remove", &[("volume", volume), ("node", &replica.node), ("replica", &id)]))
            })) }
        }
    }
}

fn details(volume: &Volume) -> Markup {
    widgets::facts(&[
        (
            "Size",
            html! { (bytes(volume.size_bytes)) @if let Some(target) = volume.growing_to_bytes { ", growing to " (bytes(target)) } },
        ),
        ("Allocated", bytes(volume.allocated_bytes())),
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
        ("ID", html! { code { (volume.id) } }),
    ])
}

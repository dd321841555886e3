//! The list of mirrors, and the page of one.

use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use stor_api::kubernetes::{CLAIM, claim};
use stor_api::objects::{BackupJob, Mirror, MirrorGroup, MirrorState};
use stor_api::reads;

use super::{backups, logs};
use crate::actions::button;
use crate::api::{self};
use crate::session::Session;
use crate::widgets::{self, badge, card, link, number, optional, sentence, text};

fn state(mirror: &Mirror) -> Markup {
    html! {
        (badge(&mirror.state))
        @if mirror.behind { " " (badge(&"behind")) }
        @if mirror.conflict.is_some() { " " (badge(&"conflict")) }
    }
}

/// What a forced promotion would continue from. A primary has newer data than that.
fn data_age(mirror: &Mirror) -> Markup {
    match (mirror.state, &mirror.data_time) {
        (MirrorState::Primary | MirrorState::Demoting | MirrorState::Rejoining, _) => html! {},
        (_, Some(time)) => widgets::age(time),
        (_, None) => text("no complete copy"),
    }
}

/// The manifests of the primaries that had a claim.
fn manifests(mirrors: &[Mirror]) -> Markup {
    let yaml: String = mirrors
        .iter()
        .filter(|mirror| mirror.state == MirrorState::Primary && mirror.properties.contains_key(CLAIM))
        .map(Mirror::manifests)
        .collect();
    html! { @if !yaml.is_empty() {
        (card("Kubernetes manifests", "", html! {
            p.muted { "After a promotion, apply these to bind the claims to their volumes." }
            (widgets::command(&yaml))
        }))
    } }
}

/// The actions that change the role of a mirror in its present state.
fn role_changes(mirror: &Mirror) -> [&'static str; 2] {
    match mirror.state {
        MirrorState::Primary => ["mirror-demote", "mirror-rejoin"],
        _ if mirror.conflict.is_some() => ["mirror-force", "mirror-rejoin"],
        _ => ["mirror-promote", "mirror-force"],
    }
}

fn group_actions(group: &MirrorGroup, mirrors: &[Mirror]) -> Vec<&'static str> {
    let members = mirrors
        .iter()
        .filter(|mirror| group.members.iter().any(|one| one.volume_id == mirror.volume_id));
    // A drill clones the standbys.
    let has_standby = members.clone().any(|mirror| mirror.state == MirrorState::Standby);
    let mut actions = Vec::from_iter(has_standby.then_some("mirror-drill"));
    for id in members.flat_map(role_changes).chain(["mirror-group-delete"]) {
        if !actions.contains(&id) {
            actions.push(id);
        }
    }
    actions
}

fn groups_card(session: &Session, groups: &[MirrorGroup], mirrors: &[Mirror]) -> Markup {
    let row = |group: &MirrorGroup| {
        let names: Vec<_> = group.members.iter().map(|one| one.name.as_str()).collect();
        let parameters = [("group", group.name.as_str())];
        [
            text(&group.name),
            text(
                group
                    .primary_cluster_name
                    .as_ref()
                    .unwrap_or(&group.primary_cluster),
            ),
            backups::remote_link(&group.remote),
            text(names.join(", ")),
            text(group.differences.join("; ")),
            html! { @for id in group_actions(group, mirrors) { (button(session, id, &parameters)) } },
        ]
    };
    let columns = ["Name", "Primary", "~Remote", "Members", "Differences", ""];
    html! { @if !groups.is_empty() { (card("Groups", "", widgets::table(columns, groups.iter().map(row), ""))) } }
}

pub(crate) async fn list(session: Session) -> Response {
    session.page("Mirrors", overview(&session).await)
}

async fn overview(session: &Session) -> api::Result<Markup> {
    let row = |mirror: &Mirror| {
        [
            html! { a href={ "/ui/mirrors/" (api::encode(&mirror.name)) } { (widgets::known_as(&mirror.name, claim(&mirror.properties).as_deref())) } },
            html! { (state(mirror)) " " span.muted { (optional(mirror.reason.as_ref())) } },
            data_age(mirror),
            backups::remote_link(&mirror.remote),
            text(&mirror.source),
            optional(mirror.group.as_ref()),
            optional(mirror.tenant.as_ref()),
            widgets::bytes(mirror.size_bytes),
        ]
    };
    let columns = [
        "Name",
        "State",
        "Data from",
        "~Remote",
        "~Source",
        "~Schedule",
        "~Tenant",
        "~>Size",
    ];
    let empty = "No mirrors in this cluster. A mirror keeps a standby copy of another cluster's volume, and is listed where that copy is.";
    let actions = [
        "mirror-create",
        "mirror-group-create",
        "mirror-demote",
        "mirror-promote",
        "mirror-force",
        "mirror-rejoin",
    ];
    let mirrors: Vec<Mirror> = session.api.list(reads::mirrors()).await?;
    let groups: Vec<MirrorGroup> = session.api.list(reads::mirror_groups()).await?;
    Ok(html! {
        (widgets::heading("Mirrors", html! { @for id in actions { (button(session, id, &[])) } }))
        section.card { (widgets::table(columns, mirrors.iter().map(row), empty)) }
        (groups_card(session, &groups, &mirrors))
        (manifests(&mirrors))
    })
}

pub(crate) async fn page(session: Session, Path(name): Path<String>) -> Response {
    session.page(&name, content(&session, &name).await)
}

async fn content(session: &Session, name: &str) -> api::Result<Markup> {
    let mirror: Mirror = session.api.send(reads::mirror(name)).await?;
    let job: Option<BackupJob> = match &mirror.job {
        // The job may have been removed since.
        Some(id) => session.api.send(reads::backup_job(id)).await.ok(),
        None => None,
    };
    let events = logs::events_card(session, &format!("volume/{name}")).await?;
    let buttons = html! {
        @for id in role_changes(&mirror) { (button(session, id, &[("names", name)])) }
        @if mirror.snapshot.is_some() { (button(session, "volume-clone", &[("volume", name)])) }
        (button(session, "mirror-delete", &[("mirror", name)]))
    };
    let max_age = mirror.max_age_seconds.map(|seconds| format!("{seconds} s"));
    let facts = [
        ("Volume", link("volume", name)),
        ("Remote", backups::remote_link(&mirror.remote)),
        ("Source", text(&mirror.source)),
        ("Schedule", optional(mirror.group.as_ref())),
        ("Tenant", optional(mirror.tenant.as_ref())),
        ("Generation", number(mirror.generation)),
        ("Data from", data_age(&mirror)),
        ("Maximum age", optional(max_age.as_ref())),
        ("Last applied backup", optional(mirror.backup.as_ref())),
        (
            "Time of that backup",
            mirror.data_time.as_deref().map_or_default(widgets::time),
        ),
        ("Snapshot", optional(mirror.snapshot.as_ref())),
        ("Diverged data", optional(mirror.diverged_snapshot.as_ref())),
        ("Created", widgets::time(&mirror.created)),
    ];
    Ok(html! {
        (widgets::heading(html! { (text(name)) " " (state(&mirror)) }, buttons))
        @if let Some(conflict) = &mirror.conflict { p.notice.bad { (sentence(conflict)) } }
        @for warning in mirror.reason.iter().chain(&mirror.warnings) { p.notice.warn { (sentence(warning)) } }
        (card("Details", "", widgets::facts(&facts)))
        @if let Some(job) = job { (card("Job", "", backups::job_table(session, vec![job]))) }
        (manifests(std::slice::from_ref(&mirror)))
        (events)
    })
}

#[cfg(test)]
mod tests {
    use stor_api::objects::MirrorGroupMember;

    use super::*;

    /// Just after a demotion, a mirror does not name its schedule yet.
    #[test]
    fn a_group_offers_the_actions_of_its_members() {
        let mirror = |id: &str, state| Mirror {
            volume_id: id.to_owned(),
            state,
            ..Mirror::default()
        };
        let mirrors = [
            mirror("1", MirrorState::Standby),
            mirror("2", MirrorState::Primary),
        ];
        let member = MirrorGroupMember {
            volume_id: "1".to_owned(),
            ..MirrorGroupMember::default()
        };
        let group = MirrorGroup {
            members: vec![member],
            ..MirrorGroup::default()
        };
        assert_eq!(
            group_actions(&group, &mirrors),
            [
                "mirror-drill",
                "mirror-promote",
                "mirror-force",
                "mirror-group-delete"
            ]
        );
        let primaries = [mirror("1", MirrorState::Primary)];
        assert!(!group_actions(&group, &primaries).contains(&"mirror-drill"));
    }
}

//! The list of block targets, and the page of one. Neither shows a secret; an action does.

use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use stor_api::objects::Target;
use stor_api::reads;

use crate::actions::button;
use crate::api::{self};
use crate::session::Session;
use crate::widgets::{self, badge, card, chips, link, text};

fn gateway(target: &Target) -> Markup {
    html! { @if let Some(node) = &target.gateway { (link("node", node)) } }
}

pub(crate) async fn list(session: Session) -> Response {
    let row = |target: &Target| {
        [
            link("target", &target.name),
            badge(&target.state),
            widgets::volume(&target.volume, target.claim.as_deref()),
            text(target.protocol.word()),
            text(&target.address),
            gateway(target),
            chips(&target.standby),
        ]
    };
    let columns = [
        "Name",
        "State",
        "Volume",
        "~Protocol",
        "Address",
        "Gateway",
        "~Spares",
    ];
    let empty =
        "No targets yet. A target exports a volume over iSCSI or NVMe/TCP to hosts without a satellite.";
    let content = session
        .api
        .list(reads::targets())
        .await
        .map(|targets: Vec<Target>| {
            html! {
                (widgets::heading("Targets", button(&session, "target-create", &[])))
                section.card { (widgets::table(columns, targets.iter().map(row), empty)) }
            }
        });
    session.page("Targets", content)
}

pub(crate) async fn page(session: Session, Path(name): Path<String>) -> Response {
    session.page(&name, content(&session, &name).await)
}

async fn content(session: &Session, name: &str) -> api::Result<Markup> {
    let events = reads::recent_events(Some(&format!("target/{name}")), 10);
    let events = session.api.send(events).await?;
    let details = match session.api.send(reads::target(name)).await {
        Ok(target) => details(session, &target),
        // After a failed creation, only the events have the reason.
        Err(problem) if problem.status == 404 && !events.items.is_empty() => {
            widgets::heading(html! { (text(name)) " " (badge(&"deleted")) }, "")
        }
        Err(problem) => return Err(problem),
    };
    Ok(html! { (details) (card("Events", "", widgets::events(&events.items, "No recent events."))) })
}

fn details(session: &Session, target: &Target) -> Markup {
    let name = target.name.as_str();
    let action = |id| button(session, id, &[("target", name)]);
    let facts = [
        ("Volume", widgets::volume(&target.volume, target.claim.as_deref())),
        ("Protocol", text(target.protocol.word())),
        (
            "Address",
            text(format!("{}, port {}", target.address, target.port)),
        ),
        ("Qualified name", text(&target.qualified_name)),
        ("Sector size", text(format!("{} bytes", target.sector_size))),
        (
            "Authentication",
            badge(&if target.authentication { "yes" } else { "no" }),
        ),
        ("Initiators", chips(&target.initiators)),
        (
            "Nodes",
            if target.nodes.is_empty() {
                text("all storage nodes")
            } else {
                chips(&target.nodes)
            },
        ),
        ("Gateway", gateway(target)),
        (
            "Spare gateways",
            if target.standby.is_empty() {
                text("none")
            } else {
                chips(&target.standby)
            },
        ),
        ("Reason", widgets::sentence(&target.reason)),
    ];
    let buttons = html! { (action("target-move")) (action("target-set")) (action("target-delete")) };
    let connect = html! {
        p { "This prints the commands that connect each initiator:" }
        (widgets::command(&format!("storctl target describe {name} --show-secrets")))
    };
    html! {
        (widgets::heading(html! { (text(name)) " " (badge(&target.state)) }, buttons))
        (card("Details", "", widgets::facts(&facts)))
        (card("Connect", action("target-secrets"), connect))
    }
}

//! The list of nodes, and the page of one node with its prerequisites, pools and disks.

use axum::extract::Path;
use axum::response::Response;
use maud::{Markup, html};
use stor_api::objects::{Disk, Node, NodeKind, NodeLeaving, NodeState, Pool, PoolState};
use stor_api::reads::{self, Filter};

use super::{logs, pools};
use crate::actions::button;
use crate::api::{self};
use crate::session::Session;
use crate::widgets::{self, badge, bytes, card, chips, optional, table, text};

fn state(node: &Node) -> Markup {
    html! { (badge(&node.state_name())) @for word in node.conditions() { " " (badge(&word)) } }
}

pub(crate) async fn list(session: Session) -> Response {
    session.page("Nodes", list_content(&session).await)
}

async fn list_content(session: &Session) -> api::Result<Markup> {
    let nodes: Vec<Node> = session.api.list(reads::nodes()).await?;
    let pools: Vec<Pool> = session.api.list(reads::pools()).await?;
    let rows = nodes.iter().map(|node| {
        let pools = pools.iter().filter(|pool| pool.node == node.name);
        let transports = node.transports.iter().filter(|one| one.available);
        [
            widgets::link("node", &node.name),
            state(node),
            text(widgets::word(&node.kind)),
            text(&node.address),
            html! { @for pool in pools { div.pool {
                (text(&pool.name))
                @if pool.state == PoolState::Ready { (widgets::capacity(pool.free_bytes, pool.capacity_bytes)) } @else { (badge(&pool.state)) }
                (widgets::forecast(pool.full_in_seconds))
            } } },
            chips(transports.map(|one| &one.name)),
            widgets::properties(&node.properties),
        ]
    });
    let buttons = html! {
        (button(session, "node-create", &[("kind", "storage")]))
        (button(session, "node-create-diskless", &[("kind", "diskless")]))
    };
    let columns = [
        "Name",
        "State",
        "Kind",
        "~Address",
        "Pools",
        "~Transports",
        "~Properties",
    ];
    Ok(html! {
        (widgets::heading("Nodes", buttons))
        section.card { (table(columns, rows, "No nodes yet. Storage nodes hold replicas, and diskless nodes attach volumes.")) }
    })
}

pub(crate) async fn detail(session: Session, Path(name): Path<String>) -> Response {
    session.page(&name, detail_content(&session, &name).await)
}

async fn detail_content(session: &Session, name: &str) -> api::Result<Markup> {
    let node: Node = session.api.send(reads::node(name)).await?;
    let is_storage = node.kind == NodeKind::Storage;
    let mut pools: Vec<Pool> = session.api.list(reads::pools()).await?;
    pools.retain(|pool| pool.node == name);
    let disks = if is_storage && session.may("nodes_disks") {
        Some(session.api.list(reads::disks(&Filter::node(name))).await?)
    } else {
        None
    };
    let params = [("node", name)];
    let buttons = html! {
        (button(session, "node-set", &params))
        @if is_storage { (button(session, if node.cordoned { "node-uncordon" } else { "node-cordon" }, &params)) }
        @if is_storage { (button(session, if node.leaving.is_some() { "node-undrain" } else { "node-drain" }, &params)) }
        @if is_storage && node.state == NodeState::Offline && node.leaving != Some(NodeLeaving::Lost) {
            (button(session, "node-lost", &params))
        }
        (button(session, "node-delete", &params))
    };
    let facts = widgets::facts(&[
        ("Kind", text(widgets::word(&node.kind))),
        ("Address", text(&node.address)),
        ("Serves replicas at", optional(node.data_address.as_ref())),
        ("Version", optional(node.version.as_ref())),
        ("Tenant", optional(node.tenant.as_ref())),
        ("Properties", widgets::properties(&node.properties)),
        (
            "Last seen",
            html! { @if let (Some(time), NodeState::Offline) = (&node.last_seen, node.state) { (widgets::time(time)) } },
        ),
        (
            "Volumes",
            html! { a href={ "/ui/volumes?node=" (api::encode(name)) } { "with a replica or attachment here" } },
        ),
    ]);
    let events = logs::events_card(session, &format!("node/{name}")).await?;
    Ok(html! {
        (widgets::heading(html! { (text(name)) " " (state(&node)) }, buttons))
        (pools::notices(&pools))
        div.columns { (card("Details", "", facts)) (card("Prerequisites", "", prerequisites(&node, &pools))) }
        @if is_storage { (card("Pools", button(session, "pool-create", &params), pools::table(session, &pools, "No pools yet. Create one in a directory, or on a free disk below."))) }
        @if let Some(disks) = disks { (card("Disks", "", disk_table(session, &disks))) }
        (events)
    })
}

fn prerequisites(node: &Node, pools: &[Pool]) -> Markup {
    let mut checks = vec![(
        "Satellite connected".to_owned(),
        node.state == NodeState::Online,
        "start `stor-satellite` on the node, and check that it reaches a controller",
    )];
    if node.kind == NodeKind::Storage {
        let has_pool = !pools.is_empty();
        checks.push((
            "Serves replicas".to_owned(),
            node.data_address.is_some(),
            "start the satellite with `--data-listen`",
        ));
        checks.push((
            "Has a pool".to_owned(),
            has_pool,
            "create a pool in a directory or on a disk",
        ));
    }
    checks.extend(node.transports.iter().map(|one| {
        (
            format!("Transport {}", one.name),
            one.available,
            one.remedy.as_str(),
        )
    }));
    html! { ul.prerequisites { @for (label, is_met, remedy) in checks {
        li { (badge(&if is_met { "yes" } else { "no" })) div { (text(label)) @if !is_met { p.remedy { (widgets::sentence(remedy)) } } } }
    } } }
}

fn disk_table(session: &Session, disks: &[Disk]) -> Markup {
    let rows = disks.iter().map(|disk| {
        let params = [
            ("node", disk.node.as_str()),
            ("devices", &disk.path),
            ("wipe", "on"),
            ("shown", &disk.version),
        ];
        let action = match (disk.in_use.is_empty(), disk.wipeable) {
            (true, _) => "pool-create-disk",
            (false, true) => "pool-wipe-disk",
            (false, false) => "",
        };
        [
            text(&disk.path),
            bytes(disk.size_bytes),
            text(format!("{} {}", disk.model, disk.serial)),
            text(if disk.rotational { "HDD" } else { "SSD" }),
            if disk.in_use.is_empty() {
                badge(&"free")
            } else {
                text(&disk.in_use)
            },
            button(session, action, &params),
        ]
    });
    table(
        ["Device", ">Size", "Model", "~Type", "Use", ">"],
        rows,
        "No disks are known. A node reports its disks while it is online.",
    )
}

//! The commands that set up a newly registered node.

use std::net::IpAddr;

use maud::{Markup, html};
use stor_api::calls;
use stor_api::objects::{Controller, JoinTokenSpec, MemberRole, Node, NodeKind, NodeState};
use stor_api::reads;

use super::field::quote;
use crate::session::Session;
use crate::{api, widgets};

pub(super) async fn commands(session: &Session, node: &Node, address: &str) -> api::Result<Markup> {
    if node.state != NodeState::New {
        let title = format!(
            "Node {0} exists, and has joined. To replace its machine, run `storctl node token {0}`.",
            node.name
        );
        return Err(api::problem(409, title));
    }
    let controllers: Vec<Controller> = session.api.list(reads::controllers()).await?;
    let spec = JoinTokenSpec {
        role: MemberRole::Node,
        name: node.name.clone(),
    };
    let token = session.api.send(calls::create_join_token(&spec)).await?;
    let port = stor_input::address::host_and_port(address)
        .ok()
        .and_then(|(_, port)| port);
    let port = port.unwrap_or(stor_input::address::DATA_PORT);
    let online = controllers.iter().filter(|one| one.online);
    let urls = quote(&online.map(widgets::controller_url).collect::<Vec<_>>().join(","));
    let role = if node.kind == NodeKind::Storage {
        "storage"
    } else {
        "client"
    };
    // `storctl join` takes neither a host name nor a port.
    let ip = node.address.trim_matches(['[', ']']).parse::<IpAddr>().ok();
    Ok(html! {
        @if let Some(ip) = ip.filter(|_| port == stor_input::address::DATA_PORT) {
            p {
                "Run this on the node as root. It installs and starts the service. It asks for a token with the role join; "
                a href={ "/ui/actions/token-create?role=join&days=1&name=join-" (node.name) } target="_blank" { "create one for a day" } "."
            }
            (widgets::command(&format!("storctl join {urls} --role {role} --name {} --address {ip}", node.name)))
        }
        p { "To start the satellite without systemd, run this on the node as root. The join token works once." }
        (widgets::command(&stor_api::satellite_command::start(node, port, &controllers, &token)))
    })
}

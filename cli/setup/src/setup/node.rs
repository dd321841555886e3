//! Setup of this machine's node: its registration, its satellite's configuration and its join token.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;

use stor_api::calls;
use stor_api::client::Error;
use stor_api::objects::{JoinTokenSpec, MemberRole, Node, NodeKind, NodeSpec, NodeState};
use stor_host::atomic_file::OWNER_ONLY;

use super::host::{self, Host, POOL_DIR, SATELLITE_DIR};
use super::machine::{Machine, Role};
use super::state::{State, other_cluster};
use super::{address, retry, units};
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::wait::GoalState;

/// Holds the single-use token until the node is online.
const TOKEN_FILE: &str = "/etc/stor/node.token";

/// What the cluster knows about this machine's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Registration {
    Absent,
    /// Registered, and never connected.
    New,
    /// The node has connected before, and this machine has a key for it.
    Joined,
    /// The node is offline, and an administrator has put a token for it on this machine.
    Rejoining,
}

fn kind(role: Role) -> NodeKind {
    match role {
        Role::Controller | Role::Storage => NodeKind::Storage,
        Role::Client => NodeKind::Diskless,
    }
}

fn token_file(host: &Host, state: &State) -> PathBuf {
    let configured = state.satellite_config.text("join_token_file");
    configured.map_or_else(|| host.path(TOKEN_FILE), PathBuf::from)
}

/// Checks the satellite's files and port against `machine`. Changes nothing.
pub(super) fn check(host: &Host, state: &State, machine: &Machine) -> Result<(), Failure> {
    if let Some(node) = state.node.as_ref().filter(|node| **node != machine.name) {
        return Err(
            Failure::new(Exit::Conflict, format!("this machine is already node {node}"))
                .help("omit --name; a node cannot be renamed"),
        );
    }
    let config = &state.satellite_config;
    config.require_text("node", &machine.name)?;
    config.require_text("state_dir", &host.path(SATELLITE_DIR).to_string_lossy())?;
    if machine.role == Role::Client {
        let is_diskless = config.text("data_listen").is_none();
        return config.require("data_listen", is_diskless, "a diskless node, which omits it");
    }
    // A node that has joined may have been moved to a storage network since.
    if !state.satellite_has_joined() || machine.address_is_explicit || config.text("data_listen").is_none() {
        config.require_listen("data_listen", machine.socket(host.data_port()))?;
    }
    if !config.exists() && state.node.is_none() {
        machine.require_free(host.data_port())?;
    }
    Ok(())
}

/// Looks the node up, and fails if its name belongs to another machine. Changes nothing.
pub(super) async fn look_up(
    host: &Host,
    context: &Context,
    state: &State,
    machine: &Machine,
) -> Result<Registration, Failure> {
    let node = retry::call(context, async || match context.client.node(&machine.name).await {
        Err(Error::NotFound { .. }) => Ok(None),
        other => other.map(Some),
    })
    .await?;
    let has_token = token_file(host, state).exists();
    let registration = match &node {
        None => Registration::Absent,
        Some(node) => classify(node, machine, state.satellite_has_joined(), has_token)?,
    };
    if matches!(registration, Registration::Absent | Registration::New) {
        if state.satellite_was_used && !state.satellite_has_joined() {
            return Err(other_cluster(&format!(
                "{SATELLITE_DIR} holds the state of a node that this cluster does not know."
            )));
        }
        let config = &state.satellite_config;
        config.require(
            "join_token_file",
            config.text("join_token_file").is_some(),
            TOKEN_FILE,
        )?;
    }
    Ok(registration)
}

fn classify(node: &Node, machine: &Machine, has_key: bool, has_token: bool) -> Result<Registration, Failure> {
    let name = &node.name;
    let registered: Option<IpAddr> = address::parse(&node.address).ok();
    let has_address = registered == Some(machine.address);
    let registration = match node.state {
        NodeState::New if has_address => Registration::New,
        NodeState::Offline if has_address && has_token => Registration::Rejoining,
        NodeState::Online | NodeState::Offline if has_key && registered.is_none_or(address::is_local) => {
            Registration::Joined
        }
        NodeState::New | NodeState::Online | NodeState::Offline => {
            let other_name = "give this machine another name with --name";
            let move_it = format!(
                "run `storctl node set {name} --address {}` on a controller",
                machine.address
            );
            let help = match node.state {
                _ if has_key => format!("if this machine's address has changed, {move_it}"),
                NodeState::Online => other_name.to_owned(),
                _ if !has_address => format!("{other_name}; if it replaces that machine, {move_it}"),
                _ => format!(
                    "{other_name}; if it replaces that machine, run `storctl node token {name}` on a \
                     controller, save the token here in {TOKEN_FILE}, and repeat the command"
                ),
            };
            return Err(Failure::new(
                Exit::Conflict,
                format!("the name {name} belongs to another machine"),
            )
            .detail(format!(
                "The cluster already has a node {name}, at {}.",
                node.address
            ))
            .help(help));
        }
    };
    if node.kind != kind(machine.role) {
        let role = if node.kind == NodeKind::Diskless {
            "client"
        } else {
            "storage"
        };
        return Err(Failure::new(
            Exit::Conflict,
            format!("node {name} is registered for the role {role}"),
        )
        .help(format!(
            "join with --role {role}, or first run `storctl node delete {name}` on a controller"
        )));
    }
    Ok(registration)
}

/// Registers the node if it is absent. Of two machines that do so with one name, the second fails.
pub(super) async fn register(
    host: &Host,
    context: &Context,
    machine: &Machine,
    registration: Registration,
) -> Result<(), Failure> {
    let Machine { name, address, .. } = machine;
    if registration != Registration::Absent || !host.step(format!("register node {name} at {address}")) {
        return Ok(());
    }
    let spec = NodeSpec {
        name: name.clone(),
        address: address.to_string(),
        kind: kind(machine.role),
        properties: BTreeMap::new(),
        tenant: None,
    };
    let created = retry::call(context, async || {
        context.client.send(calls::create_node(&spec)).await
    })
    .await;
    created.map(drop).map_err(|failure| match failure.exit {
        Exit::Conflict => failure.help("give this machine another name with --name"),
        _ => failure,
    })
}

/// Writes the configuration file unless it exists. The satellite learns later controllers from `controllers`,
/// and stores them in its state directory.
pub(super) fn configure(
    host: &Host,
    state: &State,
    machine: &Machine,
    controllers: &[String],
) -> Result<(), Failure> {
    let path = |path: &str| host.path(path).display().to_string().into();
    let urls: Vec<String> = controllers.iter().map(|one| format!("https://{one}")).collect();
    let mut settings = vec![
        ("node", machine.name.clone().into()),
        ("controller", urls.into()),
        ("state_dir", path(SATELLITE_DIR)),
        ("join_token_file", path(TOKEN_FILE)),
    ];
    if machine.role != Role::Client {
        settings.push(("data_listen", machine.socket(host.data_port()).to_string().into()));
        host.create_directory(POOL_DIR)?;
    }
    state.satellite_config.create(host, &settings)
}

/// Gives the satellite a token if it needs one, starts it, and waits until the node is online.
pub(super) async fn start(
    host: &Host,
    context: &Context,
    state: &State,
    machine: &Machine,
    registration: Registration,
) -> Result<(), Failure> {
    let name = &machine.name;
    let token_file = token_file(host, state);
    if matches!(registration, Registration::Absent | Registration::New)
        && host.step(format!("write a single-use token to {}", token_file.display()))
    {
        let spec = JoinTokenSpec {
            role: MemberRole::Node,
            name: name.clone(),
        };
        let token = retry::call(context, async || {
            context.client.send(calls::create_join_token(&spec)).await
        })
        .await?;
        host::write(&token_file, &format!("{}\n", token.token), OWNER_ONLY)?;
    }
    // A running satellite would not notice a new token soon.
    let verb = if registration == Registration::Joined {
        "start"
    } else {
        "restart"
    };
    machine.runtime.enable(host, units::SATELLITE, verb).await?;
    if context.no_wait || !host.step(format!("wait until node {name} is online")) {
        return Ok(());
    }
    retry::until(context, &format!("node {name}"), "stor-satellite", async || {
        Ok(match context.client.node(name).await?.state {
            NodeState::Online => GoalState::Done(()),
            NodeState::New | NodeState::Offline => {
                GoalState::Pending("its satellite has not connected yet".to_owned(), None)
            }
        })
    })
    .await?;
    host::remove(&host.path(TOKEN_FILE))
}

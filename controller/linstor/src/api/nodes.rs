//! Handlers for nodes.

use serde::Deserialize;
use stor_api::calls;
use stor_api::objects::{Controller, JoinTokenSpec, MemberRole, NodeChange, NodeKind, NodeSpec, NodeState};
use stor_api::reads::{self, Filter};
use stor_api::satellite_command;
use stor_client::goal::Poller;
use stor_client::transport::Transport as _;
use stor_input::address::DATA_PORT;

use crate::client::Client;
use crate::input::{Flag, Input, stor_name};
use crate::model::node::{self, Interface, Node, NodeRecord};
use crate::operations::DELETION_TIMEOUT;
use crate::properties::{AUTOPLACE_TARGET, AUX, Change, Initial, Scope};
use crate::reply::{Code, Entry, Error, Object, Reply, Result};

pub(super) async fn list(client: &Client, input: &Input<'_>) -> Result<Reply> {
    let (nodes, names) = (Node::all(client).await?, input.names("nodes"));
    let wanted = nodes.iter().filter(|node| names.matches(node.key()));
    Ok(Reply::list(input.select(wanted.map(Node::to_json))))
}

pub(super) async fn get(client: &Client, name: &str) -> Result<Reply> {
    Ok(Reply::object(&Node::get(client, name).await?.to_json()))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Create {
    name: String,
    #[serde(rename = "type")]
    kind: Option<String>,
    props: Initial,
    net_interfaces: Vec<Interface>,
}

fn is_combined(kind: Option<&str>) -> Result<bool> {
    match kind.map(str::to_ascii_uppercase).as_deref() {
        None | Some("SATELLITE") => Ok(false),
        Some("COMBINED") => Ok(true),
        Some(_) => Err(Error::unsupported("this node type")
            .remedy("use Satellite or Combined; add a controller with `storctl join --role controller`")),
    }
}

/// Registers a node. One that has joined through `storctl` at the same address is taken over, so that a set-up
/// script works before and after `storctl join`.
pub(super) async fn create(client: &Client, input: &Input<'_>) -> Result<Reply> {
    let mut request: Create = input.body()?;
    let (key, is_combined) = (stor_name(&request.name)?, is_combined(request.kind.as_deref())?);
    let mut warnings = request.props.0.check(Scope::Node)?;
    let interfaces = &mut request.net_interfaces;
    let active = interfaces.iter().position(|one| one.is_active.0).unwrap_or(0);
    for (index, interface) in interfaces.iter_mut().enumerate() {
        interface.is_active = Flag(index == active);
        warnings.extend(interface.check());
    }
    let address = interfaces.get(active).and_then(|one| one.address);
    let address =
        address.ok_or_else(|| Error::invalid("a node needs a network interface with an IP address"))?;
    let exists = || Error::new(Code::NodeExists, format!("node {} already exists", request.name));
    match Node::find(client, &key).await? {
        Some(node) if !node.record.name.is_empty() => return Err(exists()),
        Some(node) if node.interfaces().first().and_then(|one| one.address) != Some(address) => {
            return Err(exists().because(format!("Its address is {}.", node.native.address)));
        }
        Some(_) => {}
        None => {
            let spec = NodeSpec {
                name: key.clone(),
                address: address.to_string(),
                kind: NodeKind::Storage,
                properties: [].into(),
                tenant: None,
            };
            client.api.send(calls::create_node(&spec)).await?;
        }
    }
    let node = Node::get(client, &key).await?;
    change_properties(client, &node, &request.props.0).await?;
    let mut entries = vec![Object::Node.created(&request.name)];
    entries.extend(warnings);
    if node.native.state == NodeState::New {
        entries.push(join_instructions(client, &node).await?);
    }
    let describe = |record: &mut NodeRecord| {
        record.name.clone_from(&request.name);
        record.interfaces.clone_from(&request.net_interfaces);
        record.is_combined = is_combined;
    };
    client.edit(&key, describe).await?;
    Ok(Reply::created(entries))
}

/// LINSTOR's controller connects to a satellite. Stor's satellite connects to the controllers, with a token.
async fn join_instructions(client: &Client, node: &Node) -> Result<Entry> {
    let controllers: Vec<Controller> = client.api.list(reads::controllers()).await?;
    let spec = JoinTokenSpec {
        role: MemberRole::Node,
        name: node.key().to_owned(),
    };
    let token = client.api.send(calls::create_join_token(&spec)).await?;
    let command = satellite_command::start(
        &client.api.send(reads::node(node.key())).await?,
        DATA_PORT,
        &controllers,
        &token,
    );
    let message = format!(
        "node {} is offline until its satellite is started with this command",
        node.name()
    );
    Ok(Entry::info(message)
        .details(command)
        .with("JoinToken", &token.token))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Modify {
    node_type: Option<String>,
    #[serde(flatten)]
    change: Change,
}

pub(super) async fn modify(client: &Client, name: &str, input: &Input<'_>) -> Result<Reply> {
    let request: Modify = input.body()?;
    let (warnings, is_combined) = (
        request.change.check(Scope::Node)?,
        is_combined(request.node_type.as_deref())?,
    );
    let node = Node::get(client, name).await?;
    change_properties(client, &node, &request.change).await?;
    if request.node_type.is_some() {
        client
            .edit(node.key(), |record: &mut NodeRecord| {
                record.is_combined = is_combined;
            })
            .await?;
    }
    Ok(Reply::ok(
        [Object::Node.modified(node.name())].into_iter().chain(warnings),
    ))
}

async fn change_properties(client: &Client, node: &Node, change: &Change) -> Result<()> {
    let properties = change.applied(&node.properties());
    let cordons = properties
        .get(AUTOPLACE_TARGET)
        .is_some_and(|value| node::is_false(value));
    let (mut native, _) = node::split(properties);
    // An empty value removes a native property.
    for key in node.native.properties.keys() {
        native.entry(key.clone()).or_default();
    }
    native.retain(|key, value| {
        change.touches(&format!("{AUX}{key}")) && node.native.properties.get(key) != Some(value)
    });
    if !native.is_empty() {
        let update = NodeChange {
            properties: native,
            address: None,
        };
        client.api.send(calls::update_node(node.key(), &update)).await?;
    }
    if cordons != node.native.cordoned {
        client.api.send(calls::set_cordoned(node.key(), cordons)).await?;
    }
    let apply = |record: &mut NodeRecord| record.props = node::split(change.applied(&record.props)).1;
    client.edit(node.key(), apply).await.map(drop)
}

/// As in LINSTOR, the node's empty pools are deleted with it.
pub(super) async fn delete(client: &Client, name: &str) -> Result<Reply> {
    let Some(node) = Node::find(client, name).await? else {
        return Ok(Object::Node.already_absent(name));
    };
    let filter = Filter::node(node.key());
    let replicas = client.api.send(reads::replicas(&filter).limit(1)).await?;
    let attachments = client.api.send(reads::attachments(&filter).limit(1)).await?;
    if !replicas.items.is_empty() || !attachments.items.is_empty() {
        return Err(
            Error::new(Code::InUse, format!("node {} still has resources", node.name())).remedy(format!(
                "delete them, or move them: linstor node evacuate {}",
                node.name()
            )),
        );
    }
    let pools = client.api.list(reads::pools()).await?;
    let pools: Vec<_> = pools.into_iter().filter(|pool| pool.node == node.key()).collect();
    for pool in &pools {
        client
            .delete(calls::delete_pool(&pool.name, &pool.node, false))
            .await?;
    }
    // The node releases the disks of its pools before it can be deleted.
    let mut poller = Poller::new(DELETION_TIMEOUT);
    while let Err(error) = client.delete(calls::delete_node(node.key(), false)).await {
        if pools.is_empty() || !node.is_online() || !poller.pause().await {
            return Err(error);
        }
    }
    Ok(Reply::ok([Object::Node.deleted(node.name())]))
}

/// Rebuilds the replicas of an offline node elsewhere, and then deletes the node.
pub(super) async fn lost(client: &Client, name: &str) -> Result<Reply> {
    let Some(node) = Node::find(client, name).await? else {
        return Ok(Object::Node.already_absent(name));
    };
    client.api.send(calls::lose_node(node.key())).await?;
    let mut poller = Poller::new(DELETION_TIMEOUT);
    loop {
        let replicas = client
            .api
            .list(reads::replicas(&Filter::node(node.key())))
            .await?;
        let Some(replica) = replicas.first() else { break };
        if !poller.pause().await {
            return Err(Error::new(
                Code::Busy,
                format!("node {} is declared lost, but is not deleted yet", node.name()),
            )
            .because(format!(
                "The replica of {} and {} others have not been rebuilt yet.",
                replica.volume,
                replicas.len() - 1
            ))
            .remedy("repeat the command when `storctl status` shows that the rebuild has finished"));
        }
    }
    client.delete(calls::delete_node(node.key(), true)).await?;
    Ok(Reply::ok([Object::Node.deleted(node.name())]))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Evacuate {
    target: Vec<String>,
    do_not_target: Vec<String>,
}

pub(super) async fn evacuate(client: &Client, name: &str, input: &Input<'_>) -> Result<Reply> {
    let request: Evacuate = input.body()?;
    if !request.target.is_empty() || !request.do_not_target.is_empty() {
        return Err(Error::unsupported("targets for an evacuation")
            .remedy("exclude a node with its property AutoplaceTarget=false"));
    }
    let node = Node::get(client, name).await?;
    client.api.send(calls::drain_node(node.key())).await?;
    Ok(Reply::ok([
        Object::Node.modified(node.name()),
        Entry::info("its replicas move in the background"),
    ]))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Restore {
    delete_resources: Flag,
    delete_snapshots: Flag,
}

pub(super) async fn restore(client: &Client, name: &str, input: &Input<'_>) -> Result<Reply> {
    let request: Restore = input.body()?;
    if request.delete_resources.0 || request.delete_snapshots.0 {
        return Err(Error::unsupported("deletions while restoring a node")
            .remedy("omit them; the node removes the replicas that were rebuilt elsewhere"));
    }
    let node = Node::get(client, name).await?;
    client.api.send(calls::undrain_node(node.key())).await?;
    Ok(Reply::ok([Object::Node.modified(node.name())]))
}

/// A satellite reconnects by itself, so this only reports whether it has.
pub(super) async fn reconnect(client: &Client, name: &str) -> Result<Reply> {
    let node = Node::get(client, name).await?;
    if !node.is_online() {
        return Err(Error::new(
            Code::NotConnected,
            format!("node {} is not connected", node.name()),
        )
        .remedy("start stor-satellite on the node; it connects to the controllers by itself"));
    }
    Ok(Reply::ok([Entry::info(format!(
        "node {} is connected",
        node.name()
    ))]))
}

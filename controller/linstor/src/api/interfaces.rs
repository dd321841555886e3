//! Handlers for network interfaces. The active one has the node's address; Stor only stores the others.

use stor_api::calls;
use stor_api::objects::NodeChange;

use crate::client::Client;
use crate::input::{Flag, Input, stor_name};
use crate::model::node::{Interface, Node, NodeRecord};
use crate::reply::{Code, Entry, Error, Object, Reply, Result};

fn find(node: &Node, name: &str) -> Option<Interface> {
    node.interfaces()
        .into_iter()
        .find(|one| one.name.eq_ignore_ascii_case(name))
}

fn require(node: &Node, name: &str) -> Result<Interface> {
    let message = || format!("network interface {name} does not exist on node {}", node.name());
    find(node, name).ok_or_else(|| Error::new(Code::NoInterface, message()))
}

pub(super) async fn list(client: &Client, node: &str, input: &Input<'_>) -> Result<Reply> {
    let node = Node::get(client, node).await?;
    Ok(Reply::list(input.select(
        node.interfaces().iter().map(|one| node.interface_json(one)),
    )))
}

pub(super) async fn get(client: &Client, node: &str, name: &str) -> Result<Reply> {
    let node = Node::get(client, node).await?;
    Ok(Reply::object(&node.interface_json(&require(&node, name)?)))
}

pub(super) async fn create(client: &Client, node: &str, input: &Input<'_>) -> Result<Reply> {
    let (new, node) = (input.body::<Interface>()?, Node::get(client, node).await?);
    stor_name(&new.name)?;
    if new.address.is_none() {
        return Err(Error::invalid("a network interface needs an IP address"));
    }
    if find(&node, &new.name).is_some() {
        return Err(Error::new(
            Code::InterfaceExists,
            format!("network interface {} already exists", new.name),
        ));
    }
    let note = store(client, &node, &new).await?;
    Ok(Reply::created(
        [Object::Interface.created(&new.name).on(node.name()), note]
            .into_iter()
            .chain(new.check()),
    ))
}

pub(super) async fn modify(client: &Client, node: &str, name: &str, input: &Input<'_>) -> Result<Reply> {
    let (change, node) = (input.body::<Interface>()?, Node::get(client, node).await?);
    let old = require(&node, name)?;
    let new = Interface {
        name: old.name,
        address: change.address.or(old.address),
        satellite_port: change.satellite_port.or(old.satellite_port),
        satellite_encryption_type: change.satellite_encryption_type.or(old.satellite_encryption_type),
        is_active: Flag(change.is_active.0 || old.is_active.0),
    };
    let note = store(client, &node, &new).await?;
    Ok(Reply::ok(
        [Object::Interface.modified(name).on(node.name()), note]
            .into_iter()
            .chain(new.check()),
    ))
}

async fn store(client: &Client, node: &Node, new: &Interface) -> Result<Entry> {
    let shown = node.interfaces();
    if new.is_active.0 && shown.first().and_then(|active| active.address) != new.address {
        let update = NodeChange {
            address: new.address.map(|address| address.to_string()),
            ..NodeChange::default()
        };
        client.api.send(calls::update_node(node.key(), &update)).await?;
    }
    let apply = |record: &mut NodeRecord| {
        if record.interfaces.is_empty() {
            record.interfaces.clone_from(&shown);
        }
        record.interfaces.retain(|one| one.name != new.name);
        for other in &mut record.interfaces {
            other.is_active.0 &= !new.is_active.0;
        }
        record.interfaces.push(new.clone());
    };
    client.edit(node.key(), apply).await?;
    Ok(Entry::info(
        "replication uses the data address with which the node's satellite was started",
    ))
}

pub(super) async fn delete(client: &Client, node: &str, name: &str) -> Result<Reply> {
    let node = Node::get(client, node).await?;
    let Some(interface) = find(&node, name) else {
        return Ok(Object::Interface.already_absent(name));
    };
    if interface.is_active.0 {
        return Err(Error::new(
            Code::InUse,
            format!("network interface {name} has the node's address"),
        )
        .remedy("make another interface active first"));
    }
    client
        .edit(node.key(), |record: &mut NodeRecord| {
            record.interfaces.retain(|one| one.name != interface.name);
        })
        .await?;
    Ok(Reply::ok([Object::Interface.deleted(name).on(node.name())]))
}

//! Handlers that create, change and delete resources.

use std::collections::BTreeMap;

use serde::Deserialize;
use stor_api::calls;
use stor_api::objects::ReplicaSpec;
use stor_client::transport::Transport as _;

use super::views::no_volume;
use crate::client::Client;
use crate::input::{Flag, Input, stor_name};
use crate::model::definition::{Definition, DefinitionRecord};
use crate::model::filter::{Filter, check_layers};
use crate::model::node::Node;
use crate::model::pool;
use crate::model::resource::Resource;
use crate::operations::deletion::{delete_volume, remove_replica};
use crate::operations::devices::provide;
use crate::operations::placement::{Target, place, wait_until_created};
use crate::operations::release::{Fence, remove_devices};
use crate::properties::{Change, Initial, POOL, Scope};
use crate::reply::{Code, Entry, Error, Object, Reply, Result};

#[derive(Default, Deserialize)]
#[serde(default)]
struct Autoplace {
    select_filter: Filter,
    diskless_on_remaining: Option<Flag>,
    layer_list: Vec<String>,
}

pub(super) async fn autoplace(client: &Client, name: &str, input: &Input<'_>) -> Result<Reply> {
    let mut request: Autoplace = input.body()?;
    check_layers(&request.layer_list)?;
    let filter = &mut request.select_filter;
    filter.diskless_on_remaining = request
        .diskless_on_remaining
        .filter(|flag| flag.0)
        .or(filter.diskless_on_remaining);
    let definition = Definition::get(client, name).await?;
    let target = Target::new(client, &definition, filter).await?;
    Ok(Reply::created(place(client, &definition, &target).await?))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Create {
    resource: New,
    layer_list: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct New {
    node_name: String,
    props: Initial,
    flags: Vec<String>,
}

impl New {
    fn is_diskless(&self) -> bool {
        let has_flag = self
            .flags
            .iter()
            .any(|flag| flag.to_ascii_uppercase().ends_with("DISKLESS"));
        has_flag || self.props.get(POOL).is_some_and(pool::is_diskless)
    }

    fn check(&self) -> Result<Vec<Entry>> {
        let is_known = |flag: &&String| {
            ["DISKLESS", "DRBD_DISKLESS"]
                .iter()
                .any(|known| flag.eq_ignore_ascii_case(known))
        };
        if let Some(flag) = self.flags.iter().find(|flag| !is_known(flag)) {
            return Err(Error::unsupported(&format!("the resource flag {flag}")).remedy(
                "create a diskful or a diskless resource; the controllers make tie-breakers unnecessary",
            ));
        }
        self.props.0.check(Scope::NewResource)
    }
}

/// Creates the resource on the node in the path, or a list of resources.
pub(super) async fn create(
    client: &Client,
    name: &str,
    node: Option<&str>,
    input: &Input<'_>,
) -> Result<Reply> {
    let mut requests: Vec<Create> = if node.is_some() {
        vec![input.body()?]
    } else {
        input.body()?
    };
    if requests.is_empty() {
        return Err(Error::invalid("the request names no resource"));
    }
    let definition = Definition::get(client, name).await?;
    let (mut nodes, mut warnings) = (BTreeMap::new(), Vec::new());
    for Create { resource, layer_list } in &mut requests {
        check_layers(&*layer_list)?;
        warnings.extend(resource.check()?);
        let node = Node::get(client, node.unwrap_or(&resource.node_name)).await?;
        let exists = Error::new(
            Code::ResourceExists,
            format!("resource {name} already exists on node {}", node.name()),
        );
        if Resource::find(&definition, node.key())?.is_some()
            || nodes.insert(node.key().to_owned(), (node, &*resource)).is_some()
        {
            return Err(exists);
        }
    }
    let mut by_pool: BTreeMap<Option<&str>, Vec<String>> = BTreeMap::new();
    for (key, (_, new)) in nodes.iter().filter(|(_, (_, new))| !new.is_diskless()) {
        by_pool.entry(new.props.get(POOL)).or_default().push(key.clone());
    }
    let mut entries = Vec::new();
    for (pool, keys) in by_pool {
        entries.extend(place_on(client, name, &keys, pool).await?);
    }
    for (node, _) in nodes.values().filter(|(_, new)| new.is_diskless()) {
        let notes = provide(client, &Definition::get(client, name).await?, node).await?;
        entries.push(Object::Resource.created(definition.name()).on(node.name()));
        entries.extend(notes);
    }
    let store_properties = |record: &mut DefinitionRecord| {
        for (key, (_, new)) in &nodes {
            let mut props = new.props.to_map();
            props.remove(POOL);
            if !props.is_empty() {
                record.resources.entry(key.clone()).or_default().props = props;
            }
        }
    };
    client.edit(&definition.key, store_properties).await?;
    entries.extend(warnings);
    Ok(Reply::created(entries))
}

/// Creates a replica on each of the nodes.
async fn place_on(client: &Client, name: &str, nodes: &[String], pool: Option<&str>) -> Result<Vec<Entry>> {
    let definition = Definition::get(client, name).await?;
    let entries = place(
        client,
        &definition,
        &Target::on_nodes(client, &definition, nodes, pool).await?,
    )
    .await?;
    let unmark = |record: &mut DefinitionRecord| {
        let placed = record
            .resources
            .iter_mut()
            .filter(|(node, _)| nodes.contains(node));
        placed.for_each(|(_, resource)| resource.is_diskless = false);
    };
    client.edit(&definition.key, unmark).await?;
    Ok(entries)
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct MakeAvailable {
    diskful: Flag,
    layer_list: Vec<String>,
}

pub(super) async fn make_available(
    client: &Client,
    name: &str,
    node: &str,
    input: &Input<'_>,
) -> Result<Reply> {
    let request: MakeAvailable = input.body()?;
    check_layers(&request.layer_list)?;
    let (mut definition, node) = (
        Definition::get(client, name).await?,
        Node::get(client, node).await?,
    );
    let has_replica =
        Resource::find(&definition, node.key())?.is_some_and(|resource| resource.replica.is_some());
    let mut entries = Vec::new();
    if request.diskful.0 && !has_replica {
        entries = place_on(client, name, &[node.key().to_owned()], None).await?;
        definition = Definition::get(client, name).await?;
    }
    let notes = provide(client, &definition, &node).await?;
    entries.push(Object::Resource.modified(definition.name()).on(node.name()));
    entries.extend(notes);
    Ok(Reply::ok(entries))
}

/// Gives the node of an existing resource the device.
pub(super) async fn activate(client: &Client, name: &str, node: &str) -> Result<Reply> {
    let definition = Definition::get(client, name).await?;
    Resource::get(&definition, node)?;
    let notes = provide(client, &definition, &Node::get(client, node).await?).await?;
    Ok(Reply::ok(
        [Object::Resource.modified(definition.name()).on(node)]
            .into_iter()
            .chain(notes),
    ))
}

/// Removes the device from a node. Its replica stays in sync.
pub(super) async fn deactivate(client: &Client, name: &str, node: &str) -> Result<Reply> {
    let definition = Definition::get(client, name).await?;
    let key = Resource::get(&definition, node)?.node;
    remove_devices(client, &definition, Some(key), Fence::Always).await?;
    Ok(Reply::ok([Object::Resource.modified(definition.name()).on(node)]))
}

pub(super) async fn add_disk(client: &Client, name: &str, node: &str, pool: Option<&str>) -> Result<Reply> {
    let definition = Definition::get(client, name).await?;
    let resource = Resource::get(&definition, node)?;
    if resource.replica.is_some() {
        return Ok(Reply::ok([Entry::warning(format!(
            "resource {name} already has a disk on node {node}"
        ))]));
    }
    Ok(Reply::ok(
        place_on(client, name, &[resource.node.to_owned()], pool).await?,
    ))
}

/// The node keeps its device, if it has it.
pub(super) async fn remove_disk(client: &Client, name: &str, node: &str) -> Result<Reply> {
    let definition = Definition::get(client, name).await?;
    let resource = Resource::get(&definition, node)?;
    let Some(replica) = resource.replica else {
        return Ok(Reply::ok([Entry::warning(format!(
            "resource {name} is already diskless on node {node}"
        ))]));
    };
    let pending = remove_replica(client, &definition, replica).await?;
    let mark = |record: &mut DefinitionRecord| {
        record
            .resources
            .entry(resource.node.to_owned())
            .or_default()
            .is_diskless = true;
    };
    client.edit(&definition.key, mark).await?;
    Ok(Reply::ok([pending.unwrap_or_else(|| {
        Object::Resource.modified(definition.name()).on(node)
    })]))
}

/// Moves a replica. As in LINSTOR, the old one is removed in the background, when the new one is in sync.
pub(super) async fn migrate_disk(
    client: &Client,
    name: &str,
    (from, to): (&str, &str),
    pool: Option<&str>,
) -> Result<Reply> {
    let (definition, target) = (Definition::get(client, name).await?, Node::get(client, to).await?);
    let old = Resource::get(&definition, from)?.replica;
    let old = old.ok_or_else(|| Error::invalid(format!("resource {name} is diskless on node {from}")))?;
    let spec = ReplicaSpec {
        node: Some(target.key().to_owned()),
        pool: pool.map(stor_name).transpose()?,
        replaces: Some(old.id),
    };
    client
        .api
        .send(calls::create_replica(&definition.key, &spec))
        .await?;
    wait_until_created(client, &definition).await?;
    Ok(Reply::ok([Object::Resource.modified(definition.name()).on(to)]))
}

/// Changes the properties of a resource, or of its volume with the given number.
pub(super) async fn modify(
    client: &Client,
    name: &str,
    node: &str,
    number: Option<&str>,
    input: &Input<'_>,
) -> Result<Reply> {
    let change: Change = input.body()?;
    let (warnings, definition) = (change.check(Scope::Other)?, Definition::get(client, name).await?);
    let key = Resource::get(&definition, node)?.node;
    if let Some(number) = number.filter(|number| *number != "0") {
        return Err(no_volume(name, number));
    }
    let apply = |record: &mut DefinitionRecord| {
        let resource = record.resources.entry(key.to_owned()).or_default();
        change.apply(if number.is_some() {
            &mut resource.volume_props
        } else {
            &mut resource.props
        });
    };
    client.edit(&definition.key, apply).await?;
    let object = if number.is_some() {
        Object::Volume
    } else {
        Object::Resource
    };
    Ok(Reply::ok(
        [object.modified(definition.name()).on(node)]
            .into_iter()
            .chain(warnings),
    ))
}

/// As in LINSTOR, deleting the last diskful resource deletes the data, and is refused while a diskless one exists.
pub(super) async fn delete(client: &Client, name: &str, node: &str) -> Result<Reply> {
    let definition = Definition::find(client, name).await?;
    let resource = definition
        .as_ref()
        .map(|definition| Resource::find(definition, node))
        .transpose()?
        .flatten();
    let (Some(definition), Some(resource)) = (&definition, resource) else {
        return Ok(Object::Resource.already_absent(&format!("{name} on node {node}")));
    };
    let Some(volume) = definition.volume() else {
        return Ok(Reply::ok([Entry::warning(format!(
            "resource {name} is already being deleted"
        ))]));
    };
    let deleted = Object::Resource.deleted(definition.name()).on(node);
    // Counts a replica that is being replaced, because it may hold the only copy of the data.
    let is_elsewhere =
        |replica: &stor_api::objects::Replica| replica.node != resource.node && !replica.leaving;
    if resource.replica.is_some() && !volume.replicas.iter().any(is_elsewhere) {
        for other in Resource::all(definition)
            .iter()
            .filter(|other| other.replica.is_none())
        {
            if Node::find(client, other.node).await?.is_some() {
                return Err(Error::new(
                    Code::InUse,
                    format!(
                        "the diskless resource on node {} needs the last diskful one",
                        other.node
                    ),
                )
                .remedy("delete the diskless resources first"));
            }
        }
        return Ok(Reply::ok([delete_volume(client, definition, true)
            .await?
            .unwrap_or(deleted)]));
    }
    if let Some(replica) = resource.replica {
        // Find out whether the replica can be removed, before the node loses its device.
        client
            .delete(calls::delete_replica(&definition.key, replica.id, false).dry_run())
            .await?;
    }
    // Clients delete a diskless resource to detach it, and must be able to do so from a dead node.
    let fence = resource.replica.map_or(Fence::Always, |_| Fence::IfUnused);
    remove_devices(client, definition, Some(resource.node), fence).await?;
    let pending = match resource.replica {
        Some(replica) => remove_replica(client, definition, replica).await?,
        None => None,
    };
    client
        .edit(&definition.key, |record: &mut DefinitionRecord| {
            drop(record.resources.remove(resource.node));
        })
        .await?;
    Ok(Reply::ok([pending.unwrap_or(deleted)]))
}

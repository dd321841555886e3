//! Handlers for connections: the properties of a pair of nodes, either for one definition or for all.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::client::Client;
use crate::input::{Input, stor_name};
use crate::model::connection_key;
use crate::model::controller::{CONTROLLER, ControllerRecord};
use crate::model::definition::{Definition, DefinitionRecord};
use crate::model::inventory::Inventory;
use crate::model::node::Node;
use crate::operations::devices::follow_two_primaries;
use crate::properties::{Change, Properties, Scope, TWO_PRIMARIES};
use crate::reply::{Object, Reply, Result};

type Connections = BTreeMap<String, Properties>;

async fn load(client: &Client, definition: Option<&str>) -> Result<Connections> {
    Ok(match definition {
        Some(name) => Definition::get(client, name).await?.record.connections,
        None => ControllerRecord::load(client).await?.connections,
    })
}

fn to_json((a, b): (&str, &str), props: &Properties) -> Value {
    json!({"node_a": a, "node_b": b, "props": props, "flags": []})
}

pub(super) async fn list(client: &Client, definition: Option<&str>, input: &Input<'_>) -> Result<Reply> {
    let (connections, inventory) = (load(client, definition).await?, Inventory::load(client).await?);
    let filters = [input.names("node_a"), input.names("node_b")];
    let items = connections.iter().filter_map(|(key, props)| {
        let (a, b) = key.split_once(' ')?;
        let is_wanted = filters.iter().all(|names| names.matches(a) || names.matches(b));
        is_wanted.then(|| to_json((inventory.node_name(a), inventory.node_name(b)), props))
    });
    Ok(Reply::list(input.select(items)))
}

pub(super) async fn get(client: &Client, definition: Option<&str>, (a, b): (&str, &str)) -> Result<Reply> {
    let key = connection_key(&stor_name(a)?, &stor_name(b)?);
    let props = load(client, definition).await?.remove(&key).unwrap_or_default();
    Ok(Reply::object(&to_json((a, b), &props)))
}

pub(super) async fn modify(
    client: &Client,
    definition: Option<&str>,
    (a, b): (&str, &str),
    input: &Input<'_>,
) -> Result<Reply> {
    let change: Change = input.body()?;
    let mut entries = vec![Object::Connection.modified(&format!("between {a} and {b}"))];
    entries.extend(change.check(definition.map_or(Scope::Other, |_| Scope::ResourceConnection))?);
    let (a, b) = (Node::get(client, a).await?, Node::get(client, b).await?);
    let key = connection_key(a.key(), b.key());
    let apply = |connections: &mut Connections| {
        change.apply(connections.entry(key.clone()).or_default());
        connections.retain(|_, props| !props.is_empty());
    };
    if let Some(name) = definition {
        let mut definition = Definition::get(client, name).await?;
        definition.record = client
            .edit(&definition.key, |record: &mut DefinitionRecord| {
                apply(&mut record.connections);
            })
            .await?;
        if change.touches(TWO_PRIMARIES) {
            entries.extend(follow_two_primaries(client, &definition, Some([a.key(), b.key()])).await?);
        }
    } else {
        client
            .edit(CONTROLLER, |record: &mut ControllerRecord| {
                apply(&mut record.connections);
            })
            .await?;
    }
    Ok(Reply::ok(entries))
}

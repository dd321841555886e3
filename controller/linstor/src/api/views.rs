//! Handlers that show resources and their volumes.

use serde_json::json;
use stor_api::objects::ReplicaState;

use crate::client::Client;
use crate::input::Input;
use crate::model::definition::Definition;
use crate::model::inventory::Inventory;
use crate::model::resource::Resource;
use crate::reply::{Code, Error, Reply, Result};

/// Lists the resources of one definition, or of all.
pub(super) async fn resources(client: &Client, name: Option<&str>, input: &Input<'_>) -> Result<Reply> {
    let inventory = Inventory::load(client).await?;
    let (nodes, pools) = (input.names("nodes"), input.names("storage_pools"));
    // Most definitions have a resource that is wanted, so the first ones usually fill the page.
    let mut count = input.needed();
    loop {
        let definitions = match name {
            Some(name) => vec![Definition::get(client, name).await?],
            None => Definition::first(client, &input.names("resources"), count).await?,
        };
        let all = definitions
            .iter()
            .flat_map(|definition| Resource::existing(definition, &inventory));
        let wanted: Vec<_> = all
            .filter(|resource| nodes.matches(resource.node) && pools.matches(resource.pool_key()))
            .collect();
        if wanted.len() >= count || definitions.len() < count {
            return Ok(Reply::list(
                input.select(wanted.iter().map(|resource| resource.to_json(&inventory))),
            ));
        }
        count = usize::MAX;
    }
}

pub(super) async fn resource(client: &Client, name: &str, node: &str) -> Result<Reply> {
    let (definition, inventory) = (
        Definition::get(client, name).await?,
        Inventory::load(client).await?,
    );
    Ok(Reply::object(
        &Resource::get(&definition, node)?.to_json(&inventory),
    ))
}

/// Shows the list of a resource's volumes, or the one with the given number.
pub(super) async fn volumes(client: &Client, name: &str, node: &str, number: Option<&str>) -> Result<Reply> {
    let (definition, inventory) = (
        Definition::get(client, name).await?,
        Inventory::load(client).await?,
    );
    let volume = Resource::get(&definition, node)?.volume_json(&inventory);
    match number {
        None => Ok(Reply::list([volume])),
        Some("0") => Ok(Reply::object(&volume)),
        Some(number) => Err(no_volume(name, number)),
    }
}

pub(super) fn no_volume(name: &str, number: &str) -> Error {
    Error::new(Code::NoVolume, format!("resource {name} has no volume {number}"))
}

pub(super) async fn sync_status(client: &Client, name: &str) -> Result<Reply> {
    let definition = Definition::get(client, name).await?;
    let mut replicas = definition
        .volume()
        .into_iter()
        .flat_map(|volume| &volume.replicas);
    Ok(Reply::object(
        &json!({"synced_on_all": replicas.all(|replica| replica.state == ReplicaState::InSync)}),
    ))
}

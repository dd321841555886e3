//! Handlers for physical storage: unused disks, and thin pools made from them.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};
use stor_api::objects::{Disk, PoolSpec};
use stor_api::reads::{self, Filter};

use super::pools::{self, Provider};
use crate::client::Client;
use crate::input::{Flag, Input};
use crate::model::inventory::Inventory;
use crate::model::node::Node;
use crate::reply::{Code, Error, Object, Reply, Result};

async fn unused(client: &Client, filter: &Filter) -> Result<Vec<Disk>> {
    let mut disks: Vec<Disk> = client.api.list(reads::disks(filter)).await?;
    disks.retain(|disk| disk.in_use.is_empty());
    Ok(disks)
}

fn to_json(disk: &Disk) -> Value {
    let known = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    json!({"device": disk.path, "model": known(&disk.model), "serial": known(&disk.serial)})
}

/// Lists the disks in groups of equal size and kind.
pub(super) async fn list(client: &Client, input: &Input<'_>) -> Result<Reply> {
    let (disks, inventory) = (
        unused(client, &Filter::default()).await?,
        Inventory::load(client).await?,
    );
    let mut groups: BTreeMap<(u64, bool), BTreeMap<&str, Vec<Value>>> = BTreeMap::new();
    for disk in &disks {
        let nodes = groups.entry((disk.size_bytes, disk.rotational)).or_default();
        nodes
            .entry(inventory.node_name(&disk.node))
            .or_default()
            .push(to_json(disk));
    }
    let group = |((size, rotational), nodes)| json!({"size": size, "rotational": rotational, "nodes": nodes});
    Ok(Reply::list(input.select(groups.into_iter().map(group))))
}

pub(super) async fn list_on(client: &Client, node: &str) -> Result<Reply> {
    let node = Node::get(client, node).await?;
    let disks = unused(client, &Filter::node(node.key())).await?;
    let item = |disk: &Disk| {
        let mut item = to_json(disk);
        if let Some(fields) = item.as_object_mut() {
            fields.retain(|_, value| !value.is_null());
            fields.insert("size".to_owned(), disk.size_bytes.into());
            fields.insert("rotational".to_owned(), disk.rotational.into());
        }
        item
    };
    Ok(Reply::list(disks.iter().map(item)))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CreatePool {
    provider_kind: String,
    device_paths: Vec<String>,
    pool_name: String,
    raid_level: Option<String>,
    vdo_enable: Flag,
    sed: Flag,
    with_storage_pool: Option<pools::Create>,
    pv_create_arguments: Vec<String>,
    vg_create_arguments: Vec<String>,
    lv_create_arguments: Vec<String>,
}

/// Never wipes a disk that holds data.
pub(super) async fn create_pool(client: &Client, node: &str, input: &Input<'_>) -> Result<Reply> {
    let request: CreatePool = input.body()?;
    if Provider::parse(&request.provider_kind)? != Provider::LvmThin {
        return Err(Error::new(
            Code::UnsupportedProvider,
            "only an LVM thin pool can be created from disks",
        ));
    }
    let arguments = [
        &request.pv_create_arguments,
        &request.vg_create_arguments,
        &request.lv_create_arguments,
    ];
    let is_raid = request
        .raid_level
        .as_ref()
        .is_some_and(|level| !level.eq_ignore_ascii_case("JBOD"));
    if request.vdo_enable.0 || request.sed.0 || is_raid || arguments.iter().any(|list| !list.is_empty()) {
        return Err(
            Error::unsupported("VDO, RAID, self-encrypting drives or arguments for LVM").remedy(
                "create the thin pool with LVM, and add it with `linstor storage-pool create lvmthin`",
            ),
        );
    }
    let pool = request.with_storage_pool.ok_or_else(|| {
        Error::unsupported("a thin pool without a storage pool").remedy("add --storage-pool NAME")
    })?;
    if request.device_paths.is_empty() {
        return Err(Error::invalid("no device was named"));
    }
    // LINSTOR derives the volume group's name in the same way.
    let lvm_thin = match request.pool_name.as_str() {
        "" => None,
        both if both.contains('/') => Some(both.to_owned()),
        thin => Some(format!("linstor_{thin}/{thin}")),
    };
    let storage = PoolSpec {
        devices: request.device_paths,
        lvm_thin: lvm_thin.clone().unwrap_or_default(),
        ..PoolSpec::default()
    };
    let entries = pools::create_on(client, node, &pool, storage).await?;
    let created = Object::Disk
        .created(lvm_thin.as_ref().unwrap_or(&pool.storage_pool_name))
        .on(node);
    Ok(Reply::created([created].into_iter().chain(entries)))
}

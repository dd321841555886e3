//! Handlers for storage pools.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;
use stor_api::calls;
use stor_api::objects::{PoolChange, PoolSpec, PoolState};
use stor_api::reads;
use stor_client::goal::Poller;
use stor_client::transport::Transport as _;

use crate::client::{Client, step};
use crate::input::{Flag, Input, stor_name};
use crate::model::inventory::Inventory;
use crate::model::node::Node;
use crate::model::pool::{self, DEFAULT_OVERSUBSCRIPTION, DISKLESS_POOL, Pool, PoolRecord};
use crate::operations::WORK_TIMEOUT;
use crate::properties::{BACKING, Change, Initial, OVERSUBSCRIPTION, Scope};
use crate::reply::{Code, Entry, Error, Object, Reply, Result};

pub(super) async fn list(client: &Client, node: Option<&str>, input: &Input<'_>) -> Result<Reply> {
    let only = match node {
        Some(name) => Some(Node::get(client, name).await?.native.name),
        None => None,
    };
    let inventory = Inventory::load(client).await?;
    let (nodes, pools) = (input.names("nodes"), input.names("storage_pools"));
    let is_wanted = |node: &str, pool: &str| {
        nodes.matches(node) && pools.matches(pool) && only.as_ref().is_none_or(|only| only == node)
    };
    let diskless_key = stor_name(DISKLESS_POOL)?;
    let diskless = inventory
        .nodes
        .values()
        .filter(|node| is_wanted(node.key(), &diskless_key));
    let diskful = inventory
        .pools
        .iter()
        .filter(|((node, pool), _)| is_wanted(node, pool));
    let diskful = diskful.map(|((node, _), pool)| pool.to_json(inventory.node_name(node)));
    Ok(Reply::list(
        input.select(
            diskless
                .map(|node| pool::diskless_json(node.name()))
                .chain(diskful),
        ),
    ))
}

pub(super) async fn get(client: &Client, node: &str, name: &str) -> Result<Reply> {
    if pool::is_diskless(name) {
        return Ok(Reply::object(&pool::diskless_json(
            Node::get(client, node).await?.name(),
        )));
    }
    let pool = Pool::find(client, node, name)
        .await?
        .ok_or_else(|| pool::not_found(node, name))?;
    let owner = Node::find(client, node).await?;
    Ok(Reply::object(
        &pool.to_json(owner.as_ref().map_or(&pool.native.node, Node::name)),
    ))
}

/// The distinct names of all pools, and LINSTOR's two built-in names.
pub(super) async fn definitions(client: &Client, input: &Input<'_>) -> Result<Reply> {
    let pools = Pool::all(client).await?;
    let names = pools
        .iter()
        .map(Pool::name)
        .chain([DISKLESS_POOL, "DfltStorPool"]);
    let names: BTreeMap<String, &str> = names.map(|name| (name.to_ascii_lowercase(), name)).collect();
    Ok(Reply::list(
        input.select(
            names
                .values()
                .map(|name| json!({"storage_pool_name": name, "props": {}})),
        ),
    ))
}

/// The kinds of pool that Stor has.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Provider {
    LvmThin,
    File,
}

impl Provider {
    pub(super) fn parse(kind: &str) -> Result<Self> {
        match kind.to_ascii_uppercase().replace('_', "").as_str() {
            "LVMTHIN" => Ok(Self::LvmThin),
            "FILE" | "FILETHIN" => Ok(Self::File),
            _ => Err(Error::new(
                Code::UnsupportedProvider,
                format!("Stor does not support pools of the kind {kind}"),
            )
            .remedy(format!(
                "use LVM_THIN, or FILE_THIN on a mounted file system; every node has {DISKLESS_POOL}"
            ))),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Create {
    #[serde(alias = "name")]
    pub(super) storage_pool_name: String,
    provider_kind: String,
    props: Initial,
    shared_space: String,
    external_locking: Flag,
}

pub(super) async fn create(client: &Client, node: &str, input: &Input<'_>) -> Result<Reply> {
    let request: Create = input.body()?;
    let provider = Provider::parse(&request.provider_kind)?;
    let property = |key| request.props.get(key).map(str::to_owned);
    let backing = property(BACKING).or_else(|| match provider {
        Provider::LvmThin => Some(format!(
            "{}/{}",
            property("StorDriver/LvmVg")?,
            property("StorDriver/ThinPool")?
        )),
        Provider::File => property("StorDriver/FileDir"),
    });
    let backing = backing
        .ok_or_else(|| Error::invalid(format!("the property {BACKING} must name VG/POOL or a directory")))?;
    let storage = match provider {
        Provider::LvmThin => PoolSpec {
            lvm_thin: backing,
            adopt: true,
            ..PoolSpec::default()
        },
        Provider::File => PoolSpec {
            dir: backing,
            ..PoolSpec::default()
        },
    };
    Ok(Reply::created(create_on(client, node, &request, storage).await?))
}

/// Creates a pool and waits until its node can use it. `storage` has the native fields that say where it is.
pub(super) async fn create_on(
    client: &Client,
    node: &str,
    request: &Create,
    storage: PoolSpec,
) -> Result<Vec<Entry>> {
    let (name, change) = (&request.storage_pool_name, &request.props.0);
    if !request.shared_space.is_empty() || request.external_locking.0 {
        return Err(Error::unsupported("shared storage pools").remedy("give each node its own disks"));
    }
    let (key, warnings, ratio) = (
        stor_name(name)?,
        change.check(Scope::NewPool)?,
        oversubscription(change)?,
    );
    let node = Node::get(client, node).await?;
    if pool::is_diskless(name) || Pool::find(client, node.key(), name).await?.is_some() {
        return Err(Error::new(
            Code::PoolExists,
            format!("storage pool {name} already exists on node {}", node.name()),
        ));
    }
    let spec = PoolSpec {
        name: key.clone(),
        node: node.key().to_owned(),
        overprovision: ratio.unwrap_or_default(),
        ..storage
    };
    client.api.send(calls::create_pool(&spec)).await?;
    let describe = |record: &mut PoolRecord| {
        record.name.clone_from(name);
        record.props = request.props.to_map();
    };
    client
        .edit(&pool::record_name(node.key(), &key), describe)
        .await?;
    let mut entries = vec![Object::Pool.created(name).on(node.name())];
    entries.extend(warnings);
    let mut poller = Poller::new(WORK_TIMEOUT);
    loop {
        let pool = client.api.send(reads::pool(&key, node.key())).await?;
        match pool.state {
            PoolState::Failed => {
                client.delete(calls::delete_pool(&key, node.key(), false)).await?;
                let message = format!("cannot create storage pool {name} on node {}", node.name());
                return Err(Error::new(Code::Failed, message).because(pool.error));
            }
            PoolState::Offline if !node.is_online() => {
                entries
                    .push(Entry::not_connected(node.name()).details("It opens the pool when it connects."));
                return Ok(entries);
            }
            PoolState::Ready | PoolState::Offline | PoolState::Pending => {}
        }
        if step(
            &mut poller,
            "the creation of the pool",
            stor_client::pool::ready(pool),
        )
        .await?
        .is_some()
        {
            return Ok(entries);
        }
    }
}

/// The overprovisioning limit that a change sets or resets.
fn oversubscription(change: &Change) -> Result<Option<f64>> {
    let Some(text) = change.sets(OVERSUBSCRIPTION) else {
        return Ok(change
            .touches(OVERSUBSCRIPTION)
            .then_some(DEFAULT_OVERSUBSCRIPTION));
    };
    let ratio = text
        .parse()
        .ok()
        .filter(|ratio: &f64| ratio.is_finite() && *ratio > 0.0);
    ratio.map(Some).ok_or_else(|| {
        Error::new(
            Code::InvalidProperty,
            format!("{OVERSUBSCRIPTION} must be a positive number"),
        )
    })
}

pub(super) async fn modify(client: &Client, node: &str, name: &str, input: &Input<'_>) -> Result<Reply> {
    if pool::is_diskless(name) {
        return Err(
            Error::unsupported(&format!("properties of {DISKLESS_POOL}")).remedy("set them on the node")
        );
    }
    let change: Change = input.body()?;
    let warnings = change.check(Scope::Pool)?;
    let pool = Pool::find(client, node, name)
        .await?
        .ok_or_else(|| pool::not_found(node, name))?
        .native;
    if change.sets(BACKING).is_some_and(|backing| backing != pool.dir) {
        return Err(Error::unsupported("moving a pool to other storage").remedy("use `storctl pool replace`"));
    }
    if let Some(ratio) = oversubscription(&change)? {
        let change = PoolChange {
            tags: None,
            overprovision: Some(ratio),
        };
        client
            .api
            .send(calls::change_pool(&pool.name, &pool.node, &change))
            .await?;
    }
    let apply = |record: &mut PoolRecord| change.apply(&mut record.props);
    client
        .edit(&pool::record_name(&pool.node, &pool.name), apply)
        .await?;
    Ok(Reply::ok(
        [Object::Pool.modified(name).on(node)].into_iter().chain(warnings),
    ))
}

pub(super) async fn delete(client: &Client, node: &str, name: &str) -> Result<Reply> {
    if pool::is_diskless(name) {
        return Err(Error::invalid(format!(
            "{DISKLESS_POOL} is built in and cannot be deleted"
        )));
    }
    let Some(Pool { native, .. }) = Pool::find(client, node, name).await? else {
        return Ok(Object::Pool.already_absent(name));
    };
    // The node may still be removing the data of volumes that were deleted just now.
    let mut poller = Poller::new(crate::operations::DELETION_TIMEOUT / 3);
    while let Err(error) = client
        .delete(calls::delete_pool(&native.name, &native.node, false))
        .await
    {
        if error.code == Code::Forbidden || native.replicas > 0 || !poller.pause().await {
            return Err(error);
        }
    }
    Ok(Reply::ok([Object::Pool.deleted(name).on(node)]))
}

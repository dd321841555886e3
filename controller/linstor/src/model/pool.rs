//! Storage pools. Every node also shows LINSTOR's built-in pool for diskless resources.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use stor_api::objects::{self, PoolState};
use stor_api::reads;
use stor_client::transport::Transport as _;

use super::{spelling, uuid};
use crate::client::{Client, Record};
use crate::input::stor_name;
use crate::properties::{BACKING, OVERSUBSCRIPTION, Properties};
use crate::reply::{Code, Entry, Error, Result};

pub(crate) const DISKLESS_POOL: &str = "DfltDisklessStorPool";
pub(crate) const DEFAULT_OVERSUBSCRIPTION: f64 = 20.0;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PoolRecord {
    pub(crate) name: String,
    pub(crate) props: Properties,
}

impl Record for PoolRecord {
    const KIND: &'static str = "pool";
}

#[derive(Debug)]
pub(crate) struct Pool {
    pub(crate) native: objects::Pool,
    pub(crate) record: PoolRecord,
}

pub(crate) fn is_diskless(pool: &str) -> bool {
    pool.eq_ignore_ascii_case(DISKLESS_POOL)
}

/// The name of a pool's annotation, given Stor names.
pub(crate) fn record_name(node: &str, pool: &str) -> String {
    format!("{pool}@{node}")
}

pub(crate) fn not_found(node: &str, pool: &str) -> Error {
    Error::new(
        Code::NoPool,
        format!("storage pool {pool} does not exist on node {node}"),
    )
    .remedy("list the pools with `linstor storage-pool list`")
}

impl Pool {
    pub(crate) async fn find(client: &Client, node: &str, pool: &str) -> Result<Option<Self>> {
        let (node, pool) = (stor_name(node)?, stor_name(pool)?);
        let Some(native) = client.find(reads::pool(&pool, &node)).await? else {
            return Ok(None);
        };
        let record = client
            .record(&record_name(&node, &pool))
            .await?
            .unwrap_or_default();
        Ok(Some(Self { native, record }))
    }

    pub(crate) async fn all(client: &Client) -> Result<Vec<Self>> {
        let natives: Vec<objects::Pool> = client.api.list(reads::pools()).await?;
        let mut records = client.records().await?;
        let join = |native: objects::Pool| Self {
            record: records
                .remove(&record_name(&native.node, &native.name))
                .unwrap_or_default(),
            native,
        };
        Ok(natives.into_iter().map(join).collect())
    }

    pub(crate) fn name(&self) -> &str {
        spelling(&self.record.name, &self.native.name)
    }

    pub(crate) fn provider(&self) -> &'static str {
        if self.native.kind == "lvm-thin" {
            "LVM_THIN"
        } else {
            "FILE_THIN"
        }
    }

    fn properties(&self) -> Properties {
        let mut properties = self.record.props.clone();
        properties.insert(BACKING.to_owned(), self.native.dir.clone());
        let recorded = properties
            .get(OVERSUBSCRIPTION)
            .and_then(|ratio| ratio.parse().ok());
        // The native limit has three decimals.
        if (recorded.unwrap_or(DEFAULT_OVERSUBSCRIPTION) - self.native.overprovision).abs() >= 0.001 {
            properties.insert(OVERSUBSCRIPTION.to_owned(), self.native.overprovision.to_string());
        }
        properties
    }

    /// `node` is the client's spelling of the pool's node.
    pub(crate) fn to_json(&self, node: &str) -> Value {
        let pool = &self.native;
        let report = match pool.state {
            PoolState::Ready => None,
            PoolState::Offline => Some(Entry::not_connected(node)),
            PoolState::Pending => Some(Entry::warning("the node has not reported the pool yet")),
            PoolState::Failed => Some(Error::new(Code::Failed, &pool.error).into_entry()),
        };
        json!({
            "storage_pool_name": self.name(),
            "node_name": node,
            "provider_kind": self.provider(),
            "props": self.properties(),
            "static_traits": {"Provisioning": "Thin", "SupportsSnapshots": "true"},
            "free_capacity": pool.free_bytes / 1024,
            "total_capacity": pool.capacity_bytes / 1024,
            "free_space_mgr_name": format!("{node}:{}", self.name()),
            "uuid": uuid(&["pool", &pool.node, &pool.name]),
            "supports_snapshots": true,
            "external_locking": false,
            "reports": Vec::from_iter(report),
        })
    }
}

pub(crate) fn diskless_json(node: &str) -> Value {
    json!({
        "storage_pool_name": DISKLESS_POOL,
        "node_name": node,
        "provider_kind": "DISKLESS",
        "props": {},
        "static_traits": {"SupportsSnapshots": "false"},
        "free_capacity": i64::MAX,
        "total_capacity": i64::MAX,
        "free_space_mgr_name": format!("{node}:{DISKLESS_POOL}"),
        "uuid": uuid(&["pool", node, DISKLESS_POOL]),
        "supports_snapshots": false,
        "external_locking": false,
    })
}

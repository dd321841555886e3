//! Nodes, and the mark that tells the leader to send them their desired state.

mod commands;
mod evacuation;
mod life_cycle;

use std::collections::BTreeMap;

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};

use crate::Time;
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, Loading, Result, json, optional, parsed, query, statements, words};
use crate::objects::volume::Volume;
pub use commands::*;

statements! {
    /// Marks the desired state of every node as possibly changed.
    TOUCH_NODES = "UPDATE nodes SET desired = ?";
    NODES = "SELECT name, address, kind, properties, data_address, version, boot_id, transports, online, \
        leaving, cordoned, offline_since, rejoins, tenant, desired, revision FROM nodes ORDER BY name";
    NODE = "SELECT name, address, kind, properties, data_address, version, boot_id, transports, online, \
        leaving, cordoned, offline_since, rejoins, tenant, desired, revision FROM nodes WHERE name = ?";
    NODES_PAGE = "SELECT name, address, kind, properties, data_address, version, boot_id, transports, online, \
        leaving, cordoned, offline_since, rejoins, tenant, desired, revision FROM nodes WHERE name > ? ORDER BY name LIMIT ?";
    NODES_ONLINE = "SELECT name FROM nodes WHERE online = 1";
    NODES_WITHOUT_CHECKSUM_LOG = "SELECT name FROM nodes WHERE version GLOB '0.[1-4].*' \
        AND EXISTS (SELECT 1 FROM pools WHERE node = nodes.name) LIMIT 1";
    /// Marks the desired state of one node as possibly changed.
    TOUCH_NODE = "UPDATE nodes SET desired = ? WHERE name = ?";
    /// `?` is a JSON list of node names.
    DATA_ADDRESSES = "SELECT name, data_address FROM nodes \
        WHERE name IN (SELECT value FROM json_each(?)) AND data_address IS NOT NULL";
    /// `?1` is a JSON list of volume ids.
    NODES_OF_VOLUMES = "SELECT node, volume FROM replicas WHERE volume IN (SELECT value FROM json_each(?1)) \
        UNION ALL SELECT owner, id FROM volumes WHERE id IN (SELECT value FROM json_each(?1)) AND +owner IS NOT NULL \
        UNION ALL SELECT node, volume FROM guests WHERE volume IN (SELECT value FROM json_each(?1)) \
        UNION ALL SELECT DISTINCT c.node, s.volume FROM snapshots s CROSS JOIN snapshot_copies c ON c.snapshot = s.id \
        WHERE s.volume IN (SELECT value FROM json_each(?1))";
    DESIRED_SINCE = "SELECT name, desired FROM nodes WHERE desired > ?";
}

/// A node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    /// Node name.
    pub name: String,
    /// The host name or address at which other nodes reach it.
    pub address: String,
    /// Storage or diskless.
    pub kind: NodeKind,
    /// Properties for placement.
    pub properties: BTreeMap<String, String>,
    /// `host:port` of the node's replica server, to which engines connect. Written by `NodeReported`.
    pub data_address: Option<String>,
    /// Version of the node's satellite. `None` until it first connects.
    pub version: Option<String>,
    /// The kernel's boot ID, as last reported.
    pub boot_id: Option<String>,
    /// The result of probing each transport.
    pub transports: Vec<Probe>,
    /// The last recorded connection state. Used only for events: the leader's sessions are more current.
    pub online: Option<bool>,
    /// Set while the node is being evacuated.
    pub evacuation: Option<EvacuationMode>,
    /// No new replica is placed on the node.
    pub cordoned: bool,
    /// When the node went offline. `None` while it is connected.
    pub offline_since: Option<Time>,
    /// The satellite last ran with `--rejoin`. Written by `NodeReported`.
    pub rejoins: bool,
    /// The owning tenant. `None` if the node belongs to the cluster.
    pub tenant: Option<String>,
    /// Index of the last log entry that may have changed the node's desired state.
    pub desired: u64,
    /// Index of the last log entry that changed the node.
    pub revision: u64,
}

impl Node {
    /// Whether the node was registered by joining with its tenant's token, which stores the name as the address.
    pub fn is_self_registered(&self) -> bool {
        self.tenant.is_some() && self.kind == NodeKind::Diskless && self.address == self.name
    }

    /// Whether the node can return by itself after it is deleted.
    pub fn can_expire(&self) -> bool {
        self.is_self_registered() && self.rejoins
    }
}

impl FromRow<'_, SqliteRow> for Node {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            name: row.try_get("name")?,
            address: row.try_get("address")?,
            kind: parsed(row, "kind", NodeKind::from_word)?,
            properties: json(row, "properties")?,
            data_address: row.try_get("data_address")?,
            version: row.try_get("version")?,
            boot_id: row.try_get("boot_id")?,
            transports: json(row, "transports")?,
            online: row.try_get("online")?,
            evacuation: optional(row, "leaving", EvacuationMode::from_word)?,
            cordoned: row.try_get("cordoned")?,
            offline_since: row.try_get("offline_since")?,
            rejoins: row.try_get("rejoins")?,
            tenant: row.try_get("tenant")?,
            desired: row.try_get("desired")?,
            revision: row.try_get("revision")?,
        })
    }
}

words!(NodeKind { Storage = "storage", Diskless = "diskless" });

words!(EvacuationMode { Drain = "drain", Lost = "lost" });

/// Loads the address of the replica server of each of these nodes that has one.
pub fn data_addresses<'a>(
    conn: &'a mut SqliteConnection,
    nodes: &'a [String],
) -> Loading<'a, BTreeMap<String, String>> {
    Box::pin(async move {
        if nodes.is_empty() {
            return Ok(BTreeMap::new());
        }
        let rows: Vec<(String, String)> = query(DATA_ADDRESSES, Json(nodes)).all(conn).await?;
        Ok(rows.into_iter().collect())
    })
}

/// Loads pairs of a node and one of these volumes, of which it has a replica, a snapshot replica or an attachment.
pub fn nodes_of_volumes<'a>(
    conn: &'a mut SqliteConnection,
    ids: &'a [String],
) -> Loading<'a, Vec<(String, String)>> {
    Box::pin(async move {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        query(NODES_OF_VOLUMES, Json(ids)).all(conn).await
    })
}

/// Loads all nodes, ordered by name.
pub fn nodes(conn: &mut SqliteConnection) -> Loading<'_, Vec<Node>> {
    query(NODES, ()).all(conn)
}

/// Loads up to `limit` nodes whose names sort after `after`.
pub fn nodes_page<'a>(conn: &'a mut SqliteConnection, after: &'a str, limit: u64) -> Loading<'a, Vec<Node>> {
    query(NODES_PAGE, (after, limit)).all(conn)
}

/// Loads a node by name.
pub fn node<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Node>> {
    query(NODE, name).optional(conn)
}

/// Loads the names of the nodes that were last recorded as online.
pub fn nodes_online(conn: &mut SqliteConnection) -> Loading<'_, Vec<String>> {
    query(NODES_ONLINE, ()).values(conn)
}

/// Returns whether every node with a pool has last run a release that knows the checksum log. This decides which rows
/// some commands touch, so it must stay as long as the rules of feature version 25 do.
pub async fn allows_checksum_log(conn: &mut SqliteConnection) -> Result<bool> {
    let older: Vec<String> = query(NODES_WITHOUT_CHECKSUM_LOG, ()).values(conn).await?;
    Ok(older.is_empty())
}

/// Loads the nodes whose desired state may have changed after log entry `after`, each with the index of its
/// last change.
pub fn desired_since(conn: &mut SqliteConnection, after: u64) -> Loading<'_, Vec<(String, u64)>> {
    query(DESIRED_SINCE, after).all(conn)
}

impl Apply<'_> {
    pub(crate) async fn touch_all(&mut self) -> ApplyResult<()> {
        self.run(TOUCH_NODES, self.index).await
    }

    /// Marks the desired state of a node as possibly changed.
    pub(crate) async fn touch(&mut self, node: &str) -> ApplyResult<()> {
        self.run(TOUCH_NODE, (self.index, node)).await
    }

    pub(crate) async fn touch_replica_nodes(&mut self, volume: &Volume) -> ApplyResult<()> {
        for member in volume.row.replicas.values() {
            self.touch(&member.node).await?;
        }
        Ok(())
    }
}

//! Pools and their queries.

mod capacity;
mod commands;
mod errors;
mod extension;
mod failure;
mod identity;
mod life_cycle;

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};

use crate::context::{Apply, ApplyResult};
use crate::db::{Loading, Result, json, parsed, query, statements};
use crate::outcome::{Kind, Object};
pub use commands::*;
pub use errors::*;
pub use extension::*;
pub use failure::*;
pub use identity::*;

statements! {
    POOLS = "SELECT p.name, p.node, p.kind, p.dir, p.devices, p.adopt, p.tags, p.overprovision_milli, p.ready, p.revision, \
        p.errors, p.identity, p.extension, COALESCE(t.bytes, 0) AS promised, COALESCE(t.replicas, 0) AS replicas \
        FROM pools p LEFT JOIN pool_totals t ON t.node = p.node AND t.pool = p.name ORDER BY p.name, p.node";
    POOL = "SELECT p.name, p.node, p.kind, p.dir, p.devices, p.adopt, p.tags, p.overprovision_milli, p.ready, p.revision, \
        p.errors, p.identity, p.extension, COALESCE(t.bytes, 0) AS promised, COALESCE(t.replicas, 0) AS replicas \
        FROM pools p LEFT JOIN pool_totals t ON t.node = p.node AND t.pool = p.name WHERE p.name = ? AND p.node = ?";
    POOLS_ON = "SELECT name, kind, dir, devices, adopt, ready, replaced, revision, identity, extension FROM pools \
        WHERE node = ? ORDER BY name";
    POOLS_UNREADY = "SELECT name, node, revision FROM pools WHERE ready = 0 ORDER BY node, name";
}

/// A pool as it appears in its node's desired state.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct NodePool {
    /// Pool name.
    pub name: String,
    /// The storage backend.
    pub kind: PoolKind,
    /// The directory of a file pool, or `VG/POOL` for a thin pool.
    pub dir: String,
    /// The disks on which the pool is created.
    pub devices: Vec<Device>,
    /// Allow the use of a volume group that Stor did not create.
    pub adopt: bool,
    /// The node has reported the pool as usable at least once, so it must not create the pool again.
    pub ready: bool,
    /// Its storage was replaced at least once.
    pub replaced: bool,
    /// Index of the last entry that changed it.
    pub revision: u64,
    /// What identifies its storage. `None` until its node has reported that.
    pub identity: Option<PoolIdentity>,
    /// Its running or last extension.
    pub extension: Option<Extension>,
}

impl FromRow<'_, SqliteRow> for NodePool {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            name: row.try_get("name")?,
            kind: parsed(row, "kind", PoolKind::from_word)?,
            dir: row.try_get("dir")?,
            devices: json(row, "devices")?,
            adopt: row.try_get("adopt")?,
            ready: row.try_get("ready")?,
            replaced: row.try_get("replaced")?,
            revision: row.try_get("revision")?,
            identity: json(row, "identity")?,
            extension: json(row, "extension")?,
        })
    }
}

/// A pool on one node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pool {
    /// The requested settings.
    pub spec: StoredPoolSpec,
    /// Bytes provisioned for the pool's replicas.
    pub provisioned: u64,
    /// Number of replicas in the pool.
    pub replicas: u64,
    /// The node has reported the pool as usable at least once.
    pub ready: bool,
    /// Index of the last entry that changed it.
    pub revision: u64,
    /// Its checksum errors.
    pub errors: PoolErrors,
    /// What identifies its storage. `None` until its node has reported that.
    pub identity: Option<PoolIdentity>,
    /// Its running or last extension.
    pub extension: Option<Extension>,
}

impl FromRow<'_, SqliteRow> for Pool {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            spec: StoredPoolSpec {
                name: row.try_get("name")?,
                node: row.try_get("node")?,
                kind: parsed(row, "kind", PoolKind::from_word)?,
                dir: row.try_get("dir")?,
                devices: json(row, "devices")?,
                adopt: row.try_get("adopt")?,
                tags: json(row, "tags")?,
                overprovision_milli: row.try_get("overprovision_milli")?,
            },
            errors: json(row, "errors")?,
            provisioned: row.try_get("promised")?,
            replicas: row.try_get("replicas")?,
            ready: row.try_get("ready")?,
            revision: row.try_get("revision")?,
            identity: json(row, "identity")?,
            extension: json(row, "extension")?,
        })
    }
}

/// Loads all pools, ordered by name and node.
pub fn pools(conn: &mut SqliteConnection) -> Loading<'_, Vec<Pool>> {
    query(POOLS, ()).all(conn)
}

/// Loads one pool of one node.
pub fn pool<'a>(conn: &'a mut SqliteConnection, name: &'a str, node: &'a str) -> Loading<'a, Option<Pool>> {
    query(POOL, (name, node)).optional(conn)
}

/// Loads a node's pools for its desired state.
pub fn pools_on<'a>(conn: &'a mut SqliteConnection, node: &'a str) -> Loading<'a, Vec<NodePool>> {
    query(POOLS_ON, node).all(conn)
}

/// Name, node and revision of pools that their nodes have not reported as usable yet.
pub fn pools_unready(conn: &mut SqliteConnection) -> Loading<'_, Vec<(String, String, u64)>> {
    query(POOLS_UNREADY, ()).all(conn)
}

impl Apply<'_> {
    async fn require_pool(&mut self, name: &str, node: &str) -> ApplyResult<Pool> {
        let found = pool(self.conn, name, node).await?;
        found.ok_or_else(|| pool_object(name, node).not_found())
    }
}

pub(crate) fn pool_object(name: &str, node: &str) -> Object {
    Object::new(Kind::Pool, format!("{name} on {node}"))
}

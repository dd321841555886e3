//! Creation, change and deletion of pools.

use std::path::Path;

use super::{Device, PoolKind, StoredPoolSpec, pool_object};
use crate::context::{Apply, ApplyResult, count, expect_revision};
use crate::db::{Json, query, statements};
use crate::objects::node::NodeKind;
use crate::objects::pool;
use crate::outcome::{Kind, Object, Outcome};

statements! {
    POOL_AT = "SELECT name FROM pools WHERE node = ? AND dir = ?";
    INSERT_POOL = "INSERT INTO pools (name, node, kind, dir, devices, adopt, wipe, tags, overprovision_milli, ready, \
        revision) VALUES (?, ?, ?, ?, ?, ?, 0, ?, ?, 0, ?)";
    POOL_READY = "UPDATE pools SET ready = 1 WHERE name = ? AND node = ?";
    UPDATE_POOL = "UPDATE pools SET tags = ?, overprovision_milli = ?, revision = ? WHERE name = ? AND node = ?";
    DELETE_POOL = "DELETE FROM pools WHERE name = ? AND node = ?";
}

impl Apply<'_> {
    pub(crate) async fn create_pool(&mut self, spec: &StoredPoolSpec) -> ApplyResult {
        let object = pool_object(&spec.name, &spec.node);
        let node = self.require_node(&spec.node).await?;
        if node.kind == NodeKind::Diskless {
            let object = Object::new(Kind::Node, &spec.node);
            return Err(object.wrong_state("is diskless and cannot have pools"));
        }
        if let Some(pool) = pool::pool(self.conn, &spec.name, &spec.node).await? {
            return match difference(&pool.spec, spec) {
                None => Ok(Outcome::Unchanged),
                Some(difference) => Err(object.exists(difference)),
            };
        }
        self.ensure_storage_unused(spec).await?;
        let values = (
            &spec.name,
            &spec.node,
            spec.kind.word(),
            &spec.dir,
            Json(&spec.devices),
            spec.adopt,
            Json(&spec.tags),
            spec.overprovision_milli,
            self.index,
        );
        self.run(INSERT_POOL, values).await?;
        // The event is recorded later, when the node reports the pool as ready or the pool is deleted before
        // that.
        self.touch(&spec.node).await?;
        Ok(Outcome::Created)
    }

    /// Rejects storage that another pool of the node uses.
    pub(super) async fn ensure_storage_unused(&mut self, spec: &StoredPoolSpec) -> ApplyResult<()> {
        let other: Option<String> = query(POOL_AT, (&spec.node, &spec.dir))
            .optional_value(self.conn)
            .await?;
        if let Some(other) = other.filter(|other| *other != spec.name) {
            let object = Object::new(Kind::Pool, format!("{other} on {}", spec.node));
            return Err(object.exists(match spec.kind {
                PoolKind::File => format!("it uses directory {}", spec.dir),
                PoolKind::LvmThin => format!("it uses thin pool {}", spec.dir),
            }));
        }
        self.ensure_devices_unused(&spec.name, &spec.node, &spec.devices)
            .await?;
        self.ensure_not_nested(spec).await
    }

    /// Rejects nested pool directories, because each pool would treat the other's replicas as its own.
    async fn ensure_not_nested(&mut self, spec: &StoredPoolSpec) -> ApplyResult<()> {
        if spec.kind != PoolKind::File {
            return Ok(());
        }
        let dir = Path::new(&spec.dir);
        for pool in pool::pools_on(self.conn, &spec.node).await? {
            let (name, other) = (&pool.name, Path::new(&pool.dir));
            if pool.kind != PoolKind::File || *name == spec.name {
                continue;
            }
            if dir.starts_with(other) || other.starts_with(dir) {
                return Err(Object::new(Kind::Node, &spec.node).wrong_state(format!(
                    "has pool {name} in {}, and pools cannot be nested; choose a directory outside it",
                    other.display()
                )));
            }
        }
        Ok(())
    }

    /// Rejects a disk that another pool has requested. The second pool would find it in use, or wipe it.
    pub(super) async fn ensure_devices_unused(
        &mut self,
        name: &str,
        node: &str,
        devices: &[Device],
    ) -> ApplyResult<()> {
        for other in pool::pools_on(self.conn, node).await? {
            // The disks of a pool with an identity are recognized by their contents. Their old paths may be others'.
            let first = other.devices.iter().filter(|_| other.identity.is_none());
            let extension = other.extension.iter().filter(|extension| extension.is_running());
            let mut requested = first.chain(extension.flat_map(|extension| &extension.spec.devices));
            let shared = requested.find(|taken| devices.iter().any(|device| device.path == taken.path));
            if let Some(device) = shared.filter(|_| other.name != name) {
                return Err(pool_object(&other.name, node).exists(format!("it uses disk {}", device.path)));
            }
        }
        Ok(())
    }

    pub(crate) async fn pools_observed(&mut self, node: &str, ready: &[String]) -> ApplyResult {
        let mut outcome = Outcome::Unchanged;
        for name in ready {
            let found = pool::pool(self.conn, name, node).await?;
            let Some(pool) = found.filter(|pool| !pool.ready) else {
                continue;
            };
            self.run(POOL_READY, (name, node)).await?;
            let message = format!("Pool {name} was created on node {node} in {}.", pool.spec.dir);
            self.info("pool-created", &pool_object(name, node), &message)
                .await?;
            // From now on the node must not create the pool again.
            self.touch(node).await?;
            outcome = Outcome::Changed;
        }
        Ok(outcome)
    }

    /// Records a repair event once. The node reports the same repair to every new leader.
    pub(crate) async fn pool_repaired(
        &mut self,
        node: &str,
        name: &str,
        description: &str,
        found: &str,
    ) -> ApplyResult {
        if pool::pool(self.conn, name, node).await?.is_none() {
            return Ok(Outcome::Unchanged);
        }
        let message = format!("Pool {name} on node {node}: {description} (found {found}).");
        self.warn_once("pool-mended", &pool_object(name, node), &message)
            .await
    }

    pub(crate) async fn change_pool(
        &mut self,
        name: &str,
        node: &str,
        expect: Option<u64>,
        tags: Option<&[String]>,
        overprovision_milli: Option<u64>,
    ) -> ApplyResult {
        let pool = self.require_pool(name, node).await?;
        let object = pool_object(name, node);
        expect_revision(&object, expect, pool.revision)?;
        let tags = tags.unwrap_or(&pool.spec.tags);
        let overprovision = overprovision_milli.unwrap_or(pool.spec.overprovision_milli);
        if tags == pool.spec.tags && overprovision == pool.spec.overprovision_milli {
            return Ok(Outcome::Unchanged);
        }
        self.run(UPDATE_POOL, (Json(&tags), overprovision, self.index, name, node))
            .await?;
        let message = format!("Pool {name} on node {node} was changed.");
        self.info("pool-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn delete_pool(
        &mut self,
        name: &str,
        node: &str,
        expect: Option<u64>,
        force: bool,
        unusable_reason: Option<&str>,
    ) -> ApplyResult {
        let pool = self.require_pool(name, node).await?;
        let object = pool_object(name, node);
        expect_revision(&object, expect, pool.revision)?;
        if pool.replicas > 0 {
            return Err(object.in_use(format!("it holds {}", count(pool.replicas, "replica"))));
        }
        self.abandon_storage(&object, (node, Some(name)), force).await?;
        self.run(DELETE_POOL, (name, node)).await?;
        self.touch(node).await?;
        if let (false, Some(reason)) = (pool.ready, unusable_reason) {
            let message = format!(
                "Pool {name} was not created: node {node} cannot use {}: {reason}.",
                pool.spec.dir
            );
            self.warn("pool-refused", &object, &message).await?;
            return Ok(Outcome::Changed);
        }
        let left = match pool.spec.kind {
            PoolKind::File => "its directory was not removed",
            PoolKind::LvmThin => "the node will release its thin pool",
        };
        let message = format!("Pool {name} on node {node} was deleted; {left}.");
        self.info("pool-deleted", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}

fn difference(current: &StoredPoolSpec, spec: &StoredPoolSpec) -> Option<String> {
    if current.kind != spec.kind {
        return Some(format!("its kind is {}", current.kind.word()));
    }
    if current.dir != spec.dir {
        return Some(match current.kind {
            PoolKind::File => format!("its directory is {}", current.dir),
            PoolKind::LvmThin => format!("its thin pool is {}", current.dir),
        });
    }
    let paths = |spec: &StoredPoolSpec| -> Vec<String> {
        spec.devices.iter().map(|device| device.path.clone()).collect()
    };
    if paths(current) != paths(spec) {
        return Some(format!("its disks are {}", paths(current).join(", ")));
    }
    if current.tags != spec.tags {
        return Some(format!("its tags are {}", current.tags.join(", ")));
    }
    (current.overprovision_milli != spec.overprovision_milli)
        .then(|| "it has a different overprovisioning limit".to_owned())
}

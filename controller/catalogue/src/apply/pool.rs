//! Creation, update and deletion of pools and classes.

use std::path::Path;

use super::node::count;
use super::tombstone::pending_cleanup;
use super::{Apply, ApplyResult, expect_revision};
use crate::command::{Device, NodeKind, PoolKind, StoredClassSpec, StoredPoolSpec};
use crate::db::{Json, query};
use crate::outcome::{Kind, Object, Outcome};
use crate::row::Pool;
use crate::{load, sql};

pub(super) fn pool_object(name: &str, node: &str) -> Object {
    Object::new(Kind::Pool, format!("{name} on {node}"))
}

impl Apply<'_> {
    pub(super) async fn require_pool(&mut self, name: &str, node: &str) -> ApplyResult<Pool> {
        let found = load::pool(self.conn, name, node).await?;
        found.ok_or_else(|| pool_object(name, node).not_found())
    }

    pub(super) async fn create_pool(&mut self, spec: &StoredPoolSpec) -> ApplyResult {
        let object = pool_object(&spec.name, &spec.node);
        let node = self.require_node(&spec.node).await?;
        if node.kind == NodeKind::Diskless {
            let object = Object::new(Kind::Node, &spec.node);
            return Err(object.wrong_state("is diskless and cannot have pools"));
        }
        if let Some(pool) = load::pool(self.conn, &spec.name, &spec.node).await? {
            return match difference(&pool.spec, spec) {
                None => Ok(Outcome::Unchanged),
                Some(difference) => Err(object.exists(difference)),
            };
        }
        self.ensure_storage_unused(spec).await?;
        if self.dry_run {
            return Ok(Outcome::Created);
        }
        self.run(
            sql::INSERT_POOL,
            (
                &spec.name,
                &spec.node,
                spec.kind.word(),
                &spec.dir,
                Json(&spec.devices),
                spec.adopt,
                Json(&spec.tags),
                spec.overprovision_milli,
                self.index,
            ),
        )
        .await?;
        // The event is recorded later, when the node reports the pool as ready or the pool is deleted before
        // that.
        self.touch(&spec.node).await?;
        Ok(Outcome::Created)
    }

    /// Rejects storage that another pool of the node uses.
    pub(super) async fn ensure_storage_unused(&mut self, spec: &StoredPoolSpec) -> ApplyResult<()> {
        let other: Option<String> = query(sql::POOL_AT, (&spec.node, &spec.dir))
            .optional_value(self.conn)
            .await?;
        if let Some(other) = other.filter(|other| *other != spec.name) {
            let object = Object::new(Kind::Pool, format!("{other} on {}", spec.node));
            return Err(object.exists(match spec.kind {
                PoolKind::File => format!("it uses directory {}", spec.dir),
                PoolKind::LvmThin => format!("it uses thin pool {}", spec.dir),
            }));
        }
        self.ensure_devices_unused(spec).await?;
        self.ensure_not_nested(spec).await
    }

    /// Rejects nested pool directories, because each pool would treat the other's replicas as its own.
    async fn ensure_not_nested(&mut self, spec: &StoredPoolSpec) -> ApplyResult<()> {
        if spec.kind != PoolKind::File {
            return Ok(());
        }
        let dir = Path::new(&spec.dir);
        for pool in load::pools_on(self.conn, &spec.node).await? {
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
    async fn ensure_devices_unused(&mut self, spec: &StoredPoolSpec) -> ApplyResult<()> {
        for other in load::pools_on(self.conn, &spec.node).await? {
            if other.name == spec.name {
                continue;
            }
            let shared = |device: &&Device| other.devices.iter().any(|taken| taken.path == device.path);
            if let Some(device) = spec.devices.iter().find(shared) {
                return Err(
                    pool_object(&other.name, &spec.node).exists(format!("it uses disk {}", device.path))
                );
            }
        }
        Ok(())
    }

    pub(super) async fn pools_observed(&mut self, node: &str, ready: &[String]) -> ApplyResult {
        if self.dry_run {
            return Ok(Outcome::Unchanged);
        }
        let mut outcome = Outcome::Unchanged;
        for name in ready {
            let found = load::pool(self.conn, name, node).await?;
            let Some(pool) = found.filter(|pool| !pool.ready) else {
                continue;
            };
            self.run(sql::POOL_READY, (name, node)).await?;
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
    pub(super) async fn pool_repaired(
        &mut self,
        node: &str,
        name: &str,
        description: &str,
        found: &str,
    ) -> ApplyResult {
        if load::pool(self.conn, name, node).await?.is_none() {
            return Ok(Outcome::Unchanged);
        }
        let message = format!("Pool {name} on node {node}: {description} (found {found}).");
        self.warn_once("pool-mended", &pool_object(name, node), &message)
            .await
    }

    pub(super) async fn change_pool(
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
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(
            sql::UPDATE_POOL,
            (Json(&tags), overprovision, self.index, name, node),
        )
        .await?;
        let message = format!("Pool {name} on node {node} was changed.");
        self.info("pool-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn delete_pool(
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
        self.abandon_snapshot_replicas(&object, (node, Some(name)), force)
            .await?;
        let left = self.tombstones_on(node, Some(name)).await?;
        if !left.is_empty() && !force {
            return Err(pending_cleanup(&object, &left));
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.abandon_tombstones(&left).await?;
        self.run(sql::DELETE_POOL, (name, node)).await?;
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

    pub(super) async fn create_class(&mut self, spec: &StoredClassSpec) -> ApplyResult {
        let object = Object::new(Kind::Class, &spec.name);
        self.require_sector_size_support(spec.sector_size, &object)?;
        self.require_timeout_support(spec.timeouts, &object)?;
        if let Some(class) = load::class(self.conn, &spec.name).await? {
            if class.spec == *spec {
                return Ok(Outcome::Unchanged);
            }
            return Err(object.exists(class_difference(&class.spec, spec)));
        }
        if self.dry_run {
            return Ok(Outcome::Created);
        }
        self.run(
            sql::INSERT_CLASS,
            (
                &spec.name,
                spec.replicas,
                &spec.pool,
                Json(&spec.tags),
                &spec.transport,
                &spec.anti_affinity,
                &spec.affinity,
                spec.scrub_days,
                spec.sector_size,
                spec.checksums,
                Json(&spec.timeouts),
                spec.locality,
                self.index,
            ),
        )
        .await?;
        // Volumes may remain from a deleted class of this name.
        if !spec.timeouts.is_default() {
            self.publish_timeouts(&spec.name).await?;
        }
        self.info(
            "class-created",
            &object,
            &format!("Class {} was created.", spec.name),
        )
        .await?;
        Ok(Outcome::Created)
    }

    pub(super) async fn delete_class(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = Object::new(Kind::Class, name);
        let Some(class) = load::class(self.conn, name).await? else {
            return Err(object.not_found());
        };
        expect_revision(&object, expect, class.revision)?;
        // An operator may delete a class, but not lift a ceiling.
        if class.ceiling.is_limited() {
            return Err(object.in_use("it has an I/O ceiling"));
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        if !class.spec.timeouts.is_default() {
            self.publish_timeouts(name).await?;
        }
        self.run(sql::DELETE_CLASS, name).await?;
        self.info("class-deleted", &object, &format!("Class {name} was deleted."))
            .await?;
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
        .then(|| "it has a different over-provisioning limit".to_owned())
}

/// Describes the first setting in which an existing class differs from the requested one.
fn class_difference(current: &StoredClassSpec, spec: &StoredClassSpec) -> String {
    if current.replicas != spec.replicas {
        return format!("its number of replicas is {}", current.replicas);
    }
    if current.tags != spec.tags {
        return if current.tags.is_empty() {
            "it has no tags".to_owned()
        } else {
            format!("its tags are {}", current.tags.join(", "))
        };
    }
    let values = [
        ("pool", &current.pool, &spec.pool),
        ("transport", &current.transport, &spec.transport),
        ("spread", &current.anti_affinity, &spec.anti_affinity),
        ("together", &current.affinity, &spec.affinity),
    ];
    if current.sector_size != spec.sector_size {
        return "it has another sector size".to_owned();
    }
    if current.checksums != spec.checksums {
        return "it has another checksum setting".to_owned();
    }
    if current.locality != spec.locality {
        return "it has another locality".to_owned();
    }
    if current.timeouts != spec.timeouts {
        return "it has other timeouts".to_owned();
    }
    if current.scrub_days != spec.scrub_days {
        return match current.scrub_days {
            Some(days) => format!("its volumes are scrubbed every {days} days"),
            None => "it uses the cluster's default scrub interval".to_owned(),
        };
    }
    let differing = values
        .into_iter()
        .find(|(_, current, requested)| current != requested);
    match differing {
        Some((setting, Some(value), _)) => format!("its `{setting}` setting is {value}"),
        Some((setting, None, _)) => format!("it has no `{setting}` setting"),
        None => "it has different settings".to_owned(),
    }
}

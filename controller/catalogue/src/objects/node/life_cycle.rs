//! Registration, update and deletion of nodes, and recording of what they report.

use std::collections::BTreeMap;

use super::{Node, NodeKind, ReportedNodeInfo, StoredNodeSpec};
use crate::Time;
use crate::context::{Apply, ApplyResult, count, expect_revision};
use crate::db::{Json, query, statements};
use crate::objects::ca::MAX_EXPIRED_KEYS;
use crate::objects::{enrollment, node};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    MARK_KEY_EXPIRED = "UPDATE revoked SET expired = 1 WHERE key = ?";
    /// Keeps the newest `?2` keys of the expired nodes of tenant `?1`.
    TRIM_EXPIRED_KEYS = "DELETE FROM revoked WHERE key IN (SELECT key FROM revoked WHERE expired = 1 AND tenant = ?1 \
        ORDER BY added DESC, key LIMIT -1 OFFSET ?2)";
    INSERT_NODE = "INSERT INTO nodes (name, address, kind, properties, transports, desired, revision, tenant) \
        VALUES (?, ?, ?, ?, '[]', ?, ?, ?)";
    UPDATE_NODE = "UPDATE nodes SET address = ?, properties = ?, revision = ? WHERE name = ?";
    UPDATE_NODE_INFO = "UPDATE nodes SET data_address = ?, version = ?, boot_id = ?, transports = ?, rejoins = ?, \
        revision = ? WHERE name = ?";
    UPDATE_NODE_ONLINE = "UPDATE nodes SET online = ?, offline_since = ? WHERE name = ?";
    DELETE_NODE = "DELETE FROM nodes WHERE name = ?";
    /// Marks the desired state as possibly changed for every node that has attached a volume with a replica
    /// on node `?2`.
    TOUCH_OWNERS = "UPDATE nodes SET desired = ?1 WHERE name IN (SELECT v.owner FROM volumes v \
        JOIN replicas r ON r.volume = v.id WHERE r.node = ?2 AND v.owner IS NOT NULL \
        UNION ALL SELECT g.node FROM guests g JOIN replicas r ON r.volume = g.volume WHERE r.node = ?2)";
    NODE_POOLS = "SELECT COUNT(*) FROM pools WHERE node = ?";
    NODE_REPLICAS = "SELECT COALESCE(SUM(replicas), 0) FROM pool_totals WHERE node = ?";
    NODE_OWNED = "SELECT name FROM volumes WHERE owner = ?1 \
        OR id IN (SELECT volume FROM guests WHERE node = ?1 AND cut_off = 0) \
        ORDER BY name LIMIT 1";
    DELETE_NODE_POOLS = "DELETE FROM pools WHERE node = ?";
}

impl Apply<'_> {
    pub(crate) async fn require_node(&mut self, name: &str) -> ApplyResult<Node> {
        let found = node::node(self.conn, name).await?;
        let found = found.filter(|node| self.can_see(node.tenant.as_deref()));
        found.ok_or_else(|| Object::new(Kind::Node, name).not_found())
    }

    pub(crate) async fn register_node(&mut self, spec: &StoredNodeSpec) -> ApplyResult {
        let object = Object::new(Kind::Node, &spec.name);
        if let Some(node) = node::node(self.conn, &spec.name).await? {
            return match difference(&node, spec) {
                None => Ok(Outcome::Unchanged),
                Some(difference) => Err(object.exists(difference)),
            };
        }
        if let Some(tenant) = &spec.tenant {
            self.require_tenant(tenant).await?;
            if spec.kind == NodeKind::Storage {
                let state =
                    format!("cannot belong to tenant {tenant}: storage nodes always belong to the cluster");
                return Err(object.wrong_state(state));
            }
        }
        let values = (
            &spec.name,
            &spec.address,
            spec.kind.word(),
            Json(&spec.properties),
            self.index,
            self.index,
            &spec.tenant,
        );
        self.run(INSERT_NODE, values).await?;
        let message = format!("Node {} was registered at {}.", spec.name, spec.address);
        self.info("node-registered", &object, &message).await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn change_node(
        &mut self,
        name: &str,
        expect: Option<u64>,
        changes: &BTreeMap<String, String>,
        address: Option<&str>,
    ) -> ApplyResult {
        let node = self.require_node(name).await?;
        let object = Object::new(Kind::Node, name);
        expect_revision(&object, expect, node.revision)?;
        let address = address.unwrap_or(&node.address);
        let mut properties = node.properties.clone();
        for (key, value) in changes {
            if value.is_empty() {
                properties.remove(key);
            } else {
                properties.insert(key.clone(), value.clone());
            }
        }
        if properties == node.properties && address == node.address {
            return Ok(Outcome::Unchanged);
        }
        self.run(UPDATE_NODE, (address, Json(&properties), self.index, name))
            .await?;
        if properties != node.properties {
            let message = format!("Properties of node {name} were changed.");
            self.info("node-changed", &object, &message).await?;
        }
        if address != node.address {
            let old = &node.address;
            let message = format!("The address of node {name} was changed from {old} to {address}.");
            self.info("node-changed", &object, &message).await?;
        }
        Ok(Outcome::Changed)
    }

    pub(crate) async fn delete_node(&mut self, name: &str, expect: Option<u64>, force: bool) -> ApplyResult {
        let node = self.require_node(name).await?;
        let object = Object::new(Kind::Node, name);
        expect_revision(&object, expect, node.revision)?;
        let replicas: u64 = query(NODE_REPLICAS, name).value(self.conn).await?;
        if replicas > 0 {
            return Err(object.in_use(format!("it holds {}", count(replicas, "replica"))));
        }
        let pools: u64 = query(NODE_POOLS, name).value(self.conn).await?;
        if pools > 0 && !force {
            return Err(object.in_use(format!("it has {}", count(pools, "pool"))));
        }
        self.ensure_node_unused(name).await?;
        self.abandon_storage(&object, (name, None), force).await?;
        self.remove_identity("node", name).await?;
        for statement in [DELETE_NODE_POOLS, DELETE_NODE] {
            self.run(statement, name).await?;
        }
        self.info(
            "node-deleted",
            &object,
            &match pools {
                0 => format!("Node {name} was deleted."),
                pools => format!("Node {name} was deleted with its {}.", count(pools, "pool")),
            },
        )
        .await?;
        Ok(Outcome::Changed)
    }

    async fn ensure_node_unused(&mut self, name: &str) -> ApplyResult<()> {
        self.ensure_in_no_target(name).await?;
        let owned: Option<String> = query(NODE_OWNED, name).optional_value(self.conn).await?;
        let Some(volume) = owned else {
            return Ok(());
        };
        Err(Object::new(Kind::Node, name).in_use(format!("volume {volume} is attached on it")))
    }

    /// Deletes an offline node. Its key is revoked until [`MAX_EXPIRED_KEYS`] later nodes have expired.
    pub(crate) async fn expire_node(&mut self, name: &str, offline_since: &Time) -> ApplyResult {
        let object = Object::new(Kind::Node, name);
        let node = self.require_node(name).await?;
        if !node.can_expire() || node.offline_since.as_ref() != Some(offline_since) {
            let state = format!("cannot rejoin, or has been connected since {offline_since}");
            return Err(object.wrong_state(state));
        }
        self.ensure_node_unused(name).await?;
        let key = enrollment::identity_key(self.conn, "node", name).await?;
        self.remove_identity("node", name).await?;
        self.run(MARK_KEY_EXPIRED, key).await?;
        self.run(TRIM_EXPIRED_KEYS, (&node.tenant, MAX_EXPIRED_KEYS))
            .await?;
        self.run(DELETE_NODE, name).await?;
        let message = format!("Node {name} was deleted, because it has been offline since {offline_since}.");
        self.info("node-expired", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn node_reported(&mut self, name: &str, info: &ReportedNodeInfo) -> ApplyResult {
        let node = self.require_node(name).await?;
        let same = node.data_address == info.data_address
            && node.rejoins == info.rejoins
            && node.version.as_ref() == Some(&info.version)
            && node.boot_id.as_ref() == Some(&info.boot_id)
            && node.transports == info.transports;
        if same {
            return Ok(Outcome::Unchanged);
        }
        let values = (
            &info.data_address,
            &info.version,
            &info.boot_id,
            Json(&info.transports),
            info.rejoins,
            self.index,
            name,
        );
        let was_log_allowed = super::allows_checksum_log(self.conn).await?;
        self.run(UPDATE_NODE_INFO, values).await?;
        if super::allows_checksum_log(self.conn).await? != was_log_allowed {
            self.touch_all().await?;
        }
        if node.data_address != info.data_address {
            self.run(TOUCH_OWNERS, (self.index, name)).await?;
        }
        Ok(Outcome::Changed)
    }

    pub(crate) async fn node_connection(&mut self, name: &str, online: bool) -> ApplyResult {
        let node = self.require_node(name).await?;
        if node.online == Some(online) {
            return Ok(Outcome::Unchanged);
        }
        self.run(UPDATE_NODE_ONLINE, (online, (!online).then_some(self.at), name))
            .await?;
        let object = Object::new(Kind::Node, name);
        if online {
            self.info("node-online", &object, &format!("Node {name} is connected."))
                .await?;
        } else {
            let message = format!("Node {name} is offline.");
            self.warn("node-offline", &object, &message).await?;
        }
        Ok(Outcome::Changed)
    }

    pub(crate) async fn peer_refused(&mut self, args: &node::PeerRefused) -> ApplyResult {
        self.warn("peer-refused", &Object::new(args.kind, &args.name), &args.message)
            .await?;
        Ok(Outcome::Changed)
    }
}

/// Describes how an existing node differs from a repeated registration. Only the requested properties are
/// compared, because others may have been added since.
fn difference(node: &Node, spec: &StoredNodeSpec) -> Option<String> {
    if node.address != spec.address {
        return Some(format!("its address is {}", node.address));
    }
    if node.kind != spec.kind {
        return Some(format!("it is a {} node", node.kind.word()));
    }
    if node.tenant != spec.tenant {
        return Some(match &node.tenant {
            Some(tenant) => format!("it belongs to tenant {tenant}"),
            None => "it does not belong to a tenant".to_owned(),
        });
    }
    spec.properties
        .iter()
        .find(|(key, value)| node.properties.get(*key) != Some(value))
        .map(|(key, _)| format!("its property {key} has a different value"))
}

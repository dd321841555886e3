//! Calls for the cluster and its nodes, pools, controllers, engines and webhooks.

use super::{Call, Method};
use crate::maintenance::{PoolExtension, PoolReplacement, Rebalance, RebalanceSpec};
use crate::objects::{
    ClusterName, EngineRollbackSpec, EngineRollout, EngineUpgradeSpec, Node, NodeChange, NodeCheck, NodeSpec,
    OrphanRemoval, Pool, PoolChange, PoolSpec, Webhook, WebhookDelivery, WebhookSpec,
};

/// Gives the cluster a name.
pub fn rename_cluster(name: &str) -> Call<ClusterName> {
    let name = name.to_owned();
    Call::new(Method::POST, &["cluster", "rename"])
        .body(&ClusterName { name })
        .returning()
}

/// Lets the access of a restored catalogue work again, without waiting for the nodes.
pub fn resume_access() -> Call<()> {
    Call::new(Method::POST, &["catalogue", "resume-access"])
}

/// Registers a node.
pub fn create_node(spec: &NodeSpec) -> Call<Node> {
    Call::new(Method::POST, &["nodes"]).body(spec).returning()
}

/// Changes a node's address, its properties, or both.
pub fn update_node(name: &str, update: &NodeChange) -> Call<Node> {
    Call::new(Method::PATCH, &["nodes", name])
        .body(update)
        .returning()
}

/// Deletes a node. With `force`, also deletes its pools that have no replicas and drops its pending
/// cleanup.
pub fn delete_node(name: &str, force: bool) -> Call<()> {
    Call::new(Method::DELETE, &["nodes", name]).flag("force", force)
}

/// Tests a node's prerequisites and data paths. A node that fails or is offline is a result, not an error.
pub fn check_node(name: &str) -> Call<NodeCheck> {
    Call::new(Method::POST, &["nodes", name, "check"]).returning()
}

/// Cordons or uncordons a node. No new replica is placed on a cordoned node.
pub fn set_cordoned(name: &str, cordoned: bool) -> Call<Node> {
    let verb = if cordoned { "cordon" } else { "uncordon" };
    Call::new(Method::POST, &["nodes", name, verb]).returning()
}

/// Drains a node. Complete when no volume has a replica on it.
pub fn drain_node(name: &str) -> Call<Node> {
    Call::new(Method::POST, &["nodes", name, "drain"]).returning()
}

/// Allows replicas on a drained node again.
pub fn undrain_node(name: &str) -> Call<Node> {
    Call::new(Method::POST, &["nodes", name, "undrain"]).returning()
}

/// Declares a node lost.
pub fn lose_node(name: &str) -> Call<Node> {
    Call::new(Method::POST, &["nodes", name, "lost"]).returning()
}

/// Creates a pool on one node.
pub fn create_pool(spec: &PoolSpec) -> Call<Pool> {
    Call::new(Method::POST, &["pools"]).body(spec).returning()
}

/// Changes a pool on one node.
pub fn change_pool(name: &str, node: &str, change: &PoolChange) -> Call<Pool> {
    Call::new(Method::PATCH, &["pools", name, "nodes", node])
        .body(change)
        .returning()
}

/// Resets the checksum errors of a pool on one node.
pub fn clear_pool_errors(name: &str, node: &str) -> Call<Pool> {
    Call::new(Method::DELETE, &["pools", name, "nodes", node, "errors"]).returning()
}

/// Deletes a pool from one node. With `force`, even if the node has cleanup pending in the pool.
pub fn delete_pool(name: &str, node: &str, force: bool) -> Call<()> {
    Call::new(Method::DELETE, &["pools", name, "nodes", node]).flag("force", force)
}

/// Starts to extend a thin pool. Complete when the pool's `extension` is no longer running.
pub fn extend_pool(name: &str, node: &str, extension: &PoolExtension) -> Call<Pool> {
    Call::new(Method::POST, &["pools", name, "nodes", node, "extend"])
        .body(extension)
        .returning()
}

/// Replaces the storage of a failed pool. With `force`, even if the old storage holds the last replica of
/// a volume or snapshot.
pub fn replace_pool(name: &str, node: &str, storage: &PoolReplacement, force: bool) -> Call<Pool> {
    Call::new(Method::POST, &["pools", name, "nodes", node, "replace"])
        .body(storage)
        .flag("force", force)
        .returning()
}

/// Requests the removal of orphaned data. The removal is complete when `Client::orphans` no longer
/// lists it.
pub fn remove_orphans(name: &str, node: &str, removal: &OrphanRemoval) -> Call<()> {
    Call::new(Method::POST, &["pools", name, "nodes", node, "remove-orphans"]).body(removal)
}

/// Starts to rebalance the pools. Complete when `Client::rebalance` is no longer running.
pub fn start_rebalance(spec: &RebalanceSpec) -> Call<Rebalance> {
    Call::new(Method::POST, &["rebalance"]).body(spec).returning()
}

/// Stops the rebalance; moves that have started are completed.
pub fn cancel_rebalance() -> Call<Rebalance> {
    Call::new(Method::DELETE, &["rebalance"]).returning()
}

/// Removes a controller from the cluster.
pub fn remove_controller(name: &str) -> Call<()> {
    Call::new(Method::DELETE, &["controllers", name])
}

/// Transfers leadership to another controller.
pub fn transfer_leader(name: &str) -> Call<()> {
    Call::new(Method::POST, &["controllers", name, "transfer-leader"])
}

/// Starts to upgrade outdated engines. `Client::engine_rollout` shows the progress.
pub fn upgrade_engines(spec: &EngineUpgradeSpec) -> Call<EngineRollout> {
    Call::new(Method::POST, &["engines", "upgrade"])
        .body(spec)
        .returning()
}

/// Starts to roll back engines. `Client::engine_rollout` shows the progress.
pub fn roll_back_engines(spec: &EngineRollbackSpec) -> Call<EngineRollout> {
    Call::new(Method::POST, &["engines", "rollback"])
        .body(spec)
        .returning()
}

/// Creates a webhook.
pub fn create_webhook(spec: &WebhookSpec) -> Call<Webhook> {
    Call::new(Method::POST, &["webhooks"]).body(spec).returning()
}

/// Sends a test message. A failed delivery is a result, not an error.
pub fn test_webhook(name: &str) -> Call<WebhookDelivery> {
    Call::new(Method::POST, &["webhooks", name, "test"]).returning()
}

/// Deletes a webhook.
pub fn delete_webhook(name: &str) -> Call<()> {
    Call::new(Method::DELETE, &["webhooks", name])
}

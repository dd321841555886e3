//! Calls for the cluster and its nodes, pools, controllers, engines and webhooks.

use super::{Call, delete, patch, post};
use crate::maintenance::{PoolExtension, PoolReplacement, Rebalance, RebalanceSpec};
use crate::objects::{
    ClusterName, EngineRollbackSpec, EngineRollout, EngineUpgradeSpec, Node, NodeChange, NodeCheck, NodeSpec,
    OrphanRemoval, Pool, PoolChange, PoolSpec, Webhook, WebhookDelivery, WebhookSpec,
};

calls! {
    /// Gives the cluster a name.
    rename_cluster(name: &str) -> ClusterName =
        post(&["cluster", "rename"]).body(&ClusterName { name: name.to_owned() });
    /// Lets the access of a restored catalogue work again, without waiting for the nodes.
    resume_access() = post(&["catalogue", "resume-access"]);
    /// Registers a node.
    create_node(spec: &NodeSpec) -> Node = post(&["nodes"]).body(spec);
    /// Changes a node's address, its properties, or both.
    update_node(name: &str, update: &NodeChange) -> Node = patch(&["nodes", name]).body(update);
    /// Deletes a node. With `force`, also deletes its pools that have no replicas and drops its pending
    /// cleanup.
    delete_node(name: &str, force: bool) = delete(&["nodes", name]).flag("force", force);
    /// Tests a node's prerequisites and data paths. A node that fails or is offline is a result, not an error.
    check_node(name: &str) -> NodeCheck = post(&["nodes", name, "check"]);
    /// Cordons or uncordons a node. No new replica is placed on a cordoned node.
    set_cordoned(name: &str, cordoned: bool) -> Node =
        post(&["nodes", name, if cordoned { "cordon" } else { "uncordon" }]);
    /// Drains a node. Complete when no volume has a replica on it.
    drain_node(name: &str) -> Node = post(&["nodes", name, "drain"]);
    /// Allows replicas on a drained node again.
    undrain_node(name: &str) -> Node = post(&["nodes", name, "undrain"]);
    /// Declares a node lost.
    lose_node(name: &str) -> Node = post(&["nodes", name, "lost"]);
    /// Creates a pool on one node.
    create_pool(spec: &PoolSpec) -> Pool = post(&["pools"]).body(spec);
    /// Changes a pool on one node.
    change_pool(name: &str, node: &str, change: &PoolChange) -> Pool =
        patch(&["pools", name, "nodes", node]).body(change);
    /// Resets the checksum errors of a pool on one node.
    clear_pool_errors(name: &str, node: &str) -> Pool = delete(&["pools", name, "nodes", node, "errors"]);
    /// Deletes a pool from one node. With `force`, even if the node has cleanup pending in the pool.
    delete_pool(name: &str, node: &str, force: bool) = delete(&["pools", name, "nodes", node]).flag("force", force);
    /// Starts to extend a thin pool. Complete when the pool's `extension` is no longer running.
    extend_pool(name: &str, node: &str, extension: &PoolExtension) -> Pool =
        post(&["pools", name, "nodes", node, "extend"]).body(extension);
    /// Replaces the storage of a failed pool. With `force`, even if the old storage holds the last replica of
    /// a volume or snapshot.
    replace_pool(name: &str, node: &str, storage: &PoolReplacement, force: bool) -> Pool =
        post(&["pools", name, "nodes", node, "replace"]).body(storage).flag("force", force);
    /// Requests the removal of orphaned data. The removal is complete when `Client::orphans` no longer
    /// lists it.
    remove_orphans(name: &str, node: &str, removal: &OrphanRemoval) =
        post(&["pools", name, "nodes", node, "remove-orphans"]).body(removal);
    /// Starts to rebalance the pools. Complete when `Client::rebalance` is no longer running.
    start_rebalance(spec: &RebalanceSpec) -> Rebalance = post(&["rebalance"]).body(spec);
    /// Stops the rebalance; moves that have started are completed.
    cancel_rebalance() -> Rebalance = delete(&["rebalance"]);
    /// Removes a controller from the cluster.
    remove_controller(name: &str) = delete(&["controllers", name]);
    /// Transfers leadership to another controller.
    transfer_leader(name: &str) = post(&["controllers", name, "transfer-leader"]);
    /// Starts to upgrade outdated engines. `Client::engine_rollout` shows the progress.
    upgrade_engines(spec: &EngineUpgradeSpec) -> EngineRollout = post(&["engines", "upgrade"]).body(spec);
    /// Starts to roll back engines. `Client::engine_rollout` shows the progress.
    roll_back_engines(spec: &EngineRollbackSpec) -> EngineRollout = post(&["engines", "rollback"]).body(spec);
    /// Creates a webhook.
    create_webhook(spec: &WebhookSpec) -> Webhook = post(&["webhooks"]).body(spec);
    /// Sends a test message. A failed delivery is a result, not an error.
    test_webhook(name: &str) -> WebhookDelivery = post(&["webhooks", name, "test"]);
    /// Deletes a webhook.
    delete_webhook(name: &str) = delete(&["webhooks", name]);
}

//! Nodes, their maintenance and their engines.

pub(super) mod engines;
pub(super) mod node_check;
pub(super) mod node_cordon;
pub(super) mod node_drain;
pub(super) mod nodes;

use crate::routes::routes;

routes! { routes() -> ();
    "attachments" {
        /// List the engines of attached volumes, with their versions.
        engines_list: GET "engines" [Viewer] engines::list -> 200 Page<Engine>;
        /// Get the current or last engine upgrade or rollback.
        engines_rollout: GET "engines/rollout" [Viewer] engines::rollout -> 200 EngineRollout;
        /// Hand attached volumes over to engines of their satellites' builds, canaries first. If a new engine fails, the
        /// upgrade stops and is rolled back.
        engines_upgrade: POST "engines/upgrade" [Operator] engines::upgrade
            -> 202 EngineRollout = "The upgrade is running" | 200 EngineRollout = "No engine can be upgraded";
        /// Hand attached volumes back to engines of their previous builds. While an upgrade runs, a request without a node
        /// and volumes stops it and rolls back the engines that it has changed.
        engines_rollback: POST "engines/rollback" [Operator] engines::rollback
            -> 202 EngineRollout = "The rollback is running" | 200 EngineRollout = "No engine can be rolled back";
    }
    "nodes" {
        /// Check a node's transports, LVM, clock and data paths.
        ///
        /// The node exchanges full-size packets with up to 16 storage nodes, which takes up to 8 s. The status is 200
        /// even if the node fails the check or is offline: read `result`.
        nodes_check: POST "nodes/{node}/check" [Operator] node_check::check -> 200 NodeCheck;
        /// Check whether the machine of a node or controller can be stopped without stopping I/O or losing the quorum.
        ///
        /// The status is 200 even if it cannot: read `ok`.
        nodes_ok_to_stop: GET "nodes/{node}/ok-to-stop" [Viewer] node_check::ok_to_stop -> 200 StopCheck;
        /// Cordon a node.
        ///
        /// No new replica is placed on the node. Its replicas stay, and it can still attach volumes.
        nodes_cordon: POST "nodes/{node}/cordon" [Operator] node_cordon::cordon -> 200 Node;
        /// Uncordon a node. A drain of the node is not cancelled.
        nodes_uncordon: POST "nodes/{node}/uncordon" [Operator] node_cordon::uncordon -> 200 Node;
        /// Drain a node.
        ///
        /// No new replicas are placed on the node. Each of its replicas is removed once a replacement on another node
        /// is in sync. With `dry_run`, returns the remaining steps, also for a drain that is already in progress.
        nodes_drain: POST "nodes/{node}/drain" [Operator] node_drain::drain
            -> 202 Node = "The drain has finished when no replica and no target is listed for the node";
        /// Declare an offline node permanently lost.
        ///
        /// Its replicas are rebuilt on other nodes immediately. If the node reconnects, it deletes the replicas that
        /// are no longer needed.
        nodes_lost: POST "nodes/{node}/lost" [Admin] node_drain::lost -> 202 Node;
        /// Allow replicas on a drained node again. Replicas that have moved stay where they are, and moves in
        /// progress are completed.
        nodes_undrain: POST "nodes/{node}/undrain" [Operator] node_drain::undrain -> 200 Node;
        /// List nodes, sorted by name.
        nodes_list: GET "nodes" [Viewer, Tenant, Join] nodes::list -> 200 Page<Node>;
        /// Get a node.
        nodes_get: GET "nodes/{node}" [Viewer, Tenant, Join] nodes::get -> 200 Node;
        /// Register a node.
        nodes_create: POST "nodes" [Admin, Join] nodes::create -> 201 Node
            | 200 Node = "The node is already registered";
        /// Change a node's address or properties.
        nodes_set: PATCH "nodes/{node}" [Admin, Join] nodes::set -> 200 Node;
        /// Delete an empty node. With `force`, an offline node is deleted together with its empty pools and its
        /// pending cleanup of deleted volumes.
        nodes_delete: DELETE "nodes/{node}" [Admin, Tenant] nodes::delete -> 204;
        /// List the block devices of the online nodes.
        nodes_disks: GET "disks" [Viewer] nodes::disks -> 200 Page<Disk>;
    }
}

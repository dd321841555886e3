//! Pools, their disks and their balance.

pub(super) mod orphans;
pub(super) mod pool_backing;
pub(super) mod pool_disks;
pub(super) mod pool_extend;
pub(super) mod pool_replace;
pub(super) mod pools;
pub(super) mod rebalance;

use stor_api::maintenance::Rebalance;

use crate::routes::routes;

routes! { routes() -> ();
    "nodes" {
        /// List the mounted file systems of the online nodes.
        nodes_mounts: GET "mounts" [Viewer] orphans::mounts -> 200 Page<Mount>;
    }
    "pools" {
        /// List orphans: data in the pools of online nodes that belongs to no replica or snapshot.
        pools_orphans: GET "orphans" [Viewer] orphans::list -> 200 Page<Orphan>;
        /// Remove orphans from a pool.
        ///
        /// The node checks each entry again and keeps it if it is not an orphan. The removal has finished when the
        /// orphan is no longer listed.
        pools_remove_orphans: POST "pools/{pool}/nodes/{node}/remove-orphans" [Admin] orphans::remove -> 204;
        /// Extend an LVM thin pool with new disks, or with the new space of disks that have grown.
        ///
        /// The metadata grows with the data. A pool cannot shrink again. The request also works while the pool is full.
        pools_extend: POST "pools/{pool}/nodes/{node}/extend" [Admin] pool_extend::extend
            -> 202 Pool = "The extension has ended when the pool's `extension` is no longer running";
        /// Replace the storage of a failed pool and rebuild its replicas immediately.
        ///
        /// The pool keeps its name, tags and limit. The old storage is abandoned and not modified. Unless `force` is
        /// set, the request is rejected if the pool holds the last good replica of a volume or snapshot.
        pools_replace: POST "pools/{pool}/nodes/{node}/replace" [Admin] pool_replace::replace
            -> 202 Pool = "The replacement has finished when the pool is ready and its volumes are healthy";
        /// List pools, sorted by name and node.
        pools_list: GET "pools" [Viewer, Tenant] pools::list -> 200 Page<Pool>;
        /// Get a pool on one node.
        pools_get: GET "pools/{pool}/nodes/{node}" [Viewer, Tenant] pools::get -> 200 Pool;
        /// Create a pool on a node.
        pools_create: POST "pools" [Admin] pools::create -> 201 Pool | 200 Pool = "The pool already exists";
        /// Change the tags or the overprovisioning limit of a pool on a node.
        pools_set: PATCH "pools/{pool}/nodes/{node}" [Admin] pools::set -> 200 Pool;
        /// Reset the checksum errors of a pool on a node. This clears their health check.
        pools_clear_errors: DELETE "pools/{pool}/nodes/{node}/errors" [Operator] pools::clear_errors -> 200 Pool;
        /// Delete an empty pool from a node.
        ///
        /// A pool's directory is kept; a thin pool that Stor created is removed. With `force`, the pool is deleted
        /// even if it has pending cleanup of deleted volumes, orphans, or foreign logical volumes on its disks. That
        /// data then stays on the node, and so does the thin pool.
        pools_delete: DELETE "pools/{pool}/nodes/{node}" [Admin] pools::delete -> 204;
        /// Get the moves that would balance the pools, and whether a rebalance is running.
        rebalance_get: GET "rebalance" [Viewer] rebalance::get -> 200 Rebalance;
        /// Start a rebalance, which evens out pool usage by moving a few replicas at a time. The number of in-sync
        /// replicas never decreases.
        rebalance_start: POST "rebalance" [Operator] rebalance::start
            -> 202 Rebalance = "The rebalance has finished when it is no longer running"
            | 200 Rebalance = "The pools are already balanced";
        /// Stop the rebalance. Moves that have started are completed.
        rebalance_cancel: DELETE "rebalance" [Operator] rebalance::cancel -> 200 Rebalance;
    }
}

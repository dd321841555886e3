//! Snapshots, and the clones, restores and rollbacks that use them.

pub(super) mod clones;
pub(super) mod images;
pub(super) mod rollback;
pub(super) mod snapshot_diff;
pub(super) mod snapshot_restore;
pub(super) mod snapshots;

use crate::routes::routes;

routes! { routes() -> ();
    "volumes" {
        /// Clone a volume from its current contents.
        ///
        /// The clone uses a temporary snapshot, which is deleted when the new volume is ready. Until then, the
        /// snapshot shows the progress. After a failure, it shows the error for one minute. A standby is cloned from
        /// its last complete snapshot.
        volumes_clone: POST "volumes/{volume}/clone" [Operator, Tenant] clones::create
            -> 202 Snapshot = "The clone has finished when the new volume leaves the state creating"
            | 204 = "The clone already exists";
    }
    "snapshots" {
        /// Roll a detached volume back to a snapshot. Its snapshots are kept, and the trash keeps its current data.
        ///
        /// In place of a snapshot, the request can name one of the contents that the volume lists as `overwritten`.
        snapshots_rollback: POST "snapshots/{volume}/{name}/rollback" [Operator, Tenant] rollback::begin
            -> 202 Volume = "The rollback has finished when the volume leaves the state creating";
        /// Roll the volumes of all snapshots that were taken with this one back, or none of them.
        snapshots_rollback_group: POST "snapshots/{volume}/{name}/rollback-group" [Operator, Tenant] rollback::begin_group
            -> 202 Page<Volume> = "The rollback has finished when the volumes leave the state creating";
        /// Cancel a rollback in progress and return the volume to its previous state. A finished rollback is undone
        /// by a rollback to the overwritten content.
        snapshots_rollback_undo: DELETE "snapshots/{volume}/{name}/rollback" [Operator, Tenant] rollback::undo
            -> 200 Volume;
        /// List the extents of a snapshot that contain data, or that differ from an earlier snapshot.
        ///
        /// A node that holds the snapshots scans them for a few seconds per request. Repeat the request with `from`
        /// until `next` is absent.
        snapshots_blocks: GET "snapshots/{volume}/{name}/blocks" [Viewer, Tenant] snapshot_diff::blocks
            -> 200 SnapshotBlocks;
        /// Create a volume from a snapshot. The new volume shares blocks with the snapshot, but depends on neither
        /// the snapshot nor its source volume.
        snapshots_restore: POST "snapshots/{volume}/{name}/restore" [Operator, Tenant] snapshot_restore::restore
            -> 201 Volume | 200 Volume = "The volume already exists";
        /// Create a volume from each snapshot that was taken with this one, or from none of them.
        ///
        /// The name must be that of this snapshot's volume with a suffix. The other volumes get the same suffix.
        snapshots_restore_group: POST "snapshots/{volume}/{name}/restore-group" [Operator, Tenant] snapshot_restore::restore_group
            -> 202 Page<Volume> = "The restore has finished when the volumes leave the state creating";
        /// List snapshots, sorted by volume and then in request order. With `volume`, lists only that volume's
        /// snapshots.
        snapshots_list: GET "snapshots" [Viewer, Tenant] snapshots::list -> 200 Page<Snapshot>;
        /// List the snapshots that are granted to tenants. A tenant gets those from which it may create volumes.
        images_list: GET "images" [Viewer, Tenant] images::list -> 200 Page<Image>;
        /// Grant a snapshot to tenants, or revoke that. A grant allows only `restore`.
        images_set: PATCH "images/{volume}/{name}" [Admin] images::set -> 200 Image;
        /// Get a snapshot with its replicas.
        snapshots_get: GET "snapshots/{volume}/{name}" [Viewer, Tenant] snapshots::get -> 200 Snapshot;
        /// Start creating snapshots.
        ///
        /// All snapshots of one request capture the same instant: writes to all their volumes are paused together,
        /// for at most 5 s.
        snapshots_create: POST "snapshots" [Operator, Tenant] snapshots::create
            -> 201 Page<Snapshot> = "Poll the snapshots until they are ready or failed"
            | 200 Page<Snapshot> = "The snapshots already exist";
        /// Delete a snapshot. Volumes that were created from it are not affected.
        snapshots_delete: DELETE "snapshots/{volume}/{name}" [Operator, Tenant] snapshots::delete
            -> 202 Snapshot = "The deletion has finished when the snapshot is no longer found" | 204 = "Deleted";
    }
}

//! Volumes, their classes, replicas and attachments.

pub(super) mod attachments;
pub(super) mod claims;
pub(super) mod classes;
pub(super) mod replicas;
pub(super) mod resync;
pub(super) mod scrubs;
pub(super) mod targets;
pub(super) mod transfers;
pub(super) mod trash;
pub(super) mod volume_delete;
pub(super) mod volume_items;
pub(super) mod volume_protection;
pub(super) mod volume_rekey;
pub(super) mod volume_update;
pub(super) mod volumes;

use stor_api::transfer::Transfer;

use crate::routes::content::Binary;
use crate::routes::routes;

routes! { routes() -> ();
    "attachments" {
        /// List attachments, optionally filtered by volume or node.
        attachments_list: GET "attachments" [Viewer, Tenant] attachments::list -> 200 Page<Attachment>;
        /// List the attachments of a volume.
        attachments_list_of: GET "volumes/{volume}/attachments" [Viewer, Tenant] attachments::list_of
            -> 200 Page<Attachment>;
        /// Get an attachment.
        attachments_get: GET "volumes/{volume}/attachments/{node}" [Viewer, Tenant] attachments::get -> 200 Attachment;
        /// Start attaching a volume to a node. This withdraws a detach from that node that waits for its device.
        attachments_create: POST "volumes/{volume}/attachments" [Operator, Tenant] attachments::create
            -> 201 Attachment = "Poll the attachment until its state is attached or failed"
            | 200 Attachment = "The volume is already attached to the node";
        /// Start detaching a volume from a node. With `force`, the engine is fenced instead of being asked to stop.
        attachments_delete: DELETE "volumes/{volume}/attachments/{node}" [Operator, Tenant] attachments::delete
            -> 202 Attachment = "The detach has finished when the volume no longer lists the attachment"
            | 204 = "Detached";
    }
    "classes" {
        /// List classes, sorted by name.
        classes_list: GET "classes" [Viewer, Tenant] classes::list -> 200 Page<Class>;
        /// Get a class.
        classes_get: GET "classes/{class}" [Viewer, Tenant] classes::get -> 200 Class;
        /// Create a class.
        classes_create: POST "classes" [Operator] classes::create -> 201 Class | 200 Class = "The class already exists";
        /// Change a class.
        ///
        /// Existing volumes keep their replica count and placement rules until the class is applied to them again. The
        /// scrub interval, the timeouts and the locality apply to them immediately, and the transport when they are next
        /// attached.
        classes_set: PATCH "classes/{class}" [Operator] classes::set -> 200 Class;
        /// Replace the I/O ceiling for each volume of a class. It applies to attached volumes immediately.
        classes_set_ceiling: POST "classes/{class}/ceiling" [Admin] classes::set_ceiling -> 200 Class;
        /// Delete a class. Its volumes keep their placement, and return to the default timeouts.
        classes_delete: DELETE "classes/{class}" [Operator] classes::delete -> 204;
    }
    "volumes" {
        /// Add a replica to a volume, which may be in use.
        ///
        /// With `replaces`, the given replica is removed once the new one is in sync, so the number of in-sync
        /// replicas never decreases.
        replicas_create: POST "volumes/{volume}/replicas" [Operator] replicas::create
            -> 201 Volume = "Poll the volume until the new replica is in sync"
            | 200 Volume = "The replica is already being replaced";
        /// Remove a replica from a volume, which may be in use. The engine removes the replica once no data can be
        /// lost.
        replicas_delete: DELETE "volumes/{volume}/replicas/{replica}" [Operator] replicas::delete
            -> 202 Volume = "The removal has finished when the volume no longer lists the replica";
        /// Start the resyncs that are delayed after repeated failures. The response has one step for each.
        volumes_resync: POST "volumes/{volume}/resync" [Operator] resync::start -> 200 Plan;
        /// Start a scrub, which compares all replicas of a volume. A scrub in progress continues with the new
        /// options.
        volumes_scrub: POST "volumes/{volume}/scrub" [Operator, Tenant] scrubs::start
            -> 202 Volume = "Poll the volume until its scrub is no longer running";
        /// Start a scrub that accepts the content of sectors that are damaged on every replica.
        ///
        /// Reads of these sectors then succeed, and return wrong data. `prefer` selects the replica whose content is kept.
        volumes_scrub_accept: POST "volumes/{volume}/scrub/accept" [Operator, Tenant] scrubs::accept
            -> 202 Volume = "Poll the volume until its scrub is no longer running";
        /// Cancel the scrub in progress. Repairs that it has already made are kept.
        volumes_scrub_cancel: DELETE "volumes/{volume}/scrub" [Operator, Tenant] scrubs::cancel -> 200 Volume;
        /// Acknowledge the scrub findings of a volume. This clears their health check.
        volumes_scrub_acknowledge: POST "volumes/{volume}/scrub/acknowledge" [Operator, Tenant] scrubs::acknowledge
            -> 200 Volume;
        /// Start an import: create a volume that becomes usable once its data is written and verified.
        transfers_import: POST "imports" [Operator, Tenant] transfers::import -> 201 Transfer
            | 200 Transfer = "The transfer already exists";
        /// Start an export of a snapshot, or of a volume through a temporary snapshot.
        transfers_export: POST "exports" [Operator, Tenant] transfers::export -> 201 Transfer
            | 200 Transfer = "The transfer already exists";
        /// Keep a transfer alive and get its state. A transfer ends after 90 s without a request.
        transfers_renew: POST "transfers/{id}/renew" [Operator, Tenant] transfers::renew -> 200 Transfer;
        /// Write a chunk of an import: a multiple of 4096 bytes, up to 1 MiB. Ranges that are never written are zeroes.
        transfers_write: POST "transfers/{id}/data" [Operator, Tenant] transfers::write
            -> 204 = "Every replica has received the chunk";
        /// Read a chunk of an export.
        transfers_read: GET "transfers/{id}/data" [Operator, Tenant] transfers::read
            -> 200 Binary = "The data, followed by the 32 bytes of its BLAKE3 hash";
        /// Declare the data of an import complete. The volume becomes usable once every node has verified its replica.
        transfers_finish: POST "transfers/{id}/finish" [Operator, Tenant] transfers::finish
            -> 202 Transfer = "Renew the transfer until it is complete or has failed";
        /// End a transfer. This deletes the volume of an incomplete import, and the temporary snapshot of an export.
        transfers_end: DELETE "transfers/{id}" [Operator, Tenant] transfers::end -> 204 = "Ended";
        /// List the volumes in the trash, sorted by their names in it.
        trash_list: GET "trash" [Viewer, Tenant] trash::list -> 200 Page<Volume>;
        /// Get a volume in the trash. A former name that several volumes had is a conflict.
        trash_get: GET "trash/{volume}" [Viewer, Tenant] trash::get -> 200 Volume;
        /// Take a volume and its snapshots out of the trash. A request that names the volume by its ID can be repeated.
        trash_undelete: POST "trash/{volume}/undelete" [Operator, Tenant] trash::undelete -> 200 Volume;
        /// Delete a volume in the trash and its snapshots for good. With `force`, do not wait for its nodes.
        trash_purge: DELETE "trash/{volume}" [Operator, Tenant] trash::purge
            -> 202 Volume = "The purge has finished when the volume is no longer found"
            | 200 Deletion = "Purged with force" | 204 = "Purged";
        /// Delete a detached volume.
        ///
        /// The volume is moved to the trash, unless its class or its property `stor/keep-deleted` has turned that off.
        ///
        /// With `force`, the volume is deleted immediately, without waiting for its nodes. It may then also be
        /// attached on an offline node, whose engine is fenced.
        volumes_delete: DELETE "volumes/{volume}" [Operator, Tenant] volume_delete::delete
            -> 202 Volume = "The deletion has finished when the volume is no longer found"
            | 200 Deletion = "Deleted with force" | 204 = "Deleted";
        /// Delete a detached volume but keep its snapshots.
        ///
        /// The volume can no longer be attached and is removed with its last snapshot. Its name stays in use until
        /// then.
        volumes_retire: POST "volumes/{volume}/retire" [Operator, Tenant] volume_delete::retire
            -> 204 = "The volume is kept for its snapshots, or its replicas are being removed";
        /// List tombstones: replicas of deleted volumes that await removal. With `volume`, lists only those of
        /// volumes that had this name.
        volumes_tombstones: GET "tombstones" [Viewer] volume_delete::tombstones -> 200 Page<Tombstone>;
        /// Protect a volume against deletion and rollback, also with `force`.
        volumes_protect: POST "volumes/{volume}/protect" [Operator, Tenant] volume_protection::protect -> 200 Volume;
        /// Lift the protection of a volume.
        volumes_unprotect: POST "volumes/{volume}/unprotect" [Operator, Tenant] volume_protection::unprotect
            -> 200 Volume;
        /// Accept that no schedule backs up a volume whose name had scheduled backups. This clears `BACKUPS_ENDED`.
        volumes_accept_no_backups: POST "volumes/{volume}/accept-no-backups" [Operator, Tenant] volume_protection::accept_no_backups
            -> 200 Volume;
        /// Replace the wrapped key of an encrypted volume. The client unwraps the data key and wraps it again; no data is
        /// rewritten.
        volumes_rekey: POST "volumes/{volume}/rekey" [Operator, Tenant] volume_rekey::rekey -> 200 Volume;
        /// Change the size of a volume (growth only), or any of its minimum in-sync replicas, properties, limits and
        /// class. If one is refused, none changes.
        ///
        /// The volume may be in use. A resize grows the replicas first, then the volume, then its device. After a
        /// class change, replicas that the new class does not allow are replaced.
        volumes_change: PATCH "volumes/{volume}" [Operator, Tenant] volume_update::change
            -> 202 Volume = "The change has finished when the volume matches the request";
        /// Cancel a pending resize: the volume keeps its size. Does nothing if no resize is pending.
        volumes_resize_cancel: DELETE "volumes/{volume}/resize" [Operator, Tenant] volume_update::cancel_resize
            -> 200 Volume;
        /// Set the number of replicas of a volume.
        ///
        /// The volume may be in use. New replicas follow its placement rules; if any cannot be placed, nothing changes.
        /// The least useful replicas are removed first.
        volumes_replica_count: POST "volumes/{volume}/replica-count" [Operator, Tenant] volume_update::set_replica_count
            -> 202 Volume = "The change has finished when the new replicas are in sync and the surplus ones are gone";
        /// Turn the checksums of a volume on or off.
        ///
        /// The volume may be in use. Turning them off while damage is known requires `force`.
        volumes_checksums: POST "volumes/{volume}/checksums" [Operator, Tenant] volume_update::set_checksums
            -> 202 Volume = "Poll the volume until its checksums are no longer converting";
        /// Rename a detached volume. Its snapshots, schedules and backups follow it.
        ///
        /// A volume that Kubernetes, LINSTOR's API, a target or a mirror knows by its name is refused.
        volumes_rename: POST "volumes/{volume}/rename" [Operator, Tenant] volume_update::rename -> 200 Volume;
        /// Give a detached volume and its snapshots to another tenant. Its backups stay with the previous one.
        volumes_give: POST "volumes/{volume}/give" [Admin] volume_update::give -> 200 Volume;
        /// List volumes, sorted by name. With `node`, lists only volumes with a replica or an attachment on that
        /// node. Volumes in the trash have their own list.
        volumes_list: GET "volumes" [Viewer, Tenant] volumes::list -> 200 Page<Volume>;
        /// Get a volume with its replicas and attachments.
        volumes_get: GET "volumes/{volume}" [Viewer, Tenant] volumes::get -> 200 Volume;
        /// List the replicas of a volume.
        volumes_replicas_of: GET "volumes/{volume}/replicas" [Viewer, Tenant] volumes::replicas_of -> 200 Page<Replica>;
        /// List replicas, sorted by volume and replica id.
        volumes_replicas: GET "replicas" [Viewer, Tenant] volumes::replicas -> 200 Page<Replica>;
        /// Create a volume.
        volumes_create: POST "volumes" [Operator, Tenant] volumes::create -> 201 Volume
            | 200 Volume = "The volume already exists";
    }
    "targets" {
        /// List block targets, sorted by name.
        ///
        /// With `node`, lists the targets of that gateway. An evacuated node keeps its targets until they serve
        /// elsewhere.
        targets_list: GET "targets" [Viewer] targets::list -> 200 Page<Target>;
        /// Get a target, without its secrets.
        targets_get: GET "targets/{target}" [Viewer] targets::get -> 200 Target;
        /// Get the secrets of a target's initiators. The audit log records the request.
        targets_secrets: GET "targets/{target}/secrets" [Admin] targets::secrets -> 200 TargetSecrets;
        /// Export a detached volume over iSCSI or NVMe/TCP.
        ///
        /// The target is `creating` until a gateway serves it. If that fails, the target is deleted, and the event
        /// `target-failed` gives the reason.
        targets_create: POST "targets" [Admin] targets::create -> 201 Target | 200 Target = "The target already exists";
        /// Change the initiators, the secrets or the nodes of a target.
        targets_set: PATCH "targets/{target}" [Admin] targets::set -> 200 Target;
        /// Move a target to another gateway. Its initiators pause and reconnect.
        targets_move: POST "targets/{target}/move" [Operator] targets::move_to -> 202 Target;
        /// Delete a target and keep its volume. With `force`, the gateway is fenced instead of being asked to stop.
        targets_delete: DELETE "targets/{target}" [Admin] targets::delete
            -> 202 = "The deletion has finished when the target is not found";
    }
}

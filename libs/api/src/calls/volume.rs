//! Calls for classes, volumes, replicas and attachments.

use super::{Call, delete, patch, post};
use crate::objects::{
    Attachment, AttachmentSpec, ChecksumChange, Checksums, Class, ClassChange, ClassSpec, Limits, Plan,
    Rekey, ReplicaCountChange, ReplicaSpec, ScrubSpec, Volume, VolumeAdoption, VolumeChange, VolumeName,
    VolumeSpec,
};
use crate::transfer::{ExportRequest, ImportRequest, ImportSummary, Transfer};

calls! {
    /// Creates a class.
    create_class(request: &ClassSpec) -> Class = post(&["classes"]).body(request);
    /// Changes the given settings of a class.
    change_class(name: &str, change: &ClassChange) -> Class = patch(&["classes", name]).body(change);
    /// Replaces the I/O ceiling for each volume of a class.
    set_class_ceiling(name: &str, ceiling: &Limits) -> Class = post(&["classes", name, "ceiling"]).body(ceiling);
    /// Deletes a class. Its volumes are not changed.
    delete_class(name: &str) = delete(&["classes", name]);
    /// Creates a volume. It is in state `creating` until its replicas exist.
    create_volume(request: &VolumeSpec) -> Volume = post(&["volumes"]).body(request);
    /// Changes a volume. A resize is complete when the volume has the requested size.
    change_volume(name: &str, change: &VolumeChange) -> Volume = patch(&["volumes", name]).body(change);
    /// Starts to delete a volume. The deletion is complete when the volume is no longer found. With `force`,
    /// the volume is deleted immediately and `Client::tombstones` lists the replicas that nodes still have
    /// to remove.
    delete_volume(name: &str, force: bool) = delete(&["volumes", name]).flag("force", force);
    /// Like [`delete_volume`], with the volume's snapshots. A refusal leaves all of them in place.
    delete_volume_and_snapshots(name: &str, force: bool) = delete_volume(name, force).flag("snapshots", true);
    /// Marks a volume for deletion but keeps its snapshots. The volume is deleted with its last snapshot.
    retire_volume(name: &str) = post(&["volumes", name, "retire"]);
    /// Takes a volume out of the trash, under the name that it had or under `name`. `volume` is its former name, its
    /// name in the trash or its ID. Only with the ID can the call be repeated.
    undelete_volume(volume: &str, name: Option<&str>) -> Volume =
        post(&["trash", volume, "undelete"]).body(&VolumeName::new(name));
    /// Starts to delete a volume in the trash and its snapshots for good. `force` is that of [`delete_volume`].
    purge_volume(volume: &str, force: bool) = delete(&["trash", volume]).flag("force", force);
    /// Renames a detached volume.
    rename_volume(volume: &str, name: &str) -> Volume =
        post(&["volumes", volume, "rename"]).body(&VolumeName::new(Some(name)));
    /// Gives a detached volume and its snapshots to another tenant.
    give_volume(volume: &str, owner: &crate::objects::NewOwner) -> Volume = post(&["volumes", volume, "give"]).body(owner);
    /// Sets or lifts the protection of a volume against deletion and rollback.
    set_protected(name: &str, protected: bool) -> Volume =
        post(&["volumes", name, if protected { "protect" } else { "unprotect" }]);
    /// Accepts that no schedule backs up a volume whose name had scheduled backups.
    accept_no_backups(name: &str) -> Volume = post(&["volumes", name, "accept-no-backups"]);
    /// Updates a volume's catalogue entry from its replicas, after the catalogue was restored from an old
    /// backup.
    adopt_volume(name: &str, request: &VolumeAdoption) -> Volume = post(&["volumes", name, "adopt"]).body(request);
    /// Replaces the wrapped key of an encrypted volume.
    rekey_volume(name: &str, rekey: &Rekey) -> Volume = post(&["volumes", name, "rekey"]).body(rekey);
    /// Cancels a pending resize; does nothing if there is none.
    cancel_resize(name: &str) -> Volume = delete(&["volumes", name, "resize"]);
    /// Starts to compare all replicas of a volume. The scrub has finished when [`Volume::scrub`] is no longer
    /// running.
    scrub(volume: &str, spec: &ScrubSpec) -> Volume = post(&["volumes", volume, "scrub"]).body(spec);
    /// Like [`scrub`], and accepts the content of sectors that are damaged on every replica.
    accept_lost_sectors(volume: &str, spec: &ScrubSpec) -> Volume =
        post(&["volumes", volume, "scrub", "accept"]).body(spec);
    /// Turns the checksums of a volume on or off. With `force`, they are turned off even if damage is known.
    set_checksums(volume: &str, checksums: Checksums, force: bool) -> Volume =
        post(&["volumes", volume, "checksums"]).body(&ChecksumChange { checksums }).flag("force", force);
    /// Cancels the running scrub.
    cancel_scrub(volume: &str) -> Volume = delete(&["volumes", volume, "scrub"]);
    /// Acknowledges the findings of scrubs.
    acknowledge_scrub(volume: &str) -> Volume = post(&["volumes", volume, "scrub", "acknowledge"]);
    /// Sets the number of replicas of a volume, and starts to add or remove replicas.
    set_replica_count(name: &str, change: &ReplicaCountChange) -> Volume =
        post(&["volumes", name, "replica-count"]).body(change);
    /// Adds a replica to a volume. Complete when the new replica is in sync and any replica that it replaces
    /// has been removed.
    create_replica(volume: &str, spec: &ReplicaSpec) -> Volume = post(&["volumes", volume, "replicas"]).body(spec);
    /// Removes a replica. Complete when the volume no longer lists it.
    delete_replica(volume: &str, replica: u32, force: bool) =
        delete(&["volumes", volume, "replicas", &replica.to_string()]).flag("force", force);
    /// Starts the resyncs of a volume that are delayed after repeated failures. Returns one step for each.
    resync_now(volume: &str) -> Plan = post(&["volumes", volume, "resync"]);
    /// Starts to attach a volume to a node.
    attach(volume: &str, spec: &AttachmentSpec) -> Attachment = post(&["volumes", volume, "attachments"]).body(spec);
    /// Starts to detach a volume from a node. Complete when the volume no longer lists the attachment.
    detach(volume: &str, node: &str, force: bool) =
        delete(&["volumes", volume, "attachments", node]).flag("force", force);
    /// Creates a volume that becomes usable once its data is written and [`finish_import`] is sent.
    start_import(request: &ImportRequest) -> Transfer = post(&["imports"]).body(request);
    /// Has the nodes verify an import. Poll `Client::renew_transfer` until it is complete.
    finish_import(id: &str, summary: &ImportSummary) -> Transfer = post(&["transfers", id, "finish"]).body(summary);
    /// Starts an export. Poll `Client::renew_transfer` until it is open.
    start_export(request: &ExportRequest) -> Transfer = post(&["exports"]).body(request);
}

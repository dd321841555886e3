//! Calls for classes, volumes, replicas and attachments.

use super::{Call, Method};
use crate::objects::{
    Attachment, AttachmentSpec, ChecksumChange, Checksums, Class, ClassChange, ClassSpec, Limits, Plan,
    Rekey, ReplicaCountChange, ReplicaSpec, ScrubSpec, Volume, VolumeAdoption, VolumeChange, VolumeName,
    VolumeSpec,
};
use crate::transfer::{ExportRequest, ImportRequest, ImportSummary, Transfer};

/// Creates a class.
pub fn create_class(request: &ClassSpec) -> Call<Class> {
    Call::new(Method::POST, &["classes"]).body(request).returning()
}

/// Changes the given settings of a class.
pub fn change_class(name: &str, change: &ClassChange) -> Call<Class> {
    Call::new(Method::PATCH, &["classes", name])
        .body(change)
        .returning()
}

/// Replaces the I/O ceiling for each volume of a class.
pub fn set_class_ceiling(name: &str, ceiling: &Limits) -> Call<Class> {
    Call::new(Method::POST, &["classes", name, "ceiling"])
        .body(ceiling)
        .returning()
}

/// Deletes a class. Its volumes are not changed.
pub fn delete_class(name: &str) -> Call<()> {
    Call::new(Method::DELETE, &["classes", name])
}

/// Creates a volume. It is in state `creating` until its replicas exist.
pub fn create_volume(request: &VolumeSpec) -> Call<Volume> {
    Call::new(Method::POST, &["volumes"]).body(request).returning()
}

/// Changes a volume. A resize is complete when the volume has the requested size.
pub fn change_volume(name: &str, change: &VolumeChange) -> Call<Volume> {
    Call::new(Method::PATCH, &["volumes", name])
        .body(change)
        .returning()
}

/// Starts to delete a volume. The deletion is complete when the volume is no longer found. With `force`,
/// the volume is deleted immediately and `Client::tombstones` lists the replicas that nodes still have
/// to remove.
pub fn delete_volume(name: &str, force: bool) -> Call<()> {
    Call::new(Method::DELETE, &["volumes", name]).flag("force", force)
}

/// Like [`delete_volume`], with the volume's snapshots. A refusal leaves all of them in place.
pub fn delete_volume_and_snapshots(name: &str, force: bool) -> Call<()> {
    delete_volume(name, force).flag("snapshots", true)
}

/// Marks a volume for deletion but keeps its snapshots. The volume is deleted with its last snapshot.
pub fn retire_volume(name: &str) -> Call<()> {
    Call::new(Method::POST, &["volumes", name, "retire"])
}

/// Takes a volume out of the trash, under the name that it had or under `name`. `volume` is its former name, its
/// name in the trash or its ID. Only with the ID can the call be repeated.
pub fn undelete_volume(volume: &str, name: Option<&str>) -> Call<Volume> {
    Call::new(Method::POST, &["trash", volume, "undelete"])
        .body(&VolumeName::new(name))
        .returning()
}

/// Starts to delete a volume in the trash and its snapshots for good. `force` is that of [`delete_volume`].
pub fn purge_volume(volume: &str, force: bool) -> Call<()> {
    Call::new(Method::DELETE, &["trash", volume]).flag("force", force)
}

/// Renames a detached volume.
pub fn rename_volume(volume: &str, name: &str) -> Call<Volume> {
    Call::new(Method::POST, &["volumes", volume, "rename"])
        .body(&VolumeName::new(Some(name)))
        .returning()
}

/// Sets or lifts the protection of a volume against deletion and rollback.
pub fn set_protected(name: &str, protected: bool) -> Call<Volume> {
    let verb = if protected { "protect" } else { "unprotect" };
    Call::new(Method::POST, &["volumes", name, verb]).returning()
}

/// Accepts that no schedule backs up a volume whose name had scheduled backups.
pub fn accept_no_backups(name: &str) -> Call<Volume> {
    Call::new(Method::POST, &["volumes", name, "accept-no-backups"]).returning()
}

/// Updates a volume's catalogue entry from its replicas, after the catalogue was restored from an old
/// backup.
pub fn adopt_volume(name: &str, request: &VolumeAdoption) -> Call<Volume> {
    Call::new(Method::POST, &["volumes", name, "adopt"])
        .body(request)
        .returning()
}

/// Replaces the wrapped key of an encrypted volume.
pub fn rekey_volume(name: &str, rekey: &Rekey) -> Call<Volume> {
    Call::new(Method::POST, &["volumes", name, "rekey"])
        .body(rekey)
        .returning()
}

/// Cancels a pending resize; does nothing if there is none.
pub fn cancel_resize(name: &str) -> Call<Volume> {
    Call::new(Method::DELETE, &["volumes", name, "resize"]).returning()
}

/// Starts to compare all replicas of a volume. The scrub has finished when [`Volume::scrub`] is no longer
/// running.
pub fn scrub(volume: &str, spec: &ScrubSpec) -> Call<Volume> {
    Call::new(Method::POST, &["volumes", volume, "scrub"])
        .body(spec)
        .returning()
}

/// Like [`scrub`], and accepts the content of sectors that are damaged on every replica.
pub fn accept_lost_sectors(volume: &str, spec: &ScrubSpec) -> Call<Volume> {
    Call::new(Method::POST, &["volumes", volume, "scrub", "accept"])
        .body(spec)
        .returning()
}

/// Turns the checksums of a volume on or off. With `force`, they are turned off even if damage is known.
pub fn set_checksums(volume: &str, checksums: Checksums, force: bool) -> Call<Volume> {
    Call::new(Method::POST, &["volumes", volume, "checksums"])
        .body(&ChecksumChange { checksums })
        .flag("force", force)
        .returning()
}

/// Cancels the running scrub.
pub fn cancel_scrub(volume: &str) -> Call<Volume> {
    Call::new(Method::DELETE, &["volumes", volume, "scrub"]).returning()
}

/// Acknowledges the findings of scrubs.
pub fn acknowledge_scrub(volume: &str) -> Call<Volume> {
    Call::new(Method::POST, &["volumes", volume, "scrub", "acknowledge"]).returning()
}

/// Sets the number of replicas of a volume, and starts to add or remove replicas.
pub fn set_replica_count(name: &str, change: &ReplicaCountChange) -> Call<Volume> {
    Call::new(Method::POST, &["volumes", name, "replica-count"])
        .body(change)
        .returning()
}

/// Adds a replica to a volume. Complete when the new replica is in sync and any replica that it replaces
/// has been removed.
pub fn create_replica(volume: &str, spec: &ReplicaSpec) -> Call<Volume> {
    Call::new(Method::POST, &["volumes", volume, "replicas"])
        .body(spec)
        .returning()
}

/// Removes a replica. Complete when the volume no longer lists it.
pub fn delete_replica(volume: &str, replica: u32, force: bool) -> Call<()> {
    Call::new(
        Method::DELETE,
        &["volumes", volume, "replicas", &replica.to_string()],
    )
    .flag("force", force)
}

/// Starts the resyncs of a volume that are delayed after repeated failures. Returns one step for each.
pub fn resync_now(volume: &str) -> Call<Plan> {
    Call::new(Method::POST, &["volumes", volume, "resync"]).returning()
}

/// Starts to attach a volume to a node.
pub fn attach(volume: &str, spec: &AttachmentSpec) -> Call<Attachment> {
    Call::new(Method::POST, &["volumes", volume, "attachments"])
        .body(spec)
        .returning()
}

/// Starts to detach a volume from a node. Complete when the volume no longer lists the attachment.
pub fn detach(volume: &str, node: &str, force: bool) -> Call<()> {
    Call::new(Method::DELETE, &["volumes", volume, "attachments", node]).flag("force", force)
}

/// Creates a volume that becomes usable once its data is written and [`finish_import`] is sent.
pub fn start_import(request: &ImportRequest) -> Call<Transfer> {
    Call::new(Method::POST, &["imports"]).body(request).returning()
}

/// Has the nodes verify an import. Poll `Client::renew_transfer` until it is complete.
pub fn finish_import(id: &str, summary: &ImportSummary) -> Call<Transfer> {
    Call::new(Method::POST, &["transfers", id, "finish"])
        .body(summary)
        .returning()
}

/// Starts an export. Poll `Client::renew_transfer` until it is open.
pub fn start_export(request: &ExportRequest) -> Call<Transfer> {
    Call::new(Method::POST, &["exports"]).body(request).returning()
}

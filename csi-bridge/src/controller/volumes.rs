//! Volume lookup, expansion, listing and deletion.

use std::collections::BTreeMap;

use stor_api::client::Filter;
use stor_api::objects::{Volume, VolumeChange, VolumeState};
use stor_api::{calls, reads};
use stor_client::goal::GoalState;
use stor_client::transport::Transport as _;
use stor_client::volume;
use stor_proto::csi;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::backups::check_no_upload;
use super::restore::latest_restore;
use super::volume_size::bytes;
use super::{Controller, names};
use crate::fields::{required, signed};
use crate::status_codes::expansion_status;
use crate::volume_capability::Access;
use crate::wait::Wait;

impl Controller {
    /// Fetches a volume. Returns `NOT_FOUND` unless it exists and belongs to this tenant.
    pub(super) async fn volume(&self, id: &str) -> Result<Volume, Status> {
        let absent = || Status::not_found(format!("volume {id} not found"));
        if !names::is_volume(id) {
            return Err(absent());
        }
        let volume = self.send(reads::volume(id)).await?;
        if volume.state == VolumeState::Deleting {
            return Err(absent());
        }
        Ok(volume)
    }

    pub(super) async fn change(&self, name: &str, change: &VolumeChange) -> Result<Volume, Status> {
        self.send(calls::change_volume(name, change)).await
    }

    pub(super) async fn grow(&self, name: &str, bytes: u64, until: Instant) -> Result<(), Status> {
        let change = VolumeChange {
            size_bytes: Some(bytes),
            ..VolumeChange::default()
        };
        let changed = self.client().send(calls::change_volume(name, &change)).await;
        changed.map_err(|error| expansion_status(&error))?;
        let resized = |found| volume::resized(name, bytes, found);
        self.wait_for_volume(name, until, resized).await.map(drop)
    }

    /// Waits until a volume reaches a goal.
    pub(super) async fn wait_for_volume<T>(
        &self,
        name: &str,
        until: Instant,
        goal: impl Fn(Option<Volume>) -> GoalState<T>,
    ) -> Result<T, Status> {
        let mut wait = Wait::new(until, format!("volume {name}"));
        wait.watch(self, reads::volume(name), goal, Code::Aborted).await
    }

    pub(super) async fn expand(
        &self,
        request: &csi::ControllerExpandVolumeRequest,
        until: Instant,
    ) -> Result<csi::ControllerExpandVolumeResponse, Status> {
        let id = required(&request.volume_id, "volume_id")?;
        let range = request.capacity_range.as_ref();
        let range = range.ok_or_else(|| Status::invalid_argument("capacity_range is missing"))?;
        let volume = self.volume(id).await?;
        let _guard = self.locks.try_lock(format!("volume {id}"))?;
        // A volume that is already large enough satisfies the request, regardless of how it was expanded.
        let bytes = bytes(Some(range), volume.size_bytes)?.max(volume.size_bytes);
        if range.limit_bytes > 0 && signed(bytes) > range.limit_bytes {
            return Err(Status::out_of_range(format!(
                "cannot expand volume {id}: its size of {bytes} bytes already exceeds the limit of {} bytes",
                range.limit_bytes
            )));
        }
        if bytes > volume.size_bytes {
            self.grow(id, bytes, until).await?;
        }
        // Without a capability in the request, assume that the volume is mounted.
        let mounted = request.volume_capability.as_ref().is_none_or(|capability| {
            !matches!(
                capability.access_type,
                Some(csi::volume_capability::AccessType::Block(_))
            )
        });
        // An NFS server expands its file system by itself.
        let exported = Access::of(request.volume_capability.as_ref()).is_ok_and(|access| access.exported);
        Ok(csi::ControllerExpandVolumeResponse {
            capacity_bytes: signed(bytes),
            node_expansion_required: mounted && !exported,
        })
    }

    /// Deletes a volume. The call succeeds as soon as the catalogue records the deletion; offline nodes
    /// remove their replicas when they reconnect. The volume's snapshots are kept, and its data stays on disk
    /// for as long as they exist. Its backups are kept too, but need no data on disk.
    pub(super) async fn delete_volume_named(&self, id: &str) -> Result<(), Status> {
        if !names::is_volume(id) {
            return Ok(());
        }
        let _guard = self.locks.try_lock(format!("volume {id}"))?;
        self.delete_locked(id).await
    }

    /// Like [`Self::delete_volume_named`], for a caller that holds the volume's lock.
    pub(super) async fn delete_locked(&self, name: &str) -> Result<(), Status> {
        let jobs = self.jobs(None).await?;
        check_no_upload(&jobs, name)?;
        if let Some(restore) = latest_restore(&jobs, name) {
            if self
                .find(reads::volume(name))
                .await?
                .is_some_and(|volume| volume.state == VolumeState::Creating)
            {
                self.cancel_job(restore).await?;
            }
            // The job ends with its volume, which is no failure that a later call should report.
            self.reported_failures.insert(restore);
        }
        self.delete(calls::retire_volume(name)).await?;
        self.delete_local_snapshots(name).await
    }

    /// Deletes a volume that `CreateVolume` has created but cannot return, and returns the error to report.
    /// `rejection` is final, so it is replaced while the volume exists. The caller holds the volume's lock.
    pub(super) async fn undo_creation(&self, name: &str, rejection: Status) -> Status {
        let undone = async {
            let volume = self.find(reads::volume(name)).await?;
            self.delete_locked(name).await?;
            // It was never used, and every retry would add another to the trash.
            match volume {
                Some(volume) => self.delete(calls::purge_volume(&volume.id, false)).await,
                None => Ok(()),
            }
        };
        match undone.await {
            Ok(()) => rejection,
            Err(error) => Status::aborted(format!(
                "{}; volume {name} is not deleted yet: {}",
                rejection.message(),
                error.message()
            )),
        }
    }

    pub(super) async fn list(
        &self,
        request: &csi::ListVolumesRequest,
    ) -> Result<csi::ListVolumesResponse, Status> {
        let mut volumes = self.volumes().await?;
        volumes.retain(|volume| volume.state != VolumeState::Deleting);
        let (page, next_token) = page(volumes, request.max_entries, &request.starting_token, |volume| {
            &volume.name
        })?;
        let nfs_clients = self.nfs_clients().await?;
        let entry = |volume: &Volume| csi::list_volumes_response::Entry {
            volume: Some(to_csi_volume(volume)),
            status: Some(csi::list_volumes_response::VolumeStatus {
                published_node_ids: nodes(volume, &nfs_clients),
                volume_condition: Some(condition(volume)),
            }),
        };
        Ok(csi::ListVolumesResponse {
            entries: page.iter().map(entry).collect(),
            next_token,
        })
    }

    pub(super) async fn volumes(&self) -> Result<Vec<Volume>, Status> {
        let filter = Filter {
            tenant: Some(self.tenant.clone()),
            ..Filter::default()
        };
        self.all(reads::volumes(&filter)).await
    }
}

/// Default and maximum page size. The Kubernetes sidecars accept messages of up to 4 MiB, and an entry takes
/// about 200 bytes.
const MAX_PAGE_SIZE: usize = 5000;
/// Prefix of pagination tokens.
const PAGE_TOKEN_PREFIX: &str = "after:";

/// Returns the requested page and the token of the next page. The list is sorted by `key`, so entries that
/// are added or removed between two pages do not cause other entries to be skipped or repeated.
pub(super) fn page<T>(
    mut all: Vec<T>,
    max_entries: i32,
    token: &str,
    key: impl Fn(&T) -> &str,
) -> Result<(Vec<T>, String), Status> {
    let max_entries = match usize::try_from(max_entries) {
        Ok(0) => MAX_PAGE_SIZE,
        Ok(max_entries) => max_entries.min(MAX_PAGE_SIZE),
        Err(_) => return Err(Status::invalid_argument("max_entries must not be negative")),
    };
    all.sort_by(|a, b| key(a).cmp(key(b)));
    if !token.is_empty() {
        let after = token
            .strip_prefix(PAGE_TOKEN_PREFIX)
            .ok_or_else(|| Status::aborted("invalid starting_token; restart the listing without a token"))?;
        all.retain(|one| key(one) > after);
    }
    let mut next = String::new();
    if all.len() > max_entries {
        all.truncate(max_entries);
        next = all
            .last()
            .map_or_default(|last| format!("{PAGE_TOKEN_PREFIX}{}", key(last)));
    }
    Ok((all, next))
}

/// Converts a volume to its CSI representation.
pub(super) fn to_csi_volume(volume: &Volume) -> csi::Volume {
    csi::Volume {
        capacity_bytes: signed(volume.size_bytes),
        volume_id: volume.name.clone(),
        ..csi::Volume::default()
    }
}

/// Returns the nodes to which the volume is published. The node of an NFS server is not among them.
pub(super) fn nodes(volume: &Volume, nfs_clients: &BTreeMap<String, Vec<String>>) -> Vec<String> {
    let attached = || volume.attachments.iter().map(|one| one.node.clone()).collect();
    nfs_clients.get(&volume.name).cloned().unwrap_or_else(attached)
}

/// Returns the health of the volume as a CSI volume condition.
pub(super) fn condition(volume: &Volume) -> csi::VolumeCondition {
    csi::VolumeCondition {
        abnormal: !matches!(volume.state, VolumeState::Healthy | VolumeState::Creating),
        message: if volume.reason.is_empty() {
            "all replicas are in sync".to_owned()
        } else {
            volume.reason.clone()
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pagination_is_stable_when_entries_are_added_or_removed() {
        let all = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let (first, token) = page(all(&["d", "a", "c", "b"]), 2, "", String::as_str).unwrap();
        assert_eq!(first, ["a", "b"]);
        let (rest, end) = page(all(&["a", "c", "d", "e"]), 0, &token, String::as_str).unwrap();
        assert_eq!((rest, end.as_str()), (all(&["c", "d", "e"]), ""));
        let many: Vec<String> = (0..12_000).map(|number| format!("{number:05}")).collect();
        let (first, token) = page(many.clone(), 0, "", String::as_str).unwrap();
        let (second, _) = page(many, 0, &token, String::as_str).unwrap();
        assert_eq!(
            (first.len(), second.first().map(String::as_str)),
            (5000, Some("05000"))
        );
        assert_eq!(
            page(all(&[]), 0, "invalid-token", String::as_str)
                .unwrap_err()
                .code(),
            Code::Aborted
        );
    }
}

//! Snapshots of single volumes.

use k8s_openapi::jiff::Timestamp;
use stor_api::client::Filter;
use stor_api::objects::{Snapshot, SnapshotSpec, SnapshotState, SnapshotsSpec};
use stor_api::{calls, reads};
use stor_client::snapshot;
use stor_client::transport::Transport as _;
use stor_proto::csi;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::backup_id::BackupId;
use super::volumes::page;
use super::{Controller, names, parameters};
use crate::fields::{required, signed};
use crate::status_codes::refusal_status;
use crate::wait::Wait;

impl Controller {
    /// Fetches a snapshot. Returns `NOT_FOUND` unless it exists and belongs to this tenant.
    pub(super) async fn snapshot(&self, id: &str) -> Result<Snapshot, Status> {
        let absent = || Status::not_found(format!("snapshot {id} not found"));
        let (volume, name) = names::parse_snapshot_id(id).ok_or_else(absent)?;
        let found = self.send(reads::snapshot(volume, name)).await?;
        match found.state {
            SnapshotState::Deleting => Err(absent()),
            SnapshotState::Creating | SnapshotState::Ready | SnapshotState::Failed => Ok(found),
        }
    }

    /// Lists the snapshots of the tenant, or of one of its volumes. The tenant filter hides the snapshots of
    /// other Kubernetes clusters even if the token has access to them.
    pub(super) async fn snapshots(&self, volume: Option<&str>) -> Result<Vec<Snapshot>, Status> {
        let filter = Filter {
            volume: volume.map(str::to_owned),
            tenant: Some(self.tenant.clone()),
            ..Filter::default()
        };
        let mut found = self.all(reads::snapshots(&filter)).await?;
        found.retain(|one| one.state != SnapshotState::Deleting);
        Ok(found)
    }

    pub(super) async fn create_single_snapshot(
        &self,
        request: &csi::CreateSnapshotRequest,
        until: Instant,
    ) -> Result<csi::Snapshot, Status> {
        let name = names::snapshot(&request.name)?;
        let source = required(&request.source_volume_id, "source_volume_id")?;
        let freeze = parameters::freeze(&request.parameters)?;
        let _guard = self.locks.try_lock(format!("snapshot {name}"))?;
        let volume = self.volume(source).await?;
        self.check_name_is_unused(&request.name, &name, &volume.name)
            .await?;
        let spec = SnapshotSpec {
            volume: volume.name.clone(),
            name,
        };
        let created = self.create_snapshots_and_wait(vec![spec], freeze, until).await?;
        let one = created
            .first()
            .ok_or_else(|| Status::aborted("the snapshot no longer exists; retry later"))?;
        to_csi_snapshot(one)
    }

    /// Fails if a volume other than `volume` has a snapshot `name`. Kubernetes requires the name to be unique
    /// across all volumes; Stor enforces that only within one volume.
    pub(super) async fn check_name_is_unused(
        &self,
        requested: &str,
        name: &str,
        volume: &str,
    ) -> Result<(), Status> {
        let existing = self.snapshots(None).await?;
        match existing
            .iter()
            .find(|one| one.name == name && one.volume != volume)
        {
            Some(other) => Err(Status::already_exists(format!(
                "snapshot {requested} already exists for volume {}",
                other.volume
            ))),
            None => Ok(()),
        }
    }

    /// Takes snapshots at the same instant and waits until they are ready.
    pub(super) async fn create_snapshots_and_wait(
        &self,
        snapshots: Vec<SnapshotSpec>,
        freeze: bool,
        until: Instant,
    ) -> Result<Vec<Snapshot>, Status> {
        let id = snapshots
            .first()
            .map_or_else(String::new, |one| names::snapshot_id(&one.volume, &one.name));
        let spec = SnapshotsSpec { snapshots, freeze };
        let begun = self.client().send(calls::create_snapshots(&spec)).await;
        begun.map_err(|error| refusal_status(&error))?;
        let (mut wait, mut created) = (Wait::new(until, format!("snapshot {id}")), Vec::new());
        for SnapshotSpec { volume, name } in &spec.snapshots {
            let ready = |found| snapshot::ready(&names::snapshot_id(volume, name), found);
            // A failure leaves nothing behind, and a retry with the same name creates the snapshot again.
            created.push(
                wait.watch(self, reads::snapshot(volume, name), ready, Code::Internal)
                    .await?,
            );
        }
        Ok(created)
    }

    /// Fails if the snapshot exists and belongs to a group. The members of a group are only deleted together.
    pub(super) async fn check_not_in_group(&self, id: &str) -> Result<(), Status> {
        let group = names::parse_snapshot_id(id).filter(|(_, name)| names::is_group_snapshot(name));
        let Some((_, group)) = group else {
            return Ok(());
        };
        match self.snapshot(id).await {
            Ok(_) => Err(Status::invalid_argument(format!(
                "snapshot {id} belongs to group {group}: delete the group instead"
            ))),
            Err(absent) if absent.code() == Code::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn delete_snapshot_by_id(&self, id: &str) -> Result<(), Status> {
        let Some((volume, name)) = names::parse_snapshot_id(id) else {
            return Ok(());
        };
        let _guard = self.locks.try_lock(format!("snapshot {name}"))?;
        self.delete(calls::delete_snapshot(volume, name)).await
    }

    /// The `ListSnapshots` call. A backup is found only by its id, so that a listing does not depend on remotes.
    pub(super) async fn list_snapshot_page(
        &self,
        request: &csi::ListSnapshotsRequest,
    ) -> Result<csi::ListSnapshotsResponse, Status> {
        let mut listed = match BackupId::parse(&request.snapshot_id) {
            Some(backup) => self.backup_status(backup).await?.into_iter().collect(),
            None => self.listed_snapshots(request).await?,
        };
        let source = &request.source_volume_id;
        listed.retain(|one| source.is_empty() || one.source_volume_id == *source);
        let (page, next_token) = page(listed, request.max_entries, &request.starting_token, |one| {
            &one.snapshot_id
        })?;
        let entry = |one| csi::list_snapshots_response::Entry { snapshot: Some(one) };
        Ok(csi::ListSnapshotsResponse {
            entries: page.into_iter().map(entry).collect(),
            next_token,
        })
    }

    async fn listed_snapshots(
        &self,
        request: &csi::ListSnapshotsRequest,
    ) -> Result<Vec<csi::Snapshot>, Status> {
        let found = if !request.snapshot_id.is_empty() {
            match self.snapshot(&request.snapshot_id).await {
                Ok(one) => vec![one],
                Err(absent) if absent.code() == Code::NotFound => Vec::new(),
                Err(error) => return Err(error),
            }
        } else if request.source_volume_id.is_empty() {
            self.snapshots(None).await?
        } else if names::is_volume(&request.source_volume_id) {
            self.snapshots(Some(&request.source_volume_id)).await?
        } else {
            Vec::new()
        };
        found
            .iter()
            .filter(|one| one.state != SnapshotState::Failed && !names::is_backup(&one.name))
            .map(to_csi_snapshot)
            .collect()
    }
}

/// Converts the creation time of the snapshot or backup `name`.
pub(super) fn creation_time(name: &str, text: &str) -> Result<prost_types::Timestamp, Status> {
    let invalid = |_| Status::internal(format!("snapshot {name} has an invalid creation time {text:?}"));
    let created: Timestamp = text.parse().map_err(invalid)?;
    Ok(prost_types::Timestamp {
        seconds: created.as_second(),
        nanos: created.subsec_nanosecond(),
    })
}

/// Converts a snapshot to its CSI representation.
pub(super) fn to_csi_snapshot(snapshot: &Snapshot) -> Result<csi::Snapshot, Status> {
    let group = names::is_group_snapshot(&snapshot.name);
    Ok(csi::Snapshot {
        size_bytes: signed(snapshot.size_bytes),
        snapshot_id: names::snapshot_id(&snapshot.volume, &snapshot.name),
        source_volume_id: snapshot.volume.clone(),
        creation_time: Some(creation_time(&snapshot.name, &snapshot.created)?),
        ready_to_use: snapshot.state == SnapshotState::Ready,
        group_snapshot_id: if group {
            snapshot.name.clone()
        } else {
            String::new()
        },
    })
}

//! Snapshot groups: snapshots of several volumes taken at the same instant.
//!
//! All snapshots of a group have the same name, which is also the group's id. The driver can therefore find
//! the members of a group without storing any state.

use std::collections::BTreeSet;

use stor_api::objects::{Snapshot, SnapshotSpec, SnapshotState};
use stor_proto::csi;
use stor_proto::csi::group_controller_service_capability::rpc::Type;
use tonic::{Request, Response, Status};

use super::snapshots::to_csi_snapshot;
use super::{Controller, names, parameters};
use crate::fields::required;
use crate::wait::deadline;

#[tonic::async_trait]
impl csi::group_controller_server::GroupController for Controller {
    async fn group_controller_get_capabilities(
        &self,
        _: Request<csi::GroupControllerGetCapabilitiesRequest>,
    ) -> Result<Response<csi::GroupControllerGetCapabilitiesResponse>, Status> {
        use csi::group_controller_service_capability::{Rpc, Type as Kind};
        let kind = Rpc {
            r#type: Type::CreateDeleteGetVolumeGroupSnapshot.into(),
        };
        Ok(Response::new(csi::GroupControllerGetCapabilitiesResponse {
            capabilities: vec![csi::GroupControllerServiceCapability {
                r#type: Some(Kind::Rpc(kind)),
            }],
        }))
    }

    async fn create_volume_group_snapshot(
        &self,
        request: Request<csi::CreateVolumeGroupSnapshotRequest>,
    ) -> Result<Response<csi::CreateVolumeGroupSnapshotResponse>, Status> {
        let until = deadline(&request);
        let request = request.into_inner();
        let name = names::group(&request.name)?;
        parameters::check_snapshot_class(&request.parameters)?;
        if parameters::remote(&request.parameters)?.is_some() {
            return Err(Status::invalid_argument(
                "a snapshot group cannot be backed up; remove the parameter remote from the \
                 VolumeGroupSnapshotClass, and back up each claim with a VolumeSnapshot",
            ));
        }
        let freeze = parameters::freeze(&request.parameters)?;
        let sources: BTreeSet<&String> = request.source_volume_ids.iter().collect();
        if sources.is_empty() {
            return Err(Status::invalid_argument("source_volume_ids is missing"));
        }
        let _guard = self.locks.try_lock(format!("snapshot {name}"))?;
        for source in &sources {
            self.volume(source).await?;
        }
        let existing = self.members(&name).await?;
        let existing: BTreeSet<&String> = existing
            .iter()
            .filter(|snapshot| is_not_failed(snapshot))
            .map(|snapshot| &snapshot.volume)
            .collect();
        if !existing.is_empty() && existing != sources {
            return Err(Status::already_exists(format!(
                "snapshot group {} already exists with different source volumes",
                request.name
            )));
        }
        let specs = sources.into_iter().map(|volume| SnapshotSpec {
            volume: volume.clone(),
            name: name.clone(),
        });
        let created = self
            .create_snapshots_and_wait(specs.collect(), freeze, until)
            .await?;
        let snapshots = created.iter().map(to_csi_snapshot).collect::<Result<_, _>>()?;
        Ok(Response::new(csi::CreateVolumeGroupSnapshotResponse {
            group_snapshot: Some(group(name, snapshots)),
        }))
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<csi::DeleteVolumeGroupSnapshotRequest>,
    ) -> Result<Response<csi::DeleteVolumeGroupSnapshotResponse>, Status> {
        let request = request.into_inner();
        let id = required(&request.group_snapshot_id, "group_snapshot_id")?;
        // Failed members of the group are deleted too.
        for snapshot in self.checked_members(id, &request.snapshot_ids).await? {
            self.delete_snapshot_by_id(&names::snapshot_id(&snapshot.volume, &snapshot.name))
                .await?;
        }
        Ok(Response::new(csi::DeleteVolumeGroupSnapshotResponse {}))
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<csi::GetVolumeGroupSnapshotRequest>,
    ) -> Result<Response<csi::GetVolumeGroupSnapshotResponse>, Status> {
        let request = request.into_inner();
        let id = required(&request.group_snapshot_id, "group_snapshot_id")?;
        let members = self.checked_members(id, &request.snapshot_ids).await?;
        let members: Vec<_> = members
            .iter()
            .filter(|snapshot| is_not_failed(snapshot))
            .map(to_csi_snapshot)
            .collect::<Result<_, _>>()?;
        if members.is_empty() {
            return Err(Status::not_found(format!("snapshot group {id} not found")));
        }
        Ok(Response::new(csi::GetVolumeGroupSnapshotResponse {
            group_snapshot: Some(group(id.to_owned(), members)),
        }))
    }
}

impl Controller {
    /// Returns the existing snapshots of a group.
    async fn members(&self, group: &str) -> Result<Vec<Snapshot>, Status> {
        if !names::is_group_snapshot(group) {
            return Ok(Vec::new());
        }
        let mut all = self.snapshots(None).await?;
        all.retain(|snapshot| snapshot.name == group);
        Ok(all)
    }

    /// Like `members`, but fails if the group exists and one of the snapshot ids in `named` does not belong
    /// to it.
    async fn checked_members(&self, group: &str, named: &[String]) -> Result<Vec<Snapshot>, Status> {
        let members = self.members(group).await?;
        let is_foreign = |id: &&String| names::parse_snapshot_id(id).is_none_or(|(_, name)| name != group);
        if let Some(other) = named.iter().find(is_foreign)
            && !members.is_empty()
        {
            return Err(Status::invalid_argument(format!(
                "snapshot {other} does not belong to group {group}"
            )));
        }
        Ok(members)
    }
}

/// Whether the snapshot exists or is being created.
fn is_not_failed(snapshot: &Snapshot) -> bool {
    snapshot.state != SnapshotState::Failed
}

fn group(id: String, snapshots: Vec<csi::Snapshot>) -> csi::VolumeGroupSnapshot {
    csi::VolumeGroupSnapshot {
        group_snapshot_id: id,
        creation_time: snapshots.first().and_then(|snapshot| snapshot.creation_time),
        ready_to_use: snapshots.iter().all(|snapshot| snapshot.ready_to_use),
        snapshots,
    }
}

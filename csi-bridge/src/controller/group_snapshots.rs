//! Snapshots of several volumes at one moment.
//!
//! All of a group have the same name, which is the group's id: what belongs to it is found without anything being kept.

use std::collections::BTreeSet;

use stor_api::objects::{Snapshot, SnapshotSpec, SnapshotState};
use stor_proto::csi;
use stor_proto::csi::group_controller_service_capability::rpc::Type;
use tonic::{Request, Response, Status};

use super::snapshots::shown;
use super::{Controller, names};
use crate::fields::need;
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
        let sources: BTreeSet<&String> = request.source_volume_ids.iter().collect();
        if sources.is_empty() {
            return Err(Status::invalid_argument("source_volume_ids is missing"));
        }
        let _turn = self.turns.begin(format!("snapshot {name}"))?;
        for source in &sources {
            self.volume(source).await?;
        }
        let known = self.members(&name).await?;
        let known: BTreeSet<&String> = known
            .iter()
            .filter(|one| is_made(one))
            .map(|one| &one.volume)
            .collect();
        if !known.is_empty() && known != sources {
            return Err(Status::already_exists(format!(
                "snapshot {} is of other volumes",
                request.name
            )));
        }
        let wish = sources.into_iter().map(|volume| SnapshotSpec {
            volume: volume.clone(),
            name: name.clone(),
        });
        let made = self.snapped(wish.collect(), until).await?;
        let snapshots = made.iter().map(shown).collect::<Result<_, _>>()?;
        Ok(Response::new(csi::CreateVolumeGroupSnapshotResponse {
            group_snapshot: Some(group(name, snapshots)),
        }))
    }

    async fn delete_volume_group_snapshot(
        &self,
        request: Request<csi::DeleteVolumeGroupSnapshotRequest>,
    ) -> Result<Response<csi::DeleteVolumeGroupSnapshotResponse>, Status> {
        let request = request.into_inner();
        let id = need(&request.group_snapshot_id, "group_snapshot_id")?;
        // What could not be made of it goes as well.
        for one in self.of_group(id, &request.snapshot_ids).await? {
            self.unsnap(&names::snapshot_id(&one.volume, &one.name)).await?;
        }
        Ok(Response::new(csi::DeleteVolumeGroupSnapshotResponse {}))
    }

    async fn get_volume_group_snapshot(
        &self,
        request: Request<csi::GetVolumeGroupSnapshotRequest>,
    ) -> Result<Response<csi::GetVolumeGroupSnapshotResponse>, Status> {
        let request = request.into_inner();
        let id = need(&request.group_snapshot_id, "group_snapshot_id")?;
        let members = self.of_group(id, &request.snapshot_ids).await?;
        let members: Vec<_> = members
            .iter()
            .filter(|one| is_made(one))
            .map(shown)
            .collect::<Result<_, _>>()?;
        if members.is_empty() {
            return Err(Status::not_found(format!("there is no group of snapshots {id}")));
        }
        Ok(Response::new(csi::GetVolumeGroupSnapshotResponse {
            group_snapshot: Some(group(id.to_owned(), members)),
        }))
    }
}

impl Controller {
    /// What there is of a group.
    async fn members(&self, group: &str) -> Result<Vec<Snapshot>, Status> {
        if !names::is_of_group(group) {
            return Ok(Vec::new());
        }
        let mut all = self.snapshots(None).await?;
        all.retain(|one| one.name == group);
        Ok(all)
    }

    /// The same, where the caller names those he knows: others must not be among them.
    async fn of_group(&self, group: &str, named: &[String]) -> Result<Vec<Snapshot>, Status> {
        let members = self.members(group).await?;
        let of_another = |id: &&String| names::of_snapshot_id(id).is_none_or(|(_, name)| name != group);
        if let Some(other) = named.iter().find(of_another)
            && !members.is_empty()
        {
            return Err(Status::invalid_argument(format!(
                "snapshot {other} is not one of group {group}"
            )));
        }
        Ok(members)
    }
}

/// It is there, or on its way.
fn is_made(one: &Snapshot) -> bool {
    one.state != SnapshotState::Failed
}

fn group(id: String, snapshots: Vec<csi::Snapshot>) -> csi::VolumeGroupSnapshot {
    csi::VolumeGroupSnapshot {
        group_snapshot_id: id,
        creation_time: snapshots.first().and_then(|one| one.creation_time),
        ready_to_use: snapshots.iter().all(|one| one.ready_to_use),
        snapshots,
    }
}

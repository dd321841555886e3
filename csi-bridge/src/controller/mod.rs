//! What runs once in a Kubernetes cluster: calls of its sidecars become requests to Stor's controllers.
//!
//! The process keeps nothing that matters. A volume is known to Kubernetes by its name in Stor, a snapshot by `VOLUME@NAME`, members of
//! a group by a name they share; so an answer that was lost, or a process that died, costs nothing but asking again.

mod attach;
mod capacity;
#[cfg(test)]
mod compatibility_tests;
mod create;
mod group_snapshots;
mod modify;
mod names;
mod parameters;
mod snapshot_metadata;
mod snapshots;
mod volumes;

use std::time::Duration;

use stor_api::client::Client;
use stor_proto::csi;
use stor_proto::csi::controller_service_capability::rpc::Type;
use tonic::{Request, Response, Status};

use crate::fields::{capabilities, need};
use crate::identity::Health;
use crate::operation_lock::OneAtATime;
use crate::status_codes::status;
use crate::volume_capability::Access;
use crate::wait::deadline;

const CAPABILITIES: [Type; 15] = [
    Type::CreateDeleteVolume,
    Type::PublishUnpublishVolume,
    Type::PublishReadonly,
    Type::ListVolumes,
    Type::ListVolumesPublishedNodes,
    Type::GetCapacity,
    Type::CreateDeleteSnapshot,
    Type::ListSnapshots,
    Type::GetSnapshot,
    Type::CloneVolume,
    Type::ExpandVolume,
    Type::SingleNodeMultiWriter,
    Type::ModifyVolume,
    Type::GetVolume,
    Type::VolumeCondition,
];

/// How an installation wants it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    /// In which a node that answers has to let go of a volume.
    pub(crate) cut_off: Duration,
    /// Nodes say in which zone they are.
    pub(crate) topology: bool,
    /// Volumes that a node may have; `None`: any number.
    pub(crate) most_volumes: Option<u32>,
}

/// The services of the controller's side.
#[derive(Clone, Debug)]
pub(crate) struct Controller {
    client: Client,
    /// Whom volumes are made for; their names begin with it.
    tenant: String,
    options: Options,
    leaving: attach::Leaving,
    turns: OneAtATime,
}

impl Controller {
    pub(crate) fn new(client: Client, tenant: String, options: Options) -> Self {
        Self {
            client,
            tenant,
            options,
            leaving: attach::Leaving::default(),
            turns: OneAtATime::default(),
        }
    }
}

impl Health for Controller {
    async fn check(&self) -> Result<(), String> {
        let found = self.client.tenant(&self.tenant).await;
        found.map(drop).map_err(|error| {
            let answer = status(&error);
            format!(
                "Stor can't be asked as tenant {}: {}",
                self.tenant,
                answer.message()
            )
        })
    }

    fn serves(&self) -> Vec<csi::plugin_capability::Type> {
        use csi::plugin_capability::service::Type as Service;
        let mut services = vec![
            Service::ControllerService,
            Service::GroupControllerService,
            Service::SnapshotMetadataService,
        ];
        if self.options.topology {
            services.push(Service::VolumeAccessibilityConstraints);
        }
        capabilities(&services)
    }
}

#[tonic::async_trait]
impl csi::controller_server::Controller for Controller {
    async fn create_volume(
        &self,
        request: Request<csi::CreateVolumeRequest>,
    ) -> Result<Response<csi::CreateVolumeResponse>, Status> {
        let until = deadline(&request);
        let volume = self.create(&request.into_inner(), until).await?;
        Ok(Response::new(csi::CreateVolumeResponse { volume: Some(volume) }))
    }

    async fn delete_volume(
        &self,
        request: Request<csi::DeleteVolumeRequest>,
    ) -> Result<Response<csi::DeleteVolumeResponse>, Status> {
        self.delete(need(&request.get_ref().volume_id, "volume_id")?)
            .await?;
        Ok(Response::new(csi::DeleteVolumeResponse {}))
    }

    async fn controller_publish_volume(
        &self,
        request: Request<csi::ControllerPublishVolumeRequest>,
    ) -> Result<Response<csi::ControllerPublishVolumeResponse>, Status> {
        let until = deadline(&request);
        let publish_context = self.attach(&request.into_inner(), until).await?;
        Ok(Response::new(csi::ControllerPublishVolumeResponse {
            publish_context,
        }))
    }

    async fn controller_unpublish_volume(
        &self,
        request: Request<csi::ControllerUnpublishVolumeRequest>,
    ) -> Result<Response<csi::ControllerUnpublishVolumeResponse>, Status> {
        let until = deadline(&request);
        let request = request.into_inner();
        self.detach(need(&request.volume_id, "volume_id")?, &request.node_id, until)
            .await?;
        Ok(Response::new(csi::ControllerUnpublishVolumeResponse {}))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<csi::ValidateVolumeCapabilitiesRequest>,
    ) -> Result<Response<csi::ValidateVolumeCapabilitiesResponse>, Status> {
        let request = request.into_inner();
        let volume = need(&request.volume_id, "volume_id")?;
        if request.volume_capabilities.is_empty() {
            return Err(Status::invalid_argument("volume_capabilities is missing"));
        }
        self.volume(volume).await?;
        let answer = match Access::all(&request.volume_capabilities) {
            Ok(_) => csi::ValidateVolumeCapabilitiesResponse {
                confirmed: Some(csi::validate_volume_capabilities_response::Confirmed {
                    volume_context: request.volume_context,
                    volume_capabilities: request.volume_capabilities,
                    parameters: request.parameters,
                    mutable_parameters: request.mutable_parameters,
                }),
                message: String::new(),
            },
            Err(refused) => csi::ValidateVolumeCapabilitiesResponse {
                confirmed: None,
                message: refused.message().to_owned(),
            },
        };
        Ok(Response::new(answer))
    }

    async fn list_volumes(
        &self,
        request: Request<csi::ListVolumesRequest>,
    ) -> Result<Response<csi::ListVolumesResponse>, Status> {
        Ok(Response::new(self.list(request.get_ref()).await?))
    }

    async fn get_capacity(
        &self,
        request: Request<csi::GetCapacityRequest>,
    ) -> Result<Response<csi::GetCapacityResponse>, Status> {
        Ok(Response::new(self.capacity(request.get_ref()).await?))
    }

    async fn controller_get_capabilities(
        &self,
        _: Request<csi::ControllerGetCapabilitiesRequest>,
    ) -> Result<Response<csi::ControllerGetCapabilitiesResponse>, Status> {
        use csi::controller_service_capability::{Rpc, Type as Kind};
        let capability = |kind: Type| csi::ControllerServiceCapability {
            r#type: Some(Kind::Rpc(Rpc { r#type: kind.into() })),
        };
        let capabilities = CAPABILITIES.into_iter().map(capability).collect();
        Ok(Response::new(csi::ControllerGetCapabilitiesResponse {
            capabilities,
        }))
    }

    async fn create_snapshot(
        &self,
        request: Request<csi::CreateSnapshotRequest>,
    ) -> Result<Response<csi::CreateSnapshotResponse>, Status> {
        let until = deadline(&request);
        let snapshot = self.snap(request.get_ref(), until).await?;
        Ok(Response::new(csi::CreateSnapshotResponse {
            snapshot: Some(snapshot),
        }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<csi::DeleteSnapshotRequest>,
    ) -> Result<Response<csi::DeleteSnapshotResponse>, Status> {
        let id = need(&request.get_ref().snapshot_id, "snapshot_id")?;
        self.is_single(id).await?;
        self.unsnap(id).await?;
        Ok(Response::new(csi::DeleteSnapshotResponse {}))
    }

    async fn list_snapshots(
        &self,
        request: Request<csi::ListSnapshotsRequest>,
    ) -> Result<Response<csi::ListSnapshotsResponse>, Status> {
        Ok(Response::new(self.list_snaps(request.get_ref()).await?))
    }

    async fn get_snapshot(
        &self,
        request: Request<csi::GetSnapshotRequest>,
    ) -> Result<Response<csi::GetSnapshotResponse>, Status> {
        let snapshot = self.snapshot(need(&request.get_ref().snapshot_id, "snapshot_id")?);
        Ok(Response::new(csi::GetSnapshotResponse {
            snapshot: Some(snapshots::shown(&snapshot.await?)?),
        }))
    }

    async fn controller_expand_volume(
        &self,
        request: Request<csi::ControllerExpandVolumeRequest>,
    ) -> Result<Response<csi::ControllerExpandVolumeResponse>, Status> {
        let until = deadline(&request);
        Ok(Response::new(self.expand(request.get_ref(), until).await?))
    }

    async fn controller_get_volume(
        &self,
        request: Request<csi::ControllerGetVolumeRequest>,
    ) -> Result<Response<csi::ControllerGetVolumeResponse>, Status> {
        let volume = self
            .volume(need(&request.get_ref().volume_id, "volume_id")?)
            .await?;
        Ok(Response::new(csi::ControllerGetVolumeResponse {
            status: Some(csi::controller_get_volume_response::VolumeStatus {
                published_node_ids: volumes::nodes(&volume),
                volume_condition: Some(volumes::condition(&volume)),
            }),
            volume: Some(volumes::shown(&volume)),
        }))
    }

    async fn controller_modify_volume(
        &self,
        request: Request<csi::ControllerModifyVolumeRequest>,
    ) -> Result<Response<csi::ControllerModifyVolumeResponse>, Status> {
        let request = request.into_inner();
        self.modify(
            need(&request.volume_id, "volume_id")?,
            &request.mutable_parameters,
        )
        .await?;
        Ok(Response::new(csi::ControllerModifyVolumeResponse {}))
    }
}

//! The CSI controller plugin. It runs once per Kubernetes cluster and translates calls from the sidecars into
//! requests to Stor's controllers.
//!
//! The process holds no essential state. Kubernetes identifies a volume by its Stor name, a snapshot by
//! `VOLUME@NAME`, a backup by `backup:REMOTE/VOLUME@NAME`, and a snapshot group by the name that its members
//! share. A lost response or a crash therefore only costs a retry.

mod affinity;
mod api_client;
mod attach;
mod backup_id;
mod backup_jobs;
mod backups;
mod capacity;
mod class;
#[cfg(test)]
mod compatibility_tests;
mod create;
mod encryption;
pub(crate) mod export;
mod group_snapshots;
mod migrated_parameters;
mod modify;
mod names;
mod nfs_clients;
mod parameters;
mod restore;
mod schedule;
mod snapshot_metadata;
mod snapshots;
mod source;
mod usage;
mod volume_size;
mod volumes;

use std::time::Duration;

use serde::de::DeserializeOwned;
use stor_api::calls::Call;
use stor_api::client::Client;
use stor_api::objects::Page;
use stor_client::transport::Transport;
use stor_proto::csi;
use stor_proto::csi::controller_service_capability::rpc::Type;
use tonic::{Request, Response, Status};

pub(crate) use self::api_client::ApiClient;
use self::backup_id::BackupId;
use self::export::Exports;
use crate::fields::required;
use crate::identity::Health;
use crate::operation_lock::OperationLocks;
use crate::status_codes::status;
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

/// Settings of the controller plugin.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options {
    /// Time that an online node has to release a volume before it is fenced.
    pub(crate) fence_timeout: Duration,
    /// Whether nodes report their zone.
    pub(crate) topology: bool,
    /// Maximum number of volumes per node, or `None` for no limit.
    pub(crate) max_volumes: Option<u32>,
}

/// The gRPC services of the controller plugin.
#[derive(Clone, Debug)]
pub(crate) struct Controller {
    api: ApiClient,
    /// The tenant that owns the volumes. Its name is the prefix of their names.
    tenant: String,
    options: Options,
    /// Absent if `ReadWriteMany` file systems are turned off.
    exports: Option<Exports>,
    pending_detaches: attach::PendingDetaches,
    reported_failures: backup_jobs::ReportedFailures,
    locks: OperationLocks,
}

impl Controller {
    pub(crate) fn new(api: ApiClient, tenant: String, options: Options, exports: Option<Exports>) -> Self {
        Self {
            api,
            tenant,
            options,
            exports,
            pending_detaches: attach::PendingDetaches::default(),
            reported_failures: backup_jobs::ReportedFailures::default(),
            locks: OperationLocks::default(),
        }
    }

    fn client(&self) -> Client {
        self.api.current()
    }

    /// Sends a call, and converts its error to a gRPC status.
    async fn send<R>(&self, call: Call<R>) -> Result<R, Status> {
        self.client().send(call).await.map_err(|error| status(&error))
    }

    /// Like [`Self::send`], for all pages of a list.
    async fn all<T: DeserializeOwned>(&self, list: Call<Page<T>>) -> Result<Vec<T>, Status> {
        self.client().list(list).await.map_err(|error| status(&error))
    }
}

impl Transport for Controller {
    type Error = Status;

    async fn find<R: Send>(&self, read: Call<R>) -> Result<Option<R>, Status> {
        self.client().find(read).await.map_err(|error| status(&error))
    }
}

impl Health for Controller {
    async fn check(&self) -> Result<(), String> {
        let found = self.client().tenant(&self.tenant).await;
        found.map(drop).map_err(|error| {
            let failure = status(&error);
            format!(
                "cannot access the Stor API as tenant {}: {}",
                self.tenant,
                failure.message()
            )
        })
    }

    fn has_topology(&self) -> bool {
        self.options.topology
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
        self.delete_volume_named(required(&request.get_ref().volume_id, "volume_id")?)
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
        self.detach(
            required(&request.volume_id, "volume_id")?,
            &request.node_id,
            until,
        )
        .await?;
        Ok(Response::new(csi::ControllerUnpublishVolumeResponse {}))
    }

    async fn validate_volume_capabilities(
        &self,
        request: Request<csi::ValidateVolumeCapabilitiesRequest>,
    ) -> Result<Response<csi::ValidateVolumeCapabilitiesResponse>, Status> {
        let request = request.into_inner();
        let volume = required(&request.volume_id, "volume_id")?;
        if request.volume_capabilities.is_empty() {
            return Err(Status::invalid_argument("volume_capabilities is missing"));
        }
        self.volume(volume).await?;
        let response = match self.supported(&request.volume_capabilities) {
            Ok(_) => csi::ValidateVolumeCapabilitiesResponse {
                confirmed: Some(csi::validate_volume_capabilities_response::Confirmed {
                    volume_context: request.volume_context,
                    volume_capabilities: request.volume_capabilities,
                    parameters: request.parameters,
                    mutable_parameters: request.mutable_parameters,
                }),
                message: String::new(),
            },
            Err(rejection) => csi::ValidateVolumeCapabilitiesResponse {
                confirmed: None,
                message: rejection.message().to_owned(),
            },
        };
        Ok(Response::new(response))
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
        let request = request.get_ref();
        parameters::check_snapshot_class(&request.parameters)?;
        let snapshot = match parameters::remote(&request.parameters)? {
            Some(remote) => self.create_backup(request, remote, until).await?,
            None => self.create_single_snapshot(request, until).await?,
        };
        Ok(Response::new(csi::CreateSnapshotResponse {
            snapshot: Some(snapshot),
        }))
    }

    async fn delete_snapshot(
        &self,
        request: Request<csi::DeleteSnapshotRequest>,
    ) -> Result<Response<csi::DeleteSnapshotResponse>, Status> {
        let id = required(&request.get_ref().snapshot_id, "snapshot_id")?;
        if let Some(backup) = BackupId::parse(id) {
            self.delete_backup(backup, deadline(&request)).await?;
        } else {
            self.check_not_in_group(id).await?;
            self.delete_snapshot_by_id(id).await?;
        }
        Ok(Response::new(csi::DeleteSnapshotResponse {}))
    }

    async fn list_snapshots(
        &self,
        request: Request<csi::ListSnapshotsRequest>,
    ) -> Result<Response<csi::ListSnapshotsResponse>, Status> {
        Ok(Response::new(self.list_snapshot_page(request.get_ref()).await?))
    }

    async fn get_snapshot(
        &self,
        request: Request<csi::GetSnapshotRequest>,
    ) -> Result<Response<csi::GetSnapshotResponse>, Status> {
        let id = required(&request.get_ref().snapshot_id, "snapshot_id")?;
        let snapshot = if let Some(backup) = BackupId::parse(id) {
            let found = self.backup_status(backup).await?;
            found.ok_or_else(|| self.backup_not_found(backup))?
        } else {
            snapshots::to_csi_snapshot(&self.snapshot(id).await?)?
        };
        Ok(Response::new(csi::GetSnapshotResponse {
            snapshot: Some(snapshot),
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
            .volume(required(&request.get_ref().volume_id, "volume_id")?)
            .await?;
        Ok(Response::new(csi::ControllerGetVolumeResponse {
            status: Some(csi::controller_get_volume_response::VolumeStatus {
                published_node_ids: volumes::nodes(&volume, &self.nfs_clients().await?),
                volume_condition: Some(volumes::condition(&volume)),
            }),
            volume: Some(volumes::to_csi_volume(&volume)),
        }))
    }

    async fn controller_modify_volume(
        &self,
        request: Request<csi::ControllerModifyVolumeRequest>,
    ) -> Result<Response<csi::ControllerModifyVolumeResponse>, Status> {
        let request = request.into_inner();
        self.modify(
            required(&request.volume_id, "volume_id")?,
            &request.mutable_parameters,
        )
        .await?;
        Ok(Response::new(csi::ControllerModifyVolumeResponse {}))
    }
}

//! The CSI node plugin. It runs on every node, where it formats and mounts the devices of attached volumes
//! and publishes them to pods.
//!
//! ```text
//! stage     device ─► (file system, once) ─► mounted at the staging path     block: the device is checked
//! publish   staging path ─► bound to the pod's path                            block: the device's node bound to a file
//! ```
//!
//! No call needs stored state. The kernel reports what is mounted where, the satellite maps volumes to devices,
//! and the catalogue decides whether a volume may be formatted. Every call can therefore be retried, even
//! after a restart. Unpublishing and unstaging need only the kernel.

mod corruption;
mod filesystem;
mod health;
mod layout;
mod mount_failure;
mod mounts;
mod nfs_client;
pub(crate) mod nfs_server;
mod publish;
mod read_only_device;
mod satellite;
mod stage;
mod stage_tracker;
mod trim;
mod unmount;
mod volume_stats;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use stor_host::lock;
use stor_proto::csi;
use stor_proto::csi::node_service_capability::rpc::Type;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::fields::{ZONE, path, required};
use crate::identity::Health;
use crate::operation_lock::{OperationGuard, OperationLocks};
use crate::wait::Wait;
use crate::wait::deadline;
use satellite::Satellite;
use stage_tracker::StagingTracker;
pub(crate) use trim::TrimSettings;
use unmount::Unmounts;

const CAPABILITIES: [Type; 5] = [
    Type::StageUnstageVolume,
    Type::GetVolumeStats,
    Type::ExpandVolume,
    Type::VolumeCondition,
    Type::SingleNodeMultiWriter,
];

/// Limits of the node plugin.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Maximum number of volumes, or 0 for no limit.
    pub(crate) volumes: u32,
    /// How long unpublishing and unstaging wait for a volume that does not serve I/O, or for a staging
    /// operation to finish.
    pub(crate) unmount: Duration,
}

/// The gRPC services of the node plugin.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    satellite: Satellite,
    unmounts: Unmounts,
    limits: Limits,
    /// The zone of this node, or empty if none is configured.
    zone: String,
    locks: OperationLocks,
    stagings: StagingTracker,
    /// The volumes whose dead file system is being replaced. The kubelet still considers them staged.
    remounts: Arc<Mutex<BTreeSet<String>>>,
    trims: Option<Arc<trim::Schedule>>,
}

impl Node {
    pub(crate) fn new(satellite: &Path, limits: Limits, zone: String) -> Self {
        let satellite = Satellite::new(satellite);
        Self {
            unmounts: Unmounts::new(satellite.clone(), limits.unmount),
            satellite,
            limits,
            zone,
            locks: OperationLocks::default(),
            stagings: StagingTracker::default(),
            remounts: Arc::default(),
            trims: None,
        }
    }

    fn remounts(&self) -> MutexGuard<'_, BTreeSet<String>> {
        lock(&self.remounts)
    }

    fn lock_volume(&self, volume: &str) -> Result<OperationGuard, Status> {
        self.locks.try_lock(format!("volume {volume}"))
    }

    /// Locks a pod's target path. This lock is independent of the volume lock, which another call may hold
    /// while it waits.
    fn lock_path(&self, path: &Path) -> Result<OperationGuard, Status> {
        self.locks.try_lock(format!("path {}", path.display()))
    }

    /// Locks the volume for unstaging, after cancelling any staging operation in progress. Returns `None` if
    /// that operation does not finish within the unmount timeout; it then undoes its own mount whenever it
    /// finishes.
    async fn lock_for_unstage(&self, volume: &str, until: Instant) -> Result<Option<OperationGuard>, Status> {
        let Some(since) = self.stagings.cancel(volume) else {
            return self.lock_volume(volume).map(Some);
        };
        let unmount_deadline = since + self.limits.unmount;
        let mut wait = Wait::new(until.min(unmount_deadline), format!("volume {volume}"));
        loop {
            if let Ok(guard) = self.lock_volume(volume) {
                return Ok(Some(guard));
            }
            match wait.pause("its staging has not finished yet").await {
                Ok(()) => {}
                Err(timed_out) if until < unmount_deadline => return Err(timed_out),
                Err(_) => {
                    tracing::error!(
                        volume,
                        "timed out waiting for staging to finish; unstaging the volume anyway"
                    );
                    return Ok(None);
                }
            }
        }
    }
}

impl Health for Node {
    async fn check(&self) -> Result<(), String> {
        let node = self.satellite.node().await;
        node.map(drop).map_err(|error| error.message().to_owned())
    }

    fn has_topology(&self) -> bool {
        !self.zone.is_empty()
    }
}

/// Runs `work` in a separate task, so that it is not interrupted when Kubernetes cancels the call (for
/// example during the check of a large file system). A retried call gets `ABORTED` until the work has
/// finished.
async fn run_detached<T: Send + 'static>(
    until: Instant,
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<T, Status> {
    match tokio::time::timeout_at(until, tokio::spawn(work)).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(Status::unavailable("the driver is shutting down")),
        Err(_) => Err(Status::aborted("the operation is still in progress; retry later")),
    }
}

#[tonic::async_trait]
impl csi::node_server::Node for Node {
    async fn node_stage_volume(
        &self,
        request: Request<csi::NodeStageVolumeRequest>,
    ) -> Result<Response<csi::NodeStageVolumeResponse>, Status> {
        let until = deadline(&request);
        let (node, request) = (self.clone(), request.into_inner());
        run_detached(until, async move { node.stage(&request, until).await }).await?;
        Ok(Response::new(csi::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<csi::NodeUnstageVolumeRequest>,
    ) -> Result<Response<csi::NodeUnstageVolumeResponse>, Status> {
        let until = deadline(&request);
        let request = request.into_inner();
        let volume = required(&request.volume_id, "volume_id")?;
        let staging = path(&request.staging_target_path, "staging_target_path")?;
        let _guard = self.lock_for_unstage(volume, until).await?;
        self.remounts().remove(volume);
        // Other mounts of the device stay. An unstage can arrive after the next publish, whose task would otherwise
        // write to the node's own disk.
        self.unmounts.unstage(volume, &staging, until).await?;
        tracing::info!(volume, staging = %staging.display(), "unstaged");
        Ok(Response::new(csi::NodeUnstageVolumeResponse {}))
    }

    async fn node_publish_volume(
        &self,
        request: Request<csi::NodePublishVolumeRequest>,
    ) -> Result<Response<csi::NodePublishVolumeResponse>, Status> {
        let until = deadline(&request);
        self.publish(request.get_ref(), until).await?;
        Ok(Response::new(csi::NodePublishVolumeResponse {}))
    }

    async fn node_unpublish_volume(
        &self,
        request: Request<csi::NodeUnpublishVolumeRequest>,
    ) -> Result<Response<csi::NodeUnpublishVolumeResponse>, Status> {
        let until = deadline(&request);
        let request = request.into_inner();
        let volume = required(&request.volume_id, "volume_id")?;
        let target = path(&request.target_path, "target_path")?;
        let _guard = self.lock_path(&target)?;
        self.unmounts.unmount(volume, &target, until).await?;
        read_only_device::remove(&target, until).await?;
        mounts::remove(&target)?;
        tracing::info!(volume, target = %target.display(), "unpublished");
        Ok(Response::new(csi::NodeUnpublishVolumeResponse {}))
    }

    async fn node_get_volume_stats(
        &self,
        request: Request<csi::NodeGetVolumeStatsRequest>,
    ) -> Result<Response<csi::NodeGetVolumeStatsResponse>, Status> {
        let until = deadline(&request);
        let request = request.into_inner();
        let volume = required(&request.volume_id, "volume_id")?;
        let at = path(&request.volume_path, "volume_path")?;
        Ok(Response::new(self.usage(volume, &at, until).await?))
    }

    async fn node_expand_volume(
        &self,
        request: Request<csi::NodeExpandVolumeRequest>,
    ) -> Result<Response<csi::NodeExpandVolumeResponse>, Status> {
        let until = deadline(&request);
        let (node, request) = (self.clone(), request.into_inner());
        let capacity_bytes = run_detached(until, async move { node.expand(&request, until).await }).await?;
        Ok(Response::new(csi::NodeExpandVolumeResponse { capacity_bytes }))
    }

    async fn node_get_capabilities(
        &self,
        _: Request<csi::NodeGetCapabilitiesRequest>,
    ) -> Result<Response<csi::NodeGetCapabilitiesResponse>, Status> {
        use csi::node_service_capability::{Rpc, Type as Kind};
        let capability = |kind: Type| csi::NodeServiceCapability {
            r#type: Some(Kind::Rpc(Rpc { r#type: kind.into() })),
        };
        Ok(Response::new(csi::NodeGetCapabilitiesResponse {
            capabilities: CAPABILITIES.into_iter().map(capability).collect(),
        }))
    }

    async fn node_get_info(
        &self,
        _: Request<csi::NodeGetInfoRequest>,
    ) -> Result<Response<csi::NodeGetInfoResponse>, Status> {
        let zone = (!self.zone.is_empty()).then(|| csi::Topology {
            segments: [(ZONE.0.to_owned(), self.zone.clone())].into(),
        });
        Ok(Response::new(csi::NodeGetInfoResponse {
            node_id: self.satellite.node().await?,
            max_volumes_per_node: self.limits.volumes.into(),
            accessible_topology: zone,
        }))
    }
}

//! What runs on every node: the devices of attached volumes are made file systems, mounted, and given to pods.
//!
//! ```text
//! stage     device ─► (file system, once) ─► mounted at the staging path     block: the device is checked
//! publish   staging path ─► bound to the pod's path                            block: the device's node bound to a file
//! ```
//!
//! Nothing is kept here: what is mounted where is asked of the kernel, whose device is which of the satellite, and whether a
//! file system may be made of the catalogue. So every call can be repeated, after a restart too. Taking away needs the kernel alone.

mod corruption;
mod filesystem;
mod mounts;
mod publish;
mod satellite;
mod stage;
mod stage_tracker;
mod unmount;
mod volume_stats;

use std::path::Path;
use std::time::Duration;

use stor_proto::csi;
use stor_proto::csi::node_service_capability::rpc::Type;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use crate::fields::{self, ZONE, need, path};
use crate::identity::Health;
use crate::operation_lock::{OneAtATime, Turn};
use crate::wait::Patience;
use crate::wait::deadline;
use satellite::Satellite;
use stage_tracker::Stagings;
use unmount::Unmounts;

const CAPABILITIES: [Type; 5] = [
    Type::StageUnstageVolume,
    Type::GetVolumeStats,
    Type::ExpandVolume,
    Type::VolumeCondition,
    Type::SingleNodeMultiWriter,
];

/// What a node may be asked for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    /// Volumes; 0: any number.
    pub(crate) volumes: u32,
    /// For how long whoever takes a volume away waits for one that does not serve, or for its staging to end.
    pub(crate) unmount: Duration,
}

/// The services of a node's side.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    satellite: Satellite,
    unmounts: Unmounts,
    limits: Limits,
    /// Where it is; empty: nobody says.
    zone: String,
    turns: OneAtATime,
    stagings: Stagings,
}

impl Node {
    pub(crate) fn new(satellite: &Path, limits: Limits, zone: String) -> Self {
        let satellite = Satellite::new(satellite);
        Self {
            unmounts: Unmounts::new(satellite.clone(), limits.unmount),
            satellite,
            limits,
            zone,
            turns: OneAtATime::default(),
            stagings: Stagings::default(),
        }
    }

    fn turn(&self, volume: &str) -> Result<Turn, Status> {
        self.turns.begin(format!("volume {volume}"))
    }

    /// One call at a time for the path of a pod, whatever the volume is waited for.
    fn turn_at(&self, path: &Path) -> Result<Turn, Status> {
        self.turns.begin(format!("path {}", path.display()))
    }

    /// A kubelet whose directory was moved leaves mounts behind that nobody asks for any more. They would keep the device in use until
    /// the node is cut off from it, with what is not written out yet.
    async fn unmount_left(&self, volume: &str, staging: &Path, until: Instant) -> Result<(), Status> {
        let unreadable = |error| stage::unreadable(&error);
        let Some(is) = mounts::at(staging).map_err(unreadable)? else {
            return Ok(());
        };
        for left in mounts::elsewhere(is.device, &[staging]).map_err(unreadable)? {
            let path = left.display();
            match self.unmounts.unmount(volume, &left, until).await {
                Ok(()) => tracing::warn!(volume, %path, "was mounted there as well, and is not any more"),
                Err(why) => tracing::warn!(volume, %path, why = why.message(), "is mounted there as well"),
            }
        }
        Ok(())
    }

    /// The turn of who takes a volume from the node: a staging that is under way has to end. `None`: it does not in the time that an
    /// unmount has; whenever it ends, it leaves nothing behind.
    async fn last_turn(&self, volume: &str, until: Instant) -> Result<Option<Turn>, Status> {
        let Some(since) = self.stagings.end(volume) else {
            return self.turn(volume).map(Some);
        };
        let last = since + self.limits.unmount;
        let mut patience = Patience::new(until.min(last), format!("volume {volume}"));
        loop {
            if let Ok(turn) = self.turn(volume) {
                return Ok(Some(turn));
            }
            match patience.wait("its staging has not ended yet").await {
                Ok(()) => {}
                Err(late) if until < last => return Err(late),
                Err(_) => {
                    tracing::error!(
                        volume,
                        "its staging does not end; it is taken from the node without"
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

    fn serves(&self) -> Vec<csi::plugin_capability::Type> {
        use csi::plugin_capability::service::Type as Service;
        let mut services = vec![Service::ControllerService];
        if !self.zone.is_empty() {
            services.push(Service::VolumeAccessibilityConstraints);
        }
        fields::capabilities(&services)
    }
}

/// Does what must not be cut off when Kubernetes gives the call up, such as the check of a large file system. Whoever asks
/// again hears that it is at work, until it is done.
async fn apart<T: Send + 'static>(
    until: Instant,
    work: impl Future<Output = Result<T, Status>> + Send + 'static,
) -> Result<T, Status> {
    match tokio::time::timeout_at(until, tokio::spawn(work)).await {
        Ok(Ok(done)) => done,
        Ok(Err(_)) => Err(Status::unavailable("the driver ends")),
        Err(_) => Err(Status::aborted("it takes longer, and goes on; ask again")),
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
        apart(until, async move { node.stage(&request, until).await }).await?;
        Ok(Response::new(csi::NodeStageVolumeResponse {}))
    }

    async fn node_unstage_volume(
        &self,
        request: Request<csi::NodeUnstageVolumeRequest>,
    ) -> Result<Response<csi::NodeUnstageVolumeResponse>, Status> {
        let until = deadline(&request);
        let request = request.into_inner();
        let volume = need(&request.volume_id, "volume_id")?;
        let staging = path(&request.staging_target_path, "staging_target_path")?;
        let _turn = self.last_turn(volume, until).await?;
        self.unmount_left(volume, &staging, until).await?;
        self.unmounts.unmount(volume, &staging, until).await?;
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
        let volume = need(&request.volume_id, "volume_id")?;
        let target = path(&request.target_path, "target_path")?;
        let _turn = self.turn_at(&target)?;
        self.unmounts.unmount(volume, &target, until).await?;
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
        let volume = need(&request.volume_id, "volume_id")?;
        let at = path(&request.volume_path, "volume_path")?;
        Ok(Response::new(self.usage(volume, &at, until).await?))
    }

    async fn node_expand_volume(
        &self,
        request: Request<csi::NodeExpandVolumeRequest>,
    ) -> Result<Response<csi::NodeExpandVolumeResponse>, Status> {
        let until = deadline(&request);
        let (node, request) = (self.clone(), request.into_inner());
        let capacity_bytes = apart(until, async move { node.expand(&request, until).await }).await?;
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

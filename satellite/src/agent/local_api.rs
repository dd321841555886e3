//! The satellite's local API for processes on its node, such as the CSI driver. It reports which device
//! belongs to a volume and whether the volume may be formatted. It is served on `STATE/local.sock`; see
//! `proto/local.proto`.
//!
//! Responses come from memory and from the kernel. The catalogue is queried only for a volume that was
//! unformatted in the last desired state, so a volume that has been used can be mounted without any
//! controller.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use stor_encryption::Passphrase;
use stor_proto::local as proto;
use stor_proto::local::local_server::{Local, LocalServer};
use stor_proto::satellite::{EngineState, EngineStatus};
use stor_replication::ids::{Epoch, VolumeId};
use tokio::net::UnixListener;
use tokio::sync::{broadcast, watch};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

use super::status::SharedStatus;
use crate::attach::kernel::KernelDevices;
use crate::attach::keys::Keys;
use crate::catalogue_requests::{CatalogueClient, CatalogueRequest, Reply};
use crate::desired::volume_row::Volume;
use crate::desired::{Desired, DesiredEngine};

/// Timeout of a catalogue request. The client retries after a timeout.
const CATALOGUE_TIMEOUT: Duration = Duration::from_secs(8);
/// Maximum number of concurrent calls per connection.
pub(super) const MAX_CONCURRENT_CALLS: usize = 32;

/// A volume that the desired state attaches on this node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Attached {
    name: String,
    volume: VolumeId,
    epoch: Epoch,
    size: u64,
    blank: bool,
    read_only: bool,
    transport: &'static str,
}

/// Returns the volumes that the desired state attaches on this node.
pub(super) fn attached(desired: &Desired) -> Vec<Attached> {
    let to_attached = |(volume, engine): (&VolumeId, &DesiredEngine)| Attached {
        name: engine.volume.name.clone(),
        volume: *volume,
        epoch: engine.volume.row.view.epoch,
        size: engine.volume.row.size,
        blank: engine.volume.blank,
        read_only: engine.read_only,
        transport: engine.transport.as_str(),
    };
    // An engine without a device only runs the offline resync of a detached volume.
    let is_used = |(_, engine): &(&VolumeId, &DesiredEngine)| !engine.stop && engine.transport.has_clients();
    desired.engines.iter().filter(is_used).map(to_attached).collect()
}

/// The gRPC service behind `local.sock`.
#[derive(Clone, Debug)]
pub(super) struct LocalApi {
    pub(super) node: String,
    pub(super) attached: watch::Receiver<Vec<Attached>>,
    pub(super) status: watch::Receiver<Option<SharedStatus>>,
    pub(super) devices: Arc<KernelDevices>,
    pub(super) keys: Arc<Keys>,
    pub(super) asker: CatalogueClient,
    pub(super) renewals: broadcast::Sender<VolumeId>,
}

impl LocalApi {
    /// Serves requests until the future is dropped. The state directory is locked, so an existing socket file
    /// is stale and can be removed.
    pub(super) async fn serve(self, socket: &Path) -> io::Result<()> {
        match std::fs::remove_file(socket) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(socket)?;
        tonic::transport::Server::builder()
            .concurrency_limit_per_connection(MAX_CONCURRENT_CALLS)
            .add_service(LocalServer::new(self))
            .serve_with_incoming(UnixListenerStream::new(listener))
            .await
            .map_err(io::Error::other)
    }

    fn find(&self, name: &str) -> Result<Attached, Status> {
        let attached = self.attached.borrow();
        let found = attached.iter().find(|one| one.name == name).cloned();
        found.ok_or_else(|| Status::not_found(format!("volume {name} is not attached on node {}", self.node)))
    }

    fn status(&self, attached: &Attached) -> Option<EngineStatus> {
        let id = attached.volume.to_string();
        let status = self.status.borrow().clone()?;
        status.lock().engine(&id).cloned()
    }

    /// Asks the catalogue whether the volume is unformatted. With `used`, marks the volume as used first.
    async fn query_blank(&self, attached: &Attached, used: bool) -> Result<bool, Status> {
        // The engine may have restarted with a newer epoch since the last desired state was received.
        let epoch = self
            .status(attached)
            .map_or(attached.epoch, |engine| attached.epoch.max(Epoch(engine.epoch)));
        let request = self
            .asker
            .request(attached.volume, CatalogueRequest::Contents { epoch, used });
        let response = tokio::time::timeout(CATALOGUE_TIMEOUT, request).await;
        let name = &attached.name;
        // A read-only attachment never formats the volume, and may be on another node than the primary.
        let is_ours =
            |volume: &Volume| attached.read_only || volume.row.owner.as_deref() == Some(self.node.as_str());
        match response {
            Ok(Ok(Reply::Row(volume))) if !is_ours(&volume) => Err(Status::aborted(format!(
                "volume {name} is no longer attached on node {}",
                self.node
            ))),
            Ok(Ok(Reply::Row(volume))) => Ok(volume.blank),
            Ok(Ok(Reply::Rejected { message, .. })) => Err(Status::aborted(message)),
            Ok(Err(_)) => Err(Status::unavailable("the satellite is shutting down")),
            Err(_) => Err(Status::unavailable(format!(
                "cannot determine whether volume {name} has been used: no controller is responding"
            ))),
        }
    }
}

#[tonic::async_trait]
impl Local for LocalApi {
    async fn node(&self, _: Request<proto::NodeRequest>) -> Result<Response<proto::NodeReply>, Status> {
        Ok(Response::new(proto::NodeReply {
            node: self.node.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn device(
        &self,
        request: Request<proto::DeviceRequest>,
    ) -> Result<Response<proto::DeviceReply>, Status> {
        let attached = self.find(&request.get_ref().volume)?;
        let status = self.status(&attached).unwrap_or_default();
        let (devices, volume) = (Arc::clone(&self.devices), attached.volume);
        // Ask the kernel instead of following the symbolic link.
        let found = tokio::task::spawn_blocking(move || devices.device(volume)).await;
        let found = found.map_err(|error| Status::unavailable(error.to_string()))?;
        let found = found.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut reply = proto::DeviceReply {
            volume_id: attached.volume.to_string(),
            size_bytes: attached.size,
            read_only: attached.read_only,
            serves: status.state() == EngineState::Serving,
            reason: status.reason,
            fenced: status.fenced,
            locked: status.locked,
            transport: attached.transport.to_owned(),
            ..proto::DeviceReply::default()
        };
        if let Some((device, keeps_size)) = found {
            let number = rustix::fs::stat(&device)
                .map_err(|error| Status::unavailable(format!("{}: {error}", device.display())))?
                .st_rdev;
            (reply.major, reply.minor) = (rustix::fs::major(number), rustix::fs::minor(number));
            reply.device = device.display().to_string();
            reply.keeps_size = keeps_size;
        }
        Ok(Response::new(reply))
    }

    async fn blank(
        &self,
        request: Request<proto::BlankRequest>,
    ) -> Result<Response<proto::BlankReply>, Status> {
        let attached = self.find(&request.get_ref().volume)?;
        let blank = attached.blank && self.query_blank(&attached, false).await?;
        Ok(Response::new(proto::BlankReply { blank }))
    }

    async fn r#use(&self, request: Request<proto::UseRequest>) -> Result<Response<proto::UseReply>, Status> {
        let attached = self.find(&request.get_ref().volume)?;
        if attached.blank && self.query_blank(&attached, true).await? {
            return Err(Status::aborted(format!(
                "volume {} is still marked as unformatted in the catalogue; retry later",
                attached.name
            )));
        }
        Ok(Response::new(proto::UseReply {}))
    }

    async fn renew(
        &self,
        request: Request<proto::RenewRequest>,
    ) -> Result<Response<proto::RenewReply>, Status> {
        // The send fails only if no volume has a task.
        _ = self.renewals.send(self.find(&request.get_ref().volume)?.volume);
        Ok(Response::new(proto::RenewReply {}))
    }

    async fn unlock(
        &self,
        request: Request<proto::UnlockRequest>,
    ) -> Result<Response<proto::UnlockReply>, Status> {
        let request = request.into_inner();
        let attached = self.find(&request.volume)?;
        let unlock = async {
            self.keys
                .offer(attached.volume, Passphrase::new(&request.passphrase)?)
                .await
        };
        unlock.await.map_err(|error| {
            Status::permission_denied(format!("cannot unlock volume {}: {error}", attached.name))
        })?;
        Ok(Response::new(proto::UnlockReply {}))
    }
}

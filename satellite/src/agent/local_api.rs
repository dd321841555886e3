//! What the satellite tells programs of its node, such as the Kubernetes driver: whose device is which, and whether a file
//! system may be made on it. `STATE/local.sock`, see `proto/local.proto`.
//!
//! Answers come out of memory and from the kernel. The catalogue is asked only about a volume that was blank when it was last
//! heard of; one that was used is mounted without any controller.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use stor_proto::local as proto;
use stor_proto::local::local_server::{Local, LocalServer};
use stor_proto::satellite::{EngineState, EngineStatus, Status as Seen};
use stor_replication::ids::{Epoch, VolumeId};
use tokio::net::UnixListener;
use tokio::sync::watch;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

use crate::attach::kernel::KernelDevices;
use crate::catalogue_requests::{Asker, Question, Reply};
use crate::desired::volume_row::Volume;
use crate::desired::{Desired, TransportKind, WantedEngine};

/// For an answer of the catalogue; whoever asks comes again.
const CATALOGUE: Duration = Duration::from_secs(8);
/// Calls at work on one connection.
const AT_ONCE: usize = 32;

/// A volume that is to be attached here.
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

/// All of them.
pub(super) fn attached(desired: &Desired) -> Vec<Attached> {
    let one = |(volume, engine): (&VolumeId, &WantedEngine)| Attached {
        name: engine.volume.name.clone(),
        volume: *volume,
        epoch: engine.volume.row.view.epoch,
        size: engine.volume.row.size,
        blank: engine.volume.blank,
        read_only: engine.read_only,
        transport: engine.transport.word(),
    };
    // An engine without a device heals a volume that nobody has.
    let is_used =
        |(_, engine): &(&VolumeId, &WantedEngine)| !engine.stop && engine.transport != TransportKind::None;
    desired.engines.iter().filter(is_used).map(one).collect()
}

/// See the module.
#[derive(Clone, Debug)]
pub(super) struct Door {
    pub(super) node: String,
    pub(super) attached: watch::Receiver<Vec<Attached>>,
    pub(super) status: watch::Receiver<Option<Arc<Seen>>>,
    pub(super) devices: Arc<KernelDevices>,
    pub(super) asker: Asker,
}

impl Door {
    /// Listens until it is dropped. The state directory is locked: a socket that is there is nobody's.
    pub(super) async fn serve(self, socket: &Path) -> io::Result<()> {
        match std::fs::remove_file(socket) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let listener = UnixListener::bind(socket)?;
        tonic::transport::Server::builder()
            .concurrency_limit_per_connection(AT_ONCE)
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

    fn status(&self, one: &Attached) -> Option<EngineStatus> {
        let id = one.volume.to_string();
        let status = self.status.borrow();
        let mut engines = status.as_ref()?.engines.iter();
        engines.find(|engine| engine.volume_id == id).cloned()
    }

    /// Whether the volume is blank to the catalogue; with `used`, it is not any more.
    async fn contents(&self, one: &Attached, used: bool) -> Result<bool, Status> {
        // The engine may have begun anew since the catalogue was last heard.
        let epoch = self
            .status(one)
            .map_or(one.epoch, |is| one.epoch.max(Epoch(is.epoch)));
        let asked = self.asker.ask(one.volume, Question::Contents { epoch, used });
        let answer = tokio::time::timeout(CATALOGUE, asked).await;
        let name = &one.name;
        // Who only reads does not do anything with a blank volume, and may have it beside the node whose engine serves it.
        let is_ours =
            |volume: &Volume| one.read_only || volume.row.owner.as_deref() == Some(self.node.as_str());
        match answer {
            Ok(Ok(Reply::Row(volume))) if !is_ours(&volume) => Err(Status::aborted(format!(
                "volume {name} is not attached on node {} any more",
                self.node
            ))),
            Ok(Ok(Reply::Row(volume))) => Ok(volume.blank),
            Ok(Ok(Reply::Refused { message, .. })) => Err(Status::aborted(message)),
            Ok(Err(_)) => Err(Status::unavailable("the satellite ends")),
            Err(_) => Err(Status::unavailable(format!(
                "no controller answers, and without one nobody knows whether volume {name} was used"
            ))),
        }
    }
}

#[tonic::async_trait]
impl Local for Door {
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
        let one = self.find(&request.get_ref().volume)?;
        let status = self.status(&one).unwrap_or_default();
        let (devices, volume) = (Arc::clone(&self.devices), one.volume);
        // What the kernel says, not what a name points to.
        let found = tokio::task::spawn_blocking(move || devices.device(volume)).await;
        let found = found.map_err(|error| Status::unavailable(error.to_string()))?;
        let found = found.map_err(|error| Status::unavailable(error.to_string()))?;
        let mut reply = proto::DeviceReply {
            volume_id: one.volume.to_string(),
            size_bytes: one.size,
            read_only: one.read_only,
            serves: status.state() == EngineState::Serving,
            reason: status.reason,
            cut_off: status.cut_off,
            transport: one.transport.to_owned(),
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
        let one = self.find(&request.get_ref().volume)?;
        let blank = one.blank && self.contents(&one, false).await?;
        Ok(Response::new(proto::BlankReply { blank }))
    }

    async fn r#use(&self, request: Request<proto::UseRequest>) -> Result<Response<proto::UseReply>, Status> {
        let one = self.find(&request.get_ref().volume)?;
        if one.blank && self.contents(&one, true).await? {
            return Err(Status::aborted(format!(
                "volume {} is still blank to the catalogue; ask again",
                one.name
            )));
        }
        Ok(Response::new(proto::UseReply {}))
    }
}

//! Client for the local API of the node's satellite.

use std::collections::HashMap;
use std::fs::File;
use std::io::{Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::time::Duration;

use stor_api::name::TransportKind;
use stor_proto::local;
use stor_proto::local::local_client::LocalClient;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::filesystem::{self, FilesystemInfo};
use crate::wait::Wait;
use crate::{key_secret, unix_channel};

/// Timeout of a request to the satellite. The satellite responds from memory, except when it must ask the
/// catalogue whether a volume is unformatted.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Time within which the satellite learns of a new attachment. After that, the volume is treated as not
/// attached.
const ATTACHMENT_TIMEOUT: Duration = Duration::from_secs(4);

/// A gRPC client for the satellite's unix socket.
#[derive(Clone, Debug)]
pub(super) struct Satellite {
    client: LocalClient<Channel>,
    socket: PathBuf,
}

/// The device of an attached volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Device {
    /// Path of the device node itself, not of a symbolic link to it.
    pub(super) path: PathBuf,
    /// Major and minor number.
    pub(super) number: (u32, u32),
    /// Size of the volume in bytes.
    pub(super) size: u64,
    pub(super) read_only: bool,
    /// A problem that the volume has although it serves I/O, or empty.
    pub(super) reason: String,
    /// The device cannot be resized when the volume is expanded.
    pub(super) keeps_size: bool,
}

impl Satellite {
    /// Creates a client that connects on first use.
    pub(super) fn new(socket: &Path) -> Self {
        Self {
            client: LocalClient::new(unix_channel::lazy(socket, REQUEST_TIMEOUT)),
            socket: socket.to_owned(),
        }
    }

    fn check_response<T>(&self, response: Result<tonic::Response<T>, Status>) -> Result<T, Status> {
        match response {
            Ok(response) => Ok(response.into_inner()),
            Err(status)
                if status.code() == Code::Unavailable && std::error::Error::source(&status).is_some() =>
            {
                Err(Status::unavailable(format!(
                    "cannot reach the node's satellite at {}: check that it is running and that its state \
                     directory is mounted in this container",
                    self.socket.display()
                )))
            }
            Err(status) => Err(status),
        }
    }

    /// Returns the name of the satellite's node.
    pub(super) async fn node(&self) -> Result<String, Status> {
        let response = self.client.clone().node(local::NodeRequest {}).await;
        Ok(self.check_response(response)?.node)
    }

    async fn query_device(&self, volume: &str) -> Result<local::DeviceReply, Status> {
        let volume = volume.to_owned();
        let response = self.client.clone().device(local::DeviceRequest { volume }).await;
        self.check_response(response)
    }

    /// Waits until the volume serves I/O, and returns its device.
    pub(super) async fn device(&self, volume: &str, until: Instant) -> Result<Device, Status> {
        self.unlocked_device(volume, &HashMap::new(), until).await
    }

    /// Like [`Self::device`], and gives the satellite the passphrase in `secret` if it needs one.
    pub(super) async fn unlocked_device(
        &self,
        volume: &str,
        secret: &HashMap<String, String>,
        until: Instant,
    ) -> Result<Device, Status> {
        let mut wait = Wait::new(until, format!("volume {volume}"));
        let attachment_deadline = Instant::now() + ATTACHMENT_TIMEOUT;
        loop {
            let reply = match self.query_device(volume).await {
                Ok(reply) => reply,
                // The satellite learns of an attachment shortly after the catalogue records it.
                Err(absent) if absent.code() == Code::NotFound => {
                    if Instant::now() >= attachment_deadline {
                        return Err(absent);
                    }
                    wait.pause(absent.message()).await?;
                    continue;
                }
                Err(error) => return Err(error),
            };
            if !TransportKind::from_name(&reply.transport).is_some_and(TransportKind::is_block_device) {
                return Err(Status::failed_precondition(format!(
                    "volume {volume} has no block device: this node supports none of the transports ublk, \
                     nbd and fuse; run `storctl node describe` to see what is missing"
                )));
            }
            if reply.locked {
                self.unlock(volume, secret).await?;
                wait.pause("it is being unlocked").await?;
                continue;
            }
            if reply.device.is_empty() || !reply.serves {
                let reason = if reply.reason.is_empty() {
                    "its device is being created"
                } else {
                    &reply.reason
                };
                wait.pause(reason).await?;
                continue;
            }
            let device = Device {
                path: PathBuf::from(reply.device),
                number: (reply.major, reply.minor),
                size: reply.size_bytes,
                read_only: reply.read_only,
                reason: reply.reason,
                keeps_size: reply.keeps_size,
            };
            device.check(volume)?;
            return Ok(device);
        }
    }

    async fn unlock(&self, volume: &str, secret: &HashMap<String, String>) -> Result<(), Status> {
        let request = local::UnlockRequest {
            volume: volume.to_owned(),
            passphrase: key_secret::passphrase(secret, "node-stage")?.to_vec(),
        };
        match self.check_response(self.client.clone().unlock(request).await) {
            Err(refusal) if refusal.code() == Code::PermissionDenied => {
                Err(Status::permission_denied(format!(
                    "{}; check the node-stage Secret of its PersistentVolume",
                    refusal.message()
                )))
            }
            result => result.map(drop),
        }
    }

    /// Returns the current device status without waiting, or `None` if the volume is not attached on this
    /// node.
    pub(super) async fn condition(&self, volume: &str) -> Result<Option<local::DeviceReply>, Status> {
        match self.query_device(volume).await {
            Ok(reply) => Ok(Some(reply)),
            Err(absent) if absent.code() == Code::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Lets the satellite replace the volume's device if it has failed. Kubernetes does not detach a volume between two
    /// pods on one node, so nothing else would. Returns the [condition](Self::condition) after that.
    pub(super) async fn renew_failed_device(
        &self,
        volume: &str,
    ) -> Result<Option<local::DeviceReply>, Status> {
        let condition = self.condition(volume).await?;
        if condition.as_ref().is_none_or(|reply| reply.serves) {
            return Ok(condition);
        }
        let request = local::RenewRequest {
            volume: volume.to_owned(),
        };
        self.check_response(self.client.clone().renew(request).await)?;
        self.condition(volume).await
    }

    /// Whether the volume has never been used and may therefore be formatted.
    pub(super) async fn is_blank(&self, volume: &str) -> Result<bool, Status> {
        let volume = volume.to_owned();
        let response = self.client.clone().blank(local::BlankRequest { volume }).await;
        Ok(self.check_response(response)?.blank)
    }

    /// Marks the volume as used, so that it is never formatted again.
    pub(super) async fn mark_used(&self, volume: &str) -> Result<(), Status> {
        let volume = volume.to_owned();
        let response = self.client.clone().r#use(local::UseRequest { volume }).await;
        self.check_response(response).map(drop)
    }
}

impl Device {
    /// Returns the current size of the device in bytes. The device is resized shortly after the volume, or
    /// not at all.
    pub(super) fn bytes(&self) -> Result<u64, Status> {
        let size = File::open(&self.path).and_then(|mut device| device.seek(SeekFrom::End(0)));
        size.map_err(|error| {
            Status::unavailable(format!(
                "cannot read the size of {}: {error}",
                self.path.display()
            ))
        })
    }

    /// Identifies the file system on the device.
    pub(super) async fn file_system(&self, volume: &str) -> Result<Option<FilesystemInfo>, Status> {
        let path = self.path.clone();
        let found = tokio::task::spawn_blocking(move || filesystem::find(&path)).await;
        let found = found.map_err(|error| Status::unavailable(error.to_string()))?;
        found.map_err(|error| Status::unavailable(format!("cannot read volume {volume}: {error}")))
    }

    /// Returns the logical sector size of the device in bytes.
    pub(super) fn sector_size(&self) -> Result<u64, Status> {
        let (major, minor) = self.number;
        let path = format!("/sys/dev/block/{major}:{minor}/queue/logical_block_size");
        let size = std::fs::read_to_string(&path)
            .and_then(|text| text.trim().parse().map_err(std::io::Error::other));
        size.map_err(|error| Status::unavailable(format!("cannot read {path}: {error}")))
    }

    /// Checks that the device node visible to this process is the device that the satellite reported.
    fn check(&self, volume: &str) -> Result<(), Status> {
        let path = self.path.display();
        let found = rustix::fs::stat(&self.path).map_err(|error| {
            Status::unavailable(format!(
                "cannot access device {path} of volume {volume} ({error}): check that /dev is mounted in \
                 this container"
            ))
        })?;
        let number = (rustix::fs::major(found.st_rdev), rustix::fs::minor(found.st_rdev));
        if number == self.number {
            return Ok(());
        }
        Err(Status::unavailable(format!(
            "device number mismatch: {path} is {}:{} here, but the satellite reports {}:{}; volume \
             {volume} was left unchanged",
            number.0, number.1, self.number.0, self.number.1
        )))
    }
}

//! The `NodeStageVolume` call: prepares an attached volume for pods. A file system is mounted once per node;
//! a block volume only has its device checked.
//!
//! ```text
//! never used, according to the catalogue  ─► mkfs ─► record "used" in the catalogue ─► mount
//! used before                             ─► mount the existing file system, or fail; never reformat
//! ```
//!
//! After a crash during `mkfs`, the catalogue still lists the volume as unformatted, so the next staging
//! formats it again, on any node.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use stor_proto::csi;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::nfs_client::Share;
use super::satellite::Device;
use super::stage_tracker::{DeviceGuard, Staging};
use super::{Node, corruption, filesystem, health, mount_failure, mounts};
use crate::fields::{MKFS_OPTIONS, path, required};
use crate::volume_capability::{Access, Mount};
use crate::wait::Wait;

/// Time within which the device of a working volume appears.
const DEVICE_READY_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    pub(super) async fn stage(
        &self,
        request: &csi::NodeStageVolumeRequest,
        until: Instant,
    ) -> Result<(), Status> {
        let volume = required(&request.volume_id, "volume_id")?;
        let staging = path(&request.staging_target_path, "staging_target_path")?;
        let access = Access::of(request.volume_capability.as_ref())?.with_context(&request.volume_context);
        mounts::check_kubelet_dir(&staging)?;
        if let Some(share) = Share::of(volume, &access, &request.publish_context)? {
            return self.stage_share(volume, &share, &staging, until).await;
        }
        let operation = self.stagings.begin(volume, self.lock_volume(volume)?);
        let options = request.volume_context.get(MKFS_OPTIONS);
        let options = options.map_or("", String::as_str);
        tokio::select! {
            staged = self.stage_at(volume, &staging, (access, options), &request.secrets, &operation, until) => staged,
            reason = operation.cancelled() => Err(reason),
        }
    }

    /// Cancel-safe: work on the device continues or is stopped in the background, and the volume stays locked
    /// until it has finished.
    async fn stage_at(
        &self,
        volume: &str,
        staging: &Path,
        (access, options): (Access, &str),
        secret: &HashMap<String, String>,
        operation: &Arc<Staging>,
        until: Instant,
    ) -> Result<(), Status> {
        self.satellite.renew_failed_device(volume).await?;
        let Some(mount) = access.mount else {
            return self
                .satellite
                .unlocked_device(volume, secret, until)
                .await
                .map(drop);
        };
        self.unmounts.wait_for_pending(volume, staging, until).await?;
        let device = self.device_for(volume, staging, secret, until).await?;
        let read_only = access.read_only || device.read_only;
        if let Some(existing) = mounts::at(staging).map_err(|error| mount_table_error(&error))? {
            let is_dead = existing.device == device.number
                && self.needs_remount(volume, device.number, staging, until).await?;
            let is_usable = existing.device == device.number && !is_dead;
            if is_usable && existing.read_only == read_only {
                return if read_only {
                    Ok(())
                } else {
                    self.expand_filesystem(volume, &device, staging, until).await
                };
            }
            // A mount of a different device is stale: it is left over from this volume's previous device,
            // before the node was fenced.
            if is_usable {
                return Err(Status::already_exists(format!(
                    "volume {volume} is already mounted at {} with different options",
                    staging.display()
                )));
            }
            tracing::warn!(volume, staging = %staging.display(), is_dead, "the mount at the staging path is stale; unmounting it");
            self.unmounts.unmount(volume, staging, until).await?;
        }
        let hold = self.open_device(volume, &device, operation).await?;
        let mounted = tokio::spawn({
            let (node, volume, device) = (self.clone(), volume.to_owned(), device.clone());
            let (staging, options) = (staging.to_owned(), options.to_owned());
            async move {
                let how = (read_only, options.as_str());
                node.mount(&volume, &device, &staging, &mount, how, (&hold, until))
                    .await
            }
        });
        mounted
            .await
            .unwrap_or_else(|join_error| Err(Status::unavailable(join_error.to_string())))?;
        // A new mount shares the state of any other one, which may be in a namespace that is not visible here.
        if self.is_dead(volume, device.number, staging, until).await? {
            self.unmounts.unmount(volume, staging, until).await?;
            return Err(Status::failed_precondition(health::dead_message(volume)));
        }
        if !read_only {
            self.schedule_trim(volume);
            self.expand_filesystem(volume, &device, staging, until).await?;
        }
        Ok(())
    }

    /// Opens the volume's device and keeps it open. The kernel does not reassign an open device to another
    /// volume. Without this, if the node were fenced from the volume, the next volume to get the device could
    /// be formatted or mounted by mistake.
    async fn open_device(
        &self,
        volume: &str,
        device: &Device,
        operation: &Arc<Staging>,
    ) -> Result<Arc<DeviceGuard>, Status> {
        let path = device.path.clone();
        let opened = tokio::task::spawn_blocking(move || File::open(path)).await;
        let held = opened
            .unwrap_or_else(|join_error| Err(io::Error::other(join_error)))
            .map_err(|error| {
                Status::unavailable(format!(
                    "cannot open {} of volume {volume}: {error}",
                    device.path.display()
                ))
            })?;
        let held = DeviceGuard::new(Arc::clone(operation), held);
        // The device may have been reassigned to another volume before it was opened.
        let reply = self.satellite.condition(volume).await?;
        if reply.is_some_and(|reply| (reply.major, reply.minor) == device.number) {
            return Ok(held);
        }
        Err(Status::aborted(format!(
            "the device of volume {volume} has changed; retry later"
        )))
    }

    /// Formats, checks and expands the file system as needed, then mounts it.
    async fn mount(
        &self,
        volume: &str,
        device: &Device,
        staging: &Path,
        mount: &Mount,
        (read_only, options): (bool, &str),
        (hold, until): (&Arc<DeviceGuard>, Instant),
    ) -> Result<(), Status> {
        mounts::create_mount_point(staging)
            .map_err(|error| Status::unavailable(format!("cannot create {}: {error}", staging.display())))?;
        let kind = self
            .file_system(volume, device, mount, (read_only, options), hold)
            .await?;
        // A pod may still have the file system mounted although it is no longer staged. It was checked before
        // that mount, and must not be checked or resized while it is mounted.
        let elsewhere = mounts::elsewhere(device.number, &[]).map_err(|error| mount_table_error(&error))?;
        if !read_only && elsewhere.is_empty() {
            // Expand ext4 before mounting it: offline expansion does not need a capability that containers
            // may lack.
            let undersized = match kind {
                "ext4" => self.undersized_filesystem(volume, device, until).await?,
                _ => None,
            };
            filesystem::check(&device.path, kind, undersized, hold.staging.cancelled()).await?;
            if undersized.is_some() {
                filesystem::grow_unmounted(&device.path).await?;
            }
        }
        let (from, at, flags) = (device.path.clone(), staging.to_owned(), mount.flags.clone());
        let operation = Arc::clone(&hold.staging);
        // Mounting reads the device and may block.
        let mounted = tokio::task::spawn_blocking(move || {
            mount_filesystem(&from, &at, kind, &flags, read_only)?;
            operation.keep_unless_cancelled(&at)
        })
        .await;
        if let Err(error) = mounted.unwrap_or_else(|join_error| Err(io::Error::other(join_error))) {
            mount_failure::explain(volume, device, mount, read_only, &error).await?;
            corruption::diagnose_mount_failure(&device.path, kind, &error, hold.staging.cancelled()).await?;
            return Err(Status::unavailable(format!(
                "cannot mount volume {volume} at {}: {error}",
                staging.display()
            )));
        }
        tracing::info!(volume, staging = %staging.display(), kind, read_only, "staged");
        Ok(())
    }

    /// Returns the volume's device. If the node was fenced from the volume, the stale mount blocks the
    /// creation of a new device and is unmounted. The mount of a volume whose I/O is only suspended is kept:
    /// pods are using it and continue when the storage nodes reconnect.
    async fn device_for(
        &self,
        volume: &str,
        staging: &Path,
        secret: &HashMap<String, String>,
        until: Instant,
    ) -> Result<Device, Status> {
        let short_deadline = until.min(Instant::now() + DEVICE_READY_TIMEOUT);
        match self
            .satellite
            .unlocked_device(volume, secret, short_deadline)
            .await
        {
            Err(timed_out) if timed_out.code() == Code::Aborted && short_deadline < until => {}
            found => return found,
        }
        let reply = self.satellite.condition(volume).await?;
        if reply.is_some_and(|reply| reply.fenced)
            && mounts::at(staging)
                .map_err(|error| mount_table_error(&error))?
                .is_some()
        {
            tracing::warn!(volume, staging = %staging.display(), "the node was fenced from the volume; unmounting the stale mount");
            self.unmounts.unmount(volume, staging, until).await?;
        }
        self.satellite.unlocked_device(volume, secret, until).await
    }

    /// Returns the type of the file system on the device. Formats the device first if the volume has never
    /// been used.
    async fn file_system(
        &self,
        volume: &str,
        device: &Device,
        requested: &Mount,
        (read_only, options): (bool, &str),
        hold: &DeviceGuard,
    ) -> Result<&'static str, Status> {
        if !self.satellite.is_blank(volume).await? {
            let found = device.file_system(volume).await?;
            return match found {
                Some(found) if found.kind == requested.kind => Ok(found.kind),
                Some(found) => Err(Status::failed_precondition(format!(
                    "volume {volume} contains an {0} file system, but {1} was requested: the volume was left \
                     unchanged; use a StorageClass or a PersistentVolume with the fsType {0}",
                    found.kind, requested.kind
                ))),
                None => Err(Status::failed_precondition(format!(
                    "volume {volume} has been used but contains no supported file system: the volume was \
                     left unchanged"
                ))),
            };
        }
        if read_only {
            return Err(Status::failed_precondition(format!(
                "cannot format empty volume {volume} because it is read-only here: use it read-write once, \
                 or create it from a snapshot"
            )));
        }
        tracing::info!(
            volume,
            kind = requested.kind,
            "the volume has never been used; creating its file system"
        );
        filesystem::create(&device.path, requested.kind, options, hold.staging.cancelled()).await?;
        self.satellite.mark_used(volume).await?;
        Ok(requested.kind)
    }

    /// Expands the mounted file system to the size of the volume, which may be a clone of a smaller volume or
    /// may have been expanded.
    pub(super) async fn expand_filesystem(
        &self,
        volume: &str,
        device: &Device,
        mounted: &Path,
        until: Instant,
    ) -> Result<(), Status> {
        if let Some(filesystem::FilesystemInfo { kind, .. }) =
            self.undersized_filesystem(volume, device, until).await?
        {
            filesystem::grow(&device.path, mounted, kind).await?;
            tracing::info!(volume, kind, bytes = device.size, "expanded the file system");
        }
        Ok(())
    }

    /// Returns the file system if it is smaller than the size that its device can reach, or if its expansion
    /// was interrupted. Waits until the device has reached that size.
    async fn undersized_filesystem(
        &self,
        volume: &str,
        device: &Device,
        until: Instant,
    ) -> Result<Option<filesystem::FilesystemInfo>, Status> {
        let Some(found) = device.file_system(volume).await? else {
            return Ok(None);
        };
        let target_size = if device.keeps_size {
            device.bytes()?
        } else {
            device.size
        };
        // Both ext4 and XFS leave a remainder at the end of the device that is too small for another group.
        if target_size.saturating_sub(found.size) < UNUSED_TAIL_BYTES && !found.grow_interrupted {
            return Ok(None);
        }
        // The device is resized shortly after the volume.
        let mut wait = Wait::new(until, format!("volume {volume}"));
        loop {
            if device.bytes()? >= target_size {
                break;
            }
            let reason = if device.reason.is_empty() {
                "its device is being expanded"
            } else {
                &device.reason
            };
            wait.pause(reason).await?;
        }
        Ok(Some(found))
    }
}

/// Unused space at the end of a device that does not trigger an expansion. ext4 omits a last block group that
/// would hold only its own metadata. XFS likewise omits a last allocation group that is smaller than 16 MiB.
const UNUSED_TAIL_BYTES: u64 = 16 << 20;

/// Mounts the file system. XFS gets `nouuid`, because a clone has the UUID of its source and XFS mounts each
/// UUID only once per node. Journal replay is never skipped, because a pod would then miss synced data.
fn mount_filesystem(
    device: &Path,
    at: &Path,
    kind: &str,
    flags: &[String],
    read_only: bool,
) -> io::Result<()> {
    let (mut flags, mut fs_options) = mounts::options(flags);
    if read_only {
        flags |= rustix::mount::MountFlags::RDONLY;
    }
    if kind == "xfs" && !fs_options.split(',').any(|one| one == "nouuid") {
        if !fs_options.is_empty() {
            fs_options.push(',');
        }
        fs_options.push_str("nouuid");
    }
    mounts::mount(device, at, kind, flags, &fs_options)
}

pub(super) fn mount_table_error(error: &io::Error) -> Status {
    Status::unavailable(format!("cannot read the mount table: {error}"))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use stor_proto::local;
    use stor_proto::local::local_server::{Local, LocalServer};
    use tokio::net::UnixListener;
    use tokio_stream::wrappers::UnixListenerStream;
    use tonic::transport::Server;
    use tonic::{Request, Response};

    use super::*;
    use crate::node::Limits;

    /// A mock satellite that reports the device with this minor number for every volume.
    struct MockSatellite(Arc<AtomicU32>);

    #[tonic::async_trait]
    impl Local for MockSatellite {
        async fn node(&self, _: Request<local::NodeRequest>) -> Result<Response<local::NodeReply>, Status> {
            Ok(Response::new(local::NodeReply::default()))
        }

        async fn device(
            &self,
            _: Request<local::DeviceRequest>,
        ) -> Result<Response<local::DeviceReply>, Status> {
            Ok(Response::new(local::DeviceReply {
                device: "/dev/null".to_owned(),
                transport: "nbd".to_owned(),
                serves: true,
                major: 1,
                minor: self.0.load(Ordering::Relaxed),
                ..local::DeviceReply::default()
            }))
        }

        async fn blank(
            &self,
            _: Request<local::BlankRequest>,
        ) -> Result<Response<local::BlankReply>, Status> {
            Ok(Response::new(local::BlankReply::default()))
        }

        async fn r#use(&self, _: Request<local::UseRequest>) -> Result<Response<local::UseReply>, Status> {
            Ok(Response::new(local::UseReply::default()))
        }

        async fn unlock(
            &self,
            _: Request<local::UnlockRequest>,
        ) -> Result<Response<local::UnlockReply>, Status> {
            Ok(Response::new(local::UnlockReply::default()))
        }

        async fn renew(
            &self,
            _: Request<local::RenewRequest>,
        ) -> Result<Response<local::RenewReply>, Status> {
            Ok(Response::new(local::RenewReply::default()))
        }
    }

    #[tokio::test]
    async fn device_reassigned_to_another_volume_is_left_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("local.sock");
        let listener = UnixListenerStream::new(UnixListener::bind(&socket).unwrap());
        let minor = Arc::new(AtomicU32::new(3));
        let satellite = Server::builder().add_service(LocalServer::new(MockSatellite(Arc::clone(&minor))));
        tokio::spawn(satellite.serve_with_incoming(listener));
        let limits = Limits {
            volumes: 0,
            unmount: Duration::ZERO,
        };
        let node = Node::new(&socket, limits, String::new());
        let device = || node.satellite.device("a", Instant::now() + DEVICE_READY_TIMEOUT);
        let first = device().await.unwrap();
        let operation = node.stagings.begin("a", node.lock_volume("a").unwrap());
        node.open_device("a", &first, &operation).await.unwrap();
        minor.store(5, Ordering::Relaxed);
        let rejection = node.open_device("a", &first, &operation).await.unwrap_err();
        assert_eq!(rejection.code(), Code::Aborted);
        // The device node at this path is not the device that the satellite reports.
        let rejection = device().await.unwrap_err();
        assert!(
            rejection.message().contains("volume a was left unchanged"),
            "{rejection:?}"
        );
    }
}

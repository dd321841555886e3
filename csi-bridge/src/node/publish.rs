//! The `NodePublishVolume` and `NodeExpandVolume` calls: publishing a staged volume to a pod, and expanding a
//! mounted volume.

use std::fs::OpenOptions;
use std::io;
use std::path::Path;

use stor_proto::csi;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::health::unresponsive_message;
use super::nfs_client::{self, Share};
use super::satellite::Device;
use super::stage::mount_table_error;
use super::{Node, layout, mounts, read_only_device, run_detached};
use crate::fields::{path, required, signed};
use crate::orchestrator;
use crate::volume_capability::Access;
use crate::wait::Wait;

/// The result of an attempt to publish a volume.
#[derive(PartialEq, Eq)]
enum Publication {
    Done,
    NeedsRemount,
}

impl Node {
    /// Stages the volume again if its file system is dead. The kubelet does not, if one pod directly follows another.
    pub(super) async fn publish(
        &self,
        request: &csi::NodePublishVolumeRequest,
        until: Instant,
    ) -> Result<(), Status> {
        if self.try_publish(request, until).await? == Publication::Done {
            return Ok(());
        }
        let stage = csi::NodeStageVolumeRequest {
            volume_id: request.volume_id.clone(),
            staging_target_path: request.staging_target_path.clone(),
            volume_capability: request.volume_capability.clone(),
            volume_context: request.volume_context.clone(),
            ..csi::NodeStageVolumeRequest::default()
        };
        let node = self.clone();
        run_detached(until, async move { node.stage(&stage, until).await }).await?;
        self.remounts().remove(&request.volume_id);
        match self.try_publish(request, until).await? {
            Publication::Done => Ok(()),
            Publication::NeedsRemount => Err(Status::unavailable(format!(
                "the file system of volume {} failed again after it was mounted; see the node's kernel log",
                request.volume_id
            ))),
        }
    }

    async fn try_publish(
        &self,
        request: &csi::NodePublishVolumeRequest,
        until: Instant,
    ) -> Result<Publication, Status> {
        let volume = required(&request.volume_id, "volume_id")?;
        let target = path(&request.target_path, "target_path")?;
        let access = Access::of(request.volume_capability.as_ref())?.with_context(&request.volume_context);
        if !mounts::is_absolute(&target) {
            return Err(Status::invalid_argument("target_path must be an absolute path"));
        }
        if request.staging_target_path.is_empty() {
            return Err(Status::failed_precondition(
                "staging_target_path is missing: the volume must be staged first",
            ));
        }
        let staging = Path::new(&request.staging_target_path);
        mounts::check_kubelet_dir(&target)?;
        if let Some(share) = Share::of(volume, &access, &request.publish_context)? {
            self.publish_share(request, share, until).await?;
            return Ok(Publication::Done);
        }
        let _guards = (self.lock_volume(volume)?, self.lock_path(&target)?);
        self.unmounts.wait_for_pending(volume, staging, until).await?;
        self.unmounts.wait_for_pending(volume, &target, until).await?;
        let condition = self
            .satellite
            .renew_failed_device(volume)
            .await?
            .unwrap_or_default();
        // Only the kubelet's own staging has the key.
        if condition.locked {
            return Err(not_staged_error(volume, staging));
        }
        // The mount from before a fence keeps the satellite from creating the new device.
        if condition.fenced && access.mount.is_some() {
            self.remounts().insert(volume.to_owned());
            return Ok(Publication::NeedsRemount);
        }
        let device = self.satellite.device(volume, until).await?;
        let read_only = request.readonly || access.read_only;
        if access.mount.is_none() {
            return publish_block(
                volume,
                &device,
                &target,
                (read_only, access.multiple_targets),
                until,
            )
            .await
            .map(|()| Publication::Done);
        }
        if self.remounts().contains(volume) {
            return Ok(Publication::NeedsRemount);
        }
        let staged = mounts::at(staging).map_err(|error| mount_table_error(&error))?;
        if staged.is_none_or(|existing| existing.device != device.number) {
            return Err(not_staged_error(volume, staging));
        }
        if self.needs_remount(volume, device.number, staging, until).await? {
            self.remounts().insert(volume.to_owned());
            return Ok(Publication::NeedsRemount);
        }
        if let Some(existing) = mounts::at(&target).map_err(|error| mount_table_error(&error))? {
            let read_only = read_only || device.read_only;
            if existing.device != device.number || existing.read_only && !read_only {
                return Err(target_conflict_error(volume, &target));
            }
            if read_only && !existing.read_only {
                // An earlier call was interrupted before it made the mount read-only.
                mounts::make_read_only(&target).map_err(|error| publish_error(volume, &target, &error))?;
            }
            return Ok(Publication::Done);
        }
        if !access.multiple_targets
            && let Some(other) = mounts::elsewhere(device.number, &[staging, &target])
                .map_err(|error| mount_table_error(&error))?
                .first()
        {
            return Err(already_published_error(volume, other));
        }
        let failed = |error| publish_error(volume, &target, &error);
        let root = staging.to_owned();
        let guard = self.locks.try_lock(format!("the layout of volume {volume}"))?;
        let source = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            layout::user_directory(&root)
        });
        let Ok(Ok(source)) = timeout_at(until, source).await else {
            return Err(Status::aborted(unresponsive_message(volume)));
        };
        let source = source.map_err(failed)?;
        mounts::create_mount_point(&target).map_err(failed)?;
        let is_expected = || {
            let on = rustix::fs::stat(&target)?.st_dev;
            Ok((rustix::fs::major(on), rustix::fs::minor(on)) == device.number)
        };
        mounts::bind(&source, &target, read_only, is_expected).map_err(failed)?;
        tracing::info!(volume, target = %target.display(), read_only, "published");
        Ok(Publication::Done)
    }

    /// Expands the volume on this node and returns its size in bytes.
    pub(super) async fn expand(
        &self,
        request: &csi::NodeExpandVolumeRequest,
        until: Instant,
    ) -> Result<i64, Status> {
        let volume = required(&request.volume_id, "volume_id")?;
        let at = path(&request.volume_path, "volume_path")?;
        // An NFS server expands its file system by itself.
        if nfs_client::device(volume, &at)?.is_some() {
            return Ok(request.capacity_range.map_or(0, |range| range.required_bytes));
        }
        // Register the expansion like a staging operation, so that unstaging can cancel it if it hangs on
        // unresponsive storage.
        let operation = self.stagings.begin(volume, self.lock_volume(volume)?);
        tokio::select! {
            bytes = self.expand_at(request, (volume, &at), until) => bytes,
            reason = operation.cancelled() => Err(reason),
        }
    }

    async fn expand_at(
        &self,
        request: &csi::NodeExpandVolumeRequest,
        (volume, at): (&str, &Path),
        until: Instant,
    ) -> Result<i64, Status> {
        let absent = || Status::not_found(format!("volume {volume} not found at {}", at.display()));
        if self.satellite.condition(volume).await?.is_none() {
            return Err(absent());
        }
        let required_bytes = request.capacity_range.map_or(0, |range| range.required_bytes);
        let mut wait = Wait::new(until, format!("volume {volume}"));
        let device = loop {
            let device = self.satellite.device(volume, until).await?;
            if signed(device.size) >= required_bytes {
                break device;
            }
            wait.pause("the node has not received the new size yet").await?;
        };
        let mounted = mounts::at(at).map_err(|error| mount_table_error(&error))?;
        match mounted {
            Some(existing) if existing.device == device.number => {
                self.expand_filesystem(volume, &device, at, until).await?;
            }
            // A block volume, either published or only staged.
            _ if is_block_volume(at, device.number)? || at.is_dir() && mounted.is_none() => {}
            _ => return Err(absent()),
        }
        // With this status code, the kubelet continues without the expansion and retries when the volume is
        // next mounted.
        if device.keeps_size && signed(device.bytes()?) < required_bytes {
            return Err(Status::failed_precondition(format!(
                "cannot expand the device of volume {volume} online: this kernel cannot resize ublk \
                 devices (Linux 6.16 can); stop all pods on this node that use the volume, so that it is \
                 attached again with the new size"
            )));
        }
        Ok(signed(device.size))
    }
}

fn not_staged_error(volume: &str, staging: &Path) -> Status {
    Status::failed_precondition(format!(
        "volume {volume} is not staged at {}: stop all its pods on this node, then start them again",
        staging.display()
    ))
}

pub(super) fn publish_error(volume: &str, target: &Path, error: &io::Error) -> Status {
    Status::unavailable(format!(
        "cannot publish volume {volume} at {}: {error}",
        target.display()
    ))
}

fn already_published_error(volume: &str, other: &Path) -> Status {
    Status::failed_precondition(format!(
        "volume {volume} can be used by only one pod at a time and is already published at {}",
        other.display()
    ))
}

pub(super) fn target_conflict_error(volume: &str, target: &Path) -> Status {
    Status::already_exists(format!(
        "cannot publish volume {volume}: another volume, or this volume with different options, is already \
         mounted at {}",
        target.display()
    ))
}

fn is_device(at: &Path, number: (u32, u32)) -> bool {
    rustix::fs::stat(at).is_ok_and(|found| {
        rustix::fs::FileType::from_raw_mode(found.st_mode).is_block_device()
            && (rustix::fs::major(found.st_rdev), rustix::fs::minor(found.st_rdev)) == number
    })
}

/// Whether the volume with the device `number` is published at `at` as a block device.
pub(super) fn is_block_volume(at: &Path, number: (u32, u32)) -> Result<bool, Status> {
    Ok(is_device(at, number) || is_read_only_device(at, number)?)
}

fn is_read_only_device(at: &Path, backing: (u32, u32)) -> Result<bool, Status> {
    let mut devices = read_only_device::of_target(at)?.into_iter();
    Ok(devices.any(|one| one.backing == backing && is_device(at, one.number)))
}

/// Publishes a block volume by bind-mounting a device node on a file at `target`, as Kubernetes expects.
async fn publish_block(
    volume: &str,
    device: &Device,
    target: &Path,
    (read_only, multiple_targets): (bool, bool),
    until: Instant,
) -> Result<(), Status> {
    let needs_own_device = read_only && !device.read_only;
    if mounts::at(target)
        .map_err(|error| mount_table_error(&error))?
        .is_some()
    {
        let is_same = if needs_own_device {
            is_read_only_device(target, device.number)?
        } else {
            is_device(target, device.number)
        };
        return if is_same {
            Ok(())
        } else {
            Err(target_conflict_error(volume, target))
        };
    }
    let failed = |error| publish_error(volume, target, &error);
    if !multiple_targets {
        let readers = read_only_device::all()?.into_iter();
        let readers = readers
            .filter(|one| one.backing == device.number)
            .map(|one| one.path);
        for path in readers.chain([device.path.clone()]) {
            if let Some(other) = mounts::bound_elsewhere(&path, target).map_err(failed)? {
                return Err(already_published_error(volume, &other));
            }
        }
    }
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(target)
        .map_err(failed)?;
    let (source, number) = if needs_own_device {
        let own = read_only_device::create(device, target, until).await?;
        (own.path, own.number)
    } else {
        // A bind mount does not keep a device. After a detach, the target would lead to whichever volume gets its
        // number next. A loop device keeps it open, and the kubelet makes one itself.
        if !orchestrator::is_kubernetes() {
            read_only_device::create(device, target, until).await?;
        }
        (device.path.clone(), device.number)
    };
    mounts::bind(&source, target, false, || Ok(is_device(target, number))).map_err(failed)?;
    tracing::info!(volume, target = %target.display(), read_only, "published as a block device");
    Ok(())
}

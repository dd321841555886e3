//! A staged volume is given to a pod; and a mounted one grows.

use std::fs::OpenOptions;
use std::io;
use std::path::Path;

use stor_proto::csi;
use tokio::time::Instant;
use tonic::Status;

use super::satellite::Device;
use super::stage::unreadable;
use super::{Node, mounts};
use crate::fields::{need, path, signed};
use crate::volume_capability::Access;
use crate::wait::Patience;

impl Node {
    pub(super) async fn publish(
        &self,
        request: &csi::NodePublishVolumeRequest,
        until: Instant,
    ) -> Result<(), Status> {
        let volume = need(&request.volume_id, "volume_id")?;
        let target = path(&request.target_path, "target_path")?;
        let access = Access::of(request.volume_capability.as_ref())?;
        if !mounts::is_absolute(&target) {
            return Err(Status::invalid_argument("target_path is not absolute"));
        }
        if request.staging_target_path.is_empty() {
            return Err(Status::failed_precondition(
                "staging_target_path is missing: the volume is staged first",
            ));
        }
        let staging = Path::new(&request.staging_target_path);
        mounts::is_seen(&target)?;
        let _turns = (self.turn(volume)?, self.turn_at(&target)?);
        self.unmounts.settle(volume, staging, until).await?;
        self.unmounts.settle(volume, &target, until).await?;
        let device = self.satellite.device(volume, until).await?;
        let read_only = request.readonly || access.read_only;
        if access.mount.is_none() {
            return publish_block(volume, &device, &target, (read_only, access.several_places));
        }
        let staged = mounts::at(staging).map_err(|error| unreadable(&error))?;
        if staged.is_none_or(|is| is.device != device.number) {
            return Err(Status::failed_precondition(format!(
                "volume {volume} is not staged at {}",
                staging.display()
            )));
        }
        if let Some(is) = mounts::at(&target).map_err(|error| unreadable(&error))? {
            let read_only = read_only || device.read_only;
            if is.device != device.number || is.read_only && !read_only {
                return Err(taken(volume, &target));
            }
            if read_only && !is.read_only {
                // An earlier call was cut short before that.
                mounts::make_read_only(&target).map_err(|error| not_given(volume, &target, &error))?;
            }
            return Ok(());
        }
        if !access.several_places
            && let Some(other) = mounts::elsewhere(device.number, &[staging, &target])
                .map_err(|error| unreadable(&error))?
                .first()
        {
            return Err(used(volume, other));
        }
        let failed = |error| not_given(volume, &target, &error);
        mounts::make_directory(&target).map_err(failed)?;
        let is_it = || {
            let on = rustix::fs::stat(&target)?.st_dev;
            Ok((rustix::fs::major(on), rustix::fs::minor(on)) == device.number)
        };
        mounts::bind(staging, &target, read_only, is_it).map_err(failed)?;
        tracing::info!(volume, target = %target.display(), read_only, "published");
        Ok(())
    }

    /// Returns the bytes that the volume has.
    pub(super) async fn expand(
        &self,
        request: &csi::NodeExpandVolumeRequest,
        until: Instant,
    ) -> Result<i64, Status> {
        let volume = need(&request.volume_id, "volume_id")?;
        let at = path(&request.volume_path, "volume_path")?;
        // Who takes the volume away does not wait for a file system that grows where storage does not answer.
        let under_way = self.stagings.begin(volume, self.turn(volume)?);
        tokio::select! {
            bytes = self.expand_at(request, (volume, &at), until) => bytes,
            why = under_way.unwanted() => Err(why),
        }
    }

    async fn expand_at(
        &self,
        request: &csi::NodeExpandVolumeRequest,
        (volume, at): (&str, &Path),
        until: Instant,
    ) -> Result<i64, Status> {
        let absent = || Status::not_found(format!("volume {volume} is not at {}", at.display()));
        if self.satellite.condition(volume).await?.is_none() {
            return Err(absent());
        }
        let wanted = request.capacity_range.map_or(0, |range| range.required_bytes);
        let mut patience = Patience::new(until, format!("volume {volume}"));
        let device = loop {
            let device = self.satellite.device(volume, until).await?;
            if signed(device.size) >= wanted {
                break device;
            }
            patience
                .wait("the node has not heard yet that it has grown")
                .await?;
        };
        let mounted = mounts::at(at).map_err(|error| unreadable(&error))?;
        match mounted {
            Some(is) if is.device == device.number => self.fill(volume, &device, at, until).await?,
            // A block device, or one that is only staged so.
            _ if is_device(at, device.number) || at.is_dir() && mounted.is_none() => {}
            _ => return Err(absent()),
        }
        // With this code the kubelet goes on without, and asks again when the volume is mounted anew.
        if device.keeps_size && signed(device.bytes()?) < wanted {
            return Err(Status::failed_precondition(format!(
                "the device of volume {volume} keeps its size until the volume is attached anew, when no pod of the node has used it for \
                 a moment: this kernel can't resize ublk devices (Linux 6.16 can)"
            )));
        }
        Ok(signed(device.size))
    }
}

fn not_given(volume: &str, target: &Path, error: &io::Error) -> Status {
    Status::unavailable(format!(
        "cannot give volume {volume} to {}: {error}",
        target.display()
    ))
}

fn used(volume: &str, other: &Path) -> Status {
    Status::failed_precondition(format!(
        "volume {volume} is used by one pod at a time, and one has it at {}",
        other.display()
    ))
}

fn taken(volume: &str, target: &Path) -> Status {
    Status::already_exists(format!(
        "something else than volume {volume}, or in another way, is at {}",
        target.display()
    ))
}

pub(super) fn is_device(at: &Path, number: (u32, u32)) -> bool {
    rustix::fs::stat(at).is_ok_and(|found| {
        rustix::fs::FileType::from_raw_mode(found.st_mode).is_block_device()
            && (rustix::fs::major(found.st_rdev), rustix::fs::minor(found.st_rdev)) == number
    })
}

/// Kubernetes wants a file there that is the device.
fn publish_block(
    volume: &str,
    device: &Device,
    target: &Path,
    (read_only, several_places): (bool, bool),
) -> Result<(), Status> {
    if read_only && !device.read_only {
        return Err(Status::failed_precondition(format!(
            "volume {volume} is attached writable, and a device can't be given read-only to one pod: attach it read-only"
        )));
    }
    if mounts::at(target).map_err(|error| unreadable(&error))?.is_some() {
        return if is_device(target, device.number) {
            Ok(())
        } else {
            Err(taken(volume, target))
        };
    }
    let failed = |error| not_given(volume, target, &error);
    if !several_places && let Some(other) = mounts::bound_elsewhere(&device.path, target).map_err(failed)? {
        return Err(used(volume, &other));
    }
    OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(false)
        .open(target)
        .map_err(failed)?;
    let is_it = || Ok(is_device(target, device.number));
    mounts::bind(&device.path, target, false, is_it).map_err(failed)?;
    tracing::info!(volume, target = %target.display(), "published as a block device");
    Ok(())
}

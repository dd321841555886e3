//! An attached volume becomes something that pods can have: its file system mounted once on the node, or its device checked.
//!
//! ```text
//! the catalogue says nobody ever used it  ─► mkfs ─► "used" is in the catalogue ─► mount
//! it was used                             ─► what is on it is mounted, or refused; never made anew
//! ```
//!
//! A death in the midst of `mkfs` leaves it blank to the catalogue, and the next one begins again, on whatever node.

use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use stor_proto::csi;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::satellite::Device;
use super::stage_tracker::{Hold, Staging};
use super::{Node, corruption, filesystem, mounts};
use crate::fields::{MKFS_OPTIONS, need, path};
use crate::volume_capability::{Access, Mount};
use crate::wait::Patience;

/// A device that serves is there in this time.
const SOON: Duration = Duration::from_secs(5);

impl Node {
    pub(super) async fn stage(
        &self,
        request: &csi::NodeStageVolumeRequest,
        until: Instant,
    ) -> Result<(), Status> {
        let volume = need(&request.volume_id, "volume_id")?;
        let staging = path(&request.staging_target_path, "staging_target_path")?;
        let access = Access::of(request.volume_capability.as_ref())?;
        mounts::is_seen(&staging)?;
        let under_way = self.stagings.begin(volume, self.turn(volume)?);
        let options = request.volume_context.get(MKFS_OPTIONS);
        let options = options.map_or("", String::as_str);
        tokio::select! {
            staged = self.stage_at(volume, &staging, (access, options), &under_way, until) => staged,
            why = under_way.unwanted() => Err(why),
        }
    }

    /// Cancel-safe: what is done to the device goes on, or comes to its end, and the volume is nobody else's for as long.
    async fn stage_at(
        &self,
        volume: &str,
        staging: &Path,
        (access, options): (Access, &str),
        under_way: &Arc<Staging>,
        until: Instant,
    ) -> Result<(), Status> {
        let Some(mount) = access.mount else {
            return self.satellite.device(volume, until).await.map(drop);
        };
        self.unmounts.settle(volume, staging, until).await?;
        let device = self.device_for(volume, staging, until).await?;
        let read_only = access.read_only || device.read_only;
        if let Some(is) = mounts::at(staging).map_err(|error| unreadable(&error))? {
            if is.device == device.number && is.read_only == read_only {
                return if read_only {
                    Ok(())
                } else {
                    self.fill(volume, &device, staging, until).await
                };
            }
            // What a device that is gone has left, of this volume from before the node was cut off.
            if is.device == device.number {
                return Err(Status::already_exists(format!(
                    "volume {volume} is mounted at {} in another way",
                    staging.display()
                )));
            }
            tracing::warn!(volume, staging = %staging.display(), "something else is mounted there, and is taken away");
            self.unmounts.unmount(volume, staging, until).await?;
        }
        let hold = self.hold(volume, &device, under_way).await?;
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
            .unwrap_or_else(|ends| Err(Status::unavailable(ends.to_string())))?;
        if !read_only {
            self.fill(volume, &device, staging, until).await?;
        }
        Ok(())
    }

    /// Opens the volume's device. The kernel gives a device that is open to no other volume: were the node cut off from this one, the
    /// file system would be made on, or mounted of, whatever came after it.
    async fn hold(
        &self,
        volume: &str,
        device: &Device,
        under_way: &Arc<Staging>,
    ) -> Result<Arc<Hold>, Status> {
        let path = device.path.clone();
        let opened = tokio::task::spawn_blocking(move || File::open(path)).await;
        let held = opened
            .unwrap_or_else(|ends| Err(io::Error::other(ends)))
            .map_err(|error| {
                Status::unavailable(format!(
                    "cannot open {} of volume {volume}: {error}",
                    device.path.display()
                ))
            })?;
        let held = Hold::new(Arc::clone(under_way), held);
        // It may have been another's by then.
        let told = self.satellite.condition(volume).await?;
        if told.is_some_and(|told| (told.major, told.minor) == device.number) {
            return Ok(held);
        }
        Err(Status::aborted(format!(
            "volume {volume} has another device now; ask again"
        )))
    }

    /// Mounts what is on the device, as soon as that is fit for it.
    async fn mount(
        &self,
        volume: &str,
        device: &Device,
        staging: &Path,
        mount: &Mount,
        (read_only, options): (bool, &str),
        (hold, until): (&Arc<Hold>, Instant),
    ) -> Result<(), Status> {
        mounts::make_directory(staging)
            .map_err(|error| Status::unavailable(format!("cannot make {}: {error}", staging.display())))?;
        let kind = self
            .file_system(volume, device, mount, (read_only, options), hold)
            .await?;
        // A pod may have it though it is not staged any more. It was looked at then, and nobody else may touch it now.
        let elsewhere = mounts::elsewhere(device.number, &[]).map_err(|error| unreadable(&error))?;
        if !read_only && elsewhere.is_empty() {
            // Not mounted yet, ext4 grows without a right that containers may lack.
            let small = match kind {
                "ext4" => self.is_small(volume, device, until).await?,
                _ => None,
            };
            filesystem::check(&device.path, kind, small, hold.staging.unwanted()).await?;
            if small.is_some() {
                filesystem::grow_unmounted(&device.path).await?;
            }
        }
        let (from, at, flags) = (device.path.clone(), staging.to_owned(), mount.flags.clone());
        let under_way = Arc::clone(&hold.staging);
        // It reads the device, and may wait for it.
        let put = tokio::task::spawn_blocking(move || {
            put(&from, &at, kind, &flags, read_only)?;
            under_way.leave(&at)
        })
        .await;
        if let Err(error) = put.unwrap_or_else(|ends| Err(io::Error::other(ends))) {
            // The file system's log has to be replayed, which takes writing.
            if read_only && error.kind() == io::ErrorKind::ReadOnlyFilesystem {
                return Err(Status::failed_precondition(format!(
                    "volume {volume} can't be read without being written to: its file system was in use when its snapshot was taken or \
                     its node ended, and its last changes are in its journal; use it writable once"
                )));
            }
            corruption::look(&device.path, kind, &error, hold.staging.unwanted()).await?;
            return Err(Status::unavailable(format!(
                "cannot mount volume {volume} at {}: {error}",
                staging.display()
            )));
        }
        tracing::info!(volume, staging = %staging.display(), kind, read_only, "staged");
        Ok(())
    }

    /// The volume's device. What is mounted of one that the node was cut off from keeps the next one from being made. One whose I/O
    /// waits is left as it is: pods have it, and go on when its storage nodes are back.
    async fn device_for(&self, volume: &str, staging: &Path, until: Instant) -> Result<Device, Status> {
        let soon = until.min(Instant::now() + SOON);
        match self.satellite.device(volume, soon).await {
            Err(late) if late.code() == Code::Aborted && soon < until => {}
            found => return found,
        }
        let told = self.satellite.condition(volume).await?;
        if told.is_some_and(|told| told.cut_off)
            && mounts::at(staging).map_err(|error| unreadable(&error))?.is_some()
        {
            tracing::warn!(volume, staging = %staging.display(), "what is mounted there is taken away, as the node was cut off from it");
            self.unmounts.unmount(volume, staging, until).await?;
        }
        self.satellite.device(volume, until).await
    }

    /// The file system on the device, which is made if nobody ever used the volume.
    async fn file_system(
        &self,
        volume: &str,
        device: &Device,
        wanted: &Mount,
        (read_only, options): (bool, &str),
        hold: &Hold,
    ) -> Result<&'static str, Status> {
        if !self.satellite.is_blank(volume).await? {
            let found = find(volume, device).await?;
            return match found {
                Some(found) if found.kind == wanted.kind => Ok(found.kind),
                Some(found) => Err(Status::failed_precondition(format!(
                    "volume {volume} has a file system {}, and {} is asked for: it is left as it is",
                    found.kind, wanted.kind
                ))),
                None => Err(Status::failed_precondition(format!(
                    "volume {volume} was used, and has no file system that is known here: it is left as it is"
                ))),
            };
        }
        if read_only {
            return Err(Status::failed_precondition(format!(
                "volume {volume} is empty, and can't be written to here: use it writable once, or make it of a snapshot"
            )));
        }
        tracing::info!(
            volume,
            kind = wanted.kind,
            "nobody has used the volume yet; its file system is made"
        );
        filesystem::make(&device.path, wanted.kind, options, hold.staging.unwanted()).await?;
        self.satellite.used(volume).await?;
        Ok(wanted.kind)
    }

    /// Gives the file system what the volume has: it may be a clone of a smaller one, or have grown.
    pub(super) async fn fill(
        &self,
        volume: &str,
        device: &Device,
        mounted: &Path,
        until: Instant,
    ) -> Result<(), Status> {
        if let Some(filesystem::Found { kind, .. }) = self.is_small(volume, device, until).await? {
            filesystem::grow(&device.path, mounted, kind).await?;
            tracing::info!(volume, kind, bytes = device.size, "the file system has grown");
        }
        Ok(())
    }

    /// A file system that does not take all that its device can have, or may not, when the device has all of it.
    async fn is_small(
        &self,
        volume: &str,
        device: &Device,
        until: Instant,
    ) -> Result<Option<filesystem::Found>, Status> {
        let Some(found) = find(volume, device).await? else {
            return Ok(None);
        };
        let room = if device.keeps_size {
            device.bytes()?
        } else {
            device.size
        };
        // Both leave a rest at the end that is less than they count in.
        if room.saturating_sub(found.size) < LEFT_OVER && !found.half_grown {
            return Ok(None);
        }
        // The device follows the volume a moment later.
        let mut patience = Patience::new(until, format!("volume {volume}"));
        loop {
            if device.bytes()? >= room {
                break;
            }
            let why = if device.reason.is_empty() {
                "its device grows"
            } else {
                &device.reason
            };
            patience.wait(why).await?;
        }
        Ok(Some(found))
    }
}

/// An ext4 file system leaves a last group out that would hold nothing but its own tables; xfs does likewise with the last
/// allocation group, which has 16 MiB at least.
const LEFT_OVER: u64 = 16 << 20;

async fn find(volume: &str, device: &Device) -> Result<Option<filesystem::Found>, Status> {
    let path = device.path.clone();
    let found = tokio::task::spawn_blocking(move || filesystem::find(&path)).await;
    let found = found.map_err(|error| Status::unavailable(error.to_string()))?;
    found.map_err(|error| Status::unavailable(format!("volume {volume} can't be read: {error}")))
}

/// Clones have the identifier of what they are clones of, which xfs would mount only once on a node. A journal that is not replayed is never
/// passed over: a pod would miss what was synced.
fn put(device: &Path, at: &Path, kind: &str, flags: &[String], read_only: bool) -> io::Result<()> {
    let (mut flags, mut own) = mounts::options(flags);
    if read_only {
        flags |= rustix::mount::MountFlags::RDONLY;
    }
    if kind == "xfs" && !own.split(',').any(|one| one == "nouuid") {
        if !own.is_empty() {
            own.push(',');
        }
        own.push_str("nouuid");
    }
    mounts::mount(device, at, kind, flags, &own)
}

pub(super) fn unreadable(error: &io::Error) -> Status {
    Status::unavailable(format!("what is mounted can't be read: {error}"))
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

    /// A satellite whose volumes all have the device of this minor number.
    struct Told(Arc<AtomicU32>);

    #[tonic::async_trait]
    impl Local for Told {
        async fn node(&self, _: Request<local::NodeRequest>) -> Result<Response<local::NodeReply>, Status> {
            Ok(Response::new(local::NodeReply::default()))
        }

        async fn device(
            &self,
            _: Request<local::DeviceRequest>,
        ) -> Result<Response<local::DeviceReply>, Status> {
            Ok(Response::new(local::DeviceReply {
                device: "/dev/null".to_owned(),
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
    }

    #[tokio::test]
    async fn a_device_that_is_another_volumes_by_now_is_not_touched() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("local.sock");
        let listener = UnixListenerStream::new(UnixListener::bind(&socket).unwrap());
        let minor = Arc::new(AtomicU32::new(3));
        let satellite = Server::builder().add_service(LocalServer::new(Told(Arc::clone(&minor))));
        tokio::spawn(satellite.serve_with_incoming(listener));
        let limits = Limits {
            volumes: 0,
            unmount: Duration::ZERO,
        };
        let node = Node::new(&socket, limits, String::new());
        let device = || node.satellite.device("a", Instant::now() + SOON);
        let first = device().await.unwrap();
        let under_way = node.stagings.begin("a", node.turn("a").unwrap());
        node.hold("a", &first, &under_way).await.unwrap();
        minor.store(5, Ordering::Relaxed);
        let refused = node.hold("a", &first, &under_way).await.unwrap_err();
        assert_eq!(refused.code(), Code::Aborted);
        // What has the device's name here is not the satellite's device.
        let refused = device().await.unwrap_err();
        assert!(
            refused.message().contains("volume a is not touched"),
            "{refused:?}"
        );
    }
}

//! Staging and publishing a `ReadWriteMany` file system, as a hard NFS mount.
//!
//! While the server is gone, any access to the mount blocks, even a path lookup. Such calls run on their own
//! thread, one for each path, and the CSI call returns without them.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use rustix::mount::MountFlags;
use stor_proto::csi;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::health::Condition;
use super::publish::{publish_error, target_conflict_error};
use super::stage::mount_table_error;
use super::{Node, mounts};
use crate::fields::{path, required};
use crate::nfs::{self, MountOptions};
use crate::volume_capability::Access;
use crate::wait::Wait;

/// A new Service takes a moment to reach the node, and a connection from before that is never answered.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The server closes the connection of an unlisted client at once.
const REFUSAL_TIMEOUT: Duration = Duration::from_millis(500);

/// The arguments of an NFS mount.
#[derive(Clone)]
pub(super) struct Share {
    server: SocketAddr,
    /// `None` if release 0.5.0 has published the volume to this node.
    key: Option<String>,
    source: String,
    flags: MountFlags,
    options: String,
}

impl Share {
    /// Returns `None` if the volume is not published over NFS.
    pub(super) fn of(
        volume: &str,
        access: &Access,
        context: &HashMap<String, String>,
    ) -> Result<Option<Self>, Status> {
        let server = context.get(nfs::SERVER);
        if server.is_none() && !access.exported {
            return Ok(None);
        }
        let (Some(Ok(server)), Some(mount)) = (server.map(|text| text.parse::<SocketAddr>()), &access.mount)
        else {
            return Err(Status::invalid_argument(format!(
                "volume {volume} was not published as a ReadWriteMany file system: stop all its pods, then \
                 start them again"
            )));
        };
        let (address, port) = (server.ip(), server.port());
        let (host, protocol) = if server.is_ipv6() {
            (format!("[{address}]"), "tcp6")
        } else {
            (address.to_string(), "tcp")
        };
        // With 4.2, `ls -l` lists extended attributes, and Ganesha then waits for ever on a named pipe.
        // With a new source port, a reconnect escapes the connection tracking entry that leads to a dead server.
        let mut options = vec![format!(
            "vers=4.1,hard,noresvport,proto={protocol},addr={address},port={port}"
        )];
        options.extend(MountOptions::of(&mount.flags)?.client);
        Ok(Some(Self {
            server,
            key: context.get(nfs::MOUNT_KEY).cloned(),
            source: format!("{host}:/{volume}"),
            flags: mounts::options(&mount.flags).0,
            options: mounts::options(&options).1,
        }))
    }

    /// Mounts under a host name with the key. Only a thread of its own gets that name.
    fn mount(&self, at: &Path) -> io::Result<()> {
        let mount = || {
            if let Some(key) = &self.key {
                let name = nfs::machine_name(key, rustix::system::uname().nodename().to_bytes());
                #[expect(deprecated, reason = "it is unsound only for the table of file descriptors")]
                rustix::thread::unshare(rustix::thread::UnshareFlags::NEWUTS)?;
                rustix::system::sethostname(name.as_bytes())?;
            }
            mounts::mount(Path::new(&self.source), at, "nfs4", self.flags, &self.options)
        };
        let joined = std::thread::scope(|scope| {
            std::thread::Builder::new()
                .spawn_scoped(scope, mount)
                .map(std::thread::ScopedJoinHandle::join)
        });
        joined?.map_err(|_| io::Error::other("the mount has panicked"))?
    }

    fn is(&self, mount: &mounts::Mount) -> bool {
        mount.nfs_source.as_deref() == Some(Path::new(&self.source))
    }

    fn mount_error(&self, error: &io::Error) -> Status {
        use rustix::io::Errno;
        let remedy = match Errno::from_io_error(error) {
            Some(Errno::NODEV | Errno::PROTONOSUPPORT) => {
                "the node's kernel needs the NFS 4.1 client (module nfsv4)"
            }
            _ => "check the mount options, and see the node's kernel log",
        };
        Status::unavailable(format!("cannot mount {}: {error}; {remedy}", self.source))
    }
}

impl Node {
    pub(super) async fn stage_share(
        &self,
        volume: &str,
        share: &Share,
        staging: &Path,
        until: Instant,
    ) -> Result<(), Status> {
        let operation = self.stagings.begin(volume, self.lock_volume(volume)?);
        self.unmounts.wait_for_pending(volume, staging, until).await?;
        if mounted(staging)?.is_some_and(|mount| share.is(&mount)) {
            return Ok(());
        }
        // A node that was cut off may still have the mount of an earlier Service.
        self.unmounts.unmount(volume, staging, until).await?;
        tokio::select! {
            reached = wait_for_server(volume, share.server, until) => reached?,
            reason = operation.cancelled() => return Err(reason),
        }
        let share = share.clone();
        self.on_thread(volume, staging, until, move |at| {
            mounts::create_mount_point(at)
                .and_then(|()| share.mount(at))
                .and_then(|()| operation.keep_unless_cancelled(at))
                .map_err(|error| share.mount_error(&error))
        })
        .await?;
        tracing::info!(volume, staging = %staging.display(), "staged over NFS");
        Ok(())
    }

    pub(super) async fn publish_share(
        &self,
        request: &csi::NodePublishVolumeRequest,
        share: Share,
        until: Instant,
    ) -> Result<(), Status> {
        let volume = required(&request.volume_id, "volume_id")?;
        let target = path(&request.target_path, "target_path")?;
        let staging = path(&request.staging_target_path, "staging_target_path")?;
        self.stage_share(volume, &share, &staging, until).await?;
        let _guard = self.lock_path(&target)?;
        self.unmounts.wait_for_pending(volume, &target, until).await?;
        let read_only = request.readonly || share.flags.contains(MountFlags::RDONLY);
        let existing = mounted(&target)?;
        match &existing {
            Some(mount) if !share.is(mount) || mount.read_only && !read_only => {
                return Err(target_conflict_error(volume, &target));
            }
            Some(mount) if mount.read_only == read_only => return Ok(()),
            _ => {}
        }
        // The kubelet would hang on the mount.
        if let Some(staged) = mounted(&staging)?
            && !matches!(
                self.probe(staged.device, &staging, until).await?,
                Condition::Alive(_)
            )
        {
            return Err(Status::unavailable(silent_message(volume)));
        }
        let name = volume.to_owned();
        self.on_thread(volume, &target, until, move |at| {
            let is_expected = || Ok(mounts::at(at)?.is_some_and(|mount| share.is(&mount)));
            let result = match existing {
                Some(_) => mounts::make_read_only(at),
                None => mounts::create_mount_point(at)
                    .and_then(|()| mounts::bind(&staging, at, read_only, is_expected)),
            };
            result.map_err(|error| publish_error(&name, at, &error))
        })
        .await?;
        tracing::info!(volume, target = %target.display(), read_only, "published");
        Ok(())
    }

    async fn on_thread(
        &self,
        volume: &str,
        at: &Path,
        until: Instant,
        work: impl FnOnce(&Path) -> Result<(), Status> + Send + 'static,
    ) -> Result<(), Status> {
        let guard = self
            .locks
            .try_lock(format!("the NFS mount at {}", at.display()))?;
        let at = at.to_owned();
        let thread = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            work(&at)
        });
        match timeout_at(until, thread).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) | Err(_) => Err(Status::aborted(silent_message(volume))),
        }
    }
}

/// Unlike a mount, this wait can be cancelled.
async fn wait_for_server(volume: &str, server: SocketAddr, until: Instant) -> Result<(), Status> {
    let mut wait = Wait::new(until, server.to_string());
    loop {
        let attempt = timeout_at(
            until.min(Instant::now() + CONNECT_TIMEOUT),
            TcpStream::connect(server),
        );
        if let Ok(Ok(connection)) = attempt.await {
            if timeout_at(Instant::now() + REFUSAL_TIMEOUT, connection.peek(&mut [0]))
                .await
                .is_err()
            {
                return Ok(());
            }
            return Err(Status::unavailable(format!(
                "the NFS server of volume {volume} refuses this node; if this persists, add the node's source \
                 address to its annotation stor.dev/nfs-addresses"
            )));
        }
        wait.pause(&silent_message(volume)).await?;
    }
}

fn mounted(at: &Path) -> Result<Option<mounts::Mount>, Status> {
    mounts::at(at).map_err(|error| mount_table_error(&error))
}

/// Returns the device number of the volume's NFS mount at a path, without accessing it.
pub(super) fn device(volume: &str, at: &Path) -> Result<Option<(u32, u32)>, Status> {
    Ok(mounted(at)?.and_then(|mount| mount.nfs_source?.ends_with(volume).then_some(mount.device)))
}

pub(super) fn silent_message(volume: &str) -> String {
    format!(
        "the NFS server of volume {volume} does not respond to this node; see its pod and its NetworkPolicy in \
         the driver's namespace"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::volume_capability::Mount;

    #[test]
    fn publish_context_decides_on_nfs() {
        let share = |exported, server: Option<&str>| {
            let access = Access {
                mount: Some(Mount {
                    kind: "xfs",
                    flags: vec!["noexec,logbufs=8,nconnect=2".to_owned()],
                }),
                read_only: false,
                shared: exported,
                exported,
                multiple_targets: true,
            };
            let context = server.map(|server| (nfs::SERVER.to_owned(), server.to_owned()));
            Share::of("kc1.a", &access, &context.into_iter().collect())
        };
        assert!(share(false, None).unwrap().is_none());
        assert!(share(true, None).is_err() && share(false, Some("server")).is_err());
        let found = share(false, Some("[fd00::1]:2049")).unwrap().unwrap();
        assert_eq!(
            (found.source.as_str(), found.flags),
            ("[fd00::1]:/kc1.a", MountFlags::NOEXEC)
        );
        assert_eq!(
            found.options,
            "vers=4.1,hard,noresvport,proto=tcp6,addr=fd00::1,port=2049,nconnect=2"
        );
    }
}

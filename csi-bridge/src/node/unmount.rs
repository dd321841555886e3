//! Unmounting with a timeout for unresponsive volumes.
//!
//! An unmount completes when all written data has reached the volume, however long that takes. It is
//! abandoned only if the volume does not serve I/O. The satellite reports whether it does; while the
//! satellite is down or still starting, the device's count of completed requests is used instead. An NFS
//! mount has neither, so it gets the timeout once: its pods have flushed their files when they closed them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use stor_host::lock;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use super::mounts::{at, elsewhere};
use super::satellite::Satellite;

/// Interval between checks whether the volume serves I/O. The satellite responds from memory.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The progress of an unmount.
#[derive(Clone, Copy, Debug)]
enum Progress {
    /// Written data is being flushed to the volume, or will be when the volume serves I/O again.
    Flushing,
    /// The volume has not served I/O for the whole timeout. It may still recover.
    Stalled,
    /// The unmount has finished with this result.
    Finished(Result<(), Errno>),
}

/// When an unmount flushes the file system.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Flush {
    Always,
    IfLastMount,
}

/// An unmount in progress.
#[derive(Clone, Debug)]
struct Unmount {
    progress: watch::Receiver<Progress>,
    owner_flag: OwnerFlag,
}

/// Decides who removes the mount: the thread that flushed the file system, or the caller that timed out
/// waiting for it. Only one may, because the later one could find a new mount at the path.
#[derive(Clone, Debug, Default)]
struct OwnerFlag(Arc<AtomicBool>);

impl OwnerFlag {
    fn claim(&self) -> bool {
        !self.0.swap(true, Ordering::SeqCst)
    }
}

/// The right of background work to use a mount. An unmount revokes it, and waits until it is dropped.
#[derive(Debug)]
pub(super) struct Lease(watch::Receiver<bool>);

impl Lease {
    /// Waits until the work must stop. Cancel-safe.
    pub(super) async fn revoked(&self) -> Status {
        drop(self.0.clone().wait_for(|revoked| *revoked).await);
        Status::aborted("the volume is being unmounted")
    }
}

/// The unmounts in progress. An unmount waits until all written data has reached the volume, so it can block
/// indefinitely on an unresponsive volume.
#[derive(Clone, Debug)]
pub(super) struct Unmounts {
    satellite: Satellite,
    timeout: Duration,
    /// Keyed by mount point.
    in_progress: Arc<Mutex<BTreeMap<PathBuf, Unmount>>>,
    leases: Arc<Mutex<BTreeMap<PathBuf, watch::Sender<bool>>>>,
}

impl Unmounts {
    /// `timeout` is how long to wait for a volume that does not serve I/O.
    pub(super) fn new(satellite: Satellite, timeout: Duration) -> Self {
        Self {
            satellite,
            timeout,
            in_progress: Arc::default(),
            leases: Arc::default(),
        }
    }

    /// Leases the mount at a path, unless it is leased or being unmounted.
    pub(super) fn lease(&self, path: &Path) -> Option<Lease> {
        let mut leases = lock(&self.leases);
        leases.retain(|_, lease| !lease.is_closed());
        if leases.contains_key(path) || self.is_in_progress(path) {
            return None;
        }
        Some(Lease(leases.entry(path.to_owned()).or_default().subscribe()))
    }

    async fn revoke_lease(&self, path: &Path) {
        let lease = lock(&self.leases).get(path).cloned();
        if let Some(lease) = lease {
            lease.send_replace(true);
            lease.closed().await;
        }
    }

    /// Waits for an unmount that an earlier call started, because the mount that it will remove is still
    /// visible.
    pub(super) async fn wait_for_pending(
        &self,
        volume: &str,
        path: &Path,
        until: Instant,
    ) -> Result<(), Status> {
        if self.is_in_progress(path) {
            self.unmount(volume, path, until).await?;
        }
        Ok(())
    }

    /// Removes all mounts of a volume at a path, and succeeds if nothing is mounted there. If the volume does
    /// not serve I/O for the whole timeout, the mount is detached anyway. Unflushed data is then written if
    /// the volume recovers, and is lost if its device is removed first.
    pub(super) async fn unmount(&self, volume: &str, path: &Path, until: Instant) -> Result<(), Status> {
        self.remove_mounts(volume, path, Flush::IfLastMount, until).await
    }

    /// Like [`Self::unmount`], but also flushes a file system that stays mounted elsewhere. A detach follows an
    /// unstage, and fences the node if a forgotten mount keeps the device busy.
    pub(super) async fn unstage(&self, volume: &str, path: &Path, until: Instant) -> Result<(), Status> {
        self.remove_mounts(volume, path, Flush::Always, until).await
    }

    async fn remove_mounts(
        &self,
        volume: &str,
        path: &Path,
        flush: Flush,
        until: Instant,
    ) -> Result<(), Status> {
        let failed = |error: &dyn std::fmt::Display| {
            Status::unavailable(format!("cannot unmount {}: {error}", path.display()))
        };
        let is_mounted = || {
            let found = at(path).map_err(|error| failed(&error))?;
            Ok::<_, Status>(found.is_some())
        };
        let timed_out = || {
            Status::deadline_exceeded(format!(
                "the data written at {} is still being flushed to the volume; retry later",
                path.display()
            ))
        };
        // Loop because the path may have been mounted more than once. A mount disappears from the mount table
        // before all its data is flushed, so also check for an unmount in progress.
        while self.is_in_progress(path) || is_mounted()? {
            let Unmount {
                mut progress,
                owner_flag,
            } = self.begin(volume, path, flush);
            let changed = progress.wait_for(|progress| !matches!(progress, Progress::Flushing));
            let changed = tokio::time::timeout_at(until, changed).await;
            match changed.map(|progress| progress.map(|progress| *progress)) {
                Err(_) | Ok(Ok(Progress::Flushing)) => return Err(timed_out()),
                Ok(Err(_)) => self.forget(path),
                Ok(Ok(Progress::Finished(result))) => {
                    self.forget(path);
                    match result {
                        Err(Errno::INVAL | Errno::NOENT) | Ok(()) => {}
                        Err(Errno::BUSY) => {
                            return Err(Status::aborted(format!(
                                "{} is still in use; retry later",
                                path.display()
                            )));
                        }
                        Err(error) => return Err(failed(&error)),
                    }
                }
                Ok(Ok(Progress::Stalled)) => {
                    if !owner_flag.claim() && is_mounted()? {
                        return Err(timed_out());
                    }
                    tracing::error!(
                        volume,
                        path = %path.display(),
                        "timed out flushing data to the volume; detaching the mount without flushing"
                    );
                    self.forget(path);
                    if is_mounted()? {
                        abandon(path).await.map_err(|error| failed(&error))?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Returns the unmount in progress at a path, or starts one.
    fn begin(&self, volume: &str, path: &Path, flush: Flush) -> Unmount {
        let mut in_progress = lock(&self.in_progress);
        let begin = || {
            let (sender, progress) = watch::channel(Progress::Flushing);
            let owner_flag = OwnerFlag::default();
            let (unmounts, volume) = (self.clone(), volume.to_owned());
            let (path, task_flag) = (path.to_owned(), owner_flag.clone());
            tokio::spawn(async move {
                unmounts
                    .run_unmount(&volume, path, flush, task_flag, sender)
                    .await;
            });
            Unmount { progress, owner_flag }
        };
        in_progress.entry(path.to_owned()).or_insert_with(begin).clone()
    }

    /// Runs an unmount and publishes whether it is still making progress. This task also monitors the volume
    /// between two CSI calls.
    async fn run_unmount(
        &self,
        volume: &str,
        path: PathBuf,
        flush: Flush,
        owner_flag: OwnerFlag,
        sender: watch::Sender<Progress>,
    ) {
        // Use the mounted device, because the volume may have a different device by now.
        let mount = at(&path).ok().flatten();
        let device = mount.as_ref().map(|mount| mount.device);
        let mut flags = UnmountFlags::NOFOLLOW;
        // A probe that waits for an NFS server keeps the mount busy.
        flags.set(
            UnmountFlags::DETACH,
            mount.is_some_and(|mount| mount.nfs_source.is_some()),
        );
        let unmounted = async {
            self.revoke_lease(&path).await;
            let unmount = move || {
                flush_file_system(&path, flush);
                if owner_flag.claim() {
                    rustix::mount::unmount(&path, flags)
                } else {
                    Ok(())
                }
            };
            tokio::task::spawn_blocking(unmount).await
        };
        let mut unmounted = std::pin::pin!(unmounted);
        let (mut last_progress, mut completed) = (Instant::now(), device.and_then(completed_requests));
        // Stop when no receiver is left, because the thread may hang forever.
        while !sender.is_closed() {
            let poll = async {
                tokio::time::sleep(POLL_INTERVAL).await;
                self.satellite.condition(volume).await
            };
            let reply = tokio::select! {
                biased;
                result = &mut unmounted => {
                    // The blocking task is cancelled only when this process exits.
                    sender.send_replace(Progress::Finished(result.unwrap_or(Ok(()))));
                    return;
                }
                reply = poll => reply,
            };
            let serves = reply
                .ok()
                .flatten()
                .is_some_and(|reply| reply.serves && device == Some((reply.major, reply.minor)));
            let now_completed = device.and_then(completed_requests);
            if serves || now_completed > completed {
                last_progress = Instant::now();
            }
            completed = now_completed;
            let progress = if !serves && last_progress.elapsed() >= self.timeout {
                Progress::Stalled
            } else {
                Progress::Flushing
            };
            sender.send_replace(progress);
        }
    }

    fn is_in_progress(&self, path: &Path) -> bool {
        let in_progress = lock(&self.in_progress);
        in_progress.contains_key(path)
    }

    fn forget(&self, path: &Path) {
        let mut in_progress = lock(&self.in_progress);
        in_progress.remove(path);
    }
}

/// Removes a mount without flushing it.
async fn abandon(path: &Path) -> std::io::Result<()> {
    let Some(mount) = at(path)?.filter(|mount| mount.nfs_source.is_some()) else {
        return Ok(rustix::mount::unmount(path, UnmountFlags::DETACH)?);
    };
    // Forcing fails the waiting requests of all mounts of the file system.
    let mut flags = UnmountFlags::DETACH;
    flags.set(UnmountFlags::FORCE, elsewhere(mount.device, &[path])?.is_empty());
    // The mount disappears at once, but the call may then wait for the server.
    let path = path.to_owned();
    let thread = tokio::task::spawn_blocking(move || rustix::mount::unmount(&path, flags));
    match tokio::time::timeout(POLL_INTERVAL, thread).await {
        Ok(result) => Ok(result??),
        Err(_) => Ok(()),
    }
}

/// Returns the number of requests that a device has completed, or `None` if it cannot be read.
fn completed_requests((major, minor): (u32, u32)) -> Option<u64> {
    /// Indexes of the fields that count completed reads, writes, discards and flushes; see
    /// Documentation/admin-guide/iostats.rst in Linux.
    const COMPLETION_FIELDS: [usize; 4] = [0, 4, 11, 15];
    let counted = std::fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat")).ok()?;
    let counted: Vec<u64> = counted
        .split_whitespace()
        .map_while(|one| one.parse().ok())
        .collect();
    Some(COMPLETION_FIELDS.iter().filter_map(|at| counted.get(*at)).sum())
}

/// Flushes a file system before its mount is removed. If this process crashes during the flush, the next one
/// still finds the mount and waits for the remaining data.
fn flush_file_system(path: &Path, flush: Flush) {
    let written = at(path).and_then(|mount| {
        let Some(mount) = mount else { return Ok(()) };
        if flush == Flush::IfLastMount && !elsewhere(mount.device, &[path])?.is_empty() {
            return Ok(());
        }
        Ok(rustix::fs::syncfs(std::fs::File::open(path)?)?)
    });
    if let Err(error) = written {
        tracing::warn!(path = %path.display(), %error, "cannot flush all written data to the volume");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unmount_revokes_a_lease_and_outlasts_a_hung_holder() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        let unmounts = Unmounts::new(Satellite::new(&path.join("local.sock")), Duration::ZERO);
        for hangs in [false, true] {
            if let Err(error) =
                rustix::mount::mount("none", path, "tmpfs", rustix::mount::MountFlags::empty(), None)
            {
                return stor_test_support::skipped("leases", format_args!("mounting a file system: {error}"));
            }
            let held = (std::fs::File::open(path).unwrap(), unmounts.lease(path).unwrap());
            assert!(unmounts.lease(path).is_none());
            let holder = async {
                held.1.revoked().await;
                hangs.then_some(held)
            };
            let (unmounted, _held) = tokio::join!(
                unmounts.unmount("a", path, Instant::now() + Duration::from_mins(1)),
                holder
            );
            unmounted.unwrap();
            assert_eq!(at(path).unwrap(), None);
        }
    }
}

//! Tracking of staging operations in progress, so that unstaging can cancel them.
//!
//! Staging can hang for as long as the volume is unresponsive, in `mkfs`, in the file system check or in the
//! kernel's mount call. Unstaging waits only for a limited time. An operation that cannot be interrupted
//! finishes in the background, blocks other attempts to stage the volume until then, and undoes its own
//! mount.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use rustix::mount::{UnmountFlags, unmount};
use stor_host::lock;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use crate::operation_lock::OperationGuard;

/// The staging operations of this node, by volume. Each channel carries the time at which its operation was
/// cancelled.
#[derive(Clone, Debug, Default)]
pub(super) struct StagingTracker(Arc<Mutex<BTreeMap<String, watch::Sender<Option<Instant>>>>>);

/// A staging operation. It holds the volume lock for as long as any part of the operation is running.
#[derive(Debug)]
pub(super) struct Staging {
    tracker: StagingTracker,
    volume: String,
    cancelled_at: watch::Receiver<Option<Instant>>,
    _guard: OperationGuard,
}

impl StagingTracker {
    /// Registers a new staging operation.
    pub(super) fn begin(&self, volume: &str, guard: OperationGuard) -> Arc<Staging> {
        let (sender, cancelled_at) = watch::channel(None);
        self.lock().insert(volume.to_owned(), sender);
        Arc::new(Staging {
            tracker: self.clone(),
            volume: volume.to_owned(),
            cancelled_at,
            _guard: guard,
        })
    }

    /// Cancels the staging of a volume and returns the time of the first cancellation. Returns `None` if the
    /// volume is not being staged.
    pub(super) fn cancel(&self, volume: &str) -> Option<Instant> {
        let all = self.lock();
        let sender = all.get(volume)?;
        sender.send_if_modified(|since| {
            let is_first = since.is_none();
            since.get_or_insert_with(Instant::now);
            is_first
        });
        *sender.borrow()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, watch::Sender<Option<Instant>>>> {
        lock(&self.0)
    }
}

impl Staging {
    /// Waits until the operation is cancelled, and returns the status to report. Cancel-safe.
    pub(super) async fn cancelled(&self) -> Status {
        let mut cancelled_at = self.cancelled_at.clone();
        // The sender lives as long as this operation, so the wait cannot fail.
        drop(cancelled_at.wait_for(Option::is_some).await);
        Status::aborted(format!(
            "operation cancelled: volume {} is being unstaged from this node",
            self.volume
        ))
    }

    /// Keeps the mount at `at` unless the operation was cancelled. The unstage call may have checked the path
    /// before the mount existed.
    pub(super) fn keep_unless_cancelled(&self, at: &Path) -> io::Result<()> {
        if self.cancelled_at.borrow().is_none() {
            return Ok(());
        }
        unmount(at, UnmountFlags::DETACH)?;
        Err(io::Error::other("staging was cancelled"))
    }
}

impl Drop for Staging {
    /// The volume lock is released after this runs, so no other operation can have replaced the entry yet.
    fn drop(&mut self) {
        self.tracker.lock().remove(&self.volume);
    }
}

/// Keeps the volume locked and its device open during staging.
#[derive(Debug)]
pub(super) struct DeviceGuard {
    pub(super) staging: Arc<Staging>,
    device: Option<File>,
}

impl DeviceGuard {
    /// Keeps `device` open until the guard is dropped.
    pub(super) fn new(staging: Arc<Staging>, device: File) -> Arc<Self> {
        Arc::new(Self {
            staging,
            device: Some(device),
        })
    }
}

impl Drop for DeviceGuard {
    /// Closes the device on a blocking thread, because the last close waits for outstanding writes.
    fn drop(&mut self) {
        let device = self.device.take();
        if let Ok(runtime) = Handle::try_current() {
            drop(runtime.spawn_blocking(move || drop(device)));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use stor_proto::csi;
    use stor_proto::csi::node_server::Node as _;
    use tonic::{Code, Request};

    use crate::node::{Limits, Node, mounts};

    #[tokio::test]
    async fn mount_completed_after_cancellation_is_undone() {
        let directory = tempfile::tempdir().unwrap();
        let at = directory.path();
        let mount = || rustix::mount::mount("none", at, "tmpfs", rustix::mount::MountFlags::empty(), None);
        if let Err(error) = mount() {
            return stor_test_support::skipped("staging", format_args!("mounting a file system: {error}"));
        }
        let is_mounted = || mounts::at(at).unwrap().is_some();
        let limits = Limits {
            volumes: 0,
            unmount: Duration::from_secs(1),
        };
        let node = Node::new(&at.join("local.sock"), limits, String::new());
        let operation = node.stagings.begin("a", node.lock_volume("a").unwrap());
        operation.keep_unless_cancelled(at).unwrap();
        assert!(is_mounted(), "the mount is kept while staging is not cancelled");
        node.stagings.cancel("a");
        operation.keep_unless_cancelled(at).unwrap_err();
        assert!(!is_mounted());
    }

    #[tokio::test]
    async fn unstage_times_out_waiting_for_hung_staging() {
        let directory = tempfile::tempdir().unwrap();
        let limits = Limits {
            volumes: 0,
            unmount: Duration::from_millis(300),
        };
        let node = Node::new(&directory.path().join("local.sock"), limits, String::new());
        let unstage = |millis| {
            let mut request = Request::new(csi::NodeUnstageVolumeRequest {
                volume_id: "a".to_owned(),
                staging_target_path: directory.path().join("staging").display().to_string(),
            });
            request.set_timeout(Duration::from_millis(millis));
            node.node_unstage_volume(request)
        };
        let hung_staging = node.stagings.begin("a", node.lock_volume("a").unwrap());
        let early = unstage(100).await.unwrap_err();
        assert_eq!(early.code(), Code::Aborted, "{early:?}");
        hung_staging.cancelled().await;
        unstage(10_000).await.unwrap();
        node.lock_volume("a").unwrap_err();
        drop(hung_staging);
        unstage(100).await.unwrap();
        node.lock_volume("a").unwrap();
    }
}

//! Stagings that are under way, and how one is ended by whoever takes the volume away.
//!
//! One may hang for as long as the volume does not answer: a program that makes or checks a file system, or the kernel as it
//! mounts it. Who unstages does not wait for that for ever. What can't be cut short comes to its end by itself, keeps others from
//! staging the volume until then, and takes away again what it has mounted.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::mount::{UnmountFlags, unmount};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use crate::operation_lock::Turn;

/// All of a node, by volume; each is told since when it is not wanted any more.
#[derive(Clone, Debug, Default)]
pub(super) struct Stagings(Arc<Mutex<BTreeMap<String, watch::Sender<Option<Instant>>>>>);

/// The right to stage a volume, for as long as anything of that is under way.
#[derive(Debug)]
pub(super) struct Staging {
    all: Stagings,
    volume: String,
    unwanted: watch::Receiver<Option<Instant>>,
    _turn: Turn,
}

impl Stagings {
    /// Begins one.
    pub(super) fn begin(&self, volume: &str, turn: Turn) -> Arc<Staging> {
        let (say, unwanted) = watch::channel(None);
        self.lock().insert(volume.to_owned(), say);
        Arc::new(Staging {
            all: self.clone(),
            volume: volume.to_owned(),
            unwanted,
            _turn: turn,
        })
    }

    /// Says that the volume is not wanted any more, and since when that was said; `None`: it is not being staged.
    pub(super) fn end(&self, volume: &str) -> Option<Instant> {
        let all = self.lock();
        let say = all.get(volume)?;
        say.send_if_modified(|since| {
            let is_first = since.is_none();
            since.get_or_insert_with(Instant::now);
            is_first
        });
        *say.borrow()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, watch::Sender<Option<Instant>>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Staging {
    /// Waits until the volume is not wanted any more, and says so. Cancel-safe.
    pub(super) async fn unwanted(&self) -> Status {
        let mut unwanted = self.unwanted.clone();
        // Whoever could say so is there as long as this is.
        drop(unwanted.wait_for(Option::is_some).await);
        Status::aborted(format!(
            "volume {} is not wanted on this node any more",
            self.volume
        ))
    }

    /// Leaves what was mounted at a path if it is wanted still. Who took the volume away may have looked there before.
    pub(super) fn leave(&self, at: &Path) -> io::Result<()> {
        if self.unwanted.borrow().is_none() {
            return Ok(());
        }
        unmount(at, UnmountFlags::DETACH)?;
        Err(io::Error::other("it is not wanted here any more"))
    }
}

impl Drop for Staging {
    /// The turn ends after this: nobody has begun another one yet.
    fn drop(&mut self) {
        self.all.lock().remove(&self.volume);
    }
}

/// What nobody else may have meanwhile: the volume, and its device.
#[derive(Debug)]
pub(super) struct Hold {
    pub(super) staging: Arc<Staging>,
    device: Option<File>,
}

impl Hold {
    /// Keeps a device open.
    pub(super) fn new(staging: Arc<Staging>, device: File) -> Arc<Self> {
        Arc::new(Self {
            staging,
            device: Some(device),
        })
    }
}

impl Drop for Hold {
    /// Who closes a device last waits for what was written to it.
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
    async fn what_is_mounted_after_the_volume_was_taken_away_does_not_stay() {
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
        let under_way = node.stagings.begin("a", node.turn("a").unwrap());
        under_way.leave(at).unwrap();
        assert!(is_mounted(), "it is wanted");
        node.stagings.end("a");
        under_way.leave(at).unwrap_err();
        assert!(!is_mounted());
    }

    #[tokio::test]
    async fn who_takes_a_volume_away_does_not_wait_for_ever() {
        let directory = tempfile::tempdir().unwrap();
        let limits = Limits {
            volumes: 0,
            unmount: Duration::from_millis(300),
        };
        let node = Node::new(&directory.path().join("local.sock"), limits, String::new());
        let unstage = |seconds| {
            let mut request = Request::new(csi::NodeUnstageVolumeRequest {
                volume_id: "a".to_owned(),
                staging_target_path: directory.path().join("staging").display().to_string(),
            });
            request.set_timeout(Duration::from_millis(seconds));
            node.node_unstage_volume(request)
        };
        let hangs = node.stagings.begin("a", node.turn("a").unwrap());
        let early = unstage(100).await.unwrap_err();
        assert_eq!(early.code(), Code::Aborted, "{early:?}");
        hangs.unwanted().await;
        unstage(10_000).await.unwrap();
        node.turn("a").unwrap_err();
        drop(hangs);
        unstage(100).await.unwrap();
        node.turn("a").unwrap();
    }
}

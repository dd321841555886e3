//! iSCSI and NVMe/TCP targets on the devices of attached volumes.
//!
//! The kernel serves the protocols, so a target outlives the agent, and is not interrupted by a new engine. The
//! volume's task says what should be exported, a thread for each target keeps its address, and short-lived
//! processes change configfs.

mod address;
#[cfg(test)]
mod compatibility_tests;
mod configfs;
mod error;
pub mod job;
mod lio;
mod nvmet;
mod service;
mod spec;
pub(crate) mod support;
mod worker;

use std::path::Path;
use std::time::Duration;

use stor_proto::satellite::{TargetState, TargetStatus};
use stor_replication::ids::VolumeId;

use self::job::Location;
use self::service::Export;
pub use self::spec::DesiredTarget;
use self::spec::Endpoint;
use self::worker::{Launcher, Worker};
use crate::state_dir::Paths;

/// The state of a volume, as far as its target depends on it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Backing<'a> {
    /// The device's path and size, while it is connected to an engine that serves.
    pub(crate) device: Option<(&'a Path, u64)>,
    /// The end of the engine's lease, as time since boot.
    pub(crate) lease: Option<Duration>,
}

/// The target of one volume, if it has one.
pub(crate) struct VolumeTarget {
    paths: Paths,
    volume: VolumeId,
    launcher: Launcher,
    /// The target that an earlier agent has left, until it has a worker.
    inherited: Option<Endpoint>,
    worker: Option<Worker>,
    /// The status while there is no worker.
    waiting: Option<TargetStatus>,
}

impl std::fmt::Debug for VolumeTarget {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("VolumeTarget").field(&self.worker).finish()
    }
}

impl VolumeTarget {
    pub(crate) fn load(paths: Paths, volume: VolumeId, launcher: Launcher) -> Self {
        Self {
            inherited: recorded(&paths.target(volume)),
            paths,
            volume,
            launcher,
            worker: None,
            waiting: None,
        }
    }

    /// Starts or updates the target. One that is being removed is removed completely first.
    pub(crate) fn serve(&mut self, target: &DesiredTarget, backing: Backing<'_>) {
        let revision = target.revision;
        let failed = |error| TargetStatus {
            revision,
            state: TargetState::Failed.into(),
            error,
        };
        let spec = match &target.spec {
            Ok(spec) => spec,
            Err(error) => {
                self.stop(false);
                self.waiting = Some(failed(error.clone()));
                return;
            }
        };
        self.waiting = Some(match self.start_worker(backing.device.map(|_| &spec.endpoint)) {
            Ok(()) => TargetStatus {
                revision,
                ..TargetStatus::default()
            },
            Err(error) => failed(format!(
                "cannot start a thread: {error}; check the gateway's process limits"
            )),
        });
        let Some(worker) = &self.worker else { return };
        worker.update(|wish| {
            wish.stop |= worker.endpoint != spec.endpoint;
            wish.lease = wish.lease.max(backing.lease);
            if let Some((device, size)) = backing.device {
                wish.export = Some(Export {
                    revision,
                    spec: spec.clone(),
                    device: device.to_owned(),
                    size,
                });
            }
        });
    }

    /// Starts to remove the target. `is_planned` says that no other node takes over before this one has detached.
    pub(crate) fn stop(&mut self, is_planned: bool) {
        self.waiting = None;
        if let Err(error) = self.start_worker(None) {
            tracing::error!(volume = %self.volume, %error, "cannot start a thread to remove the target; restart the satellite");
        }
        if let Some(worker) = &self.worker {
            worker.update(|wish| (wish.stop, wish.is_planned) = (true, is_planned));
        }
    }

    fn start_worker(&mut self, wanted: Option<&Endpoint>) -> std::io::Result<()> {
        if self.worker.is_none()
            && let Some(endpoint) = self.inherited.as_ref().or(wanted)
        {
            let location = locate(&self.paths, self.volume, endpoint.clone());
            self.worker = Some(Worker::start(location, Launcher::clone(&self.launcher))?);
            self.inherited = None;
        }
        Ok(())
    }

    /// Whether neither an address nor a kernel object can exist.
    pub(crate) fn is_absent(&self) -> bool {
        self.worker.is_none() && self.inherited.is_none()
    }

    /// Whether the device's errors can reach no initiator.
    pub(crate) fn is_isolated(&self) -> bool {
        self.is_absent()
            || self
                .worker
                .as_ref()
                .is_some_and(|worker| worker.progress.borrow().isolated)
    }

    pub(crate) fn status(&self) -> Option<TargetStatus> {
        match &self.worker {
            Some(worker) => Some(worker.progress.borrow().status.clone()),
            None => self.waiting.clone(),
        }
    }

    /// Waits for progress. Returns `None` at once if there can be none. Cancel-safe.
    pub(crate) async fn changed(&mut self) -> Option<()> {
        if self.worker.as_mut()?.progress.changed().await.is_err() {
            self.worker = None;
        }
        Some(())
    }
}

fn recorded(record: &Path) -> Option<Endpoint> {
    serde_json::from_slice(&std::fs::read(record).ok()?).ok()
}

fn locate(paths: &Paths, volume: VolumeId, endpoint: Endpoint) -> Location {
    Location {
        volume,
        endpoint,
        record: paths.target(volume),
        shared: paths.engines(),
    }
}

/// Returns the qualified name under which the kernel exports a volume of this node, if it does.
pub(crate) fn exported_as(paths: &Paths, volume: VolumeId) -> Option<String> {
    let location = locate(paths, volume, recorded(&paths.target(volume))?);
    let may_exist = configfs::mount().is_err() || location.kernel_target().exists();
    may_exist.then_some(location.endpoint.name)
}

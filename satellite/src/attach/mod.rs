//! The volumes attached to this node, with their engines and devices.
//!
//! Each volume has its own task, so a hung device or a slow engine does not block other volumes. The pure
//! function in [`next_step`] decides what a task does next; the other modules carry it out.
//!
//! Engines outlive the agent that started them. The next agent finds them by their command lines and control
//! sockets.

mod build_id;
pub mod builds;
pub mod cleanup;
mod control_group;
pub mod device;
mod device_holders;
pub mod device_use;
mod drbd_link;
mod engine_change;
pub mod engine_link;
pub mod engine_release;
mod format;
pub mod fuse_keeper;
pub mod idle;
pub mod kernel;
pub mod keys;
mod loop_record;
mod nbd;
pub mod next_step;
pub mod process;
pub mod transports;
mod ublk;
mod volume;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use stor_proto::satellite as proto;
use stor_replication::ids::VolumeId;
use tokio::sync::{Notify, OwnedRwLockWriteGuard, RwLock, broadcast, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use self::builds::Builds;
use self::device::Devices;
use self::device_use::UseMonitor;
use self::keys::Keys;
use self::process::ProcessId;
use self::volume::VolumeTask;
use crate::catalogue_requests::CatalogueClient;
use crate::desired::{Desired, DesiredEngine};
use crate::state_dir::Paths;

/// How long a node halt waits for busy devices and draining engines.
const HALT_DEADLINE: Duration = Duration::from_secs(15);
/// Maximum time for which a shutdown waits for engine handovers.
const HANDOVER_WAIT: Duration = Duration::from_secs(10);

/// Interval at which the shutdown checks whether it has completed.
const SHUTDOWN_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Time allowed for the last messages to reach the engines' sockets before the agent exits.
const FINAL_MESSAGE_DELAY: Duration = Duration::from_millis(100);

/// The state shared by all volume tasks.
#[derive(Debug)]
pub struct Context {
    /// The name of this node.
    pub node: String,
    /// The layout of the state directory.
    pub paths: Paths,
    /// The binaries to run as engines.
    pub builds: Builds,
    /// The client for catalogue requests.
    pub asker: CatalogueClient,
    /// The kernel's device operations.
    pub devices: Arc<dyn Devices>,
    /// The scanner that finds out whether devices are in use.
    pub device_use: Arc<UseMonitor>,
    /// How long an engine may poll before it sleeps.
    pub max_poll: Duration,
    /// The sources of keys for encrypted volumes.
    pub keys: Arc<Keys>,
    /// Notified when the status of any volume changes.
    pub changed: Arc<Notify>,
    /// Held for reading while a volume passes from one engine to the next, and for writing by the shutdown.
    pub handovers: Arc<RwLock<()>>,
    /// The volumes whose failed devices a new user wants replaced.
    pub renewals: broadcast::Sender<VolumeId>,
}

/// The desired state of one volume on this node.
#[derive(Clone, PartialEq, Debug)]
enum Wanted {
    /// No desired state has been received from a controller or loaded from disk yet.
    Unknown,
    /// An engine should run, or should stop gracefully.
    Engine(Box<DesiredEngine>),
    /// The volume should not be on this node.
    Nothing,
}

impl Wanted {
    /// Whether a halt ends the attachment, so that a secondary is promoted instead of waiting for this node. Only
    /// LINSTOR's clients ask for the device again before they use it.
    fn yields_at_halt(&self) -> bool {
        matches!(self, Self::Engine(engine)
            if engine.drbd_name.is_some() && !engine.forwards && !engine.secondaries.is_empty())
    }
}

#[derive(Debug)]
struct Volume {
    wanted: watch::Sender<Wanted>,
    status: watch::Receiver<Option<proto::EngineStatus>>,
    /// The engine has a replica of this node in its in-sync set, and could continue without it.
    uses_local_replica: watch::Receiver<bool>,
    resync_now: Arc<Notify>,
    task: JoinHandle<()>,
}

/// The tasks of all volumes attached to this node.
#[derive(Debug)]
pub struct Volumes {
    context: Arc<Context>,
    halt: watch::Sender<bool>,
    tasks: BTreeMap<VolumeId, Volume>,
    /// Some desired volumes have no task yet, because the running engines could not be listed.
    unstarted: bool,
}

impl Volumes {
    /// Finds and adopts the engines and devices that a previous agent left running. Nothing is stopped or
    /// removed until [`Volumes::set`] provides the desired state.
    pub fn find(context: Arc<Context>) -> std::io::Result<Self> {
        let mut volumes = Self {
            halt: watch::Sender::new(false),
            tasks: BTreeMap::new(),
            unstarted: false,
            context,
        };
        for (volume, process) in process::running(&volumes.context.paths)? {
            volumes.start(volume, Wanted::Unknown, Some(process));
        }
        // Leftovers that cannot be inspected now are found later, when the volume appears in the desired
        // state.
        for volume in cleanup::volumes(&volumes.context.paths, &*volumes.context.devices) {
            if !volumes.tasks.contains_key(&volume) {
                volumes.start(volume, Wanted::Unknown, None);
            }
        }
        Ok(volumes)
    }

    fn start(&mut self, volume: VolumeId, wanted: Wanted, adopted: Option<ProcessId>) {
        let wanted = watch::Sender::new(wanted);
        let (status_sender, status) = watch::channel(None);
        let (uses_local_replica_sender, uses_local_replica) = watch::channel(false);
        let task = VolumeTask::new(
            Arc::clone(&self.context),
            volume,
            wanted.subscribe(),
            self.halt.subscribe(),
            (status_sender, uses_local_replica_sender),
        );
        let resync_now = Arc::clone(&task.resync_now);
        let task = tokio::spawn(task.run(adopted));
        let entry = Volume {
            wanted,
            status,
            uses_local_replica,
            resync_now,
            task,
        };
        self.tasks.insert(volume, entry);
    }

    /// Sets the desired state. Returns immediately; the tasks reconcile in the background.
    pub fn set(&mut self, desired: &Desired) {
        for (volume, entry) in &self.tasks {
            let wanted = match desired.engines.get(volume) {
                Some(engine) => Wanted::Engine(Box::new(engine.clone())),
                None => Wanted::Nothing,
            };
            entry.wanted.send_if_modified(|current| {
                let changed = *current != wanted;
                *current = wanted;
                changed
            });
        }
        // A task that finished normally has left nothing behind. If the volume is desired again, it gets a
        // new task.
        self.tasks.retain(|_, volume| !volume.task.is_finished());
        let new = |volume: &&VolumeId| !self.tasks.contains_key(volume);
        let new: Vec<_> = desired.engines.keys().filter(new).copied().collect();
        if new.is_empty() {
            self.unstarted = false;
            return;
        }
        // A task that ended abnormally may have left its engine running, and a second engine must never be
        // started.
        let running: BTreeMap<_, _> = match process::running(&self.context.paths) {
            Ok(running) => running.into_iter().collect(),
            Err(error) => {
                if !std::mem::replace(&mut self.unstarted, true) {
                    tracing::error!(%error, "cannot list the running engines; no volume is started until this succeeds");
                }
                return;
            }
        };
        self.unstarted = false;
        for volume in new {
            if let Some(engine) = desired.engines.get(&volume) {
                let wanted = Wanted::Engine(Box::new(engine.clone()));
                self.start(volume, wanted, running.get(&volume).copied());
            }
        }
    }

    /// Has a volume's engine start its delayed resyncs.
    pub fn resync_now(&self, volume: VolumeId) {
        if let Some(entry) = self.tasks.get(&volume) {
            entry.resync_now.notify_one();
        }
    }

    /// The status of every volume.
    pub fn status(&self) -> Vec<proto::EngineStatus> {
        self.tasks
            .values()
            .filter_map(|volume| volume.status.borrow().clone())
            .collect()
    }

    /// Whether a task has ended or could not be started: [`Volumes::set`] should be called again.
    pub fn any_ended(&self) -> bool {
        self.unstarted || self.tasks.values().any(|volume| volume.task.is_finished())
    }

    /// Waits until no volume is between two engines, when its I/O would wait for the next agent. No
    /// handover starts while the returned guard exists.
    pub async fn finish_handovers(&self) -> Option<OwnedRwLockWriteGuard<()>> {
        let exclusive = Arc::clone(&self.context.handovers).write_owned();
        let finished = tokio::time::timeout(HANDOVER_WAIT, exclusive).await;
        finished
            .inspect_err(|_| tracing::warn!("timed out waiting for an engine handover"))
            .ok()
    }

    /// Waits until no local engine depends on a local replica, or until `deadline`. The replicas are already
    /// closed at this point. Writes wait for a closed replica until it is removed from the in-sync set, and
    /// the engines can request that removal only through this process. Cancel-safe.
    pub async fn wait_for_local_replica_removal(&self, deadline: Instant) {
        let dependent = || {
            self.tasks
                .values()
                .filter(|volume| *volume.uses_local_replica.borrow())
        };
        if dependent().next().is_none() {
            return;
        }
        while dependent().next().is_some() && Instant::now() < deadline {
            tokio::time::sleep(SHUTDOWN_POLL_INTERVAL).await;
        }
        let remaining = dependent().count();
        if remaining > 0 {
            tracing::warn!(
                volumes = remaining,
                "no controller has removed this node's replicas from their in-sync sets: writes to these \
                 volumes are suspended until the satellite runs again on this node"
            );
        }
        tokio::time::sleep(FINAL_MESSAGE_DELAY).await;
    }

    /// Stops the node's engines gracefully: removes the devices, then drains and flushes. The volumes stay
    /// attached, unless a secondary takes over. A device that is in use keeps its engine, and its users wait until
    /// the node is started again. Not cancel-safe: call it only during shutdown.
    pub async fn halt(&mut self) {
        self.halt.send_replace(true);
        let deadline = Instant::now() + HALT_DEADLINE;
        loop {
            // A task reports nothing once the catalogue has confirmed its detach.
            let is_yielding =
                |volume: &Volume| volume.wanted.borrow().yields_at_halt() && volume.status.borrow().is_some();
            match process::running(&self.context.paths) {
                Ok(running) if running.is_empty() && !self.tasks.values().any(is_yielding) => return,
                Ok(running) if Instant::now() >= deadline => {
                    for (volume, process) in running {
                        let reason = self.reason(volume);
                        tracing::warn!(%volume, %process, reason, "timed out stopping the engine; leaving it running");
                    }
                    return;
                }
                Ok(_) => {}
                Err(error) => {
                    tracing::error!(%error, "cannot list the running engines");
                    return;
                }
            }
            tokio::time::sleep(SHUTDOWN_POLL_INTERVAL).await;
        }
    }

    fn reason(&self, volume: VolumeId) -> String {
        let status = self
            .tasks
            .get(&volume)
            .and_then(|volume| volume.status.borrow().clone());
        status.map_or_default(|status| status.reason)
    }
}

impl Drop for Volumes {
    fn drop(&mut self) {
        for volume in self.tasks.values() {
            volume.task.abort();
        }
    }
}

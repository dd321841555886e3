//! The device of a volume. Its operations run one at a time on a blocking thread. Writeback of the device's
//! cached writes runs concurrently with them.

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use stor_device::blockdev::Claim;
use stor_name::TransportKind;
use stor_replication::ids::{Epoch, VolumeId};
use tokio::sync::broadcast;
use tokio::task::{JoinError, JoinHandle, JoinSet};
use tokio::time::Instant;

use super::supervisor::Supervisor;
use crate::attach::device::{ALL_NBD, Connected, DeviceError, DeviceSpec, Devices, DrbdLink, ExistingDevice};
use crate::attach::next_step::{Device, DeviceFacts, FlushState};
use crate::attach::{Context, process};

/// A device operation is reported as slow after this time.
const SLOW_DEVICE_THRESHOLD: Duration = Duration::from_secs(10);

/// Retry interval for a device that is busy or failing, so that users see progress within a second of its
/// release.
const DEVICE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before reconnecting a lost nbd connection, because usually several are lost in quick succession.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// A fresh lookup, if an operation has left the device's state uncertain.
type Found = Option<Result<ExistingDevice, DeviceError>>;

/// The DRBD link was given this name, or was removed.
type Linked = (Result<Option<DrbdLink>, DeviceError>, Option<String>);

#[derive(Debug)]
pub(super) enum DeviceEvent {
    Done(DeviceDone, Found),
    WritebackDone(Result<Option<Claim>, DeviceError>),
    /// An nbd device lost a connection.
    LinkDead(u32),
}

#[derive(Debug)]
pub(super) enum DeviceDone {
    /// A lookup of the device.
    LookedUp,
    Mounted(Result<OwnedFd, DeviceError>),
    /// The loop device's path, and whether it is read-only.
    Attached(Result<PathBuf, DeviceError>, bool),
    /// The ublk device's index and whether it is new, followed by whether it is read-only.
    Created(Result<(u32, bool), DeviceError>, bool),
    /// A connected nbd or ublk device, and the spec it was connected with.
    Connected(Result<Connected, DeviceError>, DeviceSpec),
    Linked(Linked),
    Removed(Result<(), DeviceError>),
    /// A resize to this size in bytes.
    Resized(Result<(), DeviceError>, u64),
}

/// Writeback state of the device. See [`FlushState`].
#[derive(Debug)]
enum Writeback {
    NotStarted,
    /// It runs separately from the operations: it may wait for an engine, which may itself wait for one of those.
    InProgress(Instant, JoinHandle<Result<Option<Claim>, DeviceError>>),
    Done(Option<Claim>),
}

/// An nbd or ublk device.
#[derive(Clone, Copy, Debug)]
struct Driver {
    transport: TransportKind,
    index: u32,
    /// See [`DeviceFacts::ublk_prepared`].
    is_prepared: bool,
}

/// What the node knows about the device of a volume, and the work on it.
#[derive(Debug)]
pub(super) struct VolumeDevice {
    context: Arc<Context>,
    volume: VolumeId,
    pub(super) state: Device,
    pub(super) path: Option<PathBuf>,
    /// The FUSE connection.
    pub(super) connection: Option<Arc<OwnedFd>>,
    /// See [`DeviceFacts::connection_epoch`].
    connection_epoch: Option<Epoch>,
    /// A [`crate::attach::fuse_keeper`] also holds `connection`.
    pub(super) has_keeper: bool,
    /// The device was forcibly abandoned, even if it is still in use. No engine will serve it again.
    fenced: bool,
    read_only: Option<bool>,
    /// The known size of the device in bytes.
    pub(super) size: u64,
    /// Why the device cannot be resized. Empty until a resize has been attempted.
    pub(super) fixed_size_reason: String,
    driver: Option<Driver>,
    dead_links: Option<broadcast::Receiver<u32>>,
    /// A connection was lost while the device was being connected.
    pub(super) relink: bool,
    /// Why the last operation has failed; otherwise empty.
    pub(super) error: String,
    not_before: Instant,
    operations: JoinSet<(DeviceDone, Found)>,
    operation_since: Option<Instant>,
    writeback: Writeback,
}

impl VolumeDevice {
    /// A device in an unknown state. It is fenced if an earlier agent has recorded that.
    pub(super) fn load(context: &Arc<Context>, volume: VolumeId) -> Self {
        Self {
            context: Arc::clone(context),
            volume,
            state: Device::Unknown,
            path: None,
            connection: None,
            connection_epoch: None,
            has_keeper: false,
            fenced: process::is_fenced(&context.paths, volume),
            read_only: None,
            size: 0,
            fixed_size_reason: String::new(),
            driver: None,
            dead_links: context.devices.dead_links(),
            relink: false,
            error: String::new(),
            not_before: Instant::now(),
            operations: JoinSet::new(),
            operation_since: None,
            writeback: Writeback::NotStarted,
        }
    }

    /// Cancel-safe. After [`DeviceEvent::WritebackDone`], call [`Self::on_writeback_done`] first.
    pub(super) async fn next_event(&mut self) -> DeviceEvent {
        let failed = |error: JoinError| DeviceError::Failed(error.to_string());
        let written = async {
            match &mut self.writeback {
                Writeback::InProgress(_, task) => Some(task.await),
                Writeback::NotStarted | Writeback::Done(_) => None,
            }
        };
        tokio::select! {
            Some(done) = self.operations.join_next() => match done {
                Ok((done, found)) => DeviceEvent::Done(done, found),
                Err(error) => DeviceEvent::Done(DeviceDone::LookedUp, Some(Err(failed(error)))),
            },
            Some(done) = written => DeviceEvent::WritebackDone(done.map_err(failed).flatten()),
            index = next_dead_link(&mut self.dead_links) => DeviceEvent::LinkDead(index),
        }
    }

    /// `is_switching` says that the engine is being replaced.
    pub(super) fn facts(&self, engines: &Supervisor, is_switching: bool) -> DeviceFacts {
        DeviceFacts {
            state: self.state.clone(),
            connection: self.connection.is_some(),
            queueing_driver: self.driver.map(|driver| driver.transport),
            ublk_prepared: self.driver.is_some_and(|driver| driver.is_prepared),
            fenced: self.fenced,
            connection_epoch: self.connection_epoch,
            attachment: engines.secondary.map(|note| note.attachment),
            read_only: self.read_only,
            // An nbd device fails its requests if it loses its engine during a resize.
            needs_resize: engines.served_size() > self.size
                && self.fixed_size_reason.is_empty()
                && !is_switching,
            not_before: self.not_before,
            busy: self.has_operation(),
            flush: match self.writeback {
                Writeback::NotStarted => FlushState::NotFlushed,
                Writeback::InProgress(..) => FlushState::Flushing,
                Writeback::Done(_) => FlushState::Flushed,
            },
        }
    }

    pub(super) fn is_fenced(&self) -> bool {
        self.fenced
    }

    pub(super) fn has_operation(&self) -> bool {
        self.operation_since.is_some()
    }

    /// Whether an operation or a writeback can still take effect.
    pub(super) fn is_in_transition(&self) -> bool {
        self.has_operation() || !matches!(self.writeback, Writeback::NotStarted)
    }

    /// The index of the device, if it is one of this driver.
    pub(super) fn index(&self, transport: TransportKind) -> Option<u32> {
        let driver = self.driver.filter(|driver| driver.transport == transport);
        driver.map(|driver| driver.index)
    }

    /// Records that the engine of `epoch` gets the connection or the device, if there is one.
    pub(super) fn used_by(&mut self, epoch: Epoch) {
        if self.connection.is_some() || self.driver.is_some() {
            self.connection_epoch = Some(epoch);
        }
    }

    /// Like [`Self::used_by`], for a new process.
    pub(super) fn engine_starts(&mut self, epoch: Epoch) {
        if let Some(driver) = &mut self.driver {
            driver.is_prepared = false;
        }
        self.used_by(epoch);
    }

    /// Takes the FUSE connection that the engine of `epoch` has used, unless the device has one.
    pub(super) fn adopt_connection(&mut self, connection: OwnedFd, epoch: Epoch) {
        if self.connection.is_none() {
            (self.connection, self.connection_epoch) = (Some(Arc::new(connection)), Some(epoch));
        }
    }

    /// Fails the I/O of a FUSE device.
    pub(super) fn drop_connection(&mut self) {
        self.connection = None;
        self.set_fenced(true);
        // Stop reporting the path of a device that no longer works.
        self.path = None;
    }

    /// When the present work will count as slow.
    pub(super) fn slow_at(&self) -> Option<Instant> {
        self.busy_since().map(|since| since + SLOW_DEVICE_THRESHOLD)
    }

    /// Start time of the oldest device operation or writeback in progress, if any.
    pub(super) fn busy_since(&self) -> Option<Instant> {
        let writing = match self.writeback {
            Writeback::InProgress(since, _) => Some(since),
            Writeback::NotStarted | Writeback::Done(_) => None,
        };
        self.operation_since.into_iter().chain(writing).min()
    }

    /// Whether a device operation has exceeded [`SLOW_DEVICE_THRESHOLD`].
    pub(super) fn is_slow(&self) -> bool {
        self.slow_at().is_some_and(|at| at <= Instant::now())
    }

    pub(super) fn run(
        &mut self,
        now: Instant,
        work: impl FnOnce(&dyn Devices) -> DeviceDone + Send + 'static,
    ) {
        let (devices, volume) = (Arc::clone(&self.context.devices), self.volume);
        self.operation_since = Some(now);
        self.operations.spawn_blocking(move || {
            let done = work(&*devices);
            let found = done.needs_lookup().then(|| devices.find(volume));
            (done, found)
        });
    }

    pub(super) fn start_writeback(&mut self, now: Instant, accepts_writes: bool) {
        let (devices, volume) = (Arc::clone(&self.context.devices), self.volume);
        let task = tokio::task::spawn_blocking(move || {
            let claim = devices.claim(volume)?;
            if accepts_writes && let Some(claim) = &claim {
                let failed = |error| DeviceError::Failed(format!("cannot flush the device: {error}"));
                claim.sync().map_err(failed)?;
            }
            Ok(claim)
        });
        self.writeback = Writeback::InProgress(now, task);
    }

    pub(super) fn on_writeback_done(&mut self, done: Result<Option<Claim>, DeviceError>) {
        self.writeback = match done {
            Ok(claim) => Writeback::Done(claim),
            Err(error) => {
                self.set_error(Some(error));
                Writeback::NotStarted
            }
        };
    }

    /// Takes the exclusive claim on the device, if writeback has completed.
    pub(super) fn take_claim(&mut self) -> Option<Claim> {
        match &mut self.writeback {
            Writeback::NotStarted | Writeback::InProgress(..) => None,
            Writeback::Done(claim) => {
                let claim = claim.take();
                self.writeback = Writeback::NotStarted;
                claim
            }
        }
    }

    /// Records the end of an operation. The result of one on the DRBD link is returned instead.
    pub(super) fn operation_done(
        &mut self,
        done: DeviceDone,
        found: Found,
        engines: &Supervisor,
    ) -> Option<Linked> {
        let running = engines.running.as_ref();
        self.operation_since = None;
        let error = match done {
            DeviceDone::LookedUp => {
                if let Some(found) = found {
                    self.found_device(found, engines.used_epoch);
                }
                return None;
            }
            DeviceDone::Linked(linked) => return Some(linked),
            DeviceDone::Mounted(Ok(connection)) => {
                self.connection = Some(Arc::new(connection));
                self.connection_epoch = None;
                self.state = Device::Mounted;
                None
            }
            DeviceDone::Attached(Ok(path), read_only) => {
                tracing::info!(volume = %self.volume, device = %path.display(), "device attached");
                self.path = Some(path);
                self.read_only = Some(read_only);
                // An existing loop device may predate a resize of the volume.
                self.size = 0;
                self.state = Device::Attached;
                None
            }
            DeviceDone::Created(Ok((index, new)), read_only) => {
                tracing::info!(volume = %self.volume, index, new, "the device is waiting for an engine");
                self.read_only = Some(read_only);
                self.driver = Some(Driver {
                    transport: TransportKind::Ublk,
                    index,
                    is_prepared: true,
                });
                if new {
                    self.connection_epoch = None;
                }
                self.state = Device::Mounted;
                None
            }
            DeviceDone::Connected(Ok(connected), spec) => {
                let Connected { path, index, size } = connected;
                tracing::info!(volume = %self.volume, device = %path.display(), index, "the device is connected");
                self.path = Some(path);
                self.read_only = Some(spec.read_only);
                self.driver = Some(Driver {
                    transport: spec.transport,
                    index,
                    is_prepared: self.driver.is_some_and(|driver| driver.is_prepared),
                });
                self.size = size;
                self.fixed_size_reason.clear();
                if let Some(running) = running {
                    self.connection_epoch = Some(running.epoch);
                }
                let served = running.map(|running| running.process.pid());
                // A connection that was lost during the operation may be one of the new ones, so connect
                // again.
                self.state = if self.relink || served != Some(spec.engine) {
                    Device::Mounted
                } else {
                    Device::Attached
                };
                None
            }
            DeviceDone::Removed(Ok(())) => {
                tracing::info!(volume = %self.volume, "device removed");
                self.connection = None;
                self.connection_epoch = None;
                self.path = None;
                self.read_only = None;
                self.driver = None;
                self.fixed_size_reason.clear();
                self.state = Device::None;
                None
            }
            DeviceDone::Resized(Ok(()), size) => {
                self.size = size;
                None
            }
            DeviceDone::Resized(Err(DeviceError::NotResizable(reason)), _) => {
                tracing::warn!(volume = %self.volume, reason, "cannot resize the device");
                self.fixed_size_reason = reason;
                None
            }
            DeviceDone::Created(Err(error), _)
            | DeviceDone::Removed(Err(error))
            | DeviceDone::Resized(Err(error), _)
            | DeviceDone::Mounted(Err(error))
            | DeviceDone::Attached(Err(error), _) => Some(error),
            DeviceDone::Connected(Err(error), _) => {
                // The device may have been created, or found to be unrecoverable.
                self.path = None;
                if let Some(running) = running {
                    self.connection_epoch = Some(running.epoch);
                }
                // The device was removed because it cannot be reconnected.
                if matches!(error, DeviceError::Busy(_)) {
                    self.set_fenced(true);
                }
                Some(error)
            }
        };
        if let Some(found) = found {
            self.found_device(found, engines.used_epoch);
        }
        if error.is_none() {
            self.set_fenced(false);
        }
        self.set_error(error);
        None
    }

    /// Sets the fenced flag and persists it for the next agent.
    pub(super) fn set_fenced(&mut self, fenced: bool) {
        if std::mem::replace(&mut self.fenced, fenced) != fenced
            && let Err(error) = process::record_fenced(&self.context.paths, self.volume, fenced)
        {
            tracing::error!(volume = %self.volume, fenced, %error, "cannot record whether the device is fenced");
        }
    }

    /// Records the result of a device operation. On an error, logs it and schedules the retry.
    fn set_error(&mut self, error: Option<DeviceError>) {
        let error = error.map_or_else(String::new, |error| error.to_string());
        if error != self.error && !error.is_empty() {
            tracing::warn!(volume = %self.volume, reason = %error, "device operation failed; will retry");
        }
        if !error.is_empty() {
            self.not_before = Instant::now() + DEVICE_RETRY_INTERVAL;
        }
        self.error = error;
    }

    /// Handles the loss of a connection of an nbd device.
    pub(super) fn link_dead(&mut self, index: u32, is_switching: bool) {
        if index == ALL_NBD || self.index(TransportKind::Nbd) == Some(index) {
            self.mark_disconnected(is_switching);
        }
    }

    /// Marks the nbd or ublk device for reconnection, because it may have lost its engine.
    pub(super) fn mark_disconnected(&mut self, is_switching: bool) {
        // A connect or lookup may be in progress.
        self.relink = true;
        if self.driver.is_some() && self.state == Device::Attached {
            self.state = Device::Mounted;
            if !is_switching {
                self.not_before = self.not_before.max(Instant::now() + RECONNECT_DELAY);
            }
        }
    }

    fn found_device(&mut self, found: Result<ExistingDevice, DeviceError>, used: Epoch) {
        if found.is_ok() && self.state == Device::Unknown {
            self.error.clear();
        }
        self.read_only = None;
        self.driver = None;
        match found {
            Ok(ExistingDevice::Nbd { index, read_only }) => {
                self.found_driver_device(TransportKind::Nbd, index, read_only, used);
            }
            Ok(ExistingDevice::Ublk { index, read_only }) => {
                self.found_driver_device(TransportKind::Ublk, index, read_only, used);
            }
            Ok(ExistingDevice::Nothing) => {
                self.state = Device::None;
                self.set_fenced(false);
            }
            Ok(ExistingDevice::Mount) => self.state = Device::Mounted,
            Ok(ExistingDevice::Loop { read_only }) => {
                self.read_only = Some(read_only);
                // If the path is unknown, the attach step runs again: it reuses the loop device and
                // re-creates its link.
                self.state = match self.path {
                    Some(_) => Device::Attached,
                    None => Device::Mounted,
                };
            }
            Err(error) => {
                tracing::warn!(volume = %self.volume, %error, "cannot look up the volume's device");
                self.state = Device::Unknown;
                self.error = error.to_string();
                self.not_before = Instant::now() + DEVICE_RETRY_INTERVAL;
            }
        }
    }

    fn found_driver_device(&mut self, transport: TransportKind, index: u32, read_only: bool, used: Epoch) {
        self.read_only = Some(read_only);
        if self.connection_epoch.is_none() {
            // The device belongs to the last engine started on this node, by this agent or an earlier one.
            self.connection_epoch = Some(used);
        }
        self.driver = Some(Driver {
            transport,
            index,
            is_prepared: false,
        });
        self.state = match self.path {
            Some(_) if !self.relink => Device::Attached,
            _ => Device::Mounted,
        };
    }
}

impl DeviceDone {
    /// Whether the device must be looked up afterwards: the operation was a lookup, or it failed and may have
    /// removed the device fully or partly.
    fn needs_lookup(&self) -> bool {
        matches!(
            self,
            Self::LookedUp | Self::Created(Err(_), _) | Self::Connected(Err(_), _) | Self::Removed(Err(_))
        )
    }
}

/// Waits for an nbd device to lose a connection and returns its index. Cancel-safe.
async fn next_dead_link(links: &mut Option<broadcast::Receiver<u32>>) -> u32 {
    let Some(receiver) = links else {
        return std::future::pending().await;
    };
    match receiver.recv().await {
        Ok(index) => index,
        Err(broadcast::error::RecvError::Lagged(_)) => ALL_NBD,
        Err(broadcast::error::RecvError::Closed) => {
            *links = None;
            std::future::pending().await
        }
    }
}

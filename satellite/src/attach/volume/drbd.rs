//! The part of a volume's task that serves LINSTOR's clients: the first file system, the DRBD link and the
//! device's use.
//!
//! ```text
//! device attached ─► no longer blank ([`Format`]) ─► link ─► reported as serving ─► use is watched
//! ```
//!
//! A link is a device operation, so it never overlaps the removal of the device. Formatting is not, because
//! its writes may wait for a new engine, which needs a device operation first. No failure here removes the
//! device.

use std::sync::Arc;
use std::time::Duration;

use stor_proto::satellite::{DeviceUse, EngineState};
use stor_replication::ids::Epoch;
use stor_satellite_control::engine_control::State;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::{DeviceDone, VolumeTask};
use crate::attach::device::{DeviceError, DrbdLink};
use crate::attach::device_use::Usage;
use crate::attach::format::{Format, FormatError};
use crate::attach::next_step::Goal;

/// Retry interval for a link that cannot be created or removed.
const LINK_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Retry interval for a file system that cannot be created.
const FORMAT_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The state of a volume's file system creation and DRBD link.
#[derive(Debug, Default)]
pub(super) struct DrbdState {
    /// The attachment that found the volume blank and has yet to end that. It does so even if the request is
    /// withdrawn: otherwise a later request would format what users have written in the meantime.
    blank_in: Option<u64>,
    /// The attachment that has ended the blank state, which the desired state shows only later.
    initialized_in: Option<u64>,
    formatting: Option<Formatting>,
    linked: Option<Linked>,
    /// The link in the file system may differ from `linked`.
    unverified: bool,
    /// The current device has been ready for its users, so a change of its link does not make it wait again.
    was_ready: bool,
    /// The last failure of the current step, and the time of the next attempt.
    error: String,
    not_before: Option<Instant>,
}

/// The attempts to end the blank state in one epoch.
#[derive(Debug)]
struct Formatting {
    epoch: Epoch,
    secondary: bool,
    /// The attempt in progress, if any. Dropping it kills `mkfs`.
    attempt: JoinSet<Result<(), FormatError>>,
}

#[derive(Debug)]
struct Linked {
    name: String,
    link: DrbdLink,
    usage: watch::Receiver<Usage>,
}

#[derive(Debug)]
pub(super) enum DrbdEvent {
    Formatted(Result<(), FormatError>),
    UsageChanged,
}

impl DrbdState {
    /// `may_have_link` is set if an earlier agent has recorded a link.
    pub(super) fn new(may_have_link: bool) -> Self {
        Self {
            unverified: may_have_link,
            ..Self::default()
        }
    }

    /// Notes that the device was attached or reconnected, and may therefore be a new one.
    pub(super) fn device_attached(&mut self) {
        self.unverified |= self.linked.is_some();
        self.was_ready = false;
    }

    /// Whether the volume has to stop being blank before anybody may use the device.
    pub(super) fn is_blank(&self) -> bool {
        self.blank_in.is_some()
    }

    /// Cancel-safe.
    pub(super) async fn next_event(&mut self) -> Option<DrbdEvent> {
        let (formatting, linked) = (self.formatting.as_mut(), self.linked.as_mut());
        let formatted = async { formatting?.attempt.join_next().await?.ok() };
        let changed = async { linked?.usage.changed().await.ok() };
        tokio::select! {
            Some(result) = formatted => Some(DrbdEvent::Formatted(result)),
            Some(()) = changed => Some(DrbdEvent::UsageChanged),
            else => None,
        }
    }

    pub(super) fn device_use(&self) -> DeviceUse {
        match self.linked.as_ref().map(|linked| *linked.usage.borrow()) {
            Some(Usage::Open) => DeviceUse::Open,
            Some(Usage::Idle) => DeviceUse::Idle,
            Some(Usage::Unknown | Usage::Unlinked) | None => DeviceUse::Unspecified,
        }
    }

    fn clear_error(&mut self) {
        self.error.clear();
        self.not_before = None;
    }

    fn backoff(&self, now: Instant) -> Option<Instant> {
        self.not_before.filter(|until| now < *until)
    }
}

impl VolumeTask {
    /// Starts the next step, if any. Returns when it has to be called again.
    pub(super) fn advance_drbd(&mut self, now: Instant) -> Option<Instant> {
        self.drbd.blank_in = self.blank_attachment();
        let has_device = self.device.path.is_some() && !self.device.is_fenced();
        if !has_device {
            self.drbd.unverified |= self.drbd.linked.take().is_some();
        }
        // The goal comes directly from the channel, so it can be newer than `self.engine`.
        let serves = matches!(self.goal(), Goal::Serve(_));
        let may_start = !self.lacks_device() && !self.desired.has_changed().unwrap_or(false);
        let role = self.latest.as_ref().zip(self.engine.as_ref());
        let role = role.map(|(volume, engine)| (volume.row.view.epoch, engine.forwards));
        let role = role.filter(|_| serves && has_device && self.drbd.is_blank());
        if (self.drbd.formatting.as_ref()).map(|current| (current.epoch, current.secondary)) != role {
            self.drbd.clear_error();
            self.drbd.formatting = role.map(|(epoch, secondary)| Formatting {
                epoch,
                secondary,
                attempt: JoinSet::new(),
            });
        }
        if !serves || !has_device {
            self.drbd.clear_error();
            return None;
        }
        if !may_start {
            return None;
        }
        if let Some(until) = self.drbd.backoff(now) {
            return Some(until);
        }
        if self.drbd.is_blank() {
            self.start_format();
        } else if !self.link_is_outdated() {
            self.drbd.was_ready = true;
        } else if !self.device.has_operation() {
            let (volume, name) = (self.volume, self.drbd_name().map(str::to_owned));
            self.device.run(now, move |devices| {
                DeviceDone::Linked((devices.set_drbd_link(volume, name.as_deref()), name))
            });
        }
        None
    }

    /// The requested name of the link. Transports without a block device have no link.
    fn drbd_name(&self) -> Option<&str> {
        let engine = self.engine.as_ref()?;
        let has_device = engine.transport.is_block_device();
        engine.drbd_name.as_deref().filter(|_| has_device)
    }

    /// See [`DrbdState::blank_in`].
    fn blank_attachment(&self) -> Option<u64> {
        let engine = self.engine.as_ref()?;
        let current = Some(engine.attachment);
        let is_requested = self.drbd_name().is_some() || self.drbd.blank_in == current;
        let is_blank = engine.volume.blank && self.drbd.initialized_in != current;
        current.filter(|_| is_requested && is_blank && !engine.read_only)
    }

    fn link_is_outdated(&self) -> bool {
        let linked = self.drbd.linked.as_ref().map(|linked| linked.name.as_str());
        self.drbd.unverified || linked != self.drbd_name()
    }

    fn start_format(&mut self) {
        let is_serving = self.supervisor.state() == Some(State::Serving);
        if let Some(formatting) = &mut self.drbd.formatting
            && formatting.attempt.is_empty()
            && is_serving
        {
            let format = Format {
                context: Arc::clone(&self.context),
                volume: self.volume,
                epoch: formatting.epoch,
                secondary: formatting.secondary,
                filesystem: self.engine.as_ref().and_then(|engine| engine.filesystem.clone()),
            };
            formatting.attempt.spawn(format.run());
        }
    }

    pub(super) fn on_drbd_event(&mut self, event: DrbdEvent) {
        match event {
            DrbdEvent::Formatted(Ok(())) => self.drbd.initialized_in = self.drbd.blank_in,
            // The next desired state shows the new epoch.
            DrbdEvent::Formatted(Err(FormatError::Superseded)) => {
                self.set_drbd_error(String::new(), FORMAT_RETRY_INTERVAL);
            }
            DrbdEvent::Formatted(Err(error)) => {
                let error = format!("cannot create the file system: {error}");
                self.set_drbd_error(error, FORMAT_RETRY_INTERVAL);
            }
            DrbdEvent::UsageChanged => {
                let is_lost = |linked: &mut Linked| *linked.usage.borrow() == Usage::Unlinked;
                self.drbd.unverified |= self.drbd.linked.take_if(is_lost).is_some();
            }
        }
    }

    pub(super) fn on_linked(&mut self, result: Result<Option<DrbdLink>, DeviceError>, name: Option<String>) {
        let previous = self.drbd.linked.take();
        self.drbd.unverified = result.is_err();
        match result {
            Ok(link) => {
                self.drbd.clear_error();
                self.drbd.linked = link.zip(name).map(|(link, name)| {
                    previous.filter(|same| same.link == link).unwrap_or_else(|| {
                        tracing::info!(volume = %self.volume, link = %link.path.display(), "DRBD link created");
                        let usage = self.context.device_use.watch(link.clone());
                        Linked { name, link, usage }
                    })
                });
            }
            Err(error) => self.set_drbd_error(error.to_string(), LINK_RETRY_INTERVAL),
        }
    }

    fn set_drbd_error(&mut self, error: String, retry_after: Duration) {
        if !error.is_empty() && error != self.drbd.error {
            tracing::warn!(volume = %self.volume, reason = %error, "cannot prepare the device; will retry");
        }
        self.drbd.error = error;
        self.drbd.not_before = Some(Instant::now() + retry_after);
    }

    /// The state and reason to report for an attached device, unless it is ready for its users.
    pub(super) fn drbd_obstacle(&self) -> Option<(EngineState, String)> {
        if !self.drbd.error.is_empty() {
            return Some((EngineState::Failed, self.drbd.error.clone()));
        }
        let reason = match &self.engine {
            Some(engine) if self.drbd.is_blank() && engine.forwards => {
                "waiting for the primary to create the file system"
            }
            _ if self.drbd.is_blank() => "creating the file system",
            _ if !self.drbd.was_ready && self.drbd_name().is_some() => "creating the DRBD link",
            _ => return None,
        };
        Some((EngineState::Starting, reason.to_owned()))
    }

    /// Removes a link whose device has disappeared without a teardown.
    pub(super) fn remove_drbd_link(&self) {
        if let Err(error) = self.context.devices.set_drbd_link(self.volume, None) {
            tracing::warn!(volume = %self.volume, %error, "cannot remove the DRBD link");
        }
    }
}

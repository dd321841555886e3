//! The device of a volume: one operation at a time, each on a thread made for blocking; and, beside them, the writing out of
//! what was written to it.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use stor_device::blockdev::Claim;

use super::super::device::{ALL_NBD, Connected, DeviceError, Devices, Found};
use super::super::process;
use super::{DEVICE_IS_SLOW, DeviceDone, VolumeTask, Written};
use crate::attach::next_step::Device;
use crate::desired::TransportKind;
use crate::engine_control;

/// Between attempts on a device that is used or fails: people are told within a second of its release.
const DEVICE_AGAIN: Duration = Duration::from_secs(1);

/// Between the loss of an nbd connection and new ones: mostly several are lost, one after the other.
const RELINK_AFTER: Duration = Duration::from_millis(100);

impl VolumeTask {
    /// Since when something has been done with the device, if anything is.
    pub(super) fn device_since(&self) -> Option<Instant> {
        let writing = match self.written {
            Written::UnderWay(since) => Some(since),
            Written::No | Written::Out(_) => None,
        };
        self.operation_since.into_iter().chain(writing).min()
    }

    /// Whether a device operation takes long.
    pub(super) fn device_is_slow(&self) -> bool {
        self.device_since()
            .is_some_and(|since| since.elapsed() >= DEVICE_IS_SLOW)
    }

    pub(super) fn operate(
        &mut self,
        now: Instant,
        work: impl FnOnce(&dyn Devices) -> DeviceDone + Send + 'static,
    ) {
        let (devices, volume) = (Arc::clone(&self.context.devices), self.volume);
        self.operation_since = Some(now);
        self.operations.spawn_blocking(move || {
            let done = work(&*devices);
            let found = done.leaves_doubt().then(|| devices.find(volume));
            (done, found)
        });
    }

    pub(super) fn write_out(&mut self, now: Instant) {
        let (devices, volume) = (Arc::clone(&self.context.devices), self.volume);
        self.written = Written::UnderWay(now);
        // One that has failed refuses everything until the volume is attached anew.
        let is_taken = self.engine_state() != Some(engine_control::State::Failed);
        self.writing.spawn_blocking(move || {
            let claim = devices.claim(volume)?;
            if is_taken && let Some(claim) = &claim {
                let failed = |error| DeviceError::Failed(format!("cannot write the device out: {error}"));
                claim.write_out().map_err(failed)?;
            }
            Ok(claim)
        });
    }

    pub(super) fn written_out(&mut self, done: Result<Option<Claim>, DeviceError>) {
        self.written = match done {
            Ok(claim) => Written::Out(claim),
            Err(error) => {
                self.device_failed(Some(error));
                Written::No
            }
        };
    }

    /// Takes the claim to the device out of the task's hands.
    pub(super) fn claim(&mut self) -> Option<Claim> {
        match &mut self.written {
            Written::No | Written::UnderWay(_) => None,
            Written::Out(claim) => {
                let claim = claim.take();
                self.written = Written::No;
                claim
            }
        }
    }

    pub(super) fn device_done(&mut self, done: DeviceDone, found: Option<Result<Found, DeviceError>>) {
        self.operation_since = None;
        let error = match done {
            DeviceDone::Sought => {
                if let Some(found) = found {
                    self.found_device(found);
                }
                return;
            }
            DeviceDone::Mounted(Ok(connection)) => {
                self.connection = Some(Arc::new(connection));
                self.connection_epoch = None;
                self.device = Device::Mounted;
                None
            }
            DeviceDone::Attached(Ok(path), read_only) => {
                tracing::info!(volume = %self.volume, device = %path.display(), "the device is there");
                self.device_path = Some(path);
                self.loop_read_only = Some(read_only);
                // One that was there may be of before the volume grew.
                self.device_size = 0;
                self.device = Device::Attached;
                None
            }
            DeviceDone::Made(Ok((index, new)), read_only) => {
                tracing::info!(volume = %self.volume, index, new, "the device waits for an engine");
                self.loop_read_only = Some(read_only);
                self.driver = Some((TransportKind::Ublk, index));
                if new {
                    self.connection_epoch = None;
                }
                self.device = Device::Mounted;
                self.free = true;
                None
            }
            DeviceDone::Connected(Ok(made), wish) => {
                let Connected { path, index, size } = made;
                tracing::info!(volume = %self.volume, device = %path.display(), index, "the device is connected");
                self.device_path = Some(path);
                self.loop_read_only = Some(wish.read_only);
                self.driver = Some((wish.transport, index));
                self.device_size = size;
                self.fixed.clear();
                if let Some(running) = &self.running {
                    self.connection_epoch = Some(running.epoch);
                }
                let served = self.running.as_ref().map(|running| running.process.pid());
                // What was lost meanwhile was lost to this connection, or to the next.
                self.device = if self.relink || served != Some(wish.engine) {
                    Device::Mounted
                } else {
                    Device::Attached
                };
                None
            }
            DeviceDone::Down(Ok(())) => {
                tracing::info!(volume = %self.volume, "the device is taken down");
                self.connection = None;
                self.connection_epoch = None;
                self.device_path = None;
                self.loop_read_only = None;
                self.driver = None;
                self.free = false;
                self.fixed.clear();
                self.device = Device::None;
                None
            }
            DeviceDone::Resized(Ok(()), size) => {
                self.device_size = size;
                None
            }
            DeviceDone::Resized(Err(DeviceError::Fixed(why)), _) => {
                tracing::warn!(volume = %self.volume, why, "the device does not grow");
                self.fixed = why;
                None
            }
            DeviceDone::Made(Err(error), _)
            | DeviceDone::Down(Err(error))
            | DeviceDone::Resized(Err(error), _)
            | DeviceDone::Mounted(Err(error))
            | DeviceDone::Attached(Err(error), _) => Some(error),
            DeviceDone::Connected(Err(error), _) => {
                // It may have been made, or found beyond help.
                self.device_path = None;
                if let Some(running) = &self.running {
                    self.connection_epoch = Some(running.epoch);
                }
                // It was taken down, as it can't be connected again.
                if matches!(error, DeviceError::Busy(_)) {
                    self.set_cut_off(true);
                }
                Some(error)
            }
        };
        if let Some(found) = found {
            self.found_device(found);
        }
        if error.is_none() {
            self.set_cut_off(false);
        }
        self.device_failed(error);
    }

    /// For this agent and the next one.
    pub(super) fn set_cut_off(&mut self, is: bool) {
        if std::mem::replace(&mut self.cut_off, is) != is
            && let Err(error) = process::record_cut_off(&self.context.paths, self.volume, is)
        {
            tracing::error!(volume = %self.volume, is, %error, "cannot note whether the device is cut off");
        }
    }

    /// Says why something could not be done with the device, and when it is tried again; or that it was done.
    fn device_failed(&mut self, error: Option<DeviceError>) {
        let error = error.map_or_else(String::new, |error| error.to_string());
        if error != self.device_error && !error.is_empty() {
            tracing::warn!(volume = %self.volume, reason = %error, "the device has to wait");
        }
        if !error.is_empty() {
            self.device_not_before = Instant::now() + DEVICE_AGAIN;
        }
        self.device_error = error;
    }

    /// An nbd device lost a connection.
    pub(super) fn link_dead(&mut self, index: u32) {
        let nbd = self.driver.filter(|(driver, _)| *driver == TransportKind::Nbd);
        if index != ALL_NBD && nbd != Some((TransportKind::Nbd, index)) {
            return;
        }
        self.unlinked();
    }

    /// What the nbd or ublk device is connected to may be gone.
    pub(super) fn unlinked(&mut self) {
        // It may be being connected, or looked for, just now.
        self.relink = true;
        if self.driver.is_some() && self.device == Device::Attached {
            self.device = Device::Mounted;
            self.device_not_before = self.device_not_before.max(Instant::now() + RELINK_AFTER);
        }
    }

    fn found_device(&mut self, found: Result<Found, DeviceError>) {
        if found.is_ok() && self.device == Device::Unknown {
            self.device_error.clear();
        }
        self.loop_read_only = None;
        self.driver = None;
        self.free = false;
        match found {
            Ok(Found::Nbd { index, read_only }) => self.found_in(TransportKind::Nbd, index, read_only),
            Ok(Found::Ublk { index, read_only }) => self.found_in(TransportKind::Ublk, index, read_only),
            Ok(Found::Nothing) => {
                self.device = Device::None;
                self.set_cut_off(false);
            }
            Ok(Found::Mount) => self.device = Device::Mounted,
            Ok(Found::Loop { read_only }) => {
                self.loop_read_only = Some(read_only);
                // The name is put on a loop device once more by an attach, which finds the rest there.
                self.device = match self.device_path {
                    Some(_) => Device::Attached,
                    None => Device::Mounted,
                };
            }
            Err(error) => {
                tracing::warn!(volume = %self.volume, %error, "cannot look for the volume's device");
                self.device = Device::Unknown;
                self.device_error = error.to_string();
                self.device_not_before = Instant::now() + DEVICE_AGAIN;
            }
        }
    }

    fn found_in(&mut self, driver: TransportKind, index: u32, read_only: bool) {
        self.loop_read_only = Some(read_only);
        if self.connection_epoch.is_none() {
            // It was of the last engine that was started here, whoever the agent was then.
            self.connection_epoch = Some(self.used);
        }
        self.driver = Some((driver, index));
        self.device = match self.device_path {
            Some(_) if !self.relink => Device::Attached,
            _ => Device::Mounted,
        };
    }
}

impl DeviceDone {
    /// It failed, and what was there may be gone, or half of it; or it was only to look.
    fn leaves_doubt(&self) -> bool {
        matches!(
            self,
            Self::Sought | Self::Made(Err(_), _) | Self::Connected(Err(_), _) | Self::Down(Err(_))
        )
    }
}

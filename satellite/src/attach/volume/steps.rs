//! Execution of the steps that [`crate::attach::next_step`] chooses.

use stor_name::TransportKind;
use stor_replication::ids::Milestone;
use stor_replication::volume_row::Change;
use stor_satellite_control::engine_control::{DEFAULT_SECTOR_SIZE, State, ToEngine};
use stor_satellite_control::failpoint;
use tokio::time::Instant;

use super::super::device::{DeviceSpec, Teardown};
use super::{DeviceDone, VolumeTask};
use crate::attach::next_step::Step;

impl VolumeTask {
    pub(super) fn execute(&mut self, step: Step, now: Instant) {
        tracing::debug!(volume = %self.volume, ?step, "executing the next step");
        if let Step::RequestDetach { .. } | Step::TakeDown { .. } = step {
            self.change.close_clients();
        }
        match step {
            Step::Wait(_) | Step::Forget => {}
            Step::RequestRestart { expect } => {
                let owner = self.context.node.clone();
                self.requests
                    .request_own_change(Change::Restart { owner, expect }, &self.supervisor.final_losses);
            }
            Step::RequestDetach { expect, clean } => {
                let (epoch, milestone) = self.supervisor.final_milestone;
                let milestone = if epoch == expect { milestone } else { Milestone(0) };
                let change = Change::Detach {
                    expect,
                    clean,
                    milestone,
                };
                self.requests
                    .request_own_change(change, &self.supervisor.final_losses);
            }
            Step::Find => self.device.run(now, |_| DeviceDone::LookedUp),
            Step::Mount => {
                let volume = self.volume;
                if self.transport() == Some(TransportKind::Ublk) {
                    let spec = self.device_spec(TransportKind::Ublk);
                    self.device.run(now, move |devices| {
                        let created = devices.prepare_ublk(volume, &spec);
                        failpoint::point("device-made");
                        DeviceDone::Created(created, spec.read_only)
                    });
                    return;
                }
                self.device.run(now, move |devices| {
                    let mounted = devices.mount(volume);
                    failpoint::point("device-made");
                    DeviceDone::Mounted(mounted)
                });
            }
            Step::Attach => self.attach(now),
            Step::Resize => {
                let (volume, size) = (self.volume, self.supervisor.served_size());
                let timeouts = self.engine.as_ref().map(|engine| engine.timeouts);
                self.device.run(now, move |devices| {
                    let resized = devices.resize(volume, size, timeouts.unwrap_or_default().request);
                    failpoint::point("device-grown");
                    DeviceDone::Resized(resized, size)
                });
            }
            // A failed engine rejects all I/O until the volume is reattached.
            Step::Flush => self
                .device
                .start_writeback(now, self.supervisor.state() != Some(State::Failed)),
            Step::ReleaseClaim => {
                let claim = self.device.take_claim();
                // The last close of a device blocks until its cached writes have completed.
                drop(tokio::task::spawn_blocking(move || drop(claim)));
            }
            Step::TakeDown { force } => {
                let (volume, name, claim) = (self.volume, self.name(), self.device.take_claim());
                let mode = if force {
                    self.device.set_fenced(true);
                    Teardown::Forced
                } else {
                    Teardown::Graceful(claim)
                };
                self.device.run(now, move |devices| {
                    let removed = devices.take_down(volume, &name, mode);
                    failpoint::point("device-taken-down");
                    DeviceDone::Removed(removed)
                });
            }
            Step::DropConnection => self.device.drop_connection(),
            Step::Spawn { epoch } => {
                self.spawn(epoch, now);
                failpoint::point("engine-spawned");
            }
            Step::Promote { epoch } => {
                self.promote(epoch, now);
                failpoint::point("engine-promoted");
            }
            Step::StopEngine => self.stop_engine(now),
            Step::HandOver => self.end_engine(&ToEngine::HandOver, now),
            Step::Kill => self.supervisor.kill(now, "it did not stop in time"),
        }
    }

    pub(super) fn transport(&self) -> Option<TransportKind> {
        self.engine.as_ref().map(|engine| engine.transport)
    }

    fn sector_size(&self) -> u32 {
        self.engine
            .as_ref()
            .map_or(DEFAULT_SECTOR_SIZE, |engine| engine.sector_size)
    }

    /// Builds the spec of the nbd or ublk device.
    fn device_spec(&self, transport: TransportKind) -> DeviceSpec {
        DeviceSpec {
            transport,
            engine: self
                .supervisor
                .running
                .as_ref()
                .map_or(0, |running| running.process.pid()),
            name: self.name(),
            size: self.latest.as_ref().map_or(0, |volume| volume.row.size),
            sector_size: self.sector_size(),
            read_only: self.engine.as_ref().is_some_and(|engine| engine.read_only),
        }
    }

    fn attach(&mut self, now: Instant) {
        let volume = self.volume;
        if let Some(transport @ (TransportKind::Nbd | TransportKind::Ublk)) = self.transport() {
            let spec = self.device_spec(transport);
            self.device.relink = false;
            self.device.run(now, move |devices| {
                failpoint::point("device-to-connect");
                let connected = devices.connect(volume, &spec);
                failpoint::point("device-connected");
                DeviceDone::Connected(connected, spec)
            });
            return;
        }
        let (name, sector_size) = (self.name(), self.sector_size());
        let read_only = self.engine.as_ref().is_some_and(|engine| engine.read_only);
        self.device.run(now, move |devices| {
            let attached = devices.attach(volume, &name, sector_size, read_only);
            failpoint::point("device-connected");
            DeviceDone::Attached(attached, read_only)
        });
    }

    pub(super) fn name(&self) -> String {
        self.latest.as_ref().map_or_default(|volume| volume.name.clone())
    }
}

//! Carries out what the plan decides.

use stor_replication::ids::Milestone;
use stor_replication::volume_row::Change;
use tokio::time::Instant;

use super::super::device::{Ending, Wish};
use super::{DeviceDone, VolumeTask};
use crate::attach::next_step::Step;
use crate::desired::TransportKind;
use crate::failpoint;

impl VolumeTask {
    pub(super) fn carry_out(&mut self, step: Step, now: Instant) {
        tracing::debug!(volume = %self.volume, ?step, "next");
        match step {
            Step::Rest(_) | Step::Forget => {}
            Step::AskRestart { expect } => {
                let owner = self.context.node.clone();
                self.ask_ours(Change::Restart { owner, expect });
            }
            Step::AskDetach { expect, clean } => {
                let (epoch, milestone) = self.final_milestone;
                let milestone = if epoch == expect { milestone } else { Milestone(0) };
                self.ask_ours(Change::Detach {
                    expect,
                    clean,
                    milestone,
                });
            }
            Step::Find => self.operate(now, |_| DeviceDone::Sought),
            Step::Mount => {
                let volume = self.volume;
                if self.transport() == Some(TransportKind::Ublk) {
                    let wish = self.wish(TransportKind::Ublk);
                    self.operate(now, move |devices| {
                        let made = devices.make(volume, &wish);
                        failpoint::point("device-made");
                        DeviceDone::Made(made, wish.read_only)
                    });
                    return;
                }
                self.operate(now, move |devices| {
                    let mounted = devices.mount(volume);
                    failpoint::point("device-made");
                    DeviceDone::Mounted(mounted)
                });
            }
            Step::Attach => self.attach(now),
            Step::Resize => {
                let (volume, size) = (self.volume, self.served_size());
                self.operate(now, move |devices| {
                    let resized = devices.resize(volume, size);
                    failpoint::point("device-grown");
                    DeviceDone::Resized(resized, size)
                });
            }
            Step::WriteOut => self.write_out(now),
            Step::GiveBack => {
                let claim = self.claim();
                // Who closes a device last waits for what was written to it.
                drop(tokio::task::spawn_blocking(move || drop(claim)));
            }
            Step::TakeDown { force } => {
                let (volume, name, claim) = (self.volume, self.name(), self.claim());
                let how = if force {
                    self.set_cut_off(true);
                    Ending::ByForce
                } else {
                    Ending::InOrder(claim)
                };
                self.operate(now, move |devices| {
                    let down = devices.take_down(volume, &name, how);
                    failpoint::point("device-taken-down");
                    DeviceDone::Down(down)
                });
            }
            Step::DropConnection => {
                self.connection = None;
                self.set_cut_off(true);
                // Nobody is to be sent to what is dead now.
                self.device_path = None;
            }
            Step::Spawn { epoch } => {
                self.spawn(epoch, now);
                failpoint::point("engine-spawned");
            }
            Step::Promote { epoch } => {
                self.promote(epoch, now);
                failpoint::point("engine-promoted");
            }
            Step::StopEngine => self.stop_engine(now),
            Step::Kill => self.kill(now),
        }
    }

    fn transport(&self) -> Option<TransportKind> {
        self.engine.as_ref().map(|engine| engine.transport)
    }

    /// What the device of a driver is to be.
    fn wish(&self, transport: TransportKind) -> Wish {
        Wish {
            transport,
            engine: self.running.as_ref().map_or(0, |running| running.process.pid()),
            name: self.name(),
            size: self.latest.as_ref().map_or(0, |volume| volume.row.size),
            read_only: self.engine.as_ref().is_some_and(|engine| engine.read_only),
        }
    }

    fn attach(&mut self, now: Instant) {
        let volume = self.volume;
        if let Some(transport @ (TransportKind::Nbd | TransportKind::Ublk)) = self.transport() {
            let wish = self.wish(transport);
            self.relink = false;
            self.operate(now, move |devices| {
                let connected = devices.connect(volume, &wish);
                failpoint::point("device-connected");
                DeviceDone::Connected(connected, wish)
            });
            return;
        }
        let name = self.name();
        let read_only = self.engine.as_ref().is_some_and(|engine| engine.read_only);
        self.operate(now, move |devices| {
            let attached = devices.attach(volume, &name, read_only);
            failpoint::point("device-connected");
            DeviceDone::Attached(attached, read_only)
        });
    }

    pub(super) fn name(&self) -> String {
        self.latest
            .as_ref()
            .map(|volume| volume.name.clone())
            .unwrap_or_default()
    }
}

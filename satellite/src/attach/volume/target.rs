//! The part of a volume's task that ties its target to the engine and the device.

use std::sync::Arc;

use stor_replication::ids::VolumeId;
use stor_satellite_control::engine_control::State;

use super::VolumeTask;
use crate::attach::Context;
use crate::attach::next_step::{Device, Goal, Step};
use crate::gateway::{Backing, VolumeTarget};

pub(super) fn load(context: &Context, volume: VolumeId) -> VolumeTarget {
    let program = Arc::clone(context.builds.own());
    VolumeTarget::load(context.paths.clone(), volume, Arc::new(move || program.command()))
}

impl VolumeTask {
    /// Updates the target. Returns `step`, or a wait if the target has to go first.
    pub(super) fn after_target(&mut self, step: Step) -> Step {
        let may_proceed = match step {
            // The target cannot be removed before its I/O has ended, which only these steps bring about.
            Step::TakeDown { force: true } | Step::DropConnection => self.target.is_isolated(),
            Step::TakeDown { force: false } | Step::Flush | Step::Forget => self.target.is_absent(),
            _ => {
                self.update_target();
                return step;
            }
        };
        self.stop_target();
        if may_proceed { step } else { Step::Wait(None) }
    }

    fn is_replaced(&self) -> bool {
        self.device.is_fenced() || self.supervisor.state() == Some(State::Fenced)
    }

    fn stop_target(&mut self) {
        let is_planned = matches!(self.goal(), Goal::Stop(_)) && !self.is_replaced();
        self.target.stop(is_planned);
    }

    fn update_target(&mut self) {
        let goal = self.goal();
        // The goal comes directly from the channel, so it can be newer than `self.engine`.
        if goal == Goal::Unknown || self.desired.has_changed().unwrap_or(true) {
            return;
        }
        let state = self.supervisor.state();
        let may_serve = matches!(goal, Goal::Serve(_)) && !self.is_replaced();
        let target = self.engine.as_ref().and_then(|engine| engine.target.as_ref());
        let Some(target) = target.filter(|_| may_serve) else {
            return self.stop_target();
        };
        let is_ready = self.device.state == Device::Attached && state == Some(State::Serving);
        let backing = Backing {
            device: self
                .device
                .path
                .as_deref()
                .filter(|_| is_ready)
                .map(|path| (path, self.device.size)),
            lease: self
                .supervisor
                .running
                .as_ref()
                .and_then(|running| running.report.as_ref()?.lease_expiry),
        };
        self.target.serve(target, backing);
    }
}

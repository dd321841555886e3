//! What the plan is asked with: the task's knowledge, put together.

use super::super::Wanted;
use super::{VolumeTask, Written};
use crate::attach::next_step::{self, Access, Engine, Facts, Goal};
use crate::desired::WantedEngine;
use crate::engine_control;

impl VolumeTask {
    pub(super) fn facts(&self) -> Facts {
        let engine = match &self.running {
            None => Engine::Absent {
                not_before: self.not_before,
            },
            Some(running) => Engine::Running {
                epoch: running.epoch,
                serving: running.served,
                stopping: running.stopping,
                ended: running.ended,
                forwards: running.forwards,
            },
        };
        Facts {
            node: self.context.node.clone(),
            goal: self.goal(),
            row: self.latest.as_ref().map(|volume| volume.row.clone()),
            used: self.used,
            engine,
            unheard: self.running.as_ref().and_then(|running| running.unheard),
            device: self.device.clone(),
            connection: self.connection.is_some(),
            waits: self.driver.map(|(transport, _)| transport),
            free: self.free,
            ready: matches!(
                self.engine_state(),
                Some(engine_control::State::Serving | engine_control::State::Failed)
            ),
            cut_off: self.cut_off,
            connection_epoch: self.connection_epoch,
            attachment: self.engine.as_ref().map_or(0, |engine| engine.attachment),
            device_of: self.guest.map(|note| note.attachment),
            loop_read_only: self.loop_read_only,
            device_behind: self.served_size() > self.device_size && self.fixed.is_empty(),
            device_not_before: self.device_not_before,
            device_busy: self.operation_since.is_some(),
            written: match self.written {
                Written::No => next_step::Written::No,
                Written::UnderWay(_) => next_step::Written::UnderWay,
                Written::Out(_) => next_step::Written::Out,
            },
            asking: self.asking,
            ask_not_before: self.ask_not_before,
            clean: self.clean,
            given_up: self.given_up,
        }
    }

    pub(super) fn goal(&self) -> Goal {
        match &*self.wanted.borrow() {
            Wanted::Unknown => Goal::Unknown,
            Wanted::Nothing => Goal::Nothing,
            Wanted::Engine(engine) if engine.stop => Goal::Stop(access(engine)),
            Wanted::Engine(_) if *self.halt.borrow() => Goal::Halt,
            Wanted::Engine(engine) => Goal::Serve(access(engine)),
        }
    }

    /// What the engine said of itself last.
    pub(super) fn engine_state(&self) -> Option<engine_control::State> {
        Some(self.running.as_ref()?.report.as_ref()?.state)
    }

    /// Bytes the engine serves, as it said last.
    pub(super) fn served_size(&self) -> u64 {
        let report = self.running.as_ref().and_then(|running| running.report.as_ref());
        report.map_or(0, |report| report.size)
    }
}

fn access(engine: &WantedEngine) -> Access {
    Access {
        transport: engine.transport,
        read_only: engine.read_only,
        guest: engine.forwards,
    }
}

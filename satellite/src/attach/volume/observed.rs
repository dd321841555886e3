//! Collection of the task's observed and desired state, as input for [`next_step::next`].

use stor_name::TransportKind;
use stor_satellite_control::engine_control;

use super::super::Wanted;
use super::key::KeyState;
use super::{VolumeTask, Writeback};
use crate::attach::next_step::{self, Access, Device, Engine, Facts, Goal};
use crate::desired::DesiredEngine;

impl VolumeTask {
    pub(super) fn facts(&self) -> Facts {
        let engine = match &self.running {
            None => Engine::Absent {
                not_before: self.not_before,
            },
            Some(running) => Engine::Running {
                epoch: running.epoch,
                serving: running.served,
                stopping: running.stopping.map(|since| since.max(running.progressed_at)),
                ended: running.ended,
                forwards: running.forwards,
            },
        };
        Facts {
            node: self.context.node.clone(),
            goal: self.goal(),
            row: self.latest.as_ref().map(|volume| volume.row.clone()),
            used: self.used_epoch,
            engine,
            hello_deadline: self.running.as_ref().and_then(|running| running.hello_deadline),
            can_hand_over: self.can_hand_over(),
            device: self.device.clone(),
            connection: self.connection.is_some(),
            queueing_driver: self.driver.map(|(transport, _)| transport),
            ublk_prepared: self.free,
            ready: matches!(
                self.engine_state(),
                Some(engine_control::State::Serving | engine_control::State::Failed)
            ),
            fenced: self.fenced,
            // The goal comes directly from the channel, so it can be newer than the key's state.
            locked: matches!(self.key, KeyState::Searching { .. })
                || self.desired.has_changed().unwrap_or(false),
            connection_epoch: self.connection_epoch,
            attachment: self.engine.as_ref().map_or(0, |engine| engine.attachment),
            device_attachment: self.secondary.map(|note| note.attachment),
            loop_read_only: self.loop_read_only,
            // An nbd device fails its requests if it loses its engine during a resize.
            needs_resize: self.served_size() > self.device_size
                && self.fixed_size_reason.is_empty()
                && !self.change.is_switching(),
            device_not_before: self.device_not_before,
            device_busy: self.operation_since.is_some(),
            flush: match self.writeback {
                Writeback::NotStarted => next_step::FlushState::NotFlushed,
                Writeback::InProgress(_) => next_step::FlushState::Flushing,
                Writeback::Done(_) => next_step::FlushState::Flushed,
            },
            request_pending: self.request_pending,
            request_not_before: self.request_not_before,
            clean: self.clean,
            released: self.released,
        }
    }

    pub(super) fn goal(&self) -> Goal {
        match &*self.desired.borrow() {
            Wanted::Unknown => Goal::Unknown,
            Wanted::Nothing => Goal::Nothing,
            Wanted::Engine(engine) if engine.stop => Goal::Stop(access(engine)),
            wanted @ Wanted::Engine(engine) if *self.halt.borrow() && wanted.yields_at_halt() => {
                Goal::Stop(access(engine))
            }
            Wanted::Engine(_) if *self.halt.borrow() => Goal::Halt,
            Wanted::Engine(engine) => Goal::Serve(access(engine)),
        }
    }

    /// See [`Facts::can_hand_over`]. An adoption raises the epoch in this way, under a file system that is in use.
    pub(super) fn can_hand_over(&self) -> bool {
        let (Some(running), Some(volume), Some(engine)) = (&self.running, &self.latest, &self.engine) else {
            return false;
        };
        let has_same_access = |config: &engine_control::Config| {
            self.engine_transport(engine.transport).as_ref() == Some(&config.transport)
                && config.read_only == engine.read_only
        };
        running.epoch.0.checked_add(1) == Some(volume.row.view.epoch.0)
            && volume.row.owner.as_ref() == Some(&self.context.node)
            && running.forwards.is_none()
            && running.configured.as_ref().is_some_and(has_same_access)
            && engine.transport.has_clients()
            && self.engine_state() != Some(engine_control::State::Failed)
    }

    /// Whether the transport has a device, and that device is not connected to the engine.
    pub(super) fn lacks_device(&self) -> bool {
        let transport = self.engine.as_ref().map(|engine| engine.transport);
        transport.is_some_and(TransportKind::is_block_device) && self.device != Device::Attached
    }

    /// The state in the engine's last report.
    pub(super) fn engine_state(&self) -> Option<engine_control::State> {
        Some(self.running.as_ref()?.report.as_ref()?.state)
    }

    /// The volume size in bytes from the engine's last report.
    pub(super) fn served_size(&self) -> u64 {
        let report = self.running.as_ref().and_then(|running| running.report.as_ref());
        report.map_or(0, |report| report.size)
    }
}

fn access(engine: &DesiredEngine) -> Access {
    Access {
        transport: engine.transport,
        read_only: engine.read_only,
        secondary: engine.forwards,
    }
}

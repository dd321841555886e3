//! Collection of the task's observed and desired state, as input for [`crate::attach::next_step::next`].

use stor_name::TransportKind;
use stor_satellite_control::engine_control;

use super::super::Wanted;
use super::VolumeTask;
use super::key::KeyState;
use crate::attach::next_step::{Access, Device, Facts, Goal};
use crate::desired::DesiredEngine;

impl VolumeTask {
    pub(super) fn facts(&self) -> Facts {
        Facts {
            node: self.context.node.clone(),
            goal: self.goal(),
            row: self.latest.as_ref().map(|volume| volume.row.clone()),
            used: self.supervisor.used_epoch,
            engine: self.supervisor.facts(),
            hello_deadline: self
                .supervisor
                .running
                .as_ref()
                .and_then(|running| running.hello_deadline),
            can_hand_over: self.can_hand_over(),
            device: self.device.facts(&self.supervisor, self.change.is_switching()),
            ready: matches!(
                self.supervisor.state(),
                Some(engine_control::State::Serving | engine_control::State::Failed)
            ),
            // The goal comes directly from the channel, so it can be newer than the key's state.
            locked: matches!(self.key, KeyState::Searching { .. })
                || self.desired.has_changed().unwrap_or(false),
            attachment: self.engine.as_ref().map_or(0, |engine| engine.attachment),
            request_pending: self.requests.is_pending,
            request_not_before: self.requests.not_before,
            clean: self.supervisor.clean,
            released: self.requests.released,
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
        let (Some(running), Some(volume), Some(engine)) =
            (&self.supervisor.running, &self.latest, &self.engine)
        else {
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
            && self.supervisor.state() != Some(engine_control::State::Failed)
    }

    /// Whether the transport has a device, and that device is not connected to the engine.
    pub(super) fn lacks_device(&self) -> bool {
        let transport = self.engine.as_ref().map(|engine| engine.transport);
        transport.is_some_and(TransportKind::is_block_device) && self.device.state != Device::Attached
    }
}

fn access(engine: &DesiredEngine) -> Access {
    Access {
        transport: engine.transport,
        read_only: engine.read_only,
        secondary: engine.forwards,
    }
}

//! The reconciliation logic for one volume: a pure function from the desired and observed state to the next
//! step.
//!
//! It is called after every event and keeps no state of its own. After an agent crash at any point, the new
//! agent observes the state and calls it again.
//!
//! ```text
//! serve:  new epoch if the current one was used → remove an incompatible device → mount (fuse, ublk)
//!         → spawn → (engine serves) → attach; reconnect an nbd device whenever it loses a connection
//! stop:   flush an nbd or ublk device → remove the device → stop the engine → detach → wait
//! none:   stop the engine immediately → drop the FUSE connection → remove the device → forget
//! halt:   like stop, but the volume stays attached
//! ```
//!
//! The engine of a secondary attachment ([`stor_satellite_network::multi_attach`]) needs no epoch. When its node becomes the
//! primary, the same process gets an epoch and becomes the volume's engine, and its device is kept.
//!
//! Flushing a device never blocks other steps: the flush may have to wait for the next engine, and that
//! engine may need another operation on the device first.
//!
//! A device outlives its engine only from one epoch to the very next, because no other node can have written
//! to the volume in between. With a larger gap the volume may have changed, so the device's queued writes and
//! its mounted file system are stale and must never reach the volume. A shared attachment expects concurrent
//! writers, so its device lives as long as the attachment, regardless of which node is the primary.

use std::time::Duration;

use stor_name::TransportKind;
use stor_replication::ids::Epoch;
use stor_replication::volume_row::VolumeRow;
use tokio::time::Instant;

use crate::mutations::Mutation;

/// Grace period for an engine that no longer has the right to write. Its outstanding requests are not
/// acknowledged and never will be.
pub const SHORT_GRACE: Duration = Duration::from_secs(2);

/// Grace period for an engine to drain and flush. An engine that cannot (its replicas are offline) is then
/// killed: acknowledged writes are on the replicas, and the client must repeat unacknowledged ones.
pub const LONG_GRACE: Duration = Duration::from_mins(1);

/// How the volume is attached on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Access {
    /// The transport that exposes the volume.
    pub transport: TransportKind,
    /// The attachment is read-only.
    pub read_only: bool,
    /// This is a secondary attachment, which forwards its I/O to the engine on another node.
    pub secondary: bool,
}

/// The desired state of the volume on this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Goal {
    /// The desired state is not known yet. Change nothing.
    Unknown,
    /// Run the engine and expose the device.
    Serve(Access),
    /// Stop gracefully and detach the volume.
    Stop(Access),
    /// Remove everything that belongs to the volume from this node.
    Nothing,
    /// The node is halting. Stop gracefully, but keep the volume attached.
    Halt,
}

/// The state of the engine process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Engine {
    /// No engine is running.
    Absent {
        /// The earliest time at which the next engine may be started (backoff).
        not_before: Instant,
    },
    /// An engine is running.
    Running {
        /// The epoch for which the engine was started.
        epoch: Epoch,
        /// The engine has reported that it is serving.
        serving: bool,
        /// When the engine was asked to stop or reported that it is stopping, or its latest progress since then.
        stopping: Option<Instant>,
        /// The engine has reported that it is exiting, so there is no drain to wait for.
        ended: bool,
        /// For the engine of a secondary attachment, the attachment number. `epoch` is meaningless in that
        /// case.
        forwards: Option<u64>,
    },
}

/// The state of the device, if the transport has one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Device {
    /// The state could not be determined.
    Unknown,
    /// No mount and no device exist.
    None,
    /// The FUSE mount exists; or an nbd device is not fully connected to the current engine; or a ublk device
    /// does not send its requests to the engine yet.
    Mounted,
    /// The loop device exists too, or the nbd or ublk device is connected.
    Attached,
}

/// The progress of flushing an nbd or ublk device before it is removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlushState {
    /// Some written data may still be in the kernel.
    NotFlushed,
    /// The data is being flushed to an engine.
    Flushing,
    /// All data has reached the current engine, and a claim prevents others from using the device.
    Flushed,
}

/// What is known about the device.
#[derive(Clone, Debug)]
pub struct DeviceFacts {
    /// The state of the device.
    pub state: Device,
    /// The agent holds the FUSE connection.
    pub connection: bool,
    /// The driver (nbd or ublk) of a device that queues requests in the kernel while it has no engine.
    pub queueing_driver: Option<TransportKind>,
    /// The ublk device is ready for a new engine: no engine has been started since it was prepared.
    pub ublk_prepared: bool,
    /// The device was forcibly removed from its users, and exists only because they still hold it open.
    pub fenced: bool,
    /// The last epoch whose engine used the FUSE connection or the nbd or ublk device, if any.
    pub connection_epoch: Option<Epoch>,
    /// The number of the secondary attachment that last used the device.
    pub attachment: Option<u64>,
    /// Whether the existing device was created read-only, or `None` if there is no device.
    pub read_only: Option<bool>,
    /// The engine serves a larger size than the device is known to have, and the device can be resized.
    pub needs_resize: bool,
    /// The earliest time for the next device operation (backoff after an error).
    pub not_before: Instant,
    /// A device operation is in progress, so no other may start.
    pub busy: bool,
    /// The progress of the flush that precedes the device's removal.
    pub flush: FlushState,
}

/// All inputs from which the next step is decided.
#[derive(Clone, Debug)]
pub struct Facts {
    /// The name of this node.
    pub node: String,
    /// The desired state.
    pub goal: Goal,
    /// The latest known catalogue row of the volume.
    pub row: Option<VolumeRow>,
    /// The last epoch at which an engine was started on this node.
    pub used: Epoch,
    /// The state of the engine process.
    pub engine: Engine,
    /// Set while an adopted engine has not identified itself yet. No decision about it is made before this
    /// deadline.
    pub hello_deadline: Option<Instant>,
    /// The running engine can leave its clients to the one that this node runs at the very next epoch.
    pub can_hand_over: bool,
    /// The device, if the transport has one.
    pub device: DeviceFacts,
    /// The engine is completing I/O right now, even if with errors. It has not merely started.
    pub ready: bool,
    /// The attachment may need an encryption key that it does not have yet.
    pub locked: bool,
    /// The number of this node's attachment.
    pub attachment: u64,
    /// A catalogue request is outstanding.
    pub request_pending: bool,
    /// The earliest time for the next catalogue request (backoff after a rejection).
    pub request_not_before: Instant,
    /// The epoch whose engine reported a clean shutdown. Epoch 0 stands for the engine of a secondary
    /// attachment.
    pub clean: Option<Epoch>,
    /// The epoch whose attachment this node has released or lost.
    pub released: Option<Epoch>,
}

/// The next action for a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Step {
    /// Do nothing until the next event or the given time.
    Wait(Option<Instant>),
    /// Request a new epoch from the catalogue.
    RequestRestart {
        /// The epoch that has already been used.
        expect: Epoch,
    },
    /// Ask the catalogue to detach the volume from this node.
    RequestDetach {
        /// The epoch to detach, or the attachment number for a secondary attachment.
        expect: Epoch,
        /// The engine shut down cleanly.
        clean: bool,
    },
    /// Determine which parts of the device exist.
    Find,
    /// Mount the FUSE file system, or create the ublk device or prepare it for a new engine.
    Mount,
    /// Start the engine.
    Spawn {
        /// The epoch of the new engine.
        epoch: Epoch,
    },
    /// Promote the engine of a secondary attachment to primary.
    Promote {
        /// The epoch of the new primary.
        epoch: Epoch,
    },
    /// Tell the engine to stop.
    StopEngine,
    /// Tell the engine to stop without failing a request of its clients.
    HandOver,
    /// Kill the engine.
    Kill,
    /// Attach the loop device, or connect the nbd or ublk device.
    Attach,
    /// Resize the device to the volume's new size.
    Resize,
    /// Close the FUSE connection, which fails the requests that are queued in the kernel.
    DropConnection,
    /// Claim the nbd or ublk device and flush its writes.
    Flush,
    /// Release the claim, so that others can use the device again.
    ReleaseClaim,
    /// Remove the device.
    TakeDown {
        /// Remove it even if it is in use.
        force: bool,
    },
    /// No engine and no device remain. Remove the volume's local state.
    Forget,
}

/// Returns the next step for the given state.
pub fn next(facts: &Facts, now: Instant) -> Step {
    let stopping = matches!(facts.goal, Goal::Stop(_) | Goal::Halt);
    // A flush is valid only for the engine to which the device was connected at the time.
    if facts.device.flush == FlushState::Flushed && !(stopping && facts.device.state == Device::Attached) {
        return Step::ReleaseClaim;
    }
    match facts.goal {
        Goal::Unknown => Step::Wait(None),
        Goal::Serve(access) => serve(facts, access, now),
        Goal::Stop(access) => stop(facts, access, now),
        Goal::Nothing => clear(facts, now),
        Goal::Halt => halt(facts, now),
    }
}

fn serve(facts: &Facts, access: Access, now: Instant) -> Step {
    let Some(row) = &facts.row else {
        return Step::Wait(None);
    };
    let fuse = access.transport == TransportKind::Fuse;
    let ublk = access.transport == TransportKind::Ublk;
    match &facts.engine {
        Engine::Running {
            stopping: Some(_), ..
        } => stop_engine(facts, SHORT_GRACE, now),
        Engine::Running { .. } if facts.hello_deadline.is_some_and(|until| now < until) => {
            Step::Wait(facts.hello_deadline)
        }
        // The engine belongs to an attachment that has since ended.
        Engine::Running {
            forwards: Some(attachment),
            ..
        } if *attachment != facts.attachment => stop_engine(facts, SHORT_GRACE, now),
        Engine::Running {
            forwards: Some(_), ..
        } if !access.secondary => promote(facts, row, now),
        Engine::Running { .. } if facts.can_hand_over => Step::HandOver,
        // The engine has been superseded: the volume has a later epoch, possibly on this same node.
        Engine::Running {
            epoch,
            forwards: None,
            ..
        } if *epoch < row.view.epoch || access.secondary => stop_engine(facts, SHORT_GRACE, now),
        _ if facts.device.state == Device::Unknown => with_device(facts, Step::Find, now),
        // The engine's mount or device has disappeared, and a running engine cannot be given a new one.
        Engine::Running { .. }
            if (fuse || ublk) && facts.device.state == Device::None && !facts.device.busy =>
        {
            stop_engine(facts, SHORT_GRACE, now)
        }
        Engine::Running { serving: true, .. } if fuse && facts.device.state == Device::Mounted => {
            with_device(facts, Step::Attach, now)
        }
        Engine::Running { serving: true, .. }
            if fuse && facts.device.state == Device::Attached && facts.device.needs_resize =>
        {
            with_device(facts, Step::Resize, now)
        }
        Engine::Running { .. } if ublk || access.transport == TransportKind::Nbd => connect(facts, now),
        Engine::Running { .. } => Step::Wait(None),
        Engine::Absent { not_before } => {
            if !access.secondary
                && let Some(step) = obtain_epoch(facts, row, now)
            {
                return step;
            }
            if !can_reuse_device(facts, access, row) {
                return remove(facts, now);
            }
            if facts.locked {
                return Step::Wait(None);
            }
            if fuse && facts.device.state == Device::None || ublk && !facts.device.ublk_prepared {
                return with_device(facts, Step::Mount, now);
            }
            if now < *not_before {
                return Step::Wait(Some(*not_before));
            }
            Step::Spawn {
                epoch: row.view.epoch,
            }
        }
    }
}

/// Returns the step that is required before an engine can start at the row's epoch, if any.
fn obtain_epoch(facts: &Facts, row: &VolumeRow, now: Instant) -> Option<Step> {
    if row.owner.as_ref() != Some(&facts.node) {
        return Some(Step::Wait(None));
    }
    let expect = row.view.epoch;
    (expect <= facts.used).then(|| with_catalogue(facts, Step::RequestRestart { expect }, now))
}

fn promote(facts: &Facts, row: &VolumeRow, now: Instant) -> Step {
    let epoch = row.view.epoch;
    obtain_epoch(facts, row, now).unwrap_or(Step::Promote { epoch })
}

/// Whether an engine at the row's epoch may reuse the existing device.
fn can_reuse_device(facts: &Facts, access: Access, row: &VolumeRow) -> bool {
    let kind = facts.device.queueing_driver.unwrap_or(TransportKind::Fuse);
    let same_access = access.transport == kind
        && facts
            .device
            .read_only
            .is_none_or(|read_only| read_only == access.read_only);
    match (
        &facts.device.state,
        facts.device.connection || facts.device.queueing_driver.is_some(),
    ) {
        (Device::None, false) => true,
        // A device without its FUSE connection, or the reverse, is dead and cannot be recovered.
        (Device::None, true) | (_, false) => false,
        // The volume has since been attached with another transport or access mode, so the engine would not
        // serve all of the device's I/O.
        (_, true) if !same_access => false,
        // The device's users have lost writes. Some kernels would still allow it to be reconnected.
        (_, true) if facts.device.fenced => false,
        // A shared attachment expects concurrent writers, so its device stays valid.
        //= docs/dev/replication.md#H6
        (_, true) if facts.device.attachment == Some(facts.attachment) => true,
        (_, true) if facts.device.attachment.is_some() && Mutation::DeviceOutlives.is_on() => true,
        // If there was an epoch in between, another node may have written to the volume.
        (_, true) => facts
            .device
            .connection_epoch
            .is_none_or(|last| !access.secondary && last.0.checked_add(1) == Some(row.view.epoch.0)),
    }
}

/// Connects an nbd or ublk device, but not while I/O is waiting for replicas. The kernel would repeatedly
/// time out the connections of an nbd device that has several, and resend all requests each time.
fn connect(facts: &Facts, now: Instant) -> Step {
    match facts.device.state {
        _ if !facts.ready => Step::Wait(None),
        Device::Attached if facts.device.needs_resize => with_device(facts, Step::Resize, now),
        Device::Attached => Step::Wait(None),
        _ => with_device(facts, Step::Attach, now),
    }
}

fn remove(facts: &Facts, now: Instant) -> Step {
    if facts.device.connection {
        return Step::DropConnection;
    }
    with_device(facts, Step::TakeDown { force: true }, now)
}

fn stop(facts: &Facts, access: Access, now: Instant) -> Step {
    // Promote the engine first: writes from its clients that are still pending need a primary, and there is
    // no other.
    if let (
        false,
        Some(row),
        Engine::Running {
            stopping: None,
            forwards: Some(attachment),
            ..
        },
    ) = (access.secondary, &facts.row, &facts.engine)
        && *attachment == facts.attachment
    {
        return promote(facts, row, now);
    }
    if facts.device.state == Device::Unknown {
        return with_device(facts, Step::Find, now);
    }
    if facts.device.state != Device::None {
        let queues_requests = facts.device.queueing_driver.is_some();
        return match (&facts.engine, facts.device.connection || queues_requests) {
            (Engine::Running { stopping: None, .. }, _)
                if queues_requests && facts.device.state == Device::Mounted =>
            {
                serve(facts, access, now)
            }
            // Writes that are still queued in the kernel need an engine to receive them.
            (Engine::Absent { .. }, true) => serve(facts, access, now),
            (Engine::Absent { .. }, false) => with_device(facts, Step::TakeDown { force: true }, now),
            (Engine::Running { .. }, _) => take_down(facts, now),
        };
    }
    if let Engine::Running { forwards, .. } = facts.engine {
        // This node became the primary while its secondary engine was stopping, so no engine is left to
        // complete the forwarded requests.
        let no_primary = forwards.is_some() && !access.secondary;
        return stop_engine(facts, if no_primary { SHORT_GRACE } else { LONG_GRACE }, now);
    }
    let Some(row) = &facts.row else {
        return Step::Wait(None);
    };
    if access.secondary {
        let expect = Epoch(facts.attachment);
        if facts.released == Some(expect) {
            return Step::Wait(None);
        }
        // Without a clean shutdown, a request that the engine forwarded may still be executed.
        let clean = facts.clean == Some(Epoch(0));
        return with_catalogue(facts, Step::RequestDetach { expect, clean }, now);
    }
    let ours = row.owner.as_ref() == Some(&facts.node);
    if !ours || facts.released == Some(row.view.epoch) {
        return Step::Wait(None);
    }
    let expect = row.view.epoch;
    // If no engine ran at this epoch, the volume is as clean as it was before.
    let clean = facts.clean == Some(expect) || (facts.used < expect && row.clean_before);
    with_catalogue(facts, Step::RequestDetach { expect, clean }, now)
}

fn clear(facts: &Facts, now: Instant) -> Step {
    if let Engine::Running { .. } = facts.engine {
        return stop_engine(facts, SHORT_GRACE, now);
    }
    if facts.device.connection {
        return Step::DropConnection;
    }
    if facts.device.state == Device::Unknown {
        return with_device(facts, Step::Find, now);
    }
    if facts.device.state != Device::None || facts.device.busy {
        return with_device(facts, Step::TakeDown { force: true }, now);
    }
    Step::Forget
}

fn halt(facts: &Facts, now: Instant) -> Step {
    if facts.device.state == Device::Unknown && matches!(facts.engine, Engine::Running { .. }) {
        return with_device(facts, Step::Find, now);
    }
    if facts.device.state != Device::None && matches!(facts.engine, Engine::Running { .. }) {
        if facts.device.queueing_driver.is_some() && facts.device.state == Device::Mounted {
            // The device's writes must reach the engine first.
            return connect(facts, now);
        }
        return take_down(facts, now);
    }
    if let Engine::Running { .. } = facts.engine {
        return stop_engine(facts, LONG_GRACE, now);
    }
    Step::Wait(None)
}

fn take_down(facts: &Facts, now: Instant) -> Step {
    match (facts.device.queueing_driver, facts.device.flush) {
        (Some(_), FlushState::NotFlushed) => with_device(facts, Step::Flush, now),
        (Some(_), FlushState::Flushing) => Step::Wait(None),
        (Some(_), FlushState::Flushed) | (None, _) => {
            with_device(facts, Step::TakeDown { force: false }, now)
        }
    }
}

fn stop_engine(facts: &Facts, grace: Duration, now: Instant) -> Step {
    match facts.engine {
        Engine::Running { stopping: None, .. } => Step::StopEngine,
        Engine::Running {
            stopping: Some(since),
            ended,
            ..
        } => {
            let deadline = since + if ended { SHORT_GRACE } else { grace };
            if now >= deadline {
                Step::Kill
            } else {
                Step::Wait(Some(deadline))
            }
        }
        Engine::Absent { .. } => Step::Wait(None),
    }
}

fn with_device(facts: &Facts, step: Step, now: Instant) -> Step {
    if facts.device.busy {
        return Step::Wait(None);
    }
    if now < facts.device.not_before {
        return Step::Wait(Some(facts.device.not_before));
    }
    step
}

fn with_catalogue(facts: &Facts, step: Step, now: Instant) -> Step {
    if facts.request_pending {
        return Step::Wait(None);
    }
    if now < facts.request_not_before {
        return Step::Wait(Some(facts.request_not_before));
    }
    step
}

#[cfg(test)]
mod tests;

//! The decisions of an engine change: a pure function from the state of a volume to the next step of its upgrade
//! or rollback.
//!
//! ```text
//! Waiting → Preparing → Switching → Probation → done
//!    |          |        |      |       |
//!    `----------+--------'      `-------+→ reverted: the other build runs again
//!               `→ impossible: the old engine still runs
//! ```
//!
//! A change only ends the old engine and selects the binary. [`super::next_step`] starts the new engine as it does
//! after a crash, so the rules for epochs and devices are the same, and an agent may exit at any point.

pub(super) mod record;

use std::time::Duration;

use stor_satellite_control::engine_control::{DRAIN_TIMEOUT, MAX_DRAIN};
use tokio::time::Instant;

use super::next_step::LONG_GRACE;
use crate::desired::Target;

/// How long a change waits for an obstacle to pass, such as a snapshot or a short resync.
pub(super) const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the old engine may go without progress before it starts stopping.
const HANDOVER_TIMEOUT: Duration = DRAIN_TIMEOUT.saturating_mul(2);
/// How long the engine of an upgrade may take to serve.
const UPGRADE_START_TIMEOUT: Duration = Duration::from_secs(15);
/// The same for a rollback. It includes the 30 s that an engine waits for an offline replica (R5), because the
/// alternative is a build that the operator has rejected.
const ROLLBACK_START_TIMEOUT: Duration = Duration::from_secs(45);
/// How long the failure of an upgraded engine reverts the upgrade.
pub(super) const PROBATION: Duration = Duration::from_mins(1);

/// The progress of a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// No change is in progress.
    Idle,
    /// The change waits for the obstacles to pass.
    Waiting { until: Instant },
    /// The binaries and the leader are being checked.
    Preparing { until: Instant },
    /// The old engine was told to end. The time is `None` if an earlier agent began the switch.
    Switching { since: Option<Instant> },
    /// The new engine serves.
    Probation { until: Instant },
}

/// The state of the running engine.
#[derive(Clone, Copy, Debug)]
pub(super) struct Engine {
    /// It runs the build that the change selects.
    pub is_target: bool,
    /// When it was started or adopted.
    pub since: Instant,
    /// When it last reported that a request had completed.
    pub progressed_at: Instant,
    /// It has served, and its device is connected.
    pub has_served: bool,
    /// It is serving now.
    pub is_serving: bool,
    /// It has completed its clients' requests, and is flushing the replicas.
    pub is_flushing: bool,
    /// It has stopped, or was stopped or killed. [`super::next_step`] ensures that it exits.
    pub is_ending: bool,
    pub is_unresponsive: bool,
    /// It has answered on its control socket, so it can be asked to hand over.
    pub can_hand_over: bool,
    /// Its requests in flight reach the next engine if it is killed.
    pub can_be_killed: bool,
}

/// All inputs from which the next step is decided.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts<'a> {
    pub stage: Stage,
    pub target: Target,
    /// The desired state has a change that has not been handled.
    pub has_request: bool,
    /// The attachment is being detached.
    pub is_detaching: bool,
    pub engine: Option<Engine>,
    pub has_previous_build: bool,
    /// Why no engine may be replaced now.
    pub obstacle: Option<&'a str>,
    /// Work that a new engine would have to repeat. A rollback does not wait for it.
    pub work: Option<&'a str>,
    /// The result of the preparation, once it has ended.
    pub prepared: Option<Result<(), &'a str>>,
    /// How an engine of the target build has failed, as the rest of a sentence about it.
    pub failure: Option<&'a str>,
}

/// The next action of a change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Step {
    /// Do nothing until the next event or the given time.
    Wait(Option<Instant>),
    /// Start the requested change.
    Accept,
    /// Go back to waiting for the obstacles to pass.
    Retry {
        until: Instant,
    },
    /// Keep the old binary, and check both binaries and the leader.
    Prepare {
        until: Instant,
    },
    /// Record the switch, and end the old engine in order or kill it.
    Switch {
        orderly: bool,
    },
    /// Kill the old engine, which has not ended in order.
    Kill,
    /// The upgraded engine serves.
    BeginProbation,
    Done,
    /// Kill the new engine and return to the other build.
    Revert(String),
    Impossible(String),
}

/// Returns the next step for the given state.
pub(super) fn next(facts: &Facts<'_>, now: Instant) -> Step {
    if let (Stage::Switching { .. } | Stage::Probation { .. }, Some(failure)) = (facts.stage, facts.failure) {
        return Step::Revert(format!("the new engine {failure}"));
    }
    match facts.stage {
        Stage::Idle | Stage::Probation { .. } if facts.has_request => Step::Accept,
        Stage::Idle => Step::Wait(None),
        Stage::Waiting { until } => prepare(facts, until, now),
        Stage::Preparing { until } => match (facts.prepared, prepare(facts, until, now)) {
            (None, _) => Step::Wait(None),
            (Some(Err(reason)), _) => Step::Impossible(reason.to_owned()),
            (Some(Ok(())), Step::Prepare { .. }) => Step::Switch {
                orderly: facts.engine.is_some_and(is_orderly),
            },
            (Some(Ok(())), Step::Wait(_)) => Step::Retry { until },
            (Some(Ok(())), outcome) => outcome,
        },
        Stage::Switching { since } => match facts.engine {
            None | Some(Engine { is_ending: true, .. }) => Step::Wait(None),
            Some(engine) if engine.is_target => await_new_engine(facts, engine, now),
            Some(engine) => await_old_engine(facts, engine, since, now),
        },
        Stage::Probation { until } => match facts.engine {
            Some(engine) if engine.is_unresponsive && engine.can_be_killed => {
                Step::Revert("the new engine stopped responding".to_owned())
            }
            Some(_) if now < until => Step::Wait(Some(until)),
            _ => Step::Done,
        },
    }
}

fn is_orderly(engine: Engine) -> bool {
    engine.can_hand_over && engine.is_serving && !engine.is_unresponsive
}

fn prepare(facts: &Facts<'_>, until: Instant, now: Instant) -> Step {
    let impossible = |reason: &str| Step::Impossible(reason.to_owned());
    let is_upgrade = facts.target == Target::Current;
    if facts.engine.is_some_and(|engine| engine.is_target) {
        return Step::Done;
    }
    if facts.is_detaching {
        return impossible("the volume is being detached");
    }
    if !is_upgrade && !facts.has_previous_build {
        return impossible("the satellite has no previous build for this attachment");
    }
    let is_healthy = |engine: Engine| engine.is_serving && !engine.is_unresponsive;
    let obstacle = match facts.engine {
        _ if facts.obstacle.is_some() => facts.obstacle,
        // A rollback is the remedy for an engine that does not serve.
        engine if is_upgrade && !engine.is_some_and(is_healthy) => Some("the engine is not serving I/O"),
        Some(engine) if !is_orderly(engine) && !engine.can_be_killed => {
            return impossible(
                "the engine cannot hand over in order, and killing it would hang the requests of a fuse device \
                 before Linux 6.9; detach the volume and attach it again",
            );
        }
        _ => facts.work.filter(|_| is_upgrade),
    };
    match obstacle {
        None => Step::Prepare { until },
        Some(_) if now < until => Step::Wait(Some(until)),
        Some(obstacle) => impossible(obstacle),
    }
}

fn await_old_engine(facts: &Facts<'_>, engine: Engine, since: Option<Instant>, now: Instant) -> Step {
    let timeout = if engine.is_flushing {
        LONG_GRACE
    } else {
        HANDOVER_TIMEOUT
    };
    // An earlier agent may have asked the engine just before this one adopted it.
    let asked = since.unwrap_or(engine.since);
    let deadline = asked.max(engine.progressed_at).min(asked + MAX_DRAIN) + timeout;
    if now < deadline {
        Step::Wait(Some(deadline))
    } else if engine.is_flushing {
        Step::Kill
    } else if since.is_none() {
        Step::Retry {
            until: now + OBSTACLE_TIMEOUT,
        }
    } else if facts.target == Target::Previous && engine.can_be_killed {
        Step::Kill
    } else {
        Step::Impossible("the engine's requests in flight did not complete in time".to_owned())
    }
}

fn await_new_engine(facts: &Facts<'_>, engine: Engine, now: Instant) -> Step {
    let (timeout, served) = match facts.target {
        Target::Current => (UPGRADE_START_TIMEOUT, Step::BeginProbation),
        Target::Previous => (ROLLBACK_START_TIMEOUT, Step::Done),
    };
    let deadline = engine.since + timeout;
    if engine.has_served {
        served
    } else if now < deadline {
        Step::Wait(Some(deadline))
    } else {
        Step::Revert(format!(
            "the new engine did not serve within {} s",
            timeout.as_secs()
        ))
    }
}

#[cfg(test)]
mod tests;

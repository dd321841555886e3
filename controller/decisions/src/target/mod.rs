//! Block targets: the condition of a gateway, the nodes that could replace it, and when they do.

mod candidates;
mod failover;
#[cfg(test)]
mod tests;

use stor_catalogue::node::Node;
use stor_catalogue::target::{Target, TargetPhase, gateway};
use stor_catalogue::volume::Volume;
use stor_proto::satellite::{EngineActivity, EngineState, TargetState};

pub use candidates::can_export;
pub use failover::{Decision, Failover};

use crate::observed::{HEARTBEAT, OFFLINE_AFTER, Observations};
use crate::offline_use::engine_activity;

/// Longest text of a node that enters a reason, in characters.
const MAX_REPORTED_CHARS: usize = 400;

/// Everything on which a decision about a target rests.
#[derive(Clone, Copy, Debug)]
pub struct Facts<'a> {
    /// The target.
    pub target: &'a Target,
    /// Its volume.
    pub volume: &'a Volume,
    /// All nodes.
    pub nodes: &'a [Node],
    /// The latest reports.
    pub observed: &'a Observations,
}

/// The condition of a target's gateway.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Condition {
    /// The volume is not attached.
    Absent,
    /// The satellite does not report. Its engine may still run.
    Offline,
    /// The gateway was asked to detach.
    Leaving,
    Starting,
    Serving,
    /// The engine waits for its replicas, as it would on any node.
    Blocked,
    /// The engine hangs or reaches no replica, so it cannot detach cleanly.
    Stalled,
    Failed,
}

/// Makes a node's text fit for an event.
fn reported(text: &str) -> String {
    stor_input::text::printable(text)
        .chars()
        .take(MAX_REPORTED_CHARS)
        .collect()
}

impl<'a> Facts<'a> {
    /// The node on which the volume is attached.
    pub fn gateway(&self) -> Option<&'a str> {
        gateway(self.volume).map(|(node, _)| node)
    }

    /// The node that serves the target or last did. `None` if this leader has never seen it serve.
    pub fn last_gateway(&self) -> Option<&'a str> {
        if self.condition().0 == Condition::Serving {
            return self.gateway();
        }
        let known = self.observed.last_gateways.get(&self.volume.row.volume);
        known.map(String::as_str)
    }

    /// Whether `node` is the gateway, or is being evacuated and has handed over a target that does not serve yet.
    ///
    /// The catalogue does not record where a target came from, so a new leader counts every node that it admits.
    pub fn belongs_to(&self, node: &str) -> bool {
        let has_left = |row: &Node| {
            row.name == node
                && row.evacuation.is_some()
                && self.target.phase == TargetPhase::Published
                && self.last_gateway().map_or(self.admits(row), |last| last == node)
        };
        self.gateway() == Some(node) || self.nodes.iter().any(has_left)
    }

    /// Whether the gateway will be offline unless its next heartbeat arrives.
    pub fn is_gateway_overdue(&self) -> bool {
        let silence = self.gateway().map(|node| self.observed.silence(node));
        silence.is_some_and(|silence| silence < OFFLINE_AFTER && silence + HEARTBEAT >= OFFLINE_AFTER)
    }

    /// Whether the online replicas confirm that no engine has reached them for seconds.
    fn is_engine_silent(&self) -> bool {
        engine_activity(self.volume, self.observed) == Some(EngineActivity::Silent)
    }

    /// The gateway's condition, and a phrase that describes it.
    pub(crate) fn condition(&self) -> (Condition, String) {
        let Some((node, attachment)) = gateway(self.volume) else {
            return (
                Condition::Absent,
                self.outage()
                    .unwrap_or_else(|| "a gateway is being chosen".into()),
            );
        };
        let is = |condition, what: &str, detail: &str| match detail {
            "" => (condition, format!("node {node} {what}")),
            _ => (condition, format!("node {node} {what}: {}", reported(detail))),
        };
        if self.observed.node(node).is_none() {
            return is(Condition::Offline, "does not report", "");
        }
        let row = &self.volume.row;
        let engine = self.observed.engine(node, row.volume, row.view.epoch.0);
        let detail = engine.map_or("", |engine| &engine.reason);
        if attachment.detaching {
            return is(Condition::Leaving, "has not released the volume", detail);
        }
        let starting = || is(Condition::Starting, "has not started the target", detail);
        let Some(engine) = engine else {
            return starting();
        };
        if engine.unresponsive || engine.state() == EngineState::Suspended {
            let condition = if self.is_engine_silent() {
                Condition::Stalled
            } else {
                Condition::Blocked
            };
            return is(condition, "completes no I/O", detail);
        }
        if engine.locked || engine.state() == EngineState::Failed {
            return is(Condition::Failed, "cannot attach the volume", detail);
        }
        match &engine.target {
            Some(status) if status.state() == TargetState::Failed => {
                is(Condition::Failed, "reports an error", &status.error)
            }
            Some(status)
                if status.state() == TargetState::Serving
                    && status.revision == self.target.revision
                    && engine.state() == EngineState::Serving =>
            {
                (Condition::Serving, String::new())
            }
            _ => starting(),
        }
    }
}

//! The rules by which the leader gives a target to another gateway.
//!
//! Data safety depends on none of the delays, because an attach fences the previous gateway. They only weigh the
//! pause of a failure against that of a needless failover. Each counts only while a failover is possible, so a
//! gateway that is the last to reconnect after an election or an outage loses nothing.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use stor_catalogue::node::Node;
use stor_catalogue::target::{TargetPhase, TargetStep, gateway};

use super::{Condition, Facts};

/// For an offline gateway whose engine is silent too. A node is offline 4 s after its last report.
const DEAD_TIMEOUT: Duration = Duration::from_secs(3);
/// For an offline gateway whose engine runs. Its agent may be restarting, but without one the address expires.
const OFFLINE_TIMEOUT: Duration = Duration::from_secs(26);
/// For an error or a stalled engine, while the satellite retries.
const FAILURE_TIMEOUT: Duration = Duration::from_secs(5);
const DETACH_TIMEOUT: Duration = Duration::from_secs(20);
/// A starting engine may wait twice 30 s for replicas (rules R5 and R8).
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// The first additional wait before a target returns to a node that has failed it. It doubles each time.
const RETRY_BACKOFF: Duration = Duration::from_secs(15);
const MAX_RETRY_BACKOFF: Duration = Duration::from_mins(5);
const FAILURE_RETENTION: Duration = Duration::from_hours(1);

/// What the leader does with a target.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Decision<'a> {
    /// [`TargetStep::Attach`] with its reason. The caller chooses the transport.
    Attach(&'a Node, String),
    /// Any other step.
    Step(TargetStep),
}

/// The leader's memory of one target. A new leader starts without it, and so only waits longer.
#[derive(Debug, Default)]
pub struct Failover {
    trouble: Option<Trouble>,
    /// By node, when it last failed the target, and how long the target waits before it returns there.
    failures: BTreeMap<String, (Instant, Duration)>,
}

/// A period in which one attachment does not serve.
#[derive(Clone, Copy, Debug)]
struct Trouble {
    attachment: Option<u64>,
    since: Instant,
    condition: Condition,
    condition_since: Instant,
}

impl Failover {
    /// Whether a step may soon be due.
    pub fn is_waiting(&self) -> bool {
        self.trouble.is_some()
    }

    /// Returns the step that is due at `now`.
    pub fn decide<'a>(&mut self, facts: &Facts<'a>, now: Instant) -> Option<Decision<'a>> {
        use Condition::{Absent, Blocked, Failed, Leaving, Offline, Serving, Stalled, Starting};
        use TargetPhase::{Creating, Deleting, Published};

        let earlier = self.trouble.take();
        if facts.volume.maybe_stale {
            return None;
        }
        self.failures
            .retain(|_, (at, _)| now.duration_since(*at) < FAILURE_RETENTION);
        let (condition, reason) = facts.condition();
        let trouble = Trouble::after(earlier, facts, condition, now);
        let is_overdue = |backoff| trouble.is_overdue(facts, backoff, now);
        let step = match (facts.target.phase, condition) {
            (Deleting, _) => {
                (condition == Absent || is_overdue(Duration::ZERO)).then_some(TargetStep::Remove)
            }
            (Creating, Serving) => Some(TargetStep::Publish),
            (Published, Serving) => return self.evacuate(facts).map(Decision::Step),
            (Published, Blocked) => return None,
            (_, Absent) if facts.outage().is_none() => {
                return Some(Decision::Attach(self.successor(facts)?, reason));
            }
            (Creating, _) => {
                (condition == Failed || is_overdue(Duration::ZERO)).then_some(TargetStep::Cancel { reason })
            }
            (Published, Absent | Offline | Leaving | Starting | Stalled | Failed) => {
                let next = self.successor(facts).filter(|_| facts.outage().is_none())?;
                let failure = self
                    .failures
                    .get(&next.name)
                    .filter(|_| !matches!(condition, Offline | Leaving));
                if is_overdue(failure.map_or(Duration::ZERO, |(_, backoff)| *backoff)) {
                    if condition != Offline {
                        self.record_failure(facts.gateway()?, now);
                    }
                    // A clean detach spares the next engine its recovery.
                    return Some(match condition {
                        Starting | Failed => Decision::Step(TargetStep::Move {
                            to: next.name.clone(),
                            reason,
                        }),
                        _ => Decision::Attach(next, reason),
                    });
                }
                None
            }
        };
        self.trouble = Some(trouble);
        step.map(Decision::Step)
    }

    /// The destination of a move, else the best candidate that has not failed, else the one that failed first.
    fn successor<'a>(&self, facts: &Facts<'a>) -> Option<&'a Node> {
        facts.candidates().into_iter().min_by_key(|node| {
            (
                facts.target.moving_to.as_ref() != Some(&node.name),
                self.failures.get(&node.name).map(|(at, _)| *at),
            )
        })
    }

    /// Moves a target off a gateway that is being drained or is no longer listed.
    fn evacuate(&self, facts: &Facts<'_>) -> Option<TargetStep> {
        let name = facts.gateway()?;
        let node = facts.nodes.iter().find(|node| node.name == name)?;
        if node.evacuation.is_none() && facts.admits(node) || facts.outage().is_some() {
            return None;
        }
        let next = facts
            .standby()
            .find(|node| !self.failures.contains_key(&node.name))?;
        Some(TargetStep::Move {
            to: next.name.clone(),
            reason: facts.obstacle(node)?,
        })
    }

    fn record_failure(&mut self, node: &str, now: Instant) {
        let backoff = self
            .failures
            .get(node)
            .map_or(RETRY_BACKOFF, |(_, last)| *last * 2);
        self.failures
            .insert(node.to_owned(), (now, backoff.min(MAX_RETRY_BACKOFF)));
    }
}

impl Trouble {
    fn after(earlier: Option<Self>, facts: &Facts<'_>, condition: Condition, now: Instant) -> Self {
        let attachment = gateway(facts.volume).map(|(_, attachment)| attachment.number);
        let earlier = earlier.filter(|earlier| earlier.attachment == attachment);
        earlier
            .filter(|earlier| earlier.condition == condition)
            .unwrap_or(Self {
                attachment,
                since: earlier.map_or(now, |earlier| earlier.since),
                condition,
                condition_since: now,
            })
    }

    fn is_overdue(&self, facts: &Facts<'_>, backoff: Duration, now: Instant) -> bool {
        let (since, timeout) = match self.condition {
            Condition::Offline if facts.is_engine_silent() => (self.condition_since, DEAD_TIMEOUT),
            Condition::Offline | Condition::Absent => (self.condition_since, OFFLINE_TIMEOUT),
            Condition::Leaving => (self.condition_since, DETACH_TIMEOUT),
            Condition::Failed | Condition::Stalled => (self.condition_since, FAILURE_TIMEOUT),
            // An engine that keeps crashing changes its condition each time.
            Condition::Starting | Condition::Blocked | Condition::Serving => (self.since, START_TIMEOUT),
        };
        now.duration_since(since) >= timeout + backoff
    }
}

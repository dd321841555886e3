//! The steps of an engine upgrade or rollback: canaries, their soak time, then batches.
//!
//! An upgrade is aborted when a new engine fails or a change has no outcome in time. Its engines are then rolled
//! back. A rollback continues past a failure, because each engine that it reaches is one less on a bad build.
//!
//! All waits count from the last step, on the leader's monotonic clock. A new leader starts the current wait again,
//! because it has not watched the engines. Without a running rollout, the task reads one row per second.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use sqlx::SqliteConnection;
use stor_catalogue::Action;
use stor_catalogue::engine_rollout::{
    self, AbortEngineUpgrade, AdvanceEngineRollout, ChangeEnd, ChangeState, EngineChange, Rollout,
    RolloutPhase, RolloutStep,
};
use stor_catalogue::volume::{self, Volume};
use stor_decisions::observed::Observations;
use stor_decisions::status::engine::{Reported, attached_nodes};
use stor_proto::satellite::{EngineChangeOutcome, EngineChangeStatus, EngineState, EngineStatus};
use stor_replication::ids::VolumeId;

use super::{Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError, ids};

const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const MIN_STEP_INTERVAL: Duration = Duration::from_millis(50);
/// The pause after a step is at least this many times its duration, which grows with the number of engines.
const PAUSE_FACTOR: u32 = 5;
/// Time limit for the outcome of a change, and for a canary to be healthy after its soak time.
pub(crate) const CHANGE_TIMEOUT: Duration = Duration::from_mins(2);
/// Time for which a rollout waits when none of its next engines can be changed, before it leaves them out.
pub(crate) const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum time for which the last batch is watched. A shorter soak time shortens it.
const MAX_FINAL_WATCH: Duration = Duration::from_secs(10);
/// Maximum number of pending engines among which the next batch is chosen.
const MAX_CANDIDATES: usize = 256;
/// Maximum length of a reason in a command. A node can report a much longer one.
const MAX_REASON_CHARS: usize = 300;
const DETACHED: &str = "the volume was detached";

/// The task that advances the running rollout.
pub(super) struct EngineRollout {
    /// The revision of the rollout, and when this leader first saw it.
    last_step: (u64, Instant),
    interval: Duration,
}

impl Task for EngineRollout {
    fn name(&self) -> &'static str {
        "engine-rollout"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(self.interval)
    }

    /// Until the nodes have reported to a new leader, no volume looks healthy.
    fn waits_for_nodes(&self) -> bool {
        true
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(self.advance(cluster))
    }
}

impl EngineRollout {
    pub(super) fn new() -> Self {
        Self {
            last_step: (0, Instant::now()),
            interval: IDLE_INTERVAL,
        }
    }

    /// Returns the next step, if one is due.
    async fn advance(&mut self, cluster: &Cluster) -> Result<Vec<Action>, ClusterError> {
        self.interval = IDLE_INTERVAL;
        let (start, mut view) = (Instant::now(), cluster.local_read_view().await?);
        let rollout = engine_rollout::rollout(view.rows()).await?;
        let Some(rollout) = rollout.filter(|one| one.phase.is_running()) else {
            return Ok(Vec::new());
        };
        if self.last_step.0 != rollout.revision {
            self.last_step = (rollout.revision, start);
        }
        let observed = view.observations.clone();
        let action = decide(view.rows(), &rollout, &observed, start - self.last_step.1).await?;
        self.interval = (start.elapsed() * (1 + PAUSE_FACTOR)).max(MIN_STEP_INTERVAL);
        Ok(Vec::from_iter(action))
    }
}

/// Returns the next command of a running rollout whose last step was `idle` ago.
pub(crate) async fn decide(
    conn: &mut SqliteConnection,
    rollout: &Rollout,
    observed: &Observations,
    idle: Duration,
) -> Result<Option<Action>, sqlx::Error> {
    let changes = engine_rollout::changes(conn).await?;
    let in_state = |state| changes.iter().filter(move |change| change.state == state);
    let (changing, done): (Vec<_>, Vec<_>) = (
        in_state(ChangeState::Changing).collect(),
        in_state(ChangeState::Done).collect(),
    );
    let pending: Vec<_> = in_state(ChangeState::Pending).take(MAX_CANDIDATES).collect();
    let needed = match rollout.phase {
        RolloutPhase::Soak => &done,
        _ if changing.is_empty() => &pending,
        _ => &changing,
    };
    let needed = ids(needed.iter().map(|change| change.volume));
    let volumes = volume::volumes(conn, &needed).await?;
    let state = State {
        rollout,
        changing,
        done,
        pending,
        volumes: volumes.into_iter().map(|row| (row.row.volume, row)).collect(),
        observed,
        idle,
    };
    let expect = rollout.revision;
    Ok(match state.next_step() {
        Ok(step) => step.map(|step| Action::AdvanceEngineRollout(AdvanceEngineRollout { expect, step })),
        Err(Abort(reason)) => Some(Action::AbortEngineUpgrade(AbortEngineUpgrade {
            expect: Some(expect),
            reason,
        })),
    })
}

/// The reason why an upgrade must stop.
struct Abort(String);

impl Abort {
    fn new(change: &EngineChange, problem: &str) -> Self {
        let problem: String = problem.chars().take(MAX_REASON_CHARS).collect();
        Self(format!(
            "volume {} on {} failed the upgrade: {problem}",
            change.name, change.node
        ))
    }
}

/// Whether a pending change can start.
enum Readiness {
    Ready,
    Blocked(String),
    Obsolete(&'static str),
}

struct State<'a> {
    rollout: &'a Rollout,
    changing: Vec<&'a EngineChange>,
    done: Vec<&'a EngineChange>,
    pending: Vec<&'a EngineChange>,
    /// The rows that the current phase needs.
    volumes: BTreeMap<VolumeId, Volume>,
    observed: &'a Observations,
    idle: Duration,
}

impl State<'_> {
    fn next_step(&self) -> Result<Option<RolloutStep>, Abort> {
        let (phase, settings) = (self.rollout.phase, &self.rollout.settings);
        if !phase.goes_back() {
            self.done.iter().try_for_each(|change| self.watch(change))?;
        }
        if !self.changing.is_empty() {
            let mut ends = Vec::new();
            for change in &self.changing {
                ends.extend(self.end(change)?.map(|end| (change.position, end)));
            }
            return Ok((!ends.is_empty()).then_some(RolloutStep::Record(ends)));
        }
        let soak = Duration::from_secs(settings.soak_seconds.into());
        // A canary that was left out has proved nothing, so the next engine takes its place.
        let missing_canaries = (settings.canaries as usize).saturating_sub(self.done.len());
        Ok(match phase {
            RolloutPhase::Soak if self.idle < soak || !self.canaries_are_healthy(soak)? => None,
            RolloutPhase::Soak if self.pending.is_empty() => Some(RolloutStep::Finish),
            RolloutPhase::Soak => Some(RolloutStep::Continue),
            RolloutPhase::Canary if missing_canaries > 0 && !self.pending.is_empty() => {
                self.next_batch(missing_canaries.min(settings.batch as usize))
            }
            RolloutPhase::Canary if !self.done.is_empty() => Some(RolloutStep::Soak),
            _ if !self.pending.is_empty() => self.next_batch(settings.batch as usize),
            RolloutPhase::Upgrading if self.idle < soak.min(MAX_FINAL_WATCH) => None,
            _ => Some(RolloutStep::Finish),
        })
    }

    /// The row of the volume, if it is still attached on the node.
    fn attached(&self, change: &EngineChange) -> Option<&Volume> {
        let row = self.volumes.get(&change.volume);
        row.filter(|row| attached_nodes(row).contains(&change.node.as_str()))
    }

    /// The report of the engine, if its satellite has handled this change.
    fn report(&self, change: &EngineChange) -> Option<(&EngineStatus, &EngineChangeStatus)> {
        let engine = self.observed.node(&change.node)?.engines.get(&change.volume)?;
        Some((
            engine,
            engine
                .change
                .as_ref()
                .filter(|handled| handled.serial == change.serial)?,
        ))
    }

    /// Checks that an upgraded engine has not failed since.
    fn watch(&self, change: &EngineChange) -> Result<(), Abort> {
        let Some((engine, handled)) = self.report(change) else {
            return Ok(());
        };
        let problem = if handled.outcome() == EngineChangeOutcome::Reverted {
            handled.reason.clone()
        } else if engine.state() == EngineState::Failed {
            format!("the new engine cannot continue: {}", engine.reason)
        } else if engine.unresponsive {
            "the new engine stopped responding".to_owned()
        } else if change.epoch != 0 && engine.epoch > change.epoch {
            "the new engine had to be restarted".to_owned()
        } else {
            return Ok(());
        };
        Err(Abort::new(change, &problem))
    }

    /// Returns how a change in progress has ended, if it has.
    fn end(&self, change: &EngineChange) -> Result<Option<ChangeEnd>, Abort> {
        if self.attached(change).is_none() {
            return Ok(Some(ChangeEnd::Skipped(DETACHED.to_owned())));
        }
        let goes_back = self.rollout.phase.goes_back();
        let (outcome, reason, epoch) =
            self.report(change)
                .map_or_else(Default::default, |(engine, handled)| {
                    let reason: String = handled.reason.chars().take(MAX_REASON_CHARS).collect();
                    (handled.outcome(), reason, engine.epoch)
                });
        let reason = match outcome {
            EngineChangeOutcome::Done => return Ok(Some(ChangeEnd::Done(epoch))),
            EngineChangeOutcome::Impossible if !goes_back => return Ok(Some(ChangeEnd::Skipped(reason))),
            EngineChangeOutcome::Impossible | EngineChangeOutcome::Reverted => reason,
            _ if self.idle < CHANGE_TIMEOUT => return Ok(None),
            _ => format!(
                "its node reported no outcome within {} s",
                CHANGE_TIMEOUT.as_secs()
            ),
        };
        if goes_back {
            Ok(Some(ChangeEnd::Failed(reason)))
        } else {
            Err(Abort::new(change, &reason))
        }
    }

    fn canaries_are_healthy(&self, soak: Duration) -> Result<bool, Abort> {
        for change in &self.done {
            let Some(row) = self.attached(change) else {
                continue;
            };
            let reported = Reported::of(row, &change.node, self.observed);
            match reported.map_or_else(Some, |engine| engine.impairment(row, self.observed)) {
                None => {}
                Some(_) if self.idle < soak + CHANGE_TIMEOUT => return Ok(false),
                Some(reason) => {
                    return Err(Abort::new(change, &format!("after the soak time, {reason}")));
                }
            }
        }
        Ok(true)
    }

    fn readiness(&self, change: &EngineChange) -> Readiness {
        let Some(row) = self.attached(change) else {
            return Readiness::Obsolete(DETACHED);
        };
        if self.rollout.phase.goes_back() {
            // The satellite decides: the report may not show the effect of an aborted change yet.
            return Readiness::Ready;
        }
        match Reported::of(row, &change.node, self.observed) {
            Ok(engine) if !engine.is_outdated => Readiness::Obsolete("the engine is already up to date"),
            Ok(engine) => engine
                .impairment(row, self.observed)
                .map_or(Readiness::Ready, Readiness::Blocked),
            Err(reason) => Readiness::Blocked(reason),
        }
    }

    /// Starts at most `size` changes, of different volumes.
    fn next_batch(&self, size: usize) -> Option<RolloutStep> {
        let (mut ready, mut blocked, mut obsolete) = (Vec::new(), Vec::new(), Vec::new());
        let mut volumes = BTreeSet::new();
        for change in &self.pending {
            match self.readiness(change) {
                Readiness::Ready if ready.len() < size && volumes.insert(change.volume) => {
                    ready.push(change.position);
                }
                Readiness::Ready => {}
                Readiness::Blocked(reason) => blocked.push((change.position, ChangeEnd::Skipped(reason))),
                Readiness::Obsolete(reason) => {
                    obsolete.push((change.position, ChangeEnd::Skipped(reason.into())));
                }
            }
        }
        if !obsolete.is_empty() {
            Some(RolloutStep::Record(obsolete))
        } else if ready.is_empty() {
            (self.idle >= OBSTACLE_TIMEOUT).then_some(RolloutStep::Record(blocked))
        } else {
            Some(RolloutStep::Start(ready))
        }
    }
}

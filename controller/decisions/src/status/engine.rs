//! Status of engines: their builds, whether they can be changed, and the progress of a rollout.

use stor_api::objects::{Engine, EngineIssue, EngineRollout, EngineRolloutState, VolumeState};
use stor_catalogue::attachment::Purpose;
use stor_catalogue::engine_rollout::{ChangeState, EngineChange, Rollout, RolloutPhase};
use stor_catalogue::volume::Volume;
use stor_proto::satellite::{EngineState, EngineStatus};

use super::{replicas, volume_health, volume_state_name};
use crate::observed::Observations;

/// Maximum number of engines that a rollout names as left out, and as failed.
pub const MAX_NAMED_ENGINES: usize = 100;

/// The nodes on which users have attached the volume and have not asked to detach it, in the order of their names.
pub fn attached_nodes(row: &Volume) -> Vec<&str> {
    let primary = row.row.owner.as_ref().zip(row.attachment.as_ref());
    let all = primary.into_iter().chain(&row.secondaries);
    let in_use = all.filter(|(_, stored)| stored.purpose == Purpose::User && !stored.detaching);
    let mut nodes: Vec<_> = in_use.map(|(node, _)| node.as_str()).collect();
    nodes.sort_unstable();
    nodes
}

/// The report of an engine whose build is known.
#[derive(Clone, Copy, Debug)]
pub struct Reported<'a> {
    /// The engine's last report.
    pub status: &'a EngineStatus,
    /// The engine runs another build than its satellite.
    pub is_outdated: bool,
}

impl<'a> Reported<'a> {
    /// Finds the report, or explains why there is none.
    pub fn of(row: &Volume, node: &str, observed: &'a Observations) -> Result<Self, String> {
        let report = observed
            .node(node)
            .ok_or_else(|| format!("node {node} is not connected"))?;
        let status = report
            .engines
            .get(&row.row.volume)
            .filter(|status| !status.version.is_empty());
        let status = status.ok_or("no engine is running")?;
        let is_outdated = status.build != report.software.build;
        Ok(Self { status, is_outdated })
    }

    /// Whether the engine has a previous build to return to.
    pub fn can_roll_back(self) -> bool {
        !self.is_outdated && self.status.has_previous_build
    }

    /// Explains why the volume is not fit for an upgrade of this engine, if it is not.
    pub fn impairment(self, row: &Volume, observed: &Observations) -> Option<String> {
        let (state, _) = volume_health(row, &replicas(row, observed), observed);
        if state != VolumeState::Healthy {
            return Some(format!("the volume is {}", volume_state_name(state)));
        }
        let serves = self.status.state() == EngineState::Serving && !self.status.unresponsive;
        (!serves).then(|| "the engine is not serving".to_owned())
    }
}

/// Builds the API objects for the engines of a volume.
pub fn engines(row: &Volume, observed: &Observations) -> Vec<Engine> {
    let engine = |node: &str| {
        let mut engine = Engine {
            volume: row.name.clone(),
            claim: row.claim(),
            node: node.to_owned(),
            ..Engine::default()
        };
        match Reported::of(row, node, observed) {
            Ok(reported) => {
                engine.version = Some(reported.status.version.clone());
                engine.build = Some(reported.status.build.clone()).filter(|build| !build.is_empty());
                (engine.outdated, engine.can_roll_back) = (reported.is_outdated, reported.can_roll_back());
                if reported.is_outdated {
                    engine.reason = reported.impairment(row, observed).unwrap_or_default();
                }
            }
            Err(reason) => engine.reason = reason,
        }
        engine
    };
    attached_nodes(row).into_iter().map(engine).collect()
}

/// Builds the API object for a rollout.
pub fn rollout(row: &Rollout, changes: &[EngineChange]) -> EngineRollout {
    let in_state = |state| changes.iter().filter(move |change| change.state == state);
    let count = |state| in_state(state).count() as u64;
    let issue = |change: &EngineChange| EngineIssue::new(&change.name, &change.node, &change.reason);
    let left_out = row.settings.left_out.iter();
    let left_out = left_out.map(|one| EngineIssue::new(&one.volume, &one.node, &one.reason));
    let left_out = left_out.chain(in_state(ChangeState::Skipped).map(issue));
    EngineRollout {
        id: row.id,
        state: match row.phase {
            RolloutPhase::Canary => EngineRolloutState::Canary,
            RolloutPhase::Soak => EngineRolloutState::Soak,
            RolloutPhase::Upgrading => EngineRolloutState::Upgrading,
            RolloutPhase::RollingBack => EngineRolloutState::RollingBack,
            RolloutPhase::Upgraded => EngineRolloutState::Upgraded,
            RolloutPhase::RolledBack => EngineRolloutState::RolledBack,
        },
        reason: row.reason.clone(),
        total: changes.len() as u64 - count(ChangeState::Skipped),
        done: count(ChangeState::Done),
        left_out_count: row.settings.left_out_count + count(ChangeState::Skipped),
        left_out: left_out.take(MAX_NAMED_ENGINES).collect(),
        failed_count: count(ChangeState::Failed),
        failed: in_state(ChangeState::Failed)
            .take(MAX_NAMED_ENGINES)
            .map(issue)
            .collect(),
        soak_seconds: row.settings.soak_seconds,
        started: Some(row.started.to_string()),
        ended: row.ended.as_ref().map(ToString::to_string),
    }
}

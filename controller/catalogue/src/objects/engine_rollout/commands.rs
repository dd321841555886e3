//! The commands that upgrade and roll back engines.

use serde::{Deserialize, Serialize};
use stor_replication::ids::VolumeId;

/// The settings of an engine upgrade or rollback.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct RolloutSettings {
    /// The requested node and volumes, as text. A request with the same text is a repetition.
    pub scope: String,
    /// Number of engines that are upgraded first.
    pub canaries: u32,
    /// Time for which the canaries must serve before the other engines follow.
    pub soak_seconds: u32,
    /// Maximum number of engines that are changed at a time.
    pub batch: u32,
    /// The first of the requested engines that cannot be changed.
    pub left_out: Vec<LeftOut>,
    /// The number of all such engines.
    pub left_out_count: u64,
}

/// An engine that a rollout does not change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeftOut {
    /// Volume name.
    pub volume: String,
    /// Node name.
    pub node: String,
    /// Why the engine cannot be changed.
    pub reason: String,
}

/// A request for an engine upgrade or rollback.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewRollout {
    /// The settings.
    pub settings: RolloutSettings,
    /// The volume and the node of each engine, in the order in which they are changed.
    pub engines: Vec<(VolumeId, String)>,
}

/// One step of a rollout.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum RolloutStep {
    /// Asks the satellites to change the engines at these positions.
    Start(Vec<u32>),
    /// Records how the changes at these positions have ended.
    Record(Vec<(u32, ChangeEnd)>),
    /// Starts the soak time of the canaries.
    Soak,
    /// Ends the soak time.
    Continue,
    /// Ends the rollout.
    Finish,
}

/// The end of the change of one engine.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChangeEnd {
    /// An engine of the target build serves under this epoch, which is 0 for a secondary.
    Done(u64),
    /// The engine was left as it is, for this reason.
    Skipped(String),
    /// The engine could not be rolled back, for this reason.
    Failed(String),
}

/// The arguments of [`crate::Action::AbortEngineUpgrade`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AbortEngineUpgrade {
    /// Expected revision of the rollout.
    pub expect: Option<u64>,
    /// Why the upgrade stops.
    pub reason: String,
}

/// The arguments of [`crate::Action::AdvanceEngineRollout`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdvanceEngineRollout {
    /// Expected revision of the rollout.
    pub expect: u64,
    /// The step.
    pub step: RolloutStep,
}

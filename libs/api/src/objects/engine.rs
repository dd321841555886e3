//! The engines of attached volumes, and their upgrade and rollback.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The process that serves one attachment of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Engine {
    /// Volume name.
    pub volume: String,
    /// The Kubernetes claim of the volume, as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// The node on which the volume is attached.
    pub node: String,
    /// Software version. Absent if the node does not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Build ID, which distinguishes two builds of one version. Absent if the engine does not report one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub build: Option<String>,
    /// The build differs from that of the node's satellite. False if that is unknown.
    pub outdated: bool,
    /// The engine was upgraded, and its node has kept the previous build.
    pub can_roll_back: bool,
    /// Why the version is unknown, or why an upgrade would leave out this outdated engine.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

/// A request to upgrade outdated engines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EngineUpgradeSpec {
    /// Upgrade only the engines of these volumes, at most 1,000. Default: all volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Upgrade only the engines on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Number of engines to upgrade first, 0 to 64. Default: 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub canaries: Option<u32>,
    /// Time for which the canaries must serve before the other engines follow, at most a day. Default: 30.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub soak_seconds: Option<u32>,
    /// Maximum number of engines to upgrade at a time, 1 to 64. Default: 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub batch: Option<u32>,
}

/// A request to return upgraded engines to their previous builds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct EngineRollbackSpec {
    /// Roll back only the engines of these volumes, at most 1,000. Default: all volumes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<String>,
    /// Roll back only the engines on this node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
}

/// The state of an engine upgrade or rollback.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum EngineRolloutState {
    /// Nothing was started.
    #[default]
    None,
    /// The first engines are being upgraded.
    Canary,
    /// The canaries are being watched.
    Soak,
    /// The other engines are being upgraded.
    Upgrading,
    /// Engines are being rolled back.
    RollingBack,
    /// The upgrade has ended.
    Upgraded,
    /// The rollback has ended.
    RolledBack,
}

/// An engine that was not changed, and the reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EngineIssue {
    /// Volume name.
    pub volume: String,
    /// The node on which the volume is attached.
    pub node: String,
    /// Why the engine was not changed.
    pub reason: String,
}

impl EngineIssue {
    /// Creates the entry for the engine of `volume` on `node`.
    pub fn new(volume: &str, node: &str, reason: &str) -> Self {
        Self {
            volume: volume.to_owned(),
            node: node.to_owned(),
            reason: reason.to_owned(),
        }
    }
}

/// An engine upgrade or rollback, and its progress.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EngineRollout {
    /// Distinguishes it from earlier and later ones; 0 if nothing was started.
    pub id: u64,
    /// How far it has come.
    pub state: EngineRolloutState,
    /// Why an upgrade was aborted. The counts are then those of its rollback.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Number of engines to change, without those that were left out.
    pub total: u64,
    /// Number of engines that run the target build.
    pub done: u64,
    /// Number of engines that were left out.
    pub left_out_count: u64,
    /// The first 100 of them.
    pub left_out: Vec<EngineIssue>,
    /// Number of engines that could not be rolled back.
    pub failed_count: u64,
    /// The first 100 of them.
    pub failed: Vec<EngineIssue>,
    /// The requested soak time of the canaries.
    pub soak_seconds: u32,
    /// When it started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub started: Option<String>,
    /// When it ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<String>,
}

impl EngineRollout {
    /// Describes the progress in one line. Returns `None` unless the rollout is running.
    pub fn progress(&self) -> Option<String> {
        let engines = format!("{} of {} engines", self.done, self.total);
        Some(match self.state {
            EngineRolloutState::None | EngineRolloutState::Upgraded | EngineRolloutState::RolledBack => {
                return None;
            }
            EngineRolloutState::Canary => format!("{engines} upgraded, canaries first"),
            EngineRolloutState::Soak => {
                format!(
                    "{engines} upgraded, watching the canaries for {} s",
                    self.soak_seconds
                )
            }
            EngineRolloutState::Upgrading => format!("{engines} upgraded"),
            EngineRolloutState::RollingBack if self.reason.is_empty() => format!("{engines} rolled back"),
            EngineRolloutState::RollingBack => format!("{engines} rolled back, because {}", self.reason),
        })
    }
}

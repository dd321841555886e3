//! The commands of mirrors.

use serde::{Deserialize, Serialize};
use stor_replication::ids::VolumeId;
use uuid::Uuid;

use super::Configuration;
use crate::objects::backup::InPlace;
use crate::objects::schedule::StoredScheduleSpec;
use crate::objects::snapshot::RollBack;
use crate::objects::volume::NewVolume;

/// The arguments of [`crate::Action::CreateMirror`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CreateMirror {
    /// The standby volume, which has the ID of its source.
    pub new: NewVolume,
    /// Remote name.
    pub remote: String,
    /// The name of the source.
    pub source: String,
    /// The age of the data, in seconds, from which the standby is behind.
    pub max_age: Option<u64>,
}

/// The arguments of [`crate::Action::SwitchMirrors`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SwitchMirrors {
    /// A new ID, which is greater than those of the existing snapshots.
    pub id: Uuid,
    /// The change.
    pub switch: Switch,
    /// The volumes, each at most once.
    pub volumes: Vec<SwitchedVolume>,
}

/// A change of role.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Switch {
    /// Makes a primary a standby, after a final backup that may name the only cluster to continue from it.
    Demote(Option<Uuid>),
    /// Makes a standby the primary once it has applied the final backup.
    Promote,
    /// Makes a standby the primary now.
    Force,
    /// Follows another primary, and keeps the diverged data.
    Rejoin,
}

impl Switch {
    /// Whether it makes a standby the primary.
    pub fn is_promotion(self) -> bool {
        matches!(self, Self::Promote | Self::Force)
    }

    /// The command that requests the change.
    pub fn word(self) -> &'static str {
        match self {
            Self::Demote(_) => "demote",
            Self::Promote => "promote",
            Self::Force => "promote --force",
            Self::Rejoin => "rejoin",
        }
    }
}

/// A volume whose role changes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SwitchedVolume {
    /// Volume name.
    pub name: String,
    /// The remote of its mirror.
    pub remote: String,
    /// For a forced promotion: the way back to the applied snapshot, in case an update has begun.
    pub rollback: Option<RollBack>,
    /// For a rejoin: the request has found a conflict that no poll has recorded yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_conflict: bool,
    /// For a forced promotion or a rejoin: the highest generation, if the request has read the remote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub generation: Option<u32>,
}

/// The arguments of [`crate::Action::AdvanceMirrors`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdvanceMirrors {
    /// The volumes, each with the revision of its mirror. Only a commit, a promotion and its withdrawal have
    /// several.
    pub mirrors: Vec<(VolumeId, u64)>,
    /// What to do.
    pub step: MirrorStep,
}

/// A step of the leader.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MirrorStep {
    /// Records what the remote holds.
    Observe(Box<RemoteFindings>),
    /// Uploads the marker that is due. The job and a new snapshot get this ID.
    Announce(Uuid),
    /// Starts to apply a backup.
    Update(Box<InPlace>),
    /// Makes the staged content the applied one.
    Commit,
    /// Completes a planned promotion.
    Promote,
    /// Restarts the rollback of a forced promotion without a replica that has failed.
    RollBack(RollBack),
    /// Gives up a planned promotion, for this reason.
    Withdraw(String),
    /// Records why an update cannot start or complete.
    Fail(String),
    /// Forgets an error, because the standby has nothing left to do.
    Recover,
}

/// What a remote says about a mirror.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RemoteFindings {
    /// The highest generation that was ever seen.
    pub generation: u32,
    /// The name and the settings of the primary's schedule that the standby follows.
    pub schedule: Option<(String, StoredScheduleSpec)>,
    /// A promotion without force is possible.
    pub has_final: bool,
    /// A second primary, or a fork.
    pub conflict: Option<String>,
    /// Why the remote cannot be read.
    pub outage: Option<String>,
    /// The newest configuration of the primary, without the schedules that this cluster could not run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub configuration: Option<Box<Configuration>>,
    /// Why the remote cannot decide which cluster is promoted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub promotion_risk: Option<String>,
}

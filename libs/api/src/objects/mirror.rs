//! Mirrors: volumes that two clusters serve in turn, and that they exchange through backups.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Request to create a standby volume that follows the backups of a volume in another cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MirrorSpec {
    /// Name of the mirror and of its volume.
    pub name: String,
    /// The remote to which the other cluster backs up.
    pub remote: String,
    /// The volume's name in those backups.
    pub source: String,
    /// The owner of the source. Needed only if several tenants have backups of a volume with that name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Class of the standby. The default is that of the source, if this cluster has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// Number of replicas. The default is that of the class, or else that of the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
    /// Warn if the standby's data is older. The default is to warn when it has missed two runs of the source's
    /// schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age_seconds: Option<u64>,
}

/// Request to change the role of volumes. It needs `names`, `all`, or any of `tenant`, `group` and `selector`.
/// It changes all selected volumes or none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MirrorSwitch {
    /// Volume names.
    #[serde(default)]
    pub names: Vec<String>,
    /// Select every mirror. A demotion or a rejoin also selects the volumes that a schedule backs up.
    #[serde(default)]
    pub all: bool,
    /// Of those, select the volumes of this tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Select the members of the group with this name. If there is none, select the volumes that the schedule with this
    /// name backs up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// Of those, select the volumes that have all of these properties.
    #[serde(default)]
    pub selector: BTreeMap<String, String>,
    /// For a volume that is no mirror yet: the shared remote. The default is that of its schedules, or the only one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remote: Option<String>,
    /// For a demotion: the name or ID of the only other cluster that may promote without force.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor: Option<String>,
}

/// The volumes whose role a request has changed or begun to change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MirrorsSwitched {
    /// The mirrors after the request, by name.
    pub mirrors: Vec<Mirror>,
    /// What the request has left out, what a promotion cannot apply, and what a forced one has found in the remote.
    #[serde(default)]
    pub warnings: Vec<String>,
}

/// Request to follow a group of another cluster: the volumes that one of its schedules backs up at one instant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MirrorGroupSpec {
    /// The name of that schedule, or its ID if several clusters use the name.
    pub name: String,
    /// The remote to which the schedule backs up.
    pub remote: String,
    /// Class of new standbys. The default is that of each source, if this cluster has it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub class: Option<String>,
    /// Number of replicas of new standbys. The default is that of the class, or else that of each source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
    /// Warn if the data of a new standby is older. The default is to warn when it has missed two runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age_seconds: Option<u64>,
}

/// The mirrors of the volumes that a schedule of their primary backs up at one instant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MirrorGroup {
    /// Group name, which is that of the schedule.
    pub name: String,
    /// ID of the schedule.
    pub id: String,
    /// Remote name.
    pub remote: String,
    /// ID of the cluster that is, or last was, the primary.
    pub primary_cluster: String,
    /// Name of that cluster, if it has one. Its ID follows in parentheses if another cluster has the same name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub primary_cluster_name: Option<String>,
    /// Whether later members get standbys automatically.
    pub creates_standbys: bool,
    /// The members, by name.
    pub members: Vec<MirrorGroupMember>,
    /// How this cluster's volumes differ from the members at one instant.
    pub differences: Vec<String>,
    /// Creation time.
    pub created: String,
}

/// A member of a [`MirrorGroup`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MirrorGroupMember {
    /// The volume's name in this cluster, or else in the primary's.
    pub name: String,
    /// ID of the volume.
    pub volume_id: String,
    /// Whether this cluster has the volume.
    pub exists: bool,
    /// Why its standby could not be created. The leader retries.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// Request to clone the standbys of a group from one instant.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct DrillSpec {
    /// Group name.
    pub group: String,
    /// Follows a hyphen in the names of the clones, their PersistentVolumes and their namespaces. The default is `drill`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suffix: Option<String>,
}

/// The clones of a drill. They are ordinary volumes, and may still be in the state `creating`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Drill {
    /// The names of the clones.
    pub volumes: Vec<String>,
    /// When the primaries had their content.
    pub data_time: String,
    /// YAML of a PersistentVolume and a claim for each clone of a Kubernetes volume.
    pub manifests: String,
    /// What a promotion of the group would not apply.
    pub warnings: Vec<String>,
}

/// A mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Mirror {
    /// Name of the mirror and of its volume.
    pub name: String,
    /// Remote name.
    pub remote: String,
    /// The volume's name in the other cluster, as far as it is known.
    pub source: String,
    /// ID of the volume, which is the same in both clusters.
    pub volume_id: String,
    /// The tenant that owns the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// State of the mirror.
    pub state: MirrorState,
    /// The generation of the volume's data. Each promotion raises it.
    pub generation: u32,
    /// Size of the volume in bytes.
    pub size_bytes: u64,
    /// Whether the volume is encrypted.
    pub encrypted: bool,
    /// Properties of the volume, which include its Kubernetes claim.
    pub properties: BTreeMap<String, String>,
    /// The last backup that was applied completely, as `VOLUME@NAME`. A primary continued from it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<String>,
    /// When the source had the content of that backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_time: Option<String>,
    /// For a standby: the name of the local snapshot with that content.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// The name of the snapshot in which the last rejoin kept the diverged data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub diverged_snapshot: Option<String>,
    /// Name of the source's schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
    /// The requested limit for the age of the data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_age_seconds: Option<u64>,
    /// The standby's data is too old, or is dated in the future.
    pub behind: bool,
    /// ID of the backup job that updates the standby, or that announces a change of role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<String>,
    /// Describes a second primary, or the fork at which the standby has stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub conflict: Option<String>,
    /// Why the last step has failed. The leader retries it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// What makes the mirror slow or leaves it without protection, and what a promotion would not apply.
    pub warnings: Vec<String>,
    /// Creation time.
    pub created: String,
}

/// State of a mirror.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MirrorState {
    /// After a creation or a rejoin: the standby has not applied a backup of the primary yet.
    #[default]
    Syncing,
    /// The volume follows the primary's backups. A creation, a demotion and a rejoin end in this state.
    Standby,
    /// The standby applies the final backup, or rolls back to its last complete snapshot.
    Promoting,
    /// The volume can be attached. A promotion ends in this state.
    Primary,
    /// The volume's final backup is being made.
    Demoting,
    /// The volume's diverged data is being kept as a snapshot and a backup.
    Rejoining,
}

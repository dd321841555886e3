//! Stored block targets and their queries.
//!
//! A target has no gateway of its own: that is the node on which its volume is attached. The volume's epoch
//! therefore fences an earlier gateway.

mod gateways;
mod life_cycle;

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, SqliteConnection};
use stor_api::objects::{Secret, TargetProtocol};
use stor_replication::ids::{Epoch, VolumeId};

use crate::Time;
use crate::db::{Loading, Result, json, malformed, query, statements};
use crate::objects::attachment::Attachment;
use crate::objects::volume::{self, Volume};
use life_cycle::refusal;

statements! {
    TARGETS = "SELECT target FROM targets ORDER BY name";
    TARGET = "SELECT target FROM targets WHERE name = ?";
}

/// A target. It is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Target {
    /// Its settings.
    pub spec: StoredTargetSpec,
    /// Life cycle phase.
    pub phase: TargetPhase,
    /// The destination of a planned move, until the volume is attached again.
    pub moving_to: Option<String>,
    /// Creation time.
    pub created: Time,
    /// Index of the last entry that changed its settings.
    pub revision: u64,
}

impl FromRow<'_, SqliteRow> for Target {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        // The usual error would quote the secrets.
        json(row, "target").map_err(|_| malformed("target", "[redacted]"))
    }
}

/// The life cycle phase of a target.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TargetPhase {
    /// Its address has never been published, and may belong to another machine.
    Creating,
    /// It owns its address.
    Published,
    /// Its volume is being detached.
    Deleting,
}

/// The settings of a target.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredTargetSpec {
    /// Target name.
    pub name: String,
    /// Volume ID.
    pub volume: VolumeId,
    /// The protocol.
    pub protocol: TargetProtocol,
    /// The floating address.
    pub ip: IpAddr,
    /// Its prefix length.
    pub prefix: u8,
    /// The admitted initiators. Either all have a secret, or none. One whose secret is withheld cannot log in.
    pub initiators: BTreeMap<String, Option<Secret>>,
    /// The possible gateways, in order of preference. If empty, all storage nodes.
    pub nodes: Vec<String>,
}

impl StoredTargetSpec {
    /// The floating address, as `IP/PREFIX`.
    pub fn address(&self) -> String {
        format!("{}/{}", self.ip, self.prefix)
    }

    /// Whether initiators need a secret.
    pub fn authenticates(&self) -> bool {
        self.initiators.values().any(Option::is_some)
    }

    /// Keeps every initiator that needs a secret from logging in.
    pub fn withhold_secrets(&mut self) {
        for secret in self.initiators.values_mut().flatten() {
            *secret = Secret::default();
        }
    }

    /// The IQN or NQN. Initiators store it, so its form must never change.
    pub fn qualified_name(&self) -> String {
        let kind = if self.protocol == TargetProtocol::Iscsi {
            "iqn"
        } else {
            "nqn"
        };
        // The random end of the volume ID separates the targets of different clusters.
        let suffix = self.volume.0.as_u128() & 0xffff_ffff;
        format!("{kind}.2026-01.dev.stor:{}.{suffix:08x}", self.name)
    }

    /// Whether an initiator must have the same secret in both targets: a kernel keeps one for each NVMe host.
    pub fn shares_secrets_with(&self, other: &Self) -> bool {
        [self.protocol, other.protocol] == [TargetProtocol::NvmeTcp; 2] && self.name != other.name
    }
}

/// The arguments of [`crate::Action::ChangeTarget`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeTarget {
    /// The settings as read, with new initiators or nodes.
    pub spec: StoredTargetSpec,
    /// The target's revision as read by the proposer.
    pub expect: u64,
}

/// The arguments of [`crate::Action::MoveTarget`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MoveTarget {
    /// Target name.
    pub name: String,
    /// The new gateway.
    pub to: String,
}

/// The arguments of [`crate::Action::DeleteTarget`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteTarget {
    /// Target name.
    pub name: String,
    /// The target's revision as read by the proposer.
    pub expect: Option<u64>,
    /// Fence the gateway and remove the target at once.
    pub force: bool,
}

/// The arguments of [`crate::Action::AdvanceTarget`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AdvanceTarget {
    /// The target's volume.
    pub volume: VolumeId,
    /// The volume's epoch as read by the leader, so that a late step cannot affect a later gateway.
    pub expect: Epoch,
    /// The step.
    pub step: TargetStep,
}

/// A step of the leader for a target. Each `reason` is a phrase for the event.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "step")]
pub enum TargetStep {
    /// Attach the volume on a node. This fences the current gateway, if there is one.
    Attach {
        /// The new gateway.
        node: String,
        /// The transport of its device.
        transport: String,
        /// What is wrong with the current gateway.
        reason: String,
    },
    /// Complete the creation, because the first gateway has published the address.
    Publish,
    /// Ask the gateway to hand the target over.
    Move {
        /// The new gateway.
        to: String,
        /// What is wrong with the current gateway.
        reason: String,
    },
    /// Start to delete a target that was never served.
    Cancel {
        /// Why it cannot be served.
        reason: String,
    },
    /// Complete the deletion. This fences the gateway, if there still is one.
    Remove,
}

/// The gateway of an exported volume, and its attachment.
pub fn gateway(volume: &Volume) -> Option<(&str, &Attachment)> {
    let node = volume.row.owner.as_deref()?;
    Some((node, volume.user_attachment(node)?))
}

/// Loads all targets, ordered by name.
pub fn targets(conn: &mut SqliteConnection) -> Loading<'_, Vec<Target>> {
    query(TARGETS, ()).all(conn)
}

/// Loads a target by name.
pub fn target<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Target>> {
    query(TARGET, name).optional(conn)
}

/// Loads all targets with their volumes, ordered by name.
pub fn with_volumes(conn: &mut SqliteConnection) -> Loading<'_, Vec<(Target, Volume)>> {
    Box::pin(async move {
        let targets = targets(conn).await?;
        let ids: Vec<_> = targets.iter().map(|one| one.spec.volume.to_string()).collect();
        let volumes = volume::volumes(conn, &ids).await?;
        let pair = |target: Target| {
            let volume = volumes.iter().find(|one| one.row.volume == target.spec.volume)?;
            Some((target, volume.clone()))
        };
        Ok(targets.into_iter().filter_map(pair).collect())
    })
}

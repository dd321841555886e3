//! Command types for block targets. They are stored in the Raft log; see [`super`] for the compatibility rules.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};
use stor_api::objects::{Secret, TargetProtocol};
use stor_replication::ids::{Epoch, VolumeId};

#[cfg(doc)]
use super::Action;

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
    /// The admitted initiators. Either all have a secret, or none.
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

/// The arguments of [`Action::ChangeTarget`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeTarget {
    /// The settings as read, with new initiators or nodes.
    pub spec: StoredTargetSpec,
    /// The target's revision as read by the proposer.
    pub expect: u64,
}

/// The arguments of [`Action::MoveTarget`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MoveTarget {
    /// Target name.
    pub name: String,
    /// The new gateway.
    pub to: String,
}

/// The arguments of [`Action::DeleteTarget`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteTarget {
    /// Target name.
    pub name: String,
    /// The target's revision as read by the proposer.
    pub expect: Option<u64>,
    /// Fence the gateway and remove the target at once.
    pub force: bool,
}

/// The arguments of [`Action::AdvanceTarget`].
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

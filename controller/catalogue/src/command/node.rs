//! Nodes, and what lets them in.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// See [`super::Action::AddToken`]. No secret is in it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NewToken {
    /// Its public part.
    pub id: String,
    /// Hash of the secret.
    pub secret: String,
    /// "node" or "controller".
    pub role: String,
    /// Who may join with it.
    pub name: String,
    /// Until when, RFC 3339.
    pub expires: String,
    /// Fingerprint of the authority that it names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authority: Option<String>,
    /// Any number of diskless nodes of this tenant may join with it, under names of their own; those made before end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// How a node is emptied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Leaving {
    /// It is there: its replicas move away.
    Drain,
    /// It is gone: its replicas are replaced.
    Lost,
}

/// What a node is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeKind {
    /// Has pools.
    Storage,
    /// Only attaches.
    Diskless,
}

/// See [`super::Action::RegisterNode`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeWish {
    /// Name.
    pub name: String,
    /// Host under which others reach it.
    pub address: String,
    /// What for.
    pub kind: NodeKind,
    /// Properties for placement.
    pub properties: BTreeMap<String, String>,
    /// Whose; `None`: the cluster's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// See [`super::Action::NodeSeen`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Seen {
    /// Of its replica server.
    pub data_address: Option<String>,
    /// Of its satellite.
    pub version: String,
    /// Kernel boot.
    pub boot_id: String,
    /// What its probe found.
    pub transports: Vec<Probe>,
}

/// A way a device can reach a node's kernel.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Probe {
    /// `ublk`, `nbd`, `fuse`, `socket`.
    pub name: String,
    /// Usable.
    pub available: bool,
    /// What to do about it; empty when usable.
    pub remedy: String,
}

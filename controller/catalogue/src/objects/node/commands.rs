//! The commands of nodes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::Time;

/// The way in which a node is evacuated.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EvacuationMode {
    /// The node is available, and its replicas are moved to other nodes.
    Drain,
    /// The node is lost, and its replicas are rebuilt on other nodes.
    Lost,
}

/// Whether a node provides storage.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeKind {
    /// The node has pools.
    Storage,
    /// The node only attaches volumes.
    Diskless,
}

/// The requested settings of a node; see [`crate::Action::RegisterNode`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredNodeSpec {
    /// Node name.
    pub name: String,
    /// The host name or address at which other nodes reach it.
    pub address: String,
    /// Storage or diskless.
    pub kind: NodeKind,
    /// Properties for placement.
    pub properties: BTreeMap<String, String>,
    /// The owning tenant. `None` if the node belongs to the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// The information that a satellite reports when it connects; see [`crate::Action::NodeReported`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ReportedNodeInfo {
    /// Address of the node's replica server.
    pub data_address: Option<String>,
    /// Version of the satellite.
    pub version: String,
    /// The kernel's boot ID.
    pub boot_id: String,
    /// The result of probing each transport.
    pub transports: Vec<Probe>,
    /// The satellite runs with `--rejoin`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub rejoins: bool,
}

/// The availability of one transport, which exposes volumes as devices on a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Probe {
    /// Transport name: `ublk`, `nbd`, `fuse` or `socket`.
    pub name: String,
    /// Whether the transport is usable.
    pub available: bool,
    /// How to make the transport usable. Empty if it already is.
    pub remedy: String,
}

/// The arguments of [`crate::Action::ChangeNode`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeNode {
    /// Node name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// The properties to set.
    pub properties: BTreeMap<String, String>,
    /// The new address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

/// The arguments of [`crate::Action::ExpireNode`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ExpireNode {
    /// Node name.
    pub name: String,
    /// When the node went offline. The command is rejected if the node has connected since.
    pub offline_since: Time,
}

/// The arguments of [`crate::Action::DeleteNode`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteNode {
    /// Node name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// Also delete the node's pools, and abandon its snapshot replicas and the pending cleanup of deleted
    /// volumes.
    #[serde(default)]
    pub force: bool,
}

/// The arguments of [`crate::Action::NodeReported`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeReported {
    /// Node name.
    pub name: String,
    /// The reported information.
    #[serde(rename = "seen")]
    pub info: ReportedNodeInfo,
}

/// The arguments of [`crate::Action::NodeConnection`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeConnection {
    /// Node name.
    pub name: String,
    /// Whether the node is connected.
    pub online: bool,
}

/// The arguments of [`crate::Action::PeerRefused`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PeerRefused {
    /// A node or a controller.
    pub kind: crate::Kind,
    /// Its name.
    pub name: String,
    /// The reason and the remedy.
    pub message: String,
}

/// The arguments of [`crate::Action::EvacuateNode`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EvacuateNode {
    /// Node name.
    pub name: String,
    /// The kind of evacuation. `None` cancels it, and the node accepts replicas again.
    #[serde(rename = "leaving")]
    pub mode: Option<EvacuationMode>,
}

/// The arguments of [`crate::Action::CordonNode`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CordonNode {
    /// Node name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// `false` uncordons the node.
    pub cordoned: bool,
}

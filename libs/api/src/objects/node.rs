//! API objects for nodes and their mounts and transports.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The node property with which `storctl join` marks a machine that is about to become a controller.
pub const CANDIDATE_PROPERTY: &str = "stor/controller-candidate";
/// The number of controllers up to which a joining machine becomes one by default.
pub const DEFAULT_CONTROLLERS: usize = 3;

/// The kind of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum NodeKind {
    /// Stores replicas in pools.
    Storage,
    /// Only attaches volumes.
    Diskless,
}

/// Whether a node's satellite is connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum NodeState {
    /// The node is sending heartbeats.
    Online,
    /// No heartbeat arrived within the configured timeout.
    Offline,
    /// The node is registered but has never connected.
    New,
}

/// How a node is being evacuated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum NodeLeaving {
    /// The node is being drained: its replicas move to other nodes.
    Drain,
    /// The node was declared lost: its replicas are rebuilt on other nodes.
    Lost,
}

/// Request to register a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeSpec {
    /// Node name. See [`crate::name`] for the rules.
    pub name: String,
    /// Host name or IP address at which other nodes reach this node.
    pub address: String,
    /// Storage or diskless.
    pub kind: NodeKind,
    /// Properties used for placement, such as zone or rack.
    #[serde(default)]
    pub properties: BTreeMap<String, String>,
    /// The tenant that owns a diskless node. If absent, the node belongs to no tenant.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// Request to change a node. Absent fields are not changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NodeChange {
    /// New values; an empty value removes the property.
    #[serde(default)]
    pub properties: BTreeMap<String, String>,
    /// The new host name or IP address, without a port. Engines connect to the address that the node's
    /// satellite announces.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub address: Option<String>,
}

/// The progress of a drain.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DrainState {
    /// Replicas, snapshots or targets are being moved.
    Moving,
    /// Something cannot be moved. A dry run of the drain has the reason.
    Blocked,
    /// The node holds no data, and its targets serve elsewhere.
    Finished,
}

/// A machine that runs a satellite.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Node {
    /// Node name.
    pub name: String,
    /// Host name or IP address of the node.
    pub address: String,
    /// Storage or diskless.
    pub kind: NodeKind,
    /// Observed connection state.
    pub state: NodeState,
    /// Why it is refused, if it runs but cannot connect. The status has the remedy.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub refusal: Option<String>,
    /// Present while the node is being evacuated.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub leaving: Option<NodeLeaving>,
    /// How far its drain is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain: Option<DrainState>,
    /// No new replica is placed on the node.
    #[serde(default)]
    pub cordoned: bool,
    /// Properties for placement.
    pub properties: BTreeMap<String, String>,
    /// The tenant that owns the node. Absent if it belongs to no tenant.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub tenant: Option<String>,
    /// `host:port` of the node's replica server, once the node has reported it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub data_address: Option<String>,
    /// Software version of the node's satellite.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub version: Option<String>,
    /// Transports that can expose a volume on this node.
    pub transports: Vec<Transport>,
    /// When the node last reported. Absent if it has not reported to the current leader.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub last_seen: Option<String>,
    /// Catalogue revision of its last change.
    pub revision: u64,
}

impl Node {
    /// The state as people read it.
    pub fn state_name(&self) -> &'static str {
        match self.state {
            NodeState::Online => "online",
            NodeState::Offline | NodeState::New if self.refusal.is_some() => "refused",
            NodeState::Offline => "offline",
            NodeState::New => "new",
        }
    }

    /// The words that people read after the state.
    pub fn conditions(&self) -> impl Iterator<Item = &'static str> {
        let leaving = self.leaving.map(|leaving| match (leaving, self.drain) {
            (NodeLeaving::Lost, _) => "lost",
            (NodeLeaving::Drain, Some(DrainState::Finished)) => "drained",
            (NodeLeaving::Drain, Some(DrainState::Blocked)) => "drain-blocked",
            (NodeLeaving::Drain, Some(DrainState::Moving) | None) => "draining",
        });
        self.cordoned.then_some("cordoned").into_iter().chain(leaving)
    }
}

/// The result of probing one transport on a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Transport {
    /// Transport name: `ublk`, `nbd`, `fuse` or `socket`.
    pub name: String,
    /// Whether the transport can be used now.
    pub available: bool,
    /// How to enable the transport if it is unavailable. Otherwise, its limitations on this node.
    pub remedy: String,
}

/// A mounted file system on a node that could hold a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Mount {
    /// Node name.
    pub node: String,
    /// Mount point.
    pub path: String,
    /// File system type, such as `xfs` or `ext4`.
    pub filesystem: String,
    /// Capacity in bytes.
    pub capacity_bytes: u64,
    /// Free space in bytes.
    pub free_bytes: u64,
}

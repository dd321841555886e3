//! API objects for enrollment and CA rotation.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The role in which a process joins the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MemberRole {
    /// A registered node's satellite.
    Node,
    /// A controller.
    Controller,
}

/// Request to create a join token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinTokenSpec {
    /// The role that the token allows to join.
    pub role: MemberRole,
    /// Name of the node or controller that joins.
    pub name: String,
}

/// A single-use token with which a node or controller joins the cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinToken {
    /// The role that the token allows to join.
    pub role: MemberRole,
    /// Name of the node or controller that joins.
    pub name: String,
    /// The secret token, returned only in this response. It includes the fingerprint of the cluster's CA.
    pub token: String,
    /// Expiry time, RFC 3339.
    pub expires_at: String,
}

impl std::fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinToken")
            .field("role", &self.role)
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

/// The cluster's certificate authority (CA) and the progress of a CA rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Authority {
    /// Fingerprint of the current CA. Tokens end with this value.
    pub fingerprint: String,
    /// Fingerprint of the previous CA, while it is still trusted during a rotation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<String>,
    /// Controllers and nodes that do not yet use the current CA and trust bundle.
    pub behind: Vec<AuthorityBehind>,
    /// API tokens that are pinned to the previous CA.
    pub tokens: Vec<String>,
    /// Tenants whose join token is pinned to the previous CA.
    pub tenants: Vec<String>,
}

/// A controller or node that does not yet use the current CA and trust bundle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuthorityBehind {
    /// The node or controller, such as `node/s1` or `controller/c1`.
    pub object: String,
    /// Why it is still pending.
    pub reason: String,
}

/// The result of pinning an API token to the current CA.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenRenewed {
    /// Fingerprint of the current CA. It replaces the fingerprint at the end of the token.
    pub fingerprint: String,
}

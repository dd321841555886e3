//! Who belongs to the cluster.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// What joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum MemberRole {
    /// A registered node's satellite.
    Node,
    /// A controller.
    Controller,
}

/// Makes a token to join with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct JoinTokenSpec {
    /// What may join with it.
    pub role: MemberRole,
    /// Under which name.
    pub name: String,
}

/// A token with which one program can join the cluster, once.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct JoinToken {
    /// What may join with it.
    pub role: MemberRole,
    /// Under which name.
    pub name: String,
    /// The token: a secret, and shown only here. It also says which cluster to believe.
    pub token: String,
    /// When it ends to be good, RFC 3339.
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

/// The authority that certificates are of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Authority {
    /// Names it: tokens end with this.
    pub fingerprint: String,
    /// The one whose place it takes, while that is believed as well.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub former: Option<String>,
    /// Controllers and nodes that have not taken over yet what the cluster shows and believes.
    pub behind: Vec<AuthorityBehind>,
    /// Tokens of the API that name the former one.
    pub tokens: Vec<String>,
    /// Tenants whose nodes join with a token that names the former one.
    pub tenants: Vec<String>,
}

/// See [`Authority::behind`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct AuthorityBehind {
    /// `node/s1`, `controller/c1`.
    pub object: String,
    /// Why.
    pub reason: String,
}

/// A token that names the cluster's present authority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct TokenRenewed {
    /// What the token ends with from now on.
    pub fingerprint: String,
}

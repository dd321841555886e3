//! Tokens for the API, and who changed what.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// What somebody with a token may do; from the second on, each may what those before it may.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum TokenRole {
    /// What concerns the volumes, snapshots and nodes of one tenant.
    Tenant,
    /// Look at everything but tokens.
    Viewer,
    /// Everything with volumes, snapshots and classes; drain nodes.
    Operator,
    /// Everything.
    Admin,
}

impl TokenRole {
    /// As JSON has it.
    pub fn word(self) -> &'static str {
        match self {
            Self::Tenant => "tenant",
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }
}

/// Makes a token for the API.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct TokenSpec {
    /// Its name: who or what uses it.
    pub name: String,
    /// What it is good for.
    pub role: TokenRole,
    /// Days until it ends to be good; absent: it is good until it is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub days: Option<u32>,
    /// With the role `tenant`: whose.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Chance of the client's own, 32 to 128 characters, a secret: the same request again gives the same token, where an answer
    /// may be lost. Absent: the cluster's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nonce: Option<String>,
}

impl std::fmt::Debug for TokenSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenSpec")
            .field("name", &self.name)
            .field("role", &self.role)
            .field("days", &self.days)
            .field("tenant", &self.tenant)
            .finish_non_exhaustive()
    }
}

/// A token for the API, without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Token {
    /// Its name.
    pub name: String,
    /// What it is good for.
    pub role: TokenRole,
    /// When it was made, RFC 3339.
    pub created: String,
    /// When it ends to be good, RFC 3339; absent: when it is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
    /// Whose, if it is a tenant's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// Log entry that made it.
    pub revision: u64,
}

/// A token that was just made.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewToken {
    /// Its name.
    pub name: String,
    /// What it is good for.
    pub role: TokenRole,
    /// Its text: a secret, and shown only here. It also says which cluster to believe.
    pub token: String,
    /// When it ends to be good, RFC 3339; absent: when it is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<String>,
}

impl std::fmt::Debug for NewToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NewToken")
            .field("name", &self.name)
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}

/// A change somebody asked for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Audited {
    /// Rises by one.
    pub seq: u64,
    /// When, RFC 3339.
    pub time: String,
    /// Who: a token by its name, the administrator of a controller's machine, or a node or controller that joined.
    pub who: String,
    /// From which address.
    pub origin: String,
    /// Method and path; of who joined, the token.
    pub request: String,
    /// What it came to.
    pub change: String,
    /// `done`, or why it was refused. `begun`: it is no change of the catalogue; if it fails, another entry says so.
    pub outcome: String,
}

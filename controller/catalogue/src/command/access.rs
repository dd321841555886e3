//! Command types for enrollment, tokens, tenants and the audit log.

use serde::{Deserialize, Serialize};
use stor_attach_token::PublicKey;

#[cfg(doc)]
use super::Action;

/// The arguments of [`Action::AddSigningKey`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AddSigningKey {
    /// Raft ID of the controller.
    pub controller: u64,
    /// Controller name, for the event.
    pub name: String,
    /// The public key.
    pub key: PublicKey,
}

/// The arguments of [`Action::RevokeJoinTokens`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RevokeJoinTokens {
    /// "node" or "controller".
    pub role: String,
    /// Name of the node or controller.
    pub name: String,
}

/// The arguments of [`Action::Join`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Join {
    /// Public ID of the join token.
    pub token: String,
    /// Hash of the secret that was presented.
    pub secret: String,
    /// "node" or "controller".
    pub role: String,
    /// Name of the node or controller.
    pub name: String,
    /// Fingerprint of the key that it will authenticate with.
    pub key: String,
}

/// The arguments of [`Action::RecoverEnrollment`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecoverEnrollment {
    /// "node" or "controller".
    pub role: String,
    /// Name of the node or controller.
    pub name: String,
    /// Fingerprint of its key.
    pub key: String,
}

/// The arguments of [`Action::RenewApiToken`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RenewApiToken {
    /// Public ID of the token.
    pub id: String,
    /// Fingerprint of the CA.
    #[serde(rename = "authority")]
    pub ca_fingerprint: String,
}

/// The arguments of [`Action::DeleteApiToken`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteApiToken {
    /// Token name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// The arguments of [`Action::ChangeTenant`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeTenant {
    /// The new settings.
    #[serde(rename = "wish")]
    pub spec: StoredTenantSpec,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// The arguments of [`Action::DeleteTenant`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteTenant {
    /// Tenant name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// The arguments of [`Action::Note`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Note {
    /// Human-readable description of the operation.
    pub name: String,
    /// Outcome of the operation. `None`, as in older logs, means that it succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outcome: Option<String>,
}

/// A tenant's quotas and allowed pools.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredTenantSpec {
    /// Tenant name.
    pub name: String,
    /// The pools that the tenant's volumes may use, sorted. Empty allows all pools.
    pub pools: Vec<String>,
    /// Maximum total size of the tenant's volumes, in bytes, regardless of their replica count. `None` means
    /// no limit.
    #[serde(rename = "most_bytes")]
    pub max_bytes: Option<u64>,
    /// Maximum number of volumes. `None` means no limit.
    #[serde(rename = "most_volumes")]
    pub max_volumes: Option<u64>,
    /// Maximum number of snapshots. `None` means no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "most_snapshots")]
    pub max_snapshots: Option<u64>,
}

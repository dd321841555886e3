//! Logins through an OpenID provider, and sessions.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::TokenRole;

/// The OpenID provider of a cluster.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct OidcSettings {
    /// The issuer's URL. It needs HTTPS, unless it is on loopback.
    pub issuer: String,
    /// Client ID.
    pub client_id: String,
    /// The secret of a confidential client. No response contains it. If it is omitted, the stored one is kept as
    /// long as the issuer and the client ID stay the same. An empty one removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret: Option<String>,
    /// PEM certificates that the provider is verified against, instead of the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_certificates: Option<String>,
    /// The scopes to request beside `openid`. The default is `email` and `profile`.
    #[serde(default)]
    pub scopes: Vec<String>,
    /// The claim with the user's groups, or a path with dots. The default is `groups`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub groups_claim: Option<String>,
    /// The claim that names the user in the audit log. The default is `email`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_claim: Option<String>,
    /// The lifetime of a user's session. The default is 8 hours.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_seconds: Option<u64>,
    /// What each group grants. A user gets the highest role, or else the first tenant, or nothing.
    #[serde(default)]
    pub mappings: Vec<GroupMapping>,
}

impl std::fmt::Debug for OidcSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OidcSettings")
            .field("issuer", &self.issuer)
            .finish_non_exhaustive()
    }
}

/// How the cluster identifies itself to its provider.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct OidcClient {
    /// Whether a client secret is stored.
    pub has_secret: bool,
}

/// A change of some mappings, which keeps the provider's other settings.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MappingsChange {
    /// The mappings to add. Each replaces those of its group.
    #[serde(default)]
    pub map: Vec<GroupMapping>,
    /// The groups whose mappings are removed.
    #[serde(default)]
    pub unmap: Vec<String>,
}

/// The access of a group's members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GroupMapping {
    /// The group, exactly as the provider names it.
    pub group: String,
    /// The role.
    pub role: TokenRole,
    /// The tenant, for the role `tenant`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

impl GroupMapping {
    /// Grants `role` to `group`.
    pub fn new(group: String, role: TokenRole, tenant: Option<String>) -> Self {
        Self { group, role, tenant }
    }
}

/// One of the two steps of a login.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct LoginRequest {
    /// 43 to 128 random letters and digits, the same in both steps. Keep them secret.
    pub verifier: String,
    /// Where the provider sends the browser, the same in both steps.
    pub redirect_uri: String,
    /// In the second step: the query string with which the browser has returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub response: Option<String>,
    /// The session is for the web console, and the API refuses its secret.
    #[serde(default)]
    pub console: bool,
}

/// The result of a step of a login.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Login {
    /// After the first step: the provider's page to open in a browser.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// After the last step: the session's secret. Unless it is for the console, it works like an API token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret: Option<String>,
    /// After the last step: the session.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session: Option<Session>,
}

/// The ways to log in besides API tokens.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LoginMethods {
    /// The cluster has an OpenID provider.
    pub oidc: bool,
}

/// A login that has not expired.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Session {
    /// Session ID.
    pub id: String,
    /// The user's name, or that of the token with which the console was opened.
    pub user: String,
    /// The role.
    pub role: String,
    /// The tenant, for the role `tenant`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    /// `console` or `api`.
    pub kind: String,
    /// Time of the login.
    pub created: String,
    /// When the session ends.
    pub expires_at: String,
    /// The user's email address, if the provider has not verified it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unverified_email: Option<String>,
}

impl Session {
    /// The user's name, followed by an unverified address.
    pub fn label(&self) -> String {
        match &self.unverified_email {
            Some(address) => format!("{} (unverified: {address})", self.user),
            None => self.user.clone(),
        }
    }
}

//! Calls for logins, sessions and the OpenID provider.

use super::{Call, Method};
use crate::objects::{Login, LoginRequest, MappingsChange, OidcClient, OidcSettings};

/// Takes a step of a login through the provider. It needs no token.
pub fn log_in(request: &LoginRequest) -> Call<Login> {
    Call::new(Method::POST, &["login"]).body(request).returning()
}

/// Starts a session of the web console with the access of the caller.
pub fn open_console_session() -> Call<Login> {
    Call::new(Method::POST, &["own-session"]).returning()
}

/// Ends the caller's session. It does nothing to an API token.
pub fn log_out() -> Call<()> {
    Call::new(Method::DELETE, &["own-session"])
}

/// Revokes a session.
pub fn delete_session(id: &str) -> Call<()> {
    Call::new(Method::DELETE, &["sessions", id])
}

/// Revokes all sessions of a user.
pub fn delete_sessions_of(user: &str) -> Call<()> {
    delete_session(&format!("user:{user}"))
}

/// Reads the provider's settings.
pub fn oidc() -> Call<OidcSettings> {
    Call::new(Method::GET, &["oidc"]).returning()
}

/// Replaces the provider's settings. A change ends the sessions of all its users.
pub fn set_oidc(settings: &OidcSettings) -> Call<OidcSettings> {
    Call::new(Method::POST, &["oidc"]).body(settings).returning()
}

/// Reads whether the cluster has a client secret.
pub fn oidc_client() -> Call<OidcClient> {
    Call::new(Method::GET, &["oidc", "client"]).returning()
}

/// Changes some mappings. That ends the sessions of all users.
pub fn change_mappings(change: &MappingsChange) -> Call<OidcSettings> {
    Call::new(Method::PATCH, &["oidc"]).body(change).returning()
}

/// Removes the provider, and ends the sessions of its users.
pub fn delete_oidc() -> Call<()> {
    Call::new(Method::DELETE, &["oidc"])
}

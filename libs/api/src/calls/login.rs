//! Calls for logins, sessions and the OpenID provider.

use super::{Call, delete, get, patch, post};
use crate::objects::{Login, LoginRequest, MappingsChange, OidcClient, OidcSettings};

calls! {
    /// Takes a step of a login through the provider. It needs no token.
    log_in(request: &LoginRequest) -> Login = post(&["login"]).body(request);
    /// Starts a session of the web console with the access of the caller.
    open_console_session() -> Login = post(&["own-session"]);
    /// Ends the caller's session. It does nothing to an API token.
    log_out() = delete(&["own-session"]);
    /// Revokes a session.
    delete_session(id: &str) = delete(&["sessions", id]);
    /// Revokes all sessions of a user.
    delete_sessions_of(user: &str) = delete_session(&format!("user:{user}"));
    /// Reads the provider's settings.
    oidc() -> OidcSettings = get(&["oidc"]);
    /// Replaces the provider's settings. A change ends the sessions of all its users.
    set_oidc(settings: &OidcSettings) -> OidcSettings = post(&["oidc"]).body(settings);
    /// Reads whether the cluster has a client secret.
    oidc_client() -> OidcClient = get(&["oidc", "client"]);
    /// Changes some mappings. That ends the sessions of all users.
    change_mappings(change: &MappingsChange) -> OidcSettings = patch(&["oidc"]).body(change);
    /// Removes the provider, and ends the sessions of its users.
    delete_oidc() = delete(&["oidc"]);
}

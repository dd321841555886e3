//! Calls for tenants, tokens and the certificate authority.

use super::{Call, Method};
use crate::objects::{
    JoinToken, JoinTokenSpec, Limits, NewToken, Tenant, TenantChange, TenantSpec, TokenRenewed, TokenSpec,
};

/// Creates a join token for a node or controller.
pub fn create_join_token(spec: &JoinTokenSpec) -> Call<JoinToken> {
    Call::new(Method::POST, &["join-tokens"]).body(spec).returning()
}

/// Creates a tenant.
pub fn create_tenant(spec: &TenantSpec) -> Call<Tenant> {
    Call::new(Method::POST, &["tenants"]).body(spec).returning()
}

/// Changes a tenant's quotas and allowed pools.
pub fn change_tenant(name: &str, change: &TenantChange) -> Call<Tenant> {
    Call::new(Method::PATCH, &["tenants", name])
        .body(change)
        .returning()
}

/// Replaces the I/O ceiling for each volume of a tenant.
pub fn set_tenant_ceiling(name: &str, ceiling: &Limits) -> Call<Tenant> {
    Call::new(Method::POST, &["tenants", name, "ceiling"])
        .body(ceiling)
        .returning()
}

/// Deletes a tenant that owns no objects.
pub fn delete_tenant(name: &str) -> Call<()> {
    Call::new(Method::DELETE, &["tenants", name])
}

/// Creates the join token that all diskless nodes of a tenant use. The previous token is revoked.
pub fn tenant_join_token(name: &str) -> Call<JoinToken> {
    Call::new(Method::POST, &["tenants", name, "join-token"]).returning()
}

/// Creates an API token. Set a nonce, so that a retry returns the same token.
pub fn create_token(request: &TokenSpec) -> Call<NewToken> {
    Call::new(Method::POST, &["tokens"]).body(request).returning()
}

/// Revokes an API token.
pub fn delete_token(name: &str) -> Call<()> {
    Call::new(Method::DELETE, &["tokens", name])
}

/// Pins this client's API token to the current CA.
pub fn renew_token() -> Call<TokenRenewed> {
    Call::new(Method::POST, &["own-token", "renew"]).returning()
}

/// Starts a CA rotation: a new CA issues certificates.
pub fn succeed_authority() -> Call<()> {
    Call::new(Method::POST, &["authority", "succeed"])
}

/// Finishes a CA rotation: the previous CA is no longer trusted. With `force`, even if nodes, controllers
/// or tokens still depend on it.
pub fn drop_former_authority(force: bool) -> Call<()> {
    Call::new(Method::POST, &["authority", "drop-former"]).flag("force", force)
}

//! Calls for tenants, tokens and the certificate authority.

use super::{Call, delete, patch, post};
use crate::objects::{
    JoinToken, JoinTokenSpec, Limits, NewToken, Tenant, TenantChange, TenantSpec, TokenRenewed, TokenSpec,
};

calls! {
    /// Creates a join token for a node or controller.
    create_join_token(spec: &JoinTokenSpec) -> JoinToken = post(&["join-tokens"]).body(spec);
    /// Creates a tenant.
    create_tenant(spec: &TenantSpec) -> Tenant = post(&["tenants"]).body(spec);
    /// Changes a tenant's quotas and allowed pools.
    change_tenant(name: &str, change: &TenantChange) -> Tenant = patch(&["tenants", name]).body(change);
    /// Replaces the I/O ceiling for each volume of a tenant.
    set_tenant_ceiling(name: &str, ceiling: &Limits) -> Tenant = post(&["tenants", name, "ceiling"]).body(ceiling);
    /// Deletes a tenant that owns no objects.
    delete_tenant(name: &str) = delete(&["tenants", name]);
    /// Creates the join token that all diskless nodes of a tenant use. The previous token is revoked.
    tenant_join_token(name: &str) -> JoinToken = post(&["tenants", name, "join-token"]);
    /// Creates an API token. Set a nonce, so that a retry returns the same token.
    create_token(request: &TokenSpec) -> NewToken = post(&["tokens"]).body(request);
    /// Revokes an API token.
    delete_token(name: &str) = delete(&["tokens", name]);
    /// Pins this client's API token to the current CA.
    renew_token() -> TokenRenewed = post(&["own-token", "renew"]);
    /// Starts a CA rotation: a new CA issues certificates.
    succeed_authority() = post(&["authority", "succeed"]);
    /// Finishes a CA rotation: the previous CA is no longer trusted. With `force`, even if nodes, controllers
    /// or tokens still depend on it.
    drop_former_authority(force: bool) = post(&["authority", "drop-former"]).flag("force", force);
}

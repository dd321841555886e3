//! Who may use the API: tokens, tenants, the company login and the CA.

pub(super) mod ca_rotation;
pub(super) mod join_tokens;
pub(crate) mod login;
pub(super) mod oidc;
pub(super) mod own_token;
pub(super) mod sessions;
pub(super) mod tenants;
pub(super) mod tokens;

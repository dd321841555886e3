//! Who may use the API: tokens, tenants, the company login and the CA.

pub(super) mod ca_rotation;
pub(super) mod join_tokens;
pub(crate) mod login;
pub(super) mod oidc;
pub(super) mod own_token;
pub(super) mod sessions;
pub(super) mod tenants;
pub(super) mod tokens;

use super::cluster::log_filter::LogParams;
use crate::extract::{ListParams, Params};
use crate::routes::routes;

routes! { routes() -> ();
    "cluster" {
        /// Get the cluster CA. During a CA rotation, the response also lists the nodes and controllers without a new
        /// certificate.
        authority_get: GET "authority" [Viewer] ca_rotation::get -> 200 Authority;
        /// Start a CA rotation. A new CA issues all further certificates; the previous CA stays trusted until it is
        /// dropped.
        authority_succeed: POST "authority/succeed" [Admin] ca_rotation::succeed -> 204;
        /// Finish a CA rotation. Only the current CA is trusted afterwards.
        authority_drop_former: POST "authority/drop-former" [Admin] ca_rotation::drop_former -> 204;
        /// Create a single-use join token for one node or controller. It ends the earlier ones for that name.
        join_tokens_create: POST "join-tokens" [Admin, Join] join_tokens::create
            -> 201 JoinToken = "The token is returned only in this response";
    }
    "tokens" {
        /// Pin the caller's API token to the current CA. Only the fingerprint at the end of the token changes.
        tokens_renew: POST "own-token/renew" [Viewer, Tenant] ca_rotation::renew_token -> 200 TokenRenewed;
        /// Get the settings of the OpenID provider, without the client's secret.
        oidc_get: GET "oidc" [Admin] oidc::get -> 200 OidcSettings;
        /// Tell whether a client secret is stored.
        oidc_client: GET "oidc/client" [Admin] oidc::client -> 200 OidcClient;
        /// Replace the settings of the OpenID provider. A change ends the sessions of all its users.
        ///
        /// The leader first reads the provider's metadata and keys.
        oidc_set: POST "oidc" [Admin] oidc::set -> 200 OidcSettings;
        /// Add, replace or remove some mappings of groups. A change ends the sessions of all users.
        oidc_map: PATCH "oidc" [Admin] oidc::change_mappings -> 200 OidcSettings;
        /// Remove the OpenID provider, and end the sessions of its users.
        oidc_delete: DELETE "oidc" [Admin] oidc::delete -> 204;
        /// Show the caller's name, role and tenant, and the operations that it may call.
        tokens_own: GET "own-token" [Viewer, Tenant, Join] own_token::get -> 200 Identity;
        /// Start a session of the web console with the caller's access. It ends with the caller's token at the latest.
        sessions_open: POST "own-session" [Viewer, Tenant] sessions::open -> 200 Login;
        /// End the caller's session. An API token stays valid.
        sessions_close: DELETE "own-session" [Viewer, Tenant] sessions::close -> 204;
        /// List the sessions that have not expired.
        sessions_list: GET "sessions" [Admin] sessions::list -> 200 Page<Session>;
        /// Revoke a session immediately. `user:NAME` in place of the ID revokes all sessions of that user.
        sessions_delete: DELETE "sessions/{session}" [Admin] sessions::delete -> 204;
        /// List API tokens, without their secrets.
        tokens_list: GET "tokens" [Admin] tokens::list -> 200 Page<Token>;
        /// Create an API token.
        tokens_create: POST "tokens" [Admin] tokens::create
            -> 201 NewToken = "The token is returned only in this response";
        /// Revoke an API token immediately.
        tokens_delete: DELETE "tokens/{token}" [Admin] tokens::delete -> 204;
        /// List the entries of the audit log, oldest first.
        audit_list: GET "audit" [Admin] tokens::audit(Params<ListParams>, Params<LogParams>) -> 200 Page<Audited>;
    }
    "tenants" {
        /// List tenants, sorted by name.
        tenants_list: GET "tenants" [Viewer] tenants::list -> 200 Page<Tenant>;
        /// Get a tenant with its quotas and usage.
        tenants_get: GET "tenants/{tenant}" [Viewer, Tenant] tenants::get -> 200 Tenant;
        /// Report the space and the I/O of the tenants, by class and namespace. A tenant gets only its own.
        tenants_usage: GET "usage" [Viewer, Tenant] tenants::usage -> 200 Page<Usage>;
        /// Create a tenant.
        tenants_create: POST "tenants" [Admin] tenants::create -> 201 Tenant | 200 Tenant = "The tenant already exists";
        /// Change the quotas and pools of a tenant. Its existing objects are not affected.
        tenants_set: PATCH "tenants/{tenant}" [Admin] tenants::set -> 200 Tenant;
        /// Replace the I/O ceiling for each volume of a tenant. It applies to attached volumes immediately.
        tenants_set_ceiling: POST "tenants/{tenant}/ceiling" [Admin] tenants::set_ceiling -> 200 Tenant;
        /// Delete a tenant that owns no objects. Its tokens are revoked.
        tenants_delete: DELETE "tenants/{tenant}" [Admin] tenants::delete -> 204;
        /// Create a reusable join token for the tenant's diskless nodes. The previous token is revoked.
        tenants_join_token: POST "tenants/{tenant}/join-token" [Admin] tenants::join_token
            -> 201 JoinToken = "The token is returned only in this response";
    }
}

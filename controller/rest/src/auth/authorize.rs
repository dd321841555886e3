//! Role-based authorization of API operations.
//!
//! The leader looks up the caller's token for every request, so a deleted token stops working immediately. An
//! authorized request gets a [`Context`] with its principal; a handler cannot run without one.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{MatchedPath, Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use stor_catalogue::api_token::{self, ApiToken, Role};
use stor_catalogue::command::By;
use stor_catalogue::outcome::Object;
use stor_catalogue::source_network;
use stor_cluster::cluster::{Cluster, ClusterError, Context, ReadView, now};
use utoipa::openapi::path::{Operation, PathItem};

use super::authenticate::{Caller, Principal, invalid_token, missing_token, unmapped_address};
use super::denials::{DenialLog, request_line};
use super::ownership;
use crate::problem::{Denied, Failure};

/// Operations that need no authentication: probes, metrics, the OpenAPI document and the CA certificate.
pub(crate) const PUBLIC_OPERATIONS: [&str; 5] = [
    "controller_alive",
    "controller_ready",
    "controller_metrics",
    "controller_openapi",
    "controller_authority",
];

/// The minimum role for each operation. An operation that is not listed requires the admin role.
const REQUIRED_ROLES: [(Role, &[&str]); 2] = [
    (
        Role::Viewer,
        &[
            "annotations_get",
            "annotations_list",
            "attachments_get",
            "attachments_list",
            "attachments_list_of",
            "authority_get",
            "backups_get",
            "backups_job",
            "backups_jobs",
            "backups_list",
            "catalogue_get",
            "classes_get",
            "classes_list",
            "controllers_differences",
            "controllers_events",
            "controllers_get",
            "controllers_list",
            "controllers_status",
            "engines_list",
            "engines_rollout",
            "nodes_disks",
            "nodes_get",
            "nodes_list",
            "nodes_mounts",
            "nodes_ok_to_stop",
            "pools_get",
            "pools_list",
            "pools_orphans",
            "rebalance_get",
            "remotes_get",
            "remotes_list",
            "schedules_get",
            "schedules_list",
            "snapshots_blocks",
            "snapshots_get",
            "snapshots_list",
            "tenants_get",
            "tenants_list",
            "tokens_own",
            "tokens_renew",
            "volumes_get",
            "volumes_io",
            "volumes_list",
            "volumes_metrics",
            "volumes_replicas",
            "volumes_replicas_of",
            "volumes_tombstones",
        ],
    ),
    (
        Role::Operator,
        &[
            "annotations_delete",
            "annotations_set",
            "attachments_create",
            "attachments_delete",
            "backups_cancel",
            "backups_create",
            "backups_delete",
            "backups_restore",
            "backups_verify",
            "classes_create",
            "classes_delete",
            "classes_set",
            "controllers_transfer_leader",
            "engines_rollback",
            "engines_upgrade",
            "nodes_check",
            "nodes_cordon",
            "nodes_drain",
            "nodes_uncordon",
            "nodes_undrain",
            "rebalance_cancel",
            "rebalance_start",
            "replicas_create",
            "replicas_delete",
            "schedules_create",
            "schedules_delete",
            "snapshots_create",
            "snapshots_delete",
            "snapshots_restore",
            "snapshots_rollback",
            "snapshots_rollback_undo",
            "transfers_end",
            "transfers_export",
            "transfers_finish",
            "transfers_import",
            "transfers_read",
            "transfers_renew",
            "transfers_write",
            "volumes_change",
            "volumes_clone",
            "volumes_create",
            "volumes_delete",
            "volumes_protect",
            "volumes_rekey",
            "volumes_replica_count",
            "volumes_resize_cancel",
            "volumes_resync",
            "volumes_retire",
            "volumes_scrub",
            "volumes_scrub_acknowledge",
            "volumes_scrub_cancel",
            "volumes_unprotect",
        ],
    ),
];

/// Operations that a tenant may run on its own objects.
const TENANT_OPERATIONS: &[&str] = &[
    "annotations_delete",
    "annotations_get",
    "annotations_list",
    "annotations_set",
    "attachments_create",
    "attachments_delete",
    "attachments_get",
    "attachments_list",
    "attachments_list_of",
    "backups_cancel",
    "backups_create",
    "backups_delete",
    "backups_get",
    "backups_job",
    "backups_jobs",
    "backups_list",
    "backups_restore",
    "backups_verify",
    "classes_get",
    "classes_list",
    "nodes_delete",
    "nodes_get",
    "nodes_list",
    "pools_get",
    "pools_list",
    "remotes_get",
    "remotes_list",
    "snapshots_blocks",
    "snapshots_create",
    "snapshots_delete",
    "snapshots_get",
    "snapshots_list",
    "snapshots_restore",
    "snapshots_rollback",
    "snapshots_rollback_undo",
    "tenants_get",
    "tokens_own",
    "tokens_renew",
    "transfers_end",
    "transfers_export",
    "transfers_finish",
    "transfers_import",
    "transfers_read",
    "transfers_renew",
    "transfers_write",
    "volumes_change",
    "volumes_clone",
    "volumes_create",
    "volumes_delete",
    "volumes_get",
    "volumes_io",
    "volumes_list",
    "volumes_metrics",
    "volumes_protect",
    "volumes_rekey",
    "volumes_replicas",
    "volumes_replicas_of",
    "volumes_replica_count",
    "volumes_resize_cancel",
    "volumes_retire",
    "volumes_unprotect",
    "volumes_scrub",
    "volumes_scrub_acknowledge",
    "volumes_scrub_cancel",
];

/// Returns the minimum role for an OpenAPI operation id, or `None` if the operation is public.
pub(crate) fn required_role(operation: &str) -> Option<Role> {
    if PUBLIC_OPERATIONS.contains(&operation) {
        return None;
    }
    let found = REQUIRED_ROLES
        .iter()
        .find(|(_, operations)| operations.contains(&operation));
    Some(found.map_or(Role::Admin, |(role, _)| *role))
}

/// The roles that may run an operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requirement {
    min_role: Role,
    /// Whether tenants may run the operation on their own objects.
    allows_tenants: bool,
}

impl Requirement {
    /// Requires the given role or a higher one. Tenants are not allowed.
    pub(crate) fn role(min_role: Role) -> Self {
        let allows_tenants = false;
        Self {
            min_role,
            allows_tenants,
        }
    }

    fn of(operation: &str) -> Self {
        Self {
            min_role: required_role(operation).unwrap_or(Role::Viewer),
            allows_tenants: TENANT_OPERATIONS.contains(&operation),
        }
    }

    /// Returns the caller if its role meets the requirement.
    pub(crate) fn check(self, caller: Authorized) -> Result<Authorized, Failure> {
        if self.is_met(caller.role) {
            return Ok(caller);
        }
        let Authorized { name, role, .. } = caller;
        let min_role = self.min_role;
        Err(Failure::new(
            StatusCode::FORBIDDEN,
            "forbidden",
            format!(
                "permission denied: {name} has the role {}, but this operation requires the role {}",
                role.word(),
                min_role.word()
            ),
        )
        .remedy(format!(
            "use a token with a sufficient role; an administrator can create one with `storctl token create \
         NAME --role {}`",
            min_role.word()
        ))
        .denied_to(name))
    }

    fn is_met(self, role: Role) -> bool {
        if role == Role::Tenant {
            self.allows_tenants
        } else {
            role >= self.min_role
        }
    }
}

/// Whether a role may call an operation.
pub(crate) fn is_permitted(role: Role, operation: &str) -> bool {
    Requirement::of(operation).is_met(role)
}

/// A caller that passed authorization.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Authorized {
    pub(crate) name: String,
    pub(crate) role: Role,
    /// If set, the caller can see only the objects of this tenant.
    pub(crate) tenant: Option<String>,
}

/// Returns the roles that the OpenAPI document lists for an operation: the minimum cluster role, and the
/// tenant role if tenants are allowed.
pub(crate) fn documented_roles(operation: &str) -> Option<Vec<&'static str>> {
    let min_role = required_role(operation)?.word();
    let tenants = TENANT_OPERATIONS
        .contains(&operation)
        .then_some(Role::Tenant.word());
    Some([Some(min_role), tenants].into_iter().flatten().collect())
}

/// Checks that a caller meets a requirement, using this controller's copy of the catalogue.
pub(crate) async fn admit(
    cluster: &Cluster,
    caller: Option<&Caller>,
    requirement: Requirement,
) -> Result<Authorized, Failure> {
    let (name, role, tenant) = match caller.map(|caller| &caller.principal) {
        None => return Err(missing_token()),
        Some(Principal::Local(controller)) => (format!("administrator on {controller}"), Role::Admin, None),
        Some(Principal::Controller(name)) => (format!("controller {name}"), Role::Viewer, None),
        Some(Principal::Token(id)) => {
            let found = api_token::token_by_id(token_view(cluster).await?.rows(), id).await?;
            grant(
                found
                    .filter(|token| !token.is_expired(&now()))
                    .ok_or_else(invalid_token)?,
            )?
        }
        Some(Principal::Address(address)) => {
            let found =
                source_network::token_for(token_view(cluster).await?.rows(), *address, &now()).await?;
            grant(found.ok_or_else(|| unmapped_address(*address))?)?
        }
    };
    requirement.check(Authorized { name, role, tenant })
}

/// Returns a view in which to look up a token.
async fn token_view(cluster: &Cluster) -> Result<ReadView, ClusterError> {
    // A newly elected leader may not have applied all entries of the previous leader yet.
    if cluster.is_leader() && !cluster.grace_period_over() {
        cluster.read_view().await
    } else {
        cluster.local_read_view().await
    }
}

/// Returns the name, the role and the tenant of a caller that acts as `token`.
fn grant(token: ApiToken) -> Result<(String, Role, Option<String>), Failure> {
    // A role that was added by a newer version is unknown here, so the token is rejected.
    let role = Role::from_word(&token.role).ok_or_else(invalid_token)?;
    // A tenant token without a tenant would see all objects.
    if (role == Role::Tenant) != token.tenant.is_some() {
        return Err(invalid_token());
    }
    Ok((format!("token {}", token.name), role, token.tenant))
}

/// Lists the operations of an OpenAPI path with their HTTP methods.
pub(crate) fn operations(path: &PathItem) -> impl Iterator<Item = (Method, &Operation)> {
    let all = [
        (Method::GET, &path.get),
        (Method::POST, &path.post),
        (Method::PATCH, &path.patch),
        (Method::DELETE, &path.delete),
    ];
    all.into_iter()
        .filter_map(|(method, operation)| Some((method, operation.as_ref()?)))
}

/// State of the leader's authorization middleware: the cluster and the requirement for each method and path.
#[derive(Clone, Debug)]
pub(crate) struct Authorizer {
    cluster: Arc<Cluster>,
    denials: DenialLog,
    requirements: Arc<BTreeMap<(String, String), Requirement>>,
}

impl Authorizer {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        denials: DenialLog,
        document: &utoipa::openapi::OpenApi,
    ) -> Self {
        let mut requirements = BTreeMap::new();
        for (path, item) in &document.paths.paths {
            for (method, operation) in operations(item) {
                let name = operation.operation_id.as_deref().unwrap_or_default();
                requirements.insert((method.to_string(), path.clone()), Requirement::of(name));
            }
        }
        Self {
            cluster,
            denials,
            requirements: Arc::new(requirements),
        }
    }

    fn requirement(&self, method: &Method, path: &str) -> Requirement {
        let method = if method == Method::HEAD {
            &Method::GET
        } else {
            method
        };
        let key = (method.to_string(), path.to_owned());
        let known = self.requirements.get(&key).copied();
        known.unwrap_or(Requirement::role(Role::Admin))
    }
}

/// Middleware that passes an authorized request to its handler. The caller is recorded as the principal of
/// all changes that the request makes. A denied request is recorded too.
pub(crate) async fn check(
    State(authorizer): State<Authorizer>,
    matched: MatchedPath,
    mut request: Request,
    next: Next,
) -> Response {
    let caller = Caller::of_headers(request.headers());
    let requirement = authorizer.requirement(request.method(), matched.as_str());
    let admitted = admit(&authorizer.cluster, caller.as_ref(), requirement).await;
    let origin = caller.map_or_else(String::new, |caller| caller.origin);
    let line = request_line(request.method(), request.uri());
    let Authorized { name, tenant, .. } = match admitted {
        Ok(authorized) => {
            request.extensions_mut().insert(authorized.clone());
            authorized
        }
        Err(failure) => {
            let response = failure.into_response();
            if let Some(denied) = response.extensions().get::<Denied>() {
                authorizer.denials.record(denied, origin, line);
            }
            return response;
        }
    };
    let changing_tenant = tenant.clone().filter(|_| !request.method().is_safe());
    let principal = By {
        actor: name.clone(),
        tenant,
        origin: origin.clone(),
        request: line.clone(),
    };
    let ctx = Context::new(Arc::clone(&authorizer.cluster), principal);
    request.extensions_mut().insert(ctx);
    let response = next.run(request).await;
    let extensions = response.extensions();
    let reason = match (
        extensions.get::<Denied>(),
        changing_tenant,
        extensions.get::<Object>(),
    ) {
        (Some(denied), ..) => Some(denied.reason.clone()),
        (None, Some(tenant), Some(missing)) => {
            ownership::violation(&authorizer.cluster, &tenant, missing).await
        }
        _ => None,
    };
    if let Some(reason) = reason {
        let actor = Some(name);
        authorizer.denials.record(&Denied { actor, reason }, origin, line);
    }
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::authenticate::is_public;

    #[test]
    fn role_table_names_only_existing_operations() {
        let document = crate::handlers::openapi::generated();
        let all: Vec<&str> = document
            .paths
            .paths
            .values()
            .flat_map(operations)
            .filter_map(|(_, operation)| operation.operation_id.as_deref())
            .collect();
        let requirements = REQUIRED_ROLES.iter().flat_map(|(_, names)| names.iter());
        for name in requirements.chain(&PUBLIC_OPERATIONS).chain(TENANT_OPERATIONS) {
            assert!(all.contains(name), "{name} is not an operation");
        }
        let admin: Vec<&str> = all
            .into_iter()
            .filter(|name| required_role(name) == Some(Role::Admin))
            .collect();
        insta::assert_snapshot!(admin.join("\n"));
    }

    #[test]
    fn public_paths_match_public_operations() {
        let document = crate::handlers::openapi::generated();
        for (path, item) in &document.paths.paths {
            for (_, operation) in operations(item) {
                let name = operation.operation_id.as_deref().unwrap_or_default();
                assert_eq!(is_public(path), PUBLIC_OPERATIONS.contains(&name), "{path}");
            }
        }
    }
}

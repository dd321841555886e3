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
use stor_catalogue::{login, revocation, source_network};
use stor_cluster::cluster::{Cluster, ClusterError, Context, ReadView, now};

use super::authenticate::{Caller, Principal, invalid_token, missing_token, unmapped_address};
use super::denials::{DenialLog, request_line};
use super::ownership;
use crate::problem::{Denied, Failure};

/// An operation that needs authentication.
#[derive(Debug)]
pub(crate) struct Operation {
    /// The operation id in the OpenAPI document.
    pub(crate) id: &'static str,
    pub(crate) method: Method,
    /// The route pattern.
    pub(crate) path: String,
    pub(crate) requirement: Requirement,
}

/// The roles that may run an operation.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requirement {
    pub(crate) min_role: Role,
    /// Which of `tenant` and `join` may run it too. A tenant sees only its own objects, and the handler limits what
    /// `join` may change.
    pub(crate) others: &'static [Role],
}

impl Requirement {
    /// Requires the given role or a higher one. Tenants are not allowed.
    pub(crate) fn role(min_role: Role) -> Self {
        Self {
            min_role,
            others: &[],
        }
    }

    /// The roles that the OpenAPI document lists: the minimum cluster role, and the special roles that are allowed.
    pub(crate) fn documented_roles(self) -> Vec<&'static str> {
        let roles = [self.min_role, Role::Tenant, Role::Join].into_iter();
        roles.filter(|role| self.is_met(*role)).map(Role::word).collect()
    }

    /// Returns the caller if its role meets the requirement.
    pub(crate) fn check(self, caller: Authorized) -> Result<Authorized, Failure> {
        if self.is_met(caller.role) {
            return Ok(caller);
        }
        let Authorized { name, role, .. } = caller;
        let min_role = self.min_role;
        let remedy = if name.starts_with("user ") {
            format!(
                "ask an administrator for a group with the role {}, then log in again",
                min_role.word()
            )
        } else {
            format!(
                "use a token with a sufficient role; an administrator can create one with `storctl token create \
                 NAME --role {}`",
                min_role.word()
            )
        };
        Err(Failure::new(
            StatusCode::FORBIDDEN,
            "forbidden",
            format!(
                "permission denied: {name} has the role {}, but this operation requires the role {}",
                role.word(),
                min_role.word()
            ),
        )
        .remedy(remedy)
        .denied_to(name))
    }

    pub(crate) fn is_met(self, role: Role) -> bool {
        match role {
            Role::Join | Role::Tenant => self.others.contains(&role),
            Role::Viewer | Role::Operator | Role::Admin => role >= self.min_role,
        }
    }
}

/// A caller that passed authorization.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Authorized {
    pub(crate) name: String,
    pub(crate) role: Role,
    /// If set, the caller can see only the objects of this tenant.
    pub(crate) tenant: Option<String>,
}

impl Authorized {
    /// Refuses a caller with the role `join` the `deed`, unless it `is_part_of_join`.
    pub(crate) fn limit_join(&self, is_part_of_join: bool, deed: &str) -> Result<(), Failure> {
        if self.role != Role::Join || is_part_of_join {
            return Ok(());
        }
        let title = format!(
            "permission denied: {} can only add new machines, and cannot {deed}",
            self.name
        );
        Err(Failure::new(StatusCode::FORBIDDEN, "forbidden", title)
            .remedy("use an administrator's token: `storctl token create NAME --role admin --days 1`")
            .denied_to(self.name.clone()))
    }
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
            let mut view = token_view(cluster).await?;
            match api_token::token_by_id(view.rows(), id).await? {
                Some(token) if token.is_expired(&now()) => return Err(invalid_token()),
                Some(token) => grant(&mut view, token).await?,
                None => {
                    let session = login::session(view.rows(), id)
                        .await?
                        .filter(|one| one.expires > now())
                        .ok_or_else(invalid_token)?;
                    (session.actor, session.role, session.tenant)
                }
            }
        }
        Some(Principal::Address(address)) => {
            let mut view = token_view(cluster).await?;
            let found = source_network::token_for(view.rows(), *address, &now()).await?;
            grant(&mut view, found.ok_or_else(|| unmapped_address(*address))?).await?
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
async fn grant(view: &mut ReadView, token: ApiToken) -> Result<(String, Role, Option<String>), Failure> {
    if revocation::held_before(view.rows()).await? > Some(token.revision) {
        // Clients retry this status, and then show only its title.
        let title = "the catalogue was restored, and its tokens wait until most storage nodes have reported what was \
            revoked since its backup; if those are lost, run `storctl controller resume-access` on a controller";
        return Err(Failure::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "access-held",
            title,
        ));
    }
    // A role that was added by a newer version is unknown here, so the token is rejected.
    let role = Role::from_word(&token.role).ok_or_else(invalid_token)?;
    // A tenant token without a tenant would see all objects.
    if (role == Role::Tenant) != token.tenant.is_some() {
        return Err(invalid_token());
    }
    Ok((format!("token {}", token.name), role, token.tenant))
}

/// State of the leader's authorization middleware: the cluster and the requirement for each method and path.
#[derive(Clone, Debug)]
pub(crate) struct Authorizer {
    cluster: Arc<Cluster>,
    denials: DenialLog,
    requirements: Arc<BTreeMap<(String, String), Requirement>>,
}

impl Authorizer {
    pub(crate) fn new(cluster: Arc<Cluster>, denials: DenialLog, operations: &[Operation]) -> Self {
        let entry = |one: &Operation| ((one.method.to_string(), one.path.clone()), one.requirement);
        let requirements = operations.iter().map(entry).collect();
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
    use crate::handlers::{leader_routes, local_routes};
    use crate::routes::Endpoint;

    fn operations() -> Vec<Operation> {
        let (leader, local) = (leader_routes(), local_routes());
        let local = local.iter().filter_map(Endpoint::operation);
        leader
            .iter()
            .filter_map(Endpoint::operation)
            .chain(local)
            .collect()
    }

    #[test]
    fn operations_of_administrators() {
        let mut admin = operations();
        admin.retain(|one| one.requirement.min_role == Role::Admin);
        admin.sort_by_key(|one| (one.path.clone(), one.id));
        let admin: Vec<&str> = admin.iter().map(|one| one.id).collect();
        insta::assert_snapshot!(admin.join("\n"));
    }

    #[test]
    fn public_paths_match_public_operations() {
        let operations = operations();
        for path in crate::openapi()["paths"].as_object().unwrap().keys() {
            assert_eq!(
                is_public(path),
                operations.iter().all(|one| one.path != *path),
                "{path}"
            );
        }
    }
}

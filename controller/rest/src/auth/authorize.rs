//! Authorization: whether a caller may run an operation.
//!
//! The leader looks up the caller's token for every request, so a deleted token stops working at once. An
//! authorized request gets a [`Context`] with its principal; a handler cannot run without one.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::extract::{MatchedPath, Request, State};
use axum::http::{Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use stor_catalogue::api_token::{self, Role};
use stor_catalogue::command::By;
use stor_cluster::cluster::{Cluster, Context, now};
use utoipa::openapi::path::{Operation, PathItem};

use super::authenticate::{Caller, Who, nobody, not_good};
use crate::problem::{Failure, shortened};

/// For everybody: what load balancers and monitoring ask, and what says how to ask for more.
pub(crate) const OPEN: [&str; 5] = [
    "controller_alive",
    "controller_ready",
    "controller_metrics",
    "controller_openapi",
    "controller_authority",
];

/// What each operation needs. One that is missing needs an administrator.
const NEEDS: [(Role, &[&str]); 2] = [
    (
        Role::Viewer,
        &[
            "attachments_get",
            "attachments_list",
            "attachments_list_of",
            "authority_get",
            "catalogue_get",
            "classes_get",
            "classes_list",
            "controllers_differences",
            "controllers_events",
            "controllers_get",
            "controllers_list",
            "controllers_status",
            "nodes_disks",
            "nodes_get",
            "nodes_list",
            "nodes_mounts",
            "pools_get",
            "pools_list",
            "pools_orphans",
            "rebalance_get",
            "snapshots_blocks",
            "snapshots_get",
            "snapshots_list",
            "tenants_get",
            "tenants_list",
            "tokens_renew",
            "volumes_get",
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
            "attachments_create",
            "attachments_delete",
            "classes_create",
            "classes_delete",
            "controllers_transfer_leader",
            "nodes_drain",
            "nodes_undrain",
            "rebalance_cancel",
            "rebalance_start",
            "replicas_create",
            "replicas_delete",
            "snapshots_create",
            "snapshots_delete",
            "snapshots_restore",
            "snapshots_rollback",
            "snapshots_rollback_undo",
            "volumes_change",
            "volumes_clone",
            "volumes_create",
            "volumes_delete",
            "volumes_resize_cancel",
            "volumes_retire",
            "volumes_scrub",
            "volumes_scrub_acknowledge",
            "volumes_scrub_cancel",
        ],
    ),
];

/// What tenants may do, with what is theirs.
const TENANTS: [&str; 36] = [
    "attachments_create",
    "attachments_delete",
    "attachments_get",
    "attachments_list",
    "attachments_list_of",
    "classes_get",
    "classes_list",
    "nodes_delete",
    "nodes_get",
    "nodes_list",
    "pools_get",
    "pools_list",
    "snapshots_blocks",
    "snapshots_create",
    "snapshots_delete",
    "snapshots_get",
    "snapshots_list",
    "snapshots_restore",
    "snapshots_rollback",
    "snapshots_rollback_undo",
    "tenants_get",
    "tokens_renew",
    "volumes_change",
    "volumes_clone",
    "volumes_create",
    "volumes_delete",
    "volumes_get",
    "volumes_list",
    "volumes_metrics",
    "volumes_replicas",
    "volumes_replicas_of",
    "volumes_resize_cancel",
    "volumes_retire",
    "volumes_scrub",
    "volumes_scrub_acknowledge",
    "volumes_scrub_cancel",
];

/// What an operation of the API's document needs; `None`: nothing.
pub(crate) fn needed(operation: &str) -> Option<Role> {
    if OPEN.contains(&operation) {
        return None;
    }
    let found = NEEDS
        .iter()
        .find(|(_, operations)| operations.contains(&operation));
    Some(found.map_or(Role::Admin, |(role, _)| *role))
}

/// What a caller needs for something.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Need {
    least: Role,
    /// Tenants may do it with what is theirs.
    tenants: bool,
}

impl Need {
    /// That role or one above.
    pub(crate) fn role(least: Role) -> Self {
        let tenants = false;
        Self { least, tenants }
    }

    fn of(operation: &str) -> Self {
        Self {
            least: needed(operation).unwrap_or(Role::Viewer),
            tenants: TENANTS.contains(&operation),
        }
    }

    fn is_met(self, role: Role) -> bool {
        if role == Role::Tenant {
            self.tenants
        } else {
            role >= self.least
        }
    }
}

/// Somebody who may.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Admitted {
    pub(crate) name: String,
    /// He knows of nothing but what is this tenant's.
    pub(crate) tenant: Option<String>,
}

/// The roles that may do an operation, as the document tells them: the least of the cluster's own, and tenants.
pub(crate) fn told(operation: &str) -> Option<Vec<&'static str>> {
    let least = needed(operation)?.word();
    let tenants = TENANTS.contains(&operation).then_some(Role::Tenant.word());
    Some([Some(least), tenants].into_iter().flatten().collect())
}

/// Whether a caller may do what needs that, by what this controller knows.
pub(crate) async fn admit(
    cluster: &Cluster,
    caller: Option<&Caller>,
    need: Need,
) -> Result<Admitted, Failure> {
    let (name, role, tenant) = match caller.map(|caller| &caller.who) {
        None => return Err(nobody()),
        Some(Who::Local(controller)) => (format!("administrator on {controller}"), Role::Admin, None),
        Some(Who::Controller(name)) => (format!("controller {name}"), Role::Viewer, None),
        Some(Who::Token(id)) => {
            // One that leads since a moment ago may not have applied all that its predecessor did.
            let mut look = if cluster.leads() && !cluster.settled() {
                cluster.look().await?
            } else {
                cluster.look_local().await?
            };
            let found = api_token::token_by_id(look.rows(), id).await?;
            let found = found.filter(|token| !token.is_over(&now()));
            // A role of a newer version is none that is known here.
            let found = found.and_then(|token| Some((Role::from_word(&token.role)?, token)));
            let Some((role, found)) = found else {
                return Err(not_good());
            };
            // A tenant's token without its tenant would see everything.
            if (role == Role::Tenant) != found.tenant.is_some() {
                return Err(not_good());
            }
            (format!("token {}", found.name), role, found.tenant)
        }
    };
    if need.is_met(role) {
        return Ok(Admitted { name, tenant });
    }
    let least = need.least;
    Err(Failure::new(
        StatusCode::FORBIDDEN,
        "forbidden",
        format!(
            "{name} may not do this: it has the role {}, {} is needed",
            role.word(),
            least.word()
        ),
    )
    .remedy(format!(
        "use a token that may; an administrator makes one with `storctl token create NAME --role {}`",
        least.word()
    )))
}

/// What can be done at a path.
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

/// The leader's side: the cluster, and what is needed for each method and path.
#[derive(Clone, Debug)]
pub(crate) struct Gate {
    cluster: Arc<Cluster>,
    needs: Arc<BTreeMap<(String, String), Need>>,
}

impl Gate {
    pub(crate) fn new(cluster: Arc<Cluster>, document: &utoipa::openapi::OpenApi) -> Self {
        let mut needs = BTreeMap::new();
        for (path, item) in &document.paths.paths {
            for (method, operation) in operations(item) {
                let name = operation.operation_id.as_deref().unwrap_or_default();
                needs.insert((method.to_string(), path.clone()), Need::of(name));
            }
        }
        Self {
            cluster,
            needs: Arc::new(needs),
        }
    }

    fn need(&self, method: &Method, path: &str) -> Need {
        let method = if method == Method::HEAD {
            &Method::GET
        } else {
            method
        };
        let key = (method.to_string(), path.to_owned());
        let known = self.needs.get(&key).copied();
        known.unwrap_or(Need::role(Role::Admin))
    }
}

/// Lets a request through to its handler when its caller may; what it changes is changed on his behalf.
pub(crate) async fn check(
    State(gate): State<Gate>,
    matched: MatchedPath,
    mut request: Request,
    next: Next,
) -> Response {
    let caller = Caller::of_headers(request.headers());
    let need = gate.need(request.method(), matched.as_str());
    let admitted = match admit(&gate.cluster, caller.as_ref(), need).await {
        Ok(admitted) => admitted,
        Err(failure) => return failure.into_response(),
    };
    let by = By {
        who: admitted.name,
        tenant: admitted.tenant,
        origin: caller.map_or_else(String::new, |caller| caller.origin),
        request: format!("{} {}", request.method(), shortened(request.uri().path())),
    };
    request.extensions_mut().insert(Context::new(gate.cluster, by));
    next.run(request).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::authenticate::is_open;

    #[test]
    fn every_operation_has_its_role_and_no_other_is_named() {
        let document = crate::openapi();
        let all: Vec<&str> = document
            .paths
            .paths
            .values()
            .flat_map(operations)
            .filter_map(|(_, operation)| operation.operation_id.as_deref())
            .collect();
        let needs = NEEDS.iter().flat_map(|(_, names)| names.iter());
        for name in needs.chain(&OPEN).chain(&TENANTS) {
            assert!(all.contains(name), "{name} is no operation");
        }
        let admin: Vec<&str> = all
            .into_iter()
            .filter(|name| needed(name) == Some(Role::Admin))
            .collect();
        insta::assert_snapshot!(admin.join("\n"));
    }

    #[test]
    fn what_is_open_is_known_by_its_path() {
        let document = crate::openapi();
        for (path, item) in &document.paths.paths {
            for (_, operation) in operations(item) {
                let name = operation.operation_id.as_deref().unwrap_or_default();
                assert_eq!(is_open(path), OPEN.contains(&name), "{path}");
            }
        }
    }
}

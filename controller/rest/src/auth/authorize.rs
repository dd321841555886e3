//! Who makes a request, and whether he may.
//!
//! ```text
//! any controller   socket or token ──► Caller      (its own catalogue; a token it does not know: the leader's)
//!                                        │ with the request
//! the leader       the token as it is now ──► role, against what the operation needs
//! ```
//!
//! What a token says of itself is looked up by [`super::token_cache`].

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use stor_pki::AccessToken;
use stor_raft::{Header, HttpRequest};

use crate::server::leader_proxy::Front;
use crate::problem::Failure;
use stor_catalogue::api_token::{self, By, Role};
use stor_cluster::cluster::{Cluster, now, on_behalf};

/// Carries the caller from controller to controller. What a client sends under this name is dropped.
const CALLER: &str = "x-stor-caller";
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
            "volumes_retire",
            "volumes_scrub",
            "volumes_scrub_acknowledge",
            "volumes_scrub_cancel",
        ],
    ),
];

/// What tenants may do, with what is theirs.
const TENANTS: [&str; 35] = [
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

/// The other end of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Peer {
    /// The owner of this controller's files, or root, by its socket.
    Local,
    /// Another program, that nobody can listen to.
    Remote(IpAddr),
    /// One on another machine, that everybody on the network can listen to, where that is not wanted.
    Plain,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Who {
    /// See [`Peer::Local`]; on this controller.
    Local(String),
    /// A controller for itself.
    Controller(String),
    /// The public part of a token whose secret was shown.
    Token(String),
}

/// Who makes a request, and from where.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Caller {
    who: Who,
    origin: String,
}

impl Caller {
    /// A controller that needs to know something itself.
    pub(crate) fn controller(name: &str) -> Self {
        Self {
            who: Who::Controller(name.to_owned()),
            origin: name.to_owned(),
        }
    }

    /// For counting what each has.
    pub(crate) fn party(&self) -> String {
        match &self.who {
            Who::Local(name) | Who::Controller(name) | Who::Token(name) => name.clone(),
        }
    }

    /// For the leader.
    pub(crate) fn header(&self) -> Header {
        Header {
            name: CALLER.to_owned(),
            // Names and numbers always can be written.
            value: serde_json::to_vec(self).unwrap_or_default(),
        }
    }

    /// Who made a request that was taken by a controller.
    pub(crate) fn of(request: &HttpRequest) -> Option<Self> {
        let header = request.headers.iter().find(|header| header.name == CALLER)?;
        serde_json::from_slice(&header.value).ok()
    }

    fn of_headers(headers: &HeaderMap) -> Option<Self> {
        serde_json::from_slice(headers.get(CALLER)?.as_bytes()).ok()
    }
}

/// The public part of the token with which a request was made.
pub(crate) fn token_of(headers: &HeaderMap) -> Option<String> {
    match Caller::of_headers(headers)?.who {
        Who::Token(id) => Some(id),
        Who::Local(_) | Who::Controller(_) => None,
    }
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

fn refused(title: &str) -> Failure {
    Failure::new(StatusCode::UNAUTHORIZED, "unauthorized", title)
}

fn nobody() -> Failure {
    refused("the API wants to know who asks, and no token was shown").remedy(
        "give the file with a token in --token-file or STOR_TOKEN_FILE; on a controller's machine root needs none: \
         --url unix:DIR/api.sock; `storctl token create NAME --role ROLE` makes one",
    )
}

/// The token is worth nothing.
pub(crate) fn wrong() -> Response {
    asking(not_good())
}

fn not_good() -> Failure {
    refused("the token is not known, or not good any more").remedy(
        "an administrator sees those there are with `storctl token list`, and makes one with `storctl token create`",
    )
}

fn only_tls() -> Failure {
    Failure::new(
        StatusCode::FORBIDDEN,
        "tls-only",
        "from another machine the API is asked over TLS only",
    )
    .remedy("write https:// instead of http://; on a network of its own, `--api-plain` lets controllers take both")
}

/// Finds out who makes a request, before anything of it is read but its head.
pub(crate) async fn identify(State(front): State<Arc<Front>>, mut request: Request, next: Next) -> Response {
    let peer = request.extensions().get::<Peer>().copied();
    let response = if is_open(request.uri().path()) {
        next.run(request).await
    } else {
        match caller(&front, peer, request.headers()).await {
            Ok(caller) => {
                request.extensions_mut().insert(caller);
                next.run(request).await
            }
            Err(response) => response,
        }
    };
    front.answers.count(response.status());
    response
}

fn is_open(path: &str) -> bool {
    matches!(
        path,
        "/healthz" | "/readyz" | "/metrics" | "/ca.pem" | "/api/v1/openapi.json"
    )
}

async fn caller(front: &Front, peer: Option<Peer>, headers: &HeaderMap) -> Result<Caller, Response> {
    let (local, origin) = match peer {
        Some(Peer::Local) => (true, "its socket".to_owned()),
        Some(Peer::Remote(address)) => (false, address.to_string()),
        Some(Peer::Plain) => return Err(only_tls().into_response()),
        None => (false, "unknown".to_owned()),
    };
    let me = &front.cluster.raft.me().name;
    let who = match headers.get(header::AUTHORIZATION) {
        None if local => Who::Local(me.clone()),
        None => return Err(asking(nobody())),
        Some(shown) => {
            let token = shown.to_str().ok().and_then(|text| text.strip_prefix("Bearer "));
            let token = token.and_then(|text| text.parse::<AccessToken>().ok());
            let token = token.ok_or_else(wrong)?;
            Who::Token(front.door.recognise(front, &token).await?)
        }
    };
    Ok(Caller { who, origin })
}

/// 401 has to say by which means one proves who one is (RFC 9110, 11.6.1).
fn asking(failure: Failure) -> Response {
    let mut response = failure.into_response();
    let bearer = HeaderValue::from_static("Bearer");
    response.headers_mut().insert(header::WWW_AUTHENTICATE, bearer);
    response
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
            for (method, operation) in crate::operations(item) {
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
    request: Request,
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
        request: format!("{} {}", request.method(), crate::shortened(request.uri().path())),
    };
    on_behalf(by, next.run(request)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_operation_has_its_role_and_no_other_is_named() {
        let document = crate::openapi();
        let all: Vec<&str> = document
            .paths
            .paths
            .values()
            .flat_map(crate::operations)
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
            for (_, operation) in crate::operations(item) {
                let name = operation.operation_id.as_deref().unwrap_or_default();
                assert_eq!(is_open(path), OPEN.contains(&name), "{path}");
            }
        }
    }
}

//! The login through the OpenID provider, which needs no token.
//!
//! The controller that receives a step talks to the provider itself, so a slow provider occupies nothing on the
//! leader. It remembers nothing between the steps: the state and the nonce derive from the client's PKCE verifier.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde_json::Value;
use stor_api::objects::{Login, LoginMethods, LoginRequest, OidcSettings};
use stor_api::problem::Problem;
use stor_catalogue::api_token::Role;
use stor_catalogue::command::By;
use stor_catalogue::{Action, login};
use stor_cluster::cluster::{Cluster, Context};
use stor_oidc::{Attempt, claim};
use stor_raft::HttpRequest;

use super::{oidc, sessions};
use crate::auth::authenticate::{Peer, origin, tls_required};
use crate::auth::authorize::Authorized;
use crate::extract::{Body, NoParams, Params};
use crate::limits::admission;
use crate::problem::Failure;
use crate::response::{HandlerResult, no_content, unpacked};
use crate::server::leader_proxy::LeaderProxy;

/// The leader's route for a verified login. It is outside `/api/v1/`, so only a controller can reach it.
pub(crate) const PEER_PATH: &str = "/peer/v1/logins";
/// Maximum number of steps in progress on one controller, in all and from one address.
const MAX_STEPS: usize = 32;
const MAX_STEPS_PER_ORIGIN: usize = 4;

fn refused(reason: impl std::fmt::Display) -> Failure {
    Failure::new(
        StatusCode::UNAUTHORIZED,
        "unauthorized",
        format!("the login was refused: {reason}"),
    )
    .remedy("start the login again")
}

impl From<stor_oidc::Error> for Failure {
    fn from(error: stor_oidc::Error) -> Self {
        match error {
            stor_oidc::Error::Refused(reason) => refused(reason),
            // A client would repeat the step after a status 5xx, but a code works only once.
            stor_oidc::Error::Provider(reason) => {
                Self::conflict("state", format!("cannot use the OpenID provider: {reason}"))
                    .remedy("try again later, or log in with an API token")
            }
        }
    }
}

/// List the ways to log in.
#[utoipa::path(get, path = "/api/v1/login", operation_id = "login_methods", tag = "tokens",
    responses((status = 200, body = LoginMethods), (status = "default", body = Problem)))]
pub(super) async fn methods(State(proxy): State<Arc<LeaderProxy>>, _: Params<NoParams>) -> HandlerResult {
    let mut methods = LoginMethods::default();
    methods.oidc = login::provider(proxy.cluster.local_read_view().await?.rows())
        .await?
        .is_some();
    Ok(Json(methods).into_response())
}

/// Take a step of a login through the OpenID provider.
///
/// The first step returns the provider's page. The second takes the browser's return, and starts a session.
#[utoipa::path(post, path = "/api/v1/login", operation_id = "login_step", tag = "tokens",
    request_body = LoginRequest, responses((status = 200, body = Login), (status = "default", body = Problem)))]
pub(super) async fn step(
    State(proxy): State<Arc<LeaderProxy>>,
    _: Params<NoParams>,
    request: Request,
) -> HandlerResult {
    let peer = request.extensions().get::<Peer>().copied();
    if matches!(peer, Some(Peer::Plain(_))) {
        return Err(tls_required());
    }
    let _own = proxy
        .logins
        .try_acquire(Some(origin(peer)), MAX_STEPS_PER_ORIGIN)
        .ok_or_else(admission::busy)?;
    let request = read(request).await?;
    let _any = proxy
        .logins
        .try_acquire(None, MAX_STEPS)
        .ok_or_else(admission::busy)?;
    let attempt = attempt(&request)?;
    let (settings, revision) = oidc::settings(proxy.cluster.local_read_view().await?).await?;
    let provider = oidc::provider(&settings)?;
    let Some(response) = &request.response else {
        let mut login = Login::default();
        login.url = Some(provider.authorization_url(&attempt, &settings.scopes).await?);
        return Ok(Json(login).into_response());
    };
    let code = code_in(response, &attempt)?;
    let claims = provider
        .claims(
            &attempt,
            &code,
            settings.client_secret.as_deref(),
            claim_names(&settings),
        )
        .await?;
    let seconds = settings.session_seconds.unwrap_or(sessions::DEFAULT_SECONDS);
    let (mut session, token) = sessions::draft(&proxy.cluster, access(&settings, &claims)?, seconds)?;
    (session.is_console, session.provider) = (request.console, Some(revision));
    let verified = Verified {
        session,
        origin: origin(peer),
    };
    let body = serde_json::to_vec(&verified).map_err(|_| Failure::internal())?;
    let recorded = unpacked(
        proxy
            .dispatch(HttpRequest {
                method: "POST".into(),
                path_and_query: PEER_PATH.into(),
                headers: Vec::new(),
                body,
            })
            .await,
    );
    Ok(if recorded.status().is_success() {
        sessions::opened(verified.session, &token).into_response()
    } else {
        recorded
    })
}

/// Reads the body of a client that is not authenticated, and must not use the budget of those that are.
async fn read(request: Request) -> Result<LoginRequest, Failure> {
    let reading = tokio::time::timeout(
        std::time::Duration::from_secs(10),
        axum::body::to_bytes(request.into_body(), 16 << 10),
    );
    let Ok(Ok(bytes)) = reading.await else {
        return Err(Failure::invalid(
            "the body must have at most 16 KiB and arrive within 10 s",
        ));
    };
    serde_json::from_slice(&bytes).map_err(|error| Failure::invalid(format!("{:.200}", error.to_string())))
}

/// A login that a controller has verified.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Verified {
    session: login::Session,
    origin: String,
}

/// Stores the session of a login.
pub(crate) async fn record(
    State(cluster): State<Arc<Cluster>>,
    Body(Verified { session, origin }): Body<Verified>,
) -> HandlerResult {
    let principal = By {
        actor: session.actor.clone(),
        origin,
        request: "POST /api/v1/login".to_owned(),
        tenant: None,
    };
    Context::new(cluster, principal)
        .propose(Action::LogIn(Box::new(session)))
        .await??;
    Ok(no_content())
}

fn attempt(request: &LoginRequest) -> Result<Attempt, Failure> {
    let verifier = &request.verifier;
    if !(43..=128).contains(&verifier.len()) || !verifier.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
        return Err(Failure::invalid(
            "verifier: must have 43 to 128 letters and digits",
        ));
    }
    stor_oidc::secure_url(&request.redirect_uri)
        .map_err(|error| Failure::invalid(format!("redirect_uri: {error}")))?;
    let derive = |context| blake3::Hash::from(blake3::derive_key(context, verifier.as_bytes())).to_string();
    Ok(Attempt {
        redirect_uri: request.redirect_uri.clone(),
        state: derive("stor OpenID state, version 1"),
        nonce: derive("stor OpenID nonce, version 1"),
        verifier: verifier.clone(),
    })
}

fn code_in(response: &str, attempt: &Attempt) -> Result<String, Failure> {
    let get = |name: &str| {
        form_urlencoded::parse(response.as_bytes())
            .find(|(key, _)| key == name)
            .map(|(_, value)| value.into_owned())
    };
    if get("state").as_ref() != Some(&attempt.state) {
        return Err(refused("the provider's response belongs to another login"));
    }
    get("code").ok_or_else(|| {
        refused(format!(
            "the provider says: {:.300}",
            get("error_description").or(get("error")).unwrap_or_default()
        ))
    })
}

fn claim_names(settings: &OidcSettings) -> [&str; 2] {
    [&settings.name_claim, &settings.groups_claim].map(|name| name.as_deref().unwrap_or_default())
}

/// The user's highest role, or else the first of its tenants.
fn access(settings: &OidcSettings, claims: &Value) -> Result<Authorized, Failure> {
    let [name_claim, groups_claim] = claim_names(settings);
    // A user could enter another person's address.
    let is_unverified = name_claim == "email"
        && claims
            .get("email_verified")
            .is_some_and(|flag| flag == false || flag == "false");
    let text = |name| claim(claims, name)?.as_str().filter(|text| !text.is_empty());
    let name = text(name_claim)
        .filter(|_| !is_unverified)
        .or(text("sub"))
        .unwrap_or_default();
    let name = format!("user {:.200}", stor_input::text::printable(name));
    let groups = match claim(claims, groups_claim) {
        Some(Value::Array(all)) => all.as_slice(),
        one => one.map_or(&[][..], std::slice::from_ref),
    };
    let granted = settings
        .mappings
        .iter()
        .rev()
        .filter(|one| groups.iter().any(|group| *group == one.group));
    match granted
        .filter_map(|one| Some((Role::from_word(one.role.word())?, one)))
        .max_by_key(|(role, _)| *role)
    {
        Some((role, mapping)) => Ok(Authorized {
            name,
            role,
            tenant: mapping.tenant.clone(),
        }),
        None => Err(Failure::new(
            StatusCode::FORBIDDEN,
            "forbidden",
            format!("{name} is in no group that is mapped to a role"),
        )
        .because(format!(
            "The provider's claim \"{groups_claim}\" has: {:.500}",
            Value::from(groups).to_string()
        ))
        .remedy("an administrator can map a group, or request the claim's scope, with `storctl oidc set`")
        .denied_to(name)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn groups_give_the_highest_role_or_the_first_tenant_or_nothing() {
        let mappings = json!([
            {"group": "a", "role": "tenant", "tenant": "ta"},
            {"group": "ops", "role": "operator"},
            {"group": "b", "role": "tenant", "tenant": "tb"},
        ]);
        let settings = json!({"issuer": "", "client_id": "", "name_claim": "email", "groups_claim": "x.y", "mappings": mappings});
        let settings = serde_json::from_value(settings).unwrap();
        for (groups, expected) in [
            (json!(["b", "a"]), Some((Role::Tenant, Some("ta".to_owned())))),
            (json!(["a", 1, "ops"]), Some((Role::Operator, None))),
            (json!("ops"), Some((Role::Operator, None))),
            (json!(["Ops", "ops2"]), None),
            (Value::Null, None),
        ] {
            let found = access(
                &settings,
                &json!({"sub": "7", "email": "e", "email_verified": false, "x": {"y": groups}}),
            )
            .ok();
            assert!(found.iter().all(|one| one.name == "user 7"));
            assert_eq!(found.map(|one| (one.role, one.tenant)), expected);
        }
    }
}

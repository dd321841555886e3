//! The login through the OpenID provider, which needs no token.
//!
//! The controller that receives a step talks to the provider itself, so a slow provider occupies nothing on the
//! leader. It remembers nothing between the steps: the state and the nonce derive from the client's PKCE verifier.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use stor_api::objects::{Login, LoginMethods, LoginRequest};
use stor_catalogue::command::By;
use stor_catalogue::{Action, login};
use stor_cluster::cluster::{Cluster, Context};
use stor_oidc::Attempt;
use stor_raft::HttpRequest;

use crate::auth::authenticate::{Peer, origin, tls_required};
use crate::extract::{Body, NoParams, Params};
use crate::handlers::volume::claims::{User, access, claim_names};
use crate::handlers::{access::oidc, access::sessions};
use crate::limits::admission;
use crate::problem::Failure;
use crate::response::{HandlerResult, no_content, unpacked};
use crate::server::leader_proxy::LeaderProxy;

/// The leader's route for a verified login. It is outside `/api/v1/`, so only a controller can reach it.
pub(crate) const PEER_PATH: &str = "/peer/v1/logins";
/// The same for a user whom the provider knows, but whose groups give no access.
pub(crate) const REFUSALS_PATH: &str = "/peer/v1/refused-logins";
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

pub(in crate::handlers) async fn methods(
    State(proxy): State<Arc<LeaderProxy>>,
    _: Params<NoParams>,
) -> HandlerResult {
    let methods = LoginMethods {
        oidc: login::provider(proxy.cluster.local_read_view().await?.rows())
            .await?
            .is_some(),
    };
    Ok(Json(methods).into_response())
}

pub(in crate::handlers) async fn step(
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
        let login = Login {
            url: Some(provider.authorization_url(&attempt, &settings.scopes).await?),
            ..Login::default()
        };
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
    let user = User::of(&settings, &claims);
    let access = match access(&settings, &claims, &user) {
        Ok(access) => access,
        Err(refusal) => {
            let refused = Refused {
                actor: user.actor,
                subject: user.subject,
                origin: origin(peer),
            };
            // The login is refused even if the leader cannot end the earlier sessions.
            tell_leader(&proxy, REFUSALS_PATH, &refused).await?;
            return Err(refusal);
        }
    };
    let seconds = settings.session_seconds.unwrap_or(sessions::DEFAULT_SECONDS);
    let (mut session, token) = sessions::draft(&proxy.cluster, access, seconds)?;
    (session.is_console, session.provider) = (request.console, Some(revision));
    (session.subject, session.unverified_email) = (Some(user.subject), user.unverified_email);
    let verified = Verified {
        session,
        origin: origin(peer),
    };
    let recorded = tell_leader(&proxy, PEER_PATH, &verified).await?;
    Ok(if recorded.status().is_success() {
        sessions::opened(verified.session, &token).into_response()
    } else {
        recorded
    })
}

async fn tell_leader(proxy: &Arc<LeaderProxy>, path: &str, body: &impl serde::Serialize) -> HandlerResult {
    let request = HttpRequest {
        method: "POST".into(),
        path_and_query: path.into(),
        headers: Vec::new(),
        body: serde_json::to_vec(body).map_err(|_| Failure::internal())?,
    };
    Ok(unpacked(proxy.dispatch(request).await))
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
    let ctx = context(
        cluster,
        session.actor.clone(),
        origin,
        session.unverified_email.as_deref(),
    );
    ctx.propose(Action::LogIn(Box::new(session))).await??;
    Ok(no_content())
}

/// A user to whom the provider's current claims give no access.
#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Refused {
    actor: String,
    subject: String,
    origin: String,
}

/// Ends the sessions from the time when the user still had access.
pub(crate) async fn record_refusal(
    State(cluster): State<Arc<Cluster>>,
    Body(refused): Body<Refused>,
) -> HandlerResult {
    let ctx = context(cluster, refused.actor, refused.origin, None);
    let name = format!("subject:{}", refused.subject);
    let action = Action::EndSession { name };
    // Anybody with an account gets here, and must not be able to fill the log.
    let has_sessions = ctx.read_view().await?.check(&action).await?.is_ok();
    if has_sessions {
        ctx.propose(action).await??;
    }
    Ok(no_content())
}

/// The audit log has an unverified address only in the request of the login, which links it to the subject ID.
fn context(cluster: Arc<Cluster>, actor: String, origin: String, unverified_email: Option<&str>) -> Context {
    let address = unverified_email.map(|address| format!(" (unverified: {address})"));
    let principal = By {
        actor,
        origin,
        request: format!("POST /api/v1/login{}", address.unwrap_or_default()),
        tenant: None,
    };
    Context::new(cluster, principal)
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
        let reason = get("error_description").or(get("error")).unwrap_or_default();
        let refusal = refused(format!("the provider says: {reason:.300}"));
        match get("error").as_deref() {
            Some("invalid_scope") => {
                refusal.remedy("an administrator must correct --scope with `storctl oidc set`")
            }
            _ => refusal,
        }
    })
}

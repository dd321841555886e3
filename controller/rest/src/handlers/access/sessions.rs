//! Handlers for sessions.

use axum::http::HeaderMap;
use axum::response::IntoResponse;
use axum::{Extension, Json};
use jiff::Timestamp;
use stor_api::objects::{Login, Session};
use stor_catalogue::{Action, api_token, login};
use stor_cluster::cluster::{Cluster, now};
use stor_pki::AccessToken;

use crate::auth::authenticate::token_of;
use crate::auth::authorize::Authorized;
use crate::extract::{Change, List, Plain};
use crate::problem::Failure;
use crate::response::{HandlerResult, change, no_content, paginate};

/// The lifetime of a session, unless the provider's settings give another.
pub(in crate::handlers) const DEFAULT_SECONDS: u64 = 8 * 3600;

/// The name of an actor of the audit log, without its kind.
pub(in crate::handlers) fn bare_name(actor: &str) -> String {
    actor
        .strip_prefix("token ")
        .or(actor.strip_prefix("user "))
        .unwrap_or(actor)
        .to_owned()
}

fn to_api(row: login::Session) -> Session {
    Session {
        id: row.id,
        user: bare_name(&row.actor),
        role: row.role.word().to_owned(),
        created: row.created.to_string(),
        expires_at: row.expires.to_string(),
        tenant: row.tenant,
        kind: String::from(if row.is_console { "console" } else { "api" }),
        unverified_email: row.unverified_email,
    }
}

/// Drafts a console session, and returns it with its secret.
pub(in crate::handlers) fn draft(
    cluster: &Cluster,
    access: Authorized,
    seconds: u64,
) -> Result<(login::Session, AccessToken), Failure> {
    let token = AccessToken::of(
        cluster.credentials.authority().pin(),
        "session",
        &stor_pki::nonce()?,
    );
    let session = login::Session {
        id: token.id.to_string(),
        secret: token.secret.hash(),
        actor: access.name,
        role: access.role,
        tenant: access.tenant,
        is_console: true,
        parent: None,
        provider: None,
        subject: None,
        unverified_email: None,
        created: now(),
        expires: (Timestamp::now() + std::time::Duration::from_secs(seconds)).into(),
    };
    Ok((session, token))
}

pub(in crate::handlers) fn opened(session: login::Session, token: &AccessToken) -> Json<Login> {
    let login = Login {
        secret: Some(token.reveal()),
        session: Some(to_api(session)),
        ..Login::default()
    };
    Json(login)
}

pub(super) async fn open(
    Plain(ctx): Plain,
    Extension(caller): Extension<Authorized>,
    headers: HeaderMap,
) -> HandlerResult {
    let parent =
        token_of(&headers).ok_or_else(|| Failure::invalid("a session needs a request with an API token"))?;
    let (mut session, token) = draft(ctx.cluster(), caller, DEFAULT_SECONDS)?;
    let mut view = ctx.read_view().await?;
    let mut end = api_token::token_by_id(view.rows(), &parent)
        .await?
        .and_then(|one| one.expires);
    if let Some(own) = login::session(view.rows(), &parent).await? {
        (end, session.provider) = (Some(own.expires), own.provider);
        (session.subject, session.unverified_email) = (own.subject, own.unverified_email);
    }
    drop(view);
    session.expires = end.into_iter().fold(session.expires, Ord::min);
    session.parent = Some(parent);
    ctx.propose(Action::LogIn(Box::new(session.clone()))).await??;
    Ok(opened(session, &token).into_response())
}

pub(super) async fn close(Plain(ctx): Plain, headers: HeaderMap) -> HandlerResult {
    let name = token_of(&headers).unwrap_or_default();
    if login::session(ctx.read_view().await?.rows(), &name)
        .await?
        .is_some()
    {
        ctx.propose(Action::EndSession { name }).await??;
    }
    Ok(no_content())
}

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let rows = login::sessions(ctx.read_view().await?.rows(), &now()).await?;
    Ok(paginate(
        rows.into_iter().map(to_api).collect(),
        &list,
        |one: &Session| one.id.clone(),
    ))
}

pub(super) async fn delete(Change(ctx, name, options, _): Change) -> HandlerResult {
    let (step, is_user) = (format!("revoke session {name}"), name.starts_with("user:"));
    let action = Action::EndSession { name };
    let result = change(&ctx, options, action, step).await;
    result.map(|_| no_content()).map_err(|failure| match failure.code() {
        "not-found" if is_user => failure.remedy(
            "`storctl session list` shows the users with a session, and `storctl token list` who created each token",
        ),
        _ => failure,
    })
}

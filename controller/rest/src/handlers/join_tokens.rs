//! Tokens to join the cluster with.

use axum::Extension;
use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use jiff::{SignedDuration, Timestamp};
use stor_api::name;
use stor_api::objects::{JoinToken, JoinTokenSpec, MemberRole};
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::command::NewToken;
use stor_cluster::cluster::Context;
use stor_pki::TokenError;

use crate::extract::{Body, Manner, Params};
use crate::problem::Failure;
use crate::response::{Answer, change};

/// How long a token is good: whoever installs a machine has the day for it.
const GOOD_FOR: SignedDuration = SignedDuration::from_hours(24);

impl From<TokenError> for Failure {
    fn from(error: TokenError) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", error.to_string())
    }
}

/// Make a token with which one node or controller can join, once.
#[utoipa::path(post, path = "/api/v1/join-tokens", operation_id = "join_tokens_create", tag = "cluster", params(Manner),
    request_body = JoinTokenSpec,
    responses((status = 201, body = JoinToken, description = "The token is shown only now"),
        (status = "default", body = Problem)))]
pub(super) async fn create(
    Extension(ctx): Extension<Context>,
    Params(manner): Params<Manner>,
    Body(spec): Body<JoinTokenSpec>,
) -> Answer {
    let (kind, role) = match spec.role {
        MemberRole::Node => (name::Kind::Node, "node"),
        MemberRole::Controller => (name::Kind::Controller, "controller"),
    };
    name::check(kind, &spec.name).map_err(Failure::invalid)?;
    let pin = ctx.cluster().papers.authority().pin();
    let token = stor_pki::JoinToken::generate(pin)?;
    let expires = format!("{:.3}", Timestamp::now() + GOOD_FOR);
    let action = Action::AddToken(NewToken {
        id: token.id.to_string(),
        secret: token.secret.hash(),
        authority: Some(pin.to_string()),
        role: role.to_owned(),
        name: spec.name.clone(),
        expires: expires.clone(),
        tenant: None,
    });
    let step = format!("make a token for {role} {}", spec.name);
    change(&ctx, manner, action, step, |_| async {
        let made = JoinToken {
            role: spec.role,
            name: spec.name.clone(),
            token: token.reveal(),
            expires_at: expires,
        };
        Ok((StatusCode::CREATED, Json(made)).into_response())
    })
    .await
}

//! Handler for join tokens, with which nodes and controllers enroll in the cluster.

use axum::Extension;
use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use jiff::{SignedDuration, Timestamp};
use stor_api::name;
use stor_api::objects::{ControllerRole, DEFAULT_CONTROLLERS, JoinToken, JoinTokenSpec, MemberRole};
use stor_catalogue::enrollment::NewToken;
use stor_catalogue::{Action, Time, node};
use stor_cluster::cluster::Context;
use stor_pki::TokenError;

use crate::auth::authorize::Authorized;
use crate::extract::{Body, Mutation};
use crate::problem::Failure;
use crate::response::{HandlerResult, change};

/// Validity period of a join token. One day is enough to install a machine.
const JOIN_TOKEN_LIFETIME: SignedDuration = SignedDuration::from_hours(24);

impl From<TokenError> for Failure {
    fn from(error: TokenError) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, "internal", error.to_string())
    }
}

/// Keeps the role `join` from taking the place of a member. It adds controllers only to a cluster that lacks some,
/// because a controller gets the key of the CA.
async fn require_new_member(ctx: &Context, caller: &Authorized, spec: &JoinTokenSpec) -> Result<(), Failure> {
    let name = &spec.name;
    match spec.role {
        MemberRole::Node => {
            let found = node::node(ctx.read_view().await?.rows(), name).await?;
            let is_new = found.is_none_or(|node| node.version.is_none() && node.tenant.is_none());
            caller.limit_join(is_new, &format!("take the place of node {name}"))
        }
        MemberRole::Controller => {
            let mut voters = stor_cluster::reconcile::status::controllers(ctx.cluster());
            voters.retain(|one| one.role != ControllerRole::Learner);
            caller.limit_join(
                voters.iter().all(|one| one.name != *name),
                &format!("replace controller {name}"),
            )?;
            let deed = format!("add a controller to a cluster that has {DEFAULT_CONTROLLERS}");
            caller.limit_join(voters.len() < DEFAULT_CONTROLLERS, &deed)
        }
    }
}

pub(super) async fn create(
    Mutation(ctx, options): Mutation,
    Extension(caller): Extension<Authorized>,
    Body(spec): Body<JoinTokenSpec>,
) -> HandlerResult {
    let (kind, role) = match spec.role {
        MemberRole::Node => (name::Kind::Node, "node"),
        MemberRole::Controller => (name::Kind::Controller, "controller"),
    };
    name::check(kind, &spec.name).map_err(Failure::invalid)?;
    require_new_member(&ctx, &caller, &spec).await?;
    let pin = ctx.cluster().credentials.authority().pin();
    let token = stor_pki::JoinToken::generate(pin)?;
    let expires = Time::from(Timestamp::now() + JOIN_TOKEN_LIFETIME);
    let action = Action::AddToken(NewToken {
        id: token.id.to_string(),
        secret: token.secret.hash(),
        ca_fingerprint: Some(pin.to_string()),
        role: role.to_owned(),
        name: spec.name.clone(),
        expires: expires.clone(),
        tenant: None,
    });
    let step = format!("create a join token for {role} {}", spec.name);
    change(&ctx, options, action, step).await?;
    let created = JoinToken {
        role: spec.role,
        name: spec.name.clone(),
        token: token.reveal(),
        expires_at: expires.to_string(),
    };
    Ok((StatusCode::CREATED, Json(created)).into_response())
}

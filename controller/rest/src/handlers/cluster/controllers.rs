//! Handlers for listing and removing controllers and for transferring leadership.

use axum::Extension;
use axum::Json;
use axum::response::IntoResponse;
use stor_api::objects::{Controller, ControllerRole, Page};
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::enrollment::RevokeJoinTokens;
use stor_catalogue::outcome::Kind;
use stor_cluster::cluster::Context;
use stor_cluster::reconcile::status::controllers;
use stor_raft::MembershipError;

use crate::extract::{ListParams, MutationOptions, NoParams, Params, PathParams};
use crate::problem::Failure;
use crate::response::{HandlerResult, no_content, paginate, plan};

/// List controllers.
#[utoipa::path(get, path = "/api/v1/controllers", operation_id = "controllers_list", tag = "controllers", params(ListParams),
    responses((status = 200, body = Page<Controller>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn list(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    // Confirm leadership first: only the current leader knows which controllers are online.
    ctx.read_view().await?;
    Ok(paginate(
        controllers(ctx.cluster()),
        &list,
        |controller: &Controller| controller.name.clone(),
    ))
}

async fn find(ctx: &Context, name: &str) -> Result<Controller, Failure> {
    ctx.read_view().await?;
    controllers(ctx.cluster())
        .into_iter()
        .find(|controller| controller.name == name)
        .ok_or_else(|| Failure::not_found(Kind::Controller, name))
}

/// Get a controller.
#[utoipa::path(get, path = "/api/v1/controllers/{controller}", operation_id = "controllers_get", tag = "controllers",
    params(("controller" = String, Path)),
    responses((status = 200, body = Controller), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn get(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    _: Params<NoParams>,
) -> HandlerResult {
    Ok(Json(find(&ctx, &name).await?).into_response())
}

impl From<MembershipError> for Failure {
    fn from(error: MembershipError) -> Self {
        match error {
            MembershipError::NotLeader { .. } => Self::no_leader(),
            MembershipError::Rejected { reason } | MembershipError::Postponed { reason } => {
                Self::conflict("refused", reason)
            }
            MembershipError::Timeout { .. } | MembershipError::Stopped { .. } => {
                Self::outcome_unknown(error.to_string())
            }
        }
    }
}

/// Builds the response for a change whose start is already in the audit log. A failure is recorded there too.
async fn finish_audited(ctx: &Context, change: &str, result: Result<(), MembershipError>) -> HandlerResult {
    match &result {
        // After a leader change, the new leader receives the request and records it again.
        Ok(()) | Err(MembershipError::NotLeader { .. }) => {}
        Err(error) => ctx.audit_failure(change, &error.to_string()).await,
    }
    result?;
    Ok(no_content())
}

/// Remove a controller from the cluster permanently.
#[utoipa::path(delete, path = "/api/v1/controllers/{controller}", operation_id = "controllers_delete", tag = "controllers",
    params(("controller" = String, Path), MutationOptions),
    responses((status = 204), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn delete(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    let controller = find(&ctx, &name).await?;
    // Check this before leadership is transferred, the audit log is written or tokens are revoked.
    ctx.cluster().raft.check_removable(controller.id).await?;
    if options.dry_run {
        let steps = vec![format!(
            "remove controller {name} from the cluster; it cannot rejoin with the same id"
        )];
        return Ok(plan(steps));
    }
    if controller.id == ctx.cluster().raft.me().id {
        // A leader does not remove itself. It transfers leadership, and the new leader handles the retried
        // request.
        let candidates = controllers(ctx.cluster());
        let successor = candidates
            .iter()
            .find(|other| other.id != controller.id && other.online && other.role == ControllerRole::Follower)
            .ok_or_else(|| {
                Failure::conflict(
                    "refused",
                    "no other controller is available to take over leadership",
                )
            })?;
        ctx.cluster().raft.transfer_leader(successor.id).await?;
        return Err(Failure::no_leader());
    }
    let change = format!("remove controller {name}");
    ctx.audit(&change).await?;
    // Revoke the join tokens for this name, which would otherwise let the controller rejoin.
    let role = "controller".to_owned();
    if let Err(rejection) = ctx
        .propose(Action::RevokeJoinTokens(RevokeJoinTokens { role, name }))
        .await?
    {
        ctx.audit_failure(&change, &rejection.to_string()).await;
        return Err(rejection.into());
    }
    let removed = ctx.cluster().raft.remove_member(controller.id).await;
    finish_audited(&ctx, &change, removed).await
}

/// Transfer leadership to a controller.
#[utoipa::path(post, path = "/api/v1/controllers/{controller}/transfer-leader", operation_id = "controllers_transfer_leader", tag = "controllers",
    params(("controller" = String, Path), MutationOptions),
    responses((status = 204), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn transfer_leader(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    let controller = find(&ctx, &name).await?;
    ctx.cluster().raft.check_transfer_target(controller.id).await?;
    if options.dry_run {
        let is_leader = controller.role == ControllerRole::Leader;
        let steps = if is_leader {
            Vec::new()
        } else {
            vec![format!("transfer leadership to controller {name}")]
        };
        return Ok(plan(steps));
    }
    // The controller already leads, possibly because of an earlier attempt of this request.
    if controller.role == ControllerRole::Leader {
        return Ok(no_content());
    }
    let change = format!("transfer leadership to controller {name}");
    ctx.audit(&change).await?;
    let moved = ctx.cluster().raft.transfer_leader(controller.id).await;
    finish_audited(&ctx, &change, moved).await
}

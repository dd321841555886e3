//! Handlers for listing and removing controllers and for transferring leadership.

use axum::Json;
use axum::response::IntoResponse;
use stor_api::objects::{Controller, ControllerRole};
use stor_catalogue::Action;
use stor_catalogue::enrollment::RevokeJoinTokens;
use stor_catalogue::outcome::Kind;
use stor_cluster::cluster::Context;
use stor_cluster::reconcile::status::controllers;
use stor_raft::MembershipError;

use crate::extract::{Change, List, Named};
use crate::problem::Failure;
use crate::response::{HandlerResult, no_content, paginate, plan};

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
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

pub(super) async fn get(Named(ctx, name): Named) -> HandlerResult {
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

pub(super) async fn delete(Change(ctx, name, options, _): Change) -> HandlerResult {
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

pub(super) async fn transfer_leader(Change(ctx, name, options, _): Change) -> HandlerResult {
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

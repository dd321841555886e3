//! Controllers: the list, removal and transfer of leadership.

use axum::Extension;
use axum::Json;
use axum::response::IntoResponse;
use stor_api::objects::{Controller, ControllerRole, Page};
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_cluster::cluster::https;
use stor_cluster::cluster::{Cluster, Context};
use stor_raft::{MemberInfo, MembershipError};

use crate::extract::{At, List, Manner, Nothing, Params};
use crate::problem::Failure;
use crate::response::{Answer, cut, done, plan};

/// The controllers as the leader sees them, by name.
pub(crate) fn controllers(cluster: &Cluster) -> Vec<Controller> {
    let applied = *cluster.raft.applied().borrow();
    let show = |member: MemberInfo| Controller {
        name: member.peer.name.clone(),
        id: member.peer.id,
        api_address: https(&member.peer.api_address),
        peer_address: https(&member.peer.peer_address),
        role: match (member.leader, member.voter) {
            (true, _) => ControllerRole::Leader,
            (false, true) => ControllerRole::Follower,
            (false, false) => ControllerRole::Learner,
        },
        online: member.leader || member.heard == Some(true),
        lag: if member.leader {
            Some(0)
        } else {
            member.matched.map(|at| applied.saturating_sub(at))
        },
    };
    let mut controllers: Vec<Controller> = cluster.raft.members().into_iter().map(show).collect();
    controllers.sort_by(|a, b| (&a.name, a.id).cmp(&(&b.name, b.id)));
    controllers
}

/// All controllers.
#[utoipa::path(get, path = "/api/v1/controllers", operation_id = "controllers_list", tag = "controllers", params(List),
    responses((status = 200, body = Page<Controller>), (status = "default", body = Problem)))]
pub(super) async fn list(Extension(ctx): Extension<Context>, Params(list): Params<List>) -> Answer {
    // Only a leader that still leads knows who is there.
    ctx.look().await?;
    Ok(cut(
        controllers(ctx.cluster()),
        &list,
        |controller: &Controller| controller.name.clone(),
    ))
}

async fn find(ctx: &Context, name: &str) -> Result<Controller, Failure> {
    ctx.look().await?;
    controllers(ctx.cluster())
        .into_iter()
        .find(|controller| controller.name == name)
        .ok_or_else(|| Failure::not_found(format!("controller {name}")))
}

/// One controller.
#[utoipa::path(get, path = "/api/v1/controllers/{controller}", operation_id = "controllers_get", tag = "controllers",
    params(("controller" = String, Path)),
    responses((status = 200, body = Controller), (status = "default", body = Problem)))]
pub(super) async fn get(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    _: Params<Nothing>,
) -> Answer {
    Ok(Json(find(&ctx, &name).await?).into_response())
}

impl From<MembershipError> for Failure {
    fn from(error: MembershipError) -> Self {
        match error {
            MembershipError::NotLeader { .. } => Self::no_leader(),
            MembershipError::Refused { reason } | MembershipError::Postponed { reason } => {
                Self::conflict("refused", reason)
            }
            MembershipError::Timeout { .. } | MembershipError::Stopped { .. } => {
                Self::undecided(error.to_string())
            }
        }
    }
}

/// Answers what became of a change that was noted before it began: that it failed is noted, too.
async fn ended(ctx: &Context, change: &str, result: Result<(), MembershipError>) -> Answer {
    match &result {
        // The next leader gets the request, and notes it anew.
        Ok(()) | Err(MembershipError::NotLeader { .. }) => {}
        Err(error) => ctx.note_failure(change, &error.to_string()).await,
    }
    result?;
    Ok(done())
}

/// Take a controller out of the cluster for good.
#[utoipa::path(delete, path = "/api/v1/controllers/{controller}", operation_id = "controllers_delete", tag = "controllers",
    params(("controller" = String, Path), Manner),
    responses((status = 204), (status = "default", body = Problem)))]
pub(super) async fn delete(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
) -> Answer {
    let controller = find(&ctx, &name).await?;
    // Before the leadership moves, and before anything is noted or ends.
    ctx.cluster().raft.check_removable(controller.id).await?;
    if manner.dry_run {
        let steps = vec![format!(
            "take controller {name} out of the cluster; it can't come back under its id"
        )];
        return Ok(plan(steps, Vec::new()));
    }
    if controller.id == ctx.cluster().raft.me().id {
        // A leader does not remove itself: the next one does it, when the request gets there.
        let heirs = controllers(ctx.cluster());
        let heir = heirs
            .iter()
            .find(|other| other.id != controller.id && other.online && other.role == ControllerRole::Follower)
            .ok_or_else(|| Failure::conflict("refused", "no other controller is there to lead"))?;
        ctx.cluster().raft.transfer_leader(heir.id).await?;
        return Err(Failure::no_leader());
    }
    let change = format!("take controller {name} out");
    ctx.note(&change).await?;
    // Whoever has a token for its name could come back with it.
    let role = "controller".to_owned();
    if let Err(refused) = ctx.propose(Action::EndTokens { role, name }).await? {
        ctx.note_failure(&change, &refused.to_string()).await;
        return Err(refused.into());
    }
    let removed = ctx.cluster().raft.remove_member(controller.id).await;
    ended(&ctx, &change, removed).await
}

/// Make a controller the leader.
#[utoipa::path(post, path = "/api/v1/controllers/{controller}/transfer-leader", operation_id = "controllers_transfer_leader", tag = "controllers",
    params(("controller" = String, Path), Manner),
    responses((status = 204), (status = "default", body = Problem)))]
pub(super) async fn transfer_leader(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
) -> Answer {
    let controller = find(&ctx, &name).await?;
    ctx.cluster().raft.check_heir(controller.id).await?;
    if manner.dry_run {
        let leads = controller.role == ControllerRole::Leader;
        let steps = if leads {
            Vec::new()
        } else {
            vec![format!("make controller {name} the leader")]
        };
        return Ok(plan(steps, Vec::new()));
    }
    // Asked again: what came before was done, or nothing is to be done.
    if controller.role == ControllerRole::Leader {
        return Ok(done());
    }
    let change = format!("make controller {name} the leader");
    ctx.note(&change).await?;
    let moved = ctx.cluster().raft.transfer_leader(controller.id).await;
    ended(&ctx, &change, moved).await
}

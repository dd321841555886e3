//! Controllers, status and events.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::response::IntoResponse;
use serde::Deserialize;
use stor_api::objects::{Check, Controller, ControllerRole, Event, Page, Status};
use stor_api::problem::Problem;
use stor_raft::{MemberInfo, MembershipError};

use crate::response::{Answer, cut, done, plan};
use crate::extract::{At, List, Manner, Nothing, Params};
use crate::problem::Failure;
use stor_catalogue::Action;
use stor_catalogue::command::Leaving;
use stor_catalogue::load::{self, Which};
use stor_catalogue::snapshot;
use stor_cluster::cluster::Cluster;
use stor_cluster::reconcile::{self, drain_and_rebuild};
use stor_cluster::session::https;
use stor_cluster::status;
use stor_cluster::security::ca_rotation;

/// Events of a page, unless the caller wants another number.
const EVENTS: u64 = 500;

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
pub(crate) async fn list(State(cluster): State<Arc<Cluster>>, Params(list): Params<List>) -> Answer {
    // Only a leader that still leads knows who is there.
    cluster.look().await?;
    Ok(cut(controllers(&cluster), &list, |controller: &Controller| {
        controller.name.clone()
    }))
}

async fn find(cluster: &Cluster, name: &str) -> Result<Controller, Failure> {
    cluster.look().await?;
    controllers(cluster)
        .into_iter()
        .find(|controller| controller.name == name)
        .ok_or_else(|| Failure::not_found(format!("controller {name}")))
}

/// One controller.
#[utoipa::path(get, path = "/api/v1/controllers/{controller}", operation_id = "controllers_get", tag = "controllers",
    params(("controller" = String, Path)),
    responses((status = 200, body = Controller), (status = "default", body = Problem)))]
pub(crate) async fn get(
    State(cluster): State<Arc<Cluster>>,
    At(name): At<String>,
    _: Params<Nothing>,
) -> Answer {
    Ok(Json(find(&cluster, &name).await?).into_response())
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
async fn ended(cluster: &Cluster, change: &str, result: Result<(), MembershipError>) -> Answer {
    match &result {
        // The next leader gets the request, and notes it anew.
        Ok(()) | Err(MembershipError::NotLeader { .. }) => {}
        Err(error) => cluster.note_failure(change, &error.to_string()).await,
    }
    result?;
    Ok(done())
}

/// Take a controller out of the cluster for good.
#[utoipa::path(delete, path = "/api/v1/controllers/{controller}", operation_id = "controllers_delete", tag = "controllers",
    params(("controller" = String, Path), Manner),
    responses((status = 204), (status = "default", body = Problem)))]
pub(crate) async fn delete(
    State(cluster): State<Arc<Cluster>>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
) -> Answer {
    let controller = find(&cluster, &name).await?;
    // Before the leadership moves, and before anything is noted or ends.
    cluster.raft.check_removable(controller.id).await?;
    if manner.dry_run {
        let steps = vec![format!(
            "take controller {name} out of the cluster; it can't come back under its id"
        )];
        return Ok(plan(steps, Vec::new()));
    }
    if controller.id == cluster.raft.me().id {
        // A leader does not remove itself: the next one does it, when the request gets there.
        let heirs = controllers(&cluster);
        let heir = heirs
            .iter()
            .find(|other| other.id != controller.id && other.online && other.role == ControllerRole::Follower)
            .ok_or_else(|| Failure::conflict("refused", "no other controller is there to lead"))?;
        cluster.raft.transfer_leader(heir.id).await?;
        return Err(Failure::no_leader());
    }
    let change = format!("take controller {name} out");
    cluster.note(&change).await?;
    // Whoever has a token for its name could come back with it.
    let role = "controller".to_owned();
    if let Err(refused) = cluster.propose(Action::EndTokens { role, name }).await? {
        cluster.note_failure(&change, &refused.to_string()).await;
        return Err(refused.into());
    }
    let removed = cluster.raft.remove_member(controller.id).await;
    ended(&cluster, &change, removed).await
}

/// Make a controller the leader.
#[utoipa::path(post, path = "/api/v1/controllers/{controller}/transfer-leader", operation_id = "controllers_transfer_leader", tag = "controllers",
    params(("controller" = String, Path), Manner),
    responses((status = 204), (status = "default", body = Problem)))]
pub(crate) async fn transfer_leader(
    State(cluster): State<Arc<Cluster>>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
) -> Answer {
    let controller = find(&cluster, &name).await?;
    cluster.raft.check_heir(controller.id).await?;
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
    cluster.note(&change).await?;
    let moved = cluster.raft.transfer_leader(controller.id).await;
    ended(&cluster, &change, moved).await
}

/// The cluster on one screen.
#[utoipa::path(get, path = "/api/v1/status", operation_id = "controllers_status", tag = "cluster",
    responses((status = 200, body = Status), (status = "default", body = Problem)))]
pub(crate) async fn status(State(cluster): State<Arc<Cluster>>, _: Params<Nothing>) -> Answer {
    let mut look = cluster.look().await?;
    let cluster_id = load::cluster_id(look.rows())
        .await?
        .map(|id| id.to_string())
        .unwrap_or_default();
    let nodes = load::nodes(look.rows()).await?;
    let pools = load::pools(look.rows()).await?;
    let rows = load::volumes_which(look.rows(), Which::All).await?;
    let history = load::history(look.rows()).await?;
    let left = load::tombstones(look.rows(), None).await?;
    let snapshots = snapshot::snapshots(look.rows(), snapshot::Which::All).await?;
    let leaving = nodes.iter().filter_map(|node| {
        let lost = node.leaving? == Leaving::Lost;
        let node = node.name.clone();
        Some(drain_and_rebuild::Empty { node, lost })
    });
    let leaving: Vec<_> = leaving.collect();
    let emptying = if leaving.is_empty() {
        Vec::new()
    } else {
        reconcile::plan_emptying(&mut look, &leaving).await?
    };
    let authority = ca_rotation::progress(&cluster, &mut look).await?;
    let seen = &look.seen;
    let status = status::status(status::Facts {
        cluster_id,
        controllers: controllers(&cluster),
        nodes: &nodes.iter().map(|row| status::node(row, seen)).collect::<Vec<_>>(),
        pools: &pools.iter().map(|row| status::pool(row, seen)).collect::<Vec<_>>(),
        rows: &rows,
        volumes: &rows.iter().map(|row| status::volume(row, seen)).collect::<Vec<_>>(),
        tombstones: &left
            .iter()
            .map(|row| status::tombstone(row, seen))
            .collect::<Vec<_>>(),
        snapshots: &snapshots,
        seen,
        node_rows: &nodes,
        emptying: &emptying,
        history,
        authority: Some(&authority),
    });
    Ok(Json(status).into_response())
}

/// Where the catalogue and what nodes hold are not the same, each with a remedy.
#[utoipa::path(get, path = "/api/v1/differences", operation_id = "controllers_differences", tag = "cluster", params(List),
    responses((status = 200, body = Page<Check>), (status = "default", body = Problem)))]
pub(crate) async fn differences(State(cluster): State<Arc<Cluster>>, Params(list): Params<List>) -> Answer {
    let mut look = cluster.look().await?;
    let nodes = load::nodes(look.rows()).await?;
    let volumes = load::volumes_which(look.rows(), Which::All).await?;
    let snapshots = snapshot::snapshots(look.rows(), snapshot::Which::All).await?;
    let found = status::differences(&nodes, &volumes, &snapshots, &look.seen);
    Ok(cut(found, &list, status::place))
}

/// Which events.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(crate) struct After {
    /// Only those with a higher number.
    #[serde(default)]
    #[param(required = false)]
    after: u64,
    /// At most this many, up to 1000.
    #[serde(default, deserialize_with = "crate::extract::limit")]
    #[param(value_type = u64, minimum = 1, maximum = 1000, required = false)]
    limit: Option<u64>,
}

/// Events, oldest first; `?watch=1` streams them as they happen (server-sent events). The newest 10,000 are kept.
#[utoipa::path(get, path = "/api/v1/events", operation_id = "controllers_events", tag = "cluster", params(After),
    responses((status = 200, body = Page<Event>), (status = "default", body = Problem)))]
pub(crate) async fn events(State(cluster): State<Arc<Cluster>>, Params(query): Params<After>) -> Answer {
    let limit = query.limit.unwrap_or(EVENTS);
    let mut look = cluster.look().await?;
    let rows = load::events(look.rows(), query.after, limit + 1).await?;
    let mut items: Vec<Event> = rows.iter().map(status::event).collect();
    let more = items.len() as u64 > limit;
    items.truncate(usize::try_from(limit).unwrap_or(usize::MAX));
    let next = items.last().filter(|_| more).map(|event| event.seq.to_string());
    Ok(Json(Page { items, next }).into_response())
}

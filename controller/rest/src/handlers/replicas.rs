//! Replicas that are added to a volume, taken away, or moved.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use stor_api::objects::{ReplicaSpec, Volume};
use stor_api::problem::Problem;
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::Member;

use crate::response::{Answer, plan};
use crate::extract::{At, Body, Manner, Params};
use crate::problem::Failure;
use super::volumes::{NO_PLACEMENT, need, planner_nodes, reasons, show_volume, verdicts};
use stor_catalogue::command::Placement;
use stor_catalogue::row;
use stor_catalogue::{Action, Outcome, Refused, load};
use stor_cluster::cluster::{Cluster, Look};
use stor_cluster::placement as planner;
use stor_cluster::status;

/// Placements that others overtook before one is given up.
const ATTEMPTS: u32 = 8;

/// Give a volume one more replica; with `replaces` it takes the place of that one, which leaves when the new one is in
/// sync: the number of copies in sync never falls. The volume may be in use.
#[utoipa::path(post, path = "/api/v1/volumes/{volume}/replicas", operation_id = "replicas_create", tag = "volumes",
    params(("volume" = String, Path), Manner), request_body = ReplicaSpec,
    responses((status = 201, body = Volume, description = "Look at its replicas until it is in sync"),
        (status = 200, body = Volume, description = "It is being replaced already"),
        (status = "default", body = Problem)))]
pub(crate) async fn create(
    State(cluster): State<Arc<Cluster>>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
    Body(spec): Body<ReplicaSpec>,
) -> Answer {
    for _ in 0..ATTEMPTS {
        let mut look = cluster.look().await?;
        let volume = need(&mut look, &name).await?;
        if is_under_way(&volume, &spec)? {
            drop(look);
            if manner.dry_run {
                return Ok(plan(Vec::new(), Vec::new()));
            }
            return show_volume(&cluster, &name, StatusCode::OK).await;
        }
        let (placement, placed) = place(&mut look, &volume, &spec).await?;
        let steps = steps(&volume, &spec, &placement);
        let action = Action::PlaceReplica {
            volume: volume.row.volume,
            placement,
            replaces: spec.replaces.map(ReplicaId),
        };
        if manner.dry_run {
            let steps = match look.check(&action).await?? {
                Outcome::Unchanged => Vec::new(),
                Outcome::Created | Outcome::Changed | Outcome::Row(_) => steps,
            };
            return Ok(plan(steps, placed));
        }
        drop(look);
        match cluster.propose(action).await? {
            Ok(Outcome::Unchanged) => return show_volume(&cluster, &name, StatusCode::OK).await,
            Ok(_) => return show_volume(&cluster, &name, StatusCode::CREATED).await,
            Err(Refused::PlacementStale { .. }) => {}
            Err(refused) => return Err(refused.into()),
        }
    }
    Err(Refused::PlacementStale {
        why: "other volumes were placed at the same time, again and again".into(),
    }
    .into())
}

/// Whether another replica takes the place of that one already, where it was asked for.
fn is_under_way(volume: &row::Volume, spec: &ReplicaSpec) -> Result<bool, Failure> {
    let mut places = volume.places.iter();
    let replaces =
        |place: &row::Place| place.replaces.is_some() && place.replaces == spec.replaces.map(ReplicaId);
    let Some((id, place)) = places.find(|(_, place)| replaces(place)) else {
        return Ok(false);
    };
    let node = volume
        .row
        .replicas
        .get(id)
        .map_or("", |member| member.node.as_str());
    let agrees = |wanted: &Option<String>, is: &str| wanted.as_ref().is_none_or(|wanted| wanted == is);
    if agrees(&spec.node, node) && agrees(&spec.pool, &place.pool) {
        return Ok(true);
    }
    let (name, pool) = (&volume.name, &place.pool);
    let title = format!("the replica of volume {name} is on its way to node {node} (pool {pool}) already");
    Err(Failure::conflict("exists", title)
        .because("One replica can take the place of another, not two.")
        .remedy(format!(
            "wait until it is there, or give it up first: storctl replica remove {name} --id {id}"
        )))
}

type Verdicts = Vec<stor_api::objects::PlacementVerdict>;

async fn place(
    look: &mut Look,
    volume: &row::Volume,
    spec: &ReplicaSpec,
) -> Result<(Placement, Verdicts), Failure> {
    let replaces = spec.replaces.map(ReplicaId);
    if let Some(old) = replaces.filter(|old| !volume.row.replicas.contains_key(old)) {
        return Err(Failure::not_found(format!(
            "replica {old} of volume {}",
            volume.name
        )));
    }
    if let Some(node) = &spec.node
        && load::node(look.rows(), node).await?.is_none()
    {
        return Err(Failure::not_found(format!("node {node}")));
    }
    let class = match &volume.wish.class {
        Some(class) => load::class(look.rows(), class).await?.map(|class| class.wish),
        None => None,
    };
    let asked = planner::Asked {
        node: spec.node.clone(),
        pool: spec.pool.clone(),
        replaces,
    };
    let nodes = planner_nodes(look).await?;
    let refused = |said: Vec<planner::Verdict>| {
        Failure::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            NO_PLACEMENT,
            format!("no node can take a further replica of volume {}", volume.name),
        )
        .because(reasons(&said))
        .remedy("add or bring back a node or pool that satisfies the rules")
        .placement(verdicts(said))
    };
    let found = planner::further(volume, class.as_ref(), &asked, &nodes);
    let found = found.map_err(|refusal| refused(refusal.verdicts))?;
    let said = found.verdicts.clone();
    let placement = planner::placed(found).ok_or_else(|| refused(said.clone()))?;
    Ok((placement, verdicts(said)))
}

fn steps(volume: &row::Volume, spec: &ReplicaSpec, placement: &Placement) -> Vec<String> {
    let (node, pool) = (&placement.node, &placement.pool);
    let mut steps = vec![
        format!(
            "make a replica of volume {} in pool {pool} on node {node}",
            volume.name
        ),
        "copy to it what is used, while the volume goes on".to_owned(),
    ];
    let old = spec
        .replaces
        .and_then(|old| volume.row.replicas.get(&ReplicaId(old)));
    if let Some(old) = old {
        steps.push(format!(
            "let the replica on node {} go when the new one is in sync",
            old.node
        ));
    }
    steps
}

/// Take a replica away from a volume, which may be in use: its engine lets it go when nothing is lost by it.
#[utoipa::path(delete, path = "/api/v1/volumes/{volume}/replicas/{replica}", operation_id = "replicas_delete", tag = "volumes",
    params(("volume" = String, Path), ("replica" = u32, Path), Manner),
    responses((status = 202, body = Volume, description = "Gone once the volume does not list it any more"),
        (status = "default", body = Problem)))]
pub(crate) async fn delete(
    State(cluster): State<Arc<Cluster>>,
    At((name, replica)): At<(String, u32)>,
    Params(manner): Params<Manner>,
) -> Answer {
    let mut look = cluster.look().await?;
    let volume = need(&mut look, &name).await?;
    let replica = ReplicaId(replica);
    let Some(member) = volume.row.replicas.get(&replica) else {
        return Err(Failure::not_found(format!("replica {replica} of volume {name}")));
    };
    if !manner.force {
        refuse_loss(&volume, &[replica], &look)?;
    }
    let action = Action::LeaveReplica {
        volume: volume.row.volume,
        replica,
    };
    if manner.dry_run {
        let step = format!("take the replica on node {} away from volume {name}", member.node);
        let steps = match look.check(&action).await?? {
            Outcome::Unchanged => Vec::new(),
            Outcome::Created | Outcome::Changed | Outcome::Row(_) => vec![step],
        };
        return Ok(plan(steps, Vec::new()));
    }
    drop(look);
    cluster.propose(action).await??;
    show_volume(&cluster, &name, StatusCode::ACCEPTED).await
}

/// The last replicas that can be reached are not given away without being told so twice.
pub(crate) fn refuse_loss(volume: &row::Volume, gone: &[ReplicaId], look: &Look) -> Result<(), Failure> {
    let stays = |one: &stor_api::objects::Replica| gone.iter().all(|gone| gone.0 != one.id);
    let good = |one: &stor_api::objects::Replica| {
        stays(one) && one.state == stor_api::objects::ReplicaState::InSync && !one.leaving
    };
    let members = gone.iter().filter_map(|gone| volume.row.replicas.get(gone));
    // One that is behind may be all that is left.
    let nothing = members.into_iter().all(Member::is_new);
    if nothing || status::replicas(volume, &look.seen).iter().any(good) {
        return Ok(());
    }
    let title = format!(
        "no other replica of volume {} is in sync and can be reached",
        volume.name
    );
    Err(Failure::conflict("not-ready", title)
        .because("What only this one has would be lost.")
        .remedy("bring the other nodes back, or add a replica and wait until it is in sync"))
}

//! Adds, moves and removes the replicas of a volume.

use stor_api::objects::{PlacementVerdict, Plan, ReplicaSpec};
use stor_catalogue::command::Placement;
use stor_catalogue::{Action, Outcome, load, row};
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::Member;

use super::lookup::need_volume;
use super::placing::{inventory, no_placement, visible};
use super::{
    Done, Explanation, MAX_ATTEMPTS, OperationError, Options, Result, Running, contended, plan, preview,
    propose_placed,
};
use crate::cluster::{Context, Look};
use crate::{placement, status};

/// Adds a replica to a volume, optionally in place of another one.
pub fn add<'a>(ctx: &'a Context, name: &'a str, spec: &'a ReplicaSpec, options: Options) -> Running<'a> {
    Box::pin(async move {
        for _ in 0..MAX_ATTEMPTS {
            let mut look = ctx.look().await?;
            let volume = need_volume(&mut look, name).await?;
            if is_under_way(&volume, spec)? {
                return Ok(if options.dry_run {
                    Done::Planned(plan(Vec::new()))
                } else {
                    Done::Applied(Outcome::Unchanged)
                });
            }
            let (placement, verdicts) = place(&mut look, &volume, spec).await?;
            let steps = steps(&volume, spec, &placement);
            let action = Action::PlaceReplica {
                volume: volume.row.volume,
                placement,
                replaces: spec.replaces.map(ReplicaId),
            };
            if options.dry_run {
                return preview(
                    &mut look,
                    &action,
                    Plan {
                        steps,
                        placement: verdicts,
                    },
                )
                .await;
            }
            drop(look);
            if let Some(outcome) = propose_placed(ctx, action).await? {
                return Ok(Done::Applied(outcome));
            }
        }
        Err(contended())
    })
}

/// Marks a replica for removal. The volume's engine removes it as soon as no data is lost by that.
pub fn remove<'a>(ctx: &'a Context, name: &'a str, replica: ReplicaId, options: Options) -> Running<'a> {
    Box::pin(async move {
        let mut look = ctx.look().await?;
        let volume = need_volume(&mut look, name).await?;
        let Some(member) = volume.row.replicas.get(&replica) else {
            return Err(OperationError::NotFound(format!(
                "replica {replica} of volume {name}"
            )));
        };
        if !options.force {
            refuse_loss(&volume, &[replica], &look)?;
        }
        let action = Action::LeaveReplica {
            volume: volume.row.volume,
            replica,
        };
        if options.dry_run {
            let step = format!("take the replica on node {} away from volume {name}", member.node);
            return preview(&mut look, &action, plan(vec![step])).await;
        }
        drop(look);
        Ok(Done::Applied(ctx.propose(action).await??))
    })
}

/// Whether another replica takes the place of that one already, where it was asked for.
fn is_under_way(volume: &row::Volume, spec: &ReplicaSpec) -> Result<bool> {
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
    let detail = "One replica can take the place of another, not two.";
    let remedy =
        format!("wait until it is there, or give it up first: storctl replica remove {name} --id {id}");
    Err(OperationError::AlreadyMoving(Explanation::boxed(
        title, detail, remedy,
    )))
}

async fn place(
    look: &mut Look,
    volume: &row::Volume,
    spec: &ReplicaSpec,
) -> Result<(Placement, Vec<PlacementVerdict>)> {
    let replaces = spec.replaces.map(ReplicaId);
    if let Some(old) = replaces.filter(|old| !volume.row.replicas.contains_key(old)) {
        return Err(OperationError::NotFound(format!(
            "replica {old} of volume {}",
            volume.name
        )));
    }
    if let Some(node) = &spec.node
        && load::node(look.rows(), node).await?.is_none()
    {
        return Err(OperationError::NotFound(format!("node {node}")));
    }
    let class = match &volume.wish.class {
        Some(class) => load::class(look.rows(), class).await?.map(|class| class.wish),
        None => None,
    };
    let asked = placement::Asked {
        node: spec.node.clone(),
        pool: spec.pool.clone(),
        replaces,
    };
    let nodes = inventory(look).await?;
    let refused = |said: Vec<placement::Verdict>| {
        let title = format!("no node can take a further replica of volume {}", volume.name);
        no_placement(
            look,
            title,
            "add or bring back a node or pool that satisfies the rules",
            said,
        )
    };
    let found = placement::further(volume, class.as_ref(), &asked, &nodes);
    let found = found.map_err(|refusal| refused(refusal.verdicts))?;
    let said = found.verdicts.clone();
    let placement = placement::placed(found).ok_or_else(|| refused(said.clone()))?;
    Ok((placement, visible(look, said)))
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

/// The last replicas that can be reached are not given away without being told so twice.
pub fn refuse_loss(volume: &row::Volume, gone: &[ReplicaId], look: &Look) -> Result<()> {
    let stays = |one: &stor_api::objects::Replica| gone.iter().all(|gone| gone.0 != one.id);
    let good = |one: &stor_api::objects::Replica| {
        stays(one)
            && one.state == stor_api::objects::ReplicaState::InSync
            && !one.leaving
            && !status::is_rolled_back(volume, ReplicaId(one.id), &look.seen)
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
    let detail = "What only this one has would be lost.";
    let remedy = "bring the other nodes back, or add a replica and wait until it is in sync";
    Err(OperationError::LastReplica(Explanation::boxed(
        title, detail, remedy,
    )))
}

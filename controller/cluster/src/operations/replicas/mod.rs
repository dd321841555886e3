//! Adds, moves and removes the replicas of a volume.

pub(super) mod accept_rollback;
pub mod replica_count;
pub(super) mod replica_steps;
pub mod resync;

use stor_api::objects::{Consequence, ConsequenceKind};
use stor_api::objects::{PlacementVerdict, ReplicaSpec};
use stor_catalogue::class::StoredClassSpec;
use stor_catalogue::outcome::{Kind, Object};
use stor_catalogue::replica::{PlaceReplica, RemoveReplica, ReplicaLocation};
use stor_catalogue::volume::{Placement, Volume};
use stor_catalogue::{Action, Rejected, class, node};
use stor_decisions::placement;
use stor_decisions::verdict::{Doubt, Verdict};
use stor_replication::ids::ReplicaId;

use super::lookup::require_volume;
use super::placing::{inventory, no_placement, visible};
use super::{Attempt, Draft, OperationError, Options, Result, Running, run};
use crate::cluster::{Context, ReadView};
use crate::removal_guard::{Evidence, Risk, about_replicas};

/// Adds a replica to a volume, optionally in place of another one.
pub fn add<'a>(ctx: &'a Context, name: &'a str, spec: &'a ReplicaSpec, options: Options) -> Running<'a> {
    run(ctx, options, move |attempt| {
        Box::pin(async move {
            let view = attempt.view().await?;
            let volume = require_volume(view, name).await?;
            if is_already_moving(&volume, spec)? {
                return Ok(Draft::unchanged());
            }
            let (placement, decisions) = place(view, &volume, spec).await?;
            let steps = steps(&volume, spec, &placement);
            let action = Action::PlaceReplica(PlaceReplica {
                volume: volume.row.volume,
                placement,
                replaces: spec.replaces.map(ReplicaId),
            });
            Ok(Draft::new(action, steps).placed(decisions))
        })
    })
}

/// Marks a replica for removal. The volume's engine removes it as soon as that loses no data.
pub fn remove<'a>(ctx: &'a Context, name: &'a str, replica: ReplicaId, options: Options) -> Running<'a> {
    run(ctx, options, move |attempt| {
        Box::pin(draft_removal(attempt, name, replica, options))
    })
}

async fn draft_removal(
    attempt: &mut Attempt<'_>,
    name: &str,
    replica: ReplicaId,
    options: Options,
) -> Result<Draft> {
    let evidence = guard(attempt, name, &[replica]).await?;
    let view = attempt.view().await?;
    let volume = require_volume(view, name).await?;
    let Some(member) = volume.row.replicas.get(&replica) else {
        return Err(OperationError::NoReplica {
            volume: name.to_owned(),
            replica,
        });
    };
    let loss = reject_data_loss(&volume, &[replica], &evidence, options)?;
    let removal = Action::RemoveReplica(RemoveReplica {
        volume: volume.row.volume,
        replica,
    });
    let mut steps = vec![format!(
        "remove the replica on node {} from volume {name}",
        member.node
    )];
    let mut actions = Vec::new();
    let is_dead = !volume.row.in_sync().any(|id| id == replica) || !view.observations.online(&member.node);
    if is_dead && view.check(&removal).await?.is_ok() {
        let (class, nodes) = (class_of(view, &volume).await?, inventory(view).await?);
        actions.extend(placement::redirect_move(&volume, replica, class.as_ref(), &nodes));
        steps.extend(
            actions
                .first()
                .map(|_| "keep the replica that was being moved, beside its copy".to_owned()),
        );
    }
    actions.push(removal);
    Ok(Draft::of_several(actions, steps).with_consequences(loss))
}

/// The volume's class, unless it was deleted.
pub(super) async fn class_of(view: &mut ReadView, volume: &Volume) -> Result<Option<StoredClassSpec>> {
    Ok(match &volume.spec.class {
        Some(name) => class::class(view.rows(), name).await?.map(|class| class.spec),
        None => None,
    })
}

/// Whether the replica is already being moved to the requested location. Fails if it is being moved
/// elsewhere.
fn is_already_moving(volume: &Volume, spec: &ReplicaSpec) -> Result<bool> {
    let mut locations = volume.locations.iter();
    let replaces = |location: &ReplicaLocation| {
        location.replaces.is_some() && location.replaces == spec.replaces.map(ReplicaId)
    };
    let Some((id, location)) = locations.find(|(_, location)| replaces(location)) else {
        return Ok(false);
    };
    let node = volume
        .row
        .replicas
        .get(id)
        .map_or("", |member| member.node.as_str());
    let matches =
        |wanted: &Option<String>, actual: &str| wanted.as_ref().is_none_or(|wanted| wanted == actual);
    if matches(&spec.node, node) && matches(&spec.pool, &location.pool) {
        return Ok(true);
    }
    let (name, pool) = (&volume.name, &location.pool);
    let title = format!("the replica of volume {name} is already being moved to node {node} (pool {pool})");
    let detail = "A replica can have only one replacement at a time.";
    let remedy =
        format!("wait for the move to finish, or cancel it first: storctl replica remove {name} --id {id}");
    Err(OperationError::coded("exists", title, detail, remedy))
}

async fn place(
    view: &mut ReadView,
    volume: &Volume,
    spec: &ReplicaSpec,
) -> Result<(Placement, Vec<PlacementVerdict>)> {
    let replaces = spec.replaces.map(ReplicaId);
    if let Some(old) = replaces.filter(|old| !volume.row.replicas.contains_key(old)) {
        return Err(OperationError::NoReplica {
            volume: volume.name.clone(),
            replica: old,
        });
    }
    if let Some(node) = &spec.node
        && node::node(view.rows(), node).await?.is_none()
    {
        return Err(OperationError::not_found(Kind::Node, node));
    }
    let class = class_of(view, volume).await?;
    let constraints = placement::ReplicaConstraints {
        node: spec.node.clone(),
        pool: spec.pool.clone(),
        replaces,
    };
    let nodes = inventory(view).await?;
    let refused = |decisions: Vec<placement::Decision>| {
        let title = format!(
            "cannot add a replica to volume {}: no node can hold it",
            volume.name
        );
        no_placement(
            view,
            title,
            "add a node or pool that satisfies the placement rules, or bring one back online",
            decisions,
        )
    };
    let found = placement::place_additional(volume, class.as_ref(), &constraints, &nodes);
    let found = found.map_err(|rejection| refused(rejection.decisions))?;
    let decisions = found.decisions.clone();
    let placement = placement::single_placement(found).ok_or_else(|| refused(decisions.clone()))?;
    Ok((placement, visible(view, decisions)))
}

fn steps(volume: &Volume, spec: &ReplicaSpec, placement: &Placement) -> Vec<String> {
    let (node, pool) = (&placement.node, &placement.pool);
    let mut steps = vec![
        format!(
            "create a replica of volume {} in pool {pool} on node {node}",
            volume.name
        ),
        "copy the allocated data to it while the volume stays available".to_owned(),
    ];
    let old = spec
        .replaces
        .and_then(|old| volume.row.replicas.get(&ReplicaId(old)));
    if let Some(old) = old {
        steps.push(format!(
            "remove the replica on node {} when the new replica is in sync",
            old.node
        ));
    }
    steps
}

/// Acquires the removal guard for the replicas of a volume, except those that are known to be `removed`.
pub(super) async fn guard(attempt: &mut Attempt<'_>, name: &str, removed: &[ReplicaId]) -> Result<Evidence> {
    let volume = require_volume(attempt.view().await?, name).await?;
    Ok(attempt.guard(about_replicas(&volume, removed)).await)
}

/// Rejects the removal of replicas if no good one would remain. Force overrides that. In a protected volume, it only
/// decides between replicas that differ.
/// With force, it returns the loss for the plan instead.
pub(super) fn reject_data_loss(
    volume: &Volume,
    removed: &[ReplicaId],
    evidence: &Evidence,
    options: Options,
) -> Result<Option<Consequence>> {
    let Err(risk) = evidence.check_removal(volume, removed) else {
        return Ok(None);
    };
    let name = &volume.name;
    let loss = |message: String| {
        Ok(Some(
            ConsequenceKind::DeletesData
                .because(message)
                .about(volume.row.volume),
        ))
    };
    match risk {
        Risk::NotGood(objection) if objection.verdict == Verdict::Suspect(Doubt::Differs) => {
            if options.force {
                return loss(format!(
                    "The replicas of volume {name} differ, and the only correct one may be given up."
                ));
            }
            return Err(OperationError::state(
                format!("this might be the only correct replica of volume {name}"),
                format!(
                    "Its replicas {}.",
                    volume.describe_mismatches().unwrap_or_default()
                ),
                "repair the mismatches first, or add --force if you know that this replica is the damaged one",
            ));
        }
        _ if options.force && !volume.protected => {
            return loss(format!(
                "No good replica of volume {name} is known to remain, so its data may be lost."
            ));
        }
        _ if options.force => {
            return Err(Rejected::Protected {
                object: Object::new(Kind::Volume, name),
            }
            .into());
        }
        Risk::NotGood(objection) => {
            return Err(OperationError::coded(
                "not-ready",
                format!("no good replica of volume {name} would remain"),
                format!(
                    "The {}, so this one may have the only good copy of some sectors.",
                    objection.reason
                ),
                objection.remedy,
            ));
        }
        Risk::NoneUsable => {}
    }
    let title = format!(
        "no other replica of volume {} is in sync and reachable",
        volume.name
    );
    let detail =
        "No node has confirmed that it can read one. Data that exists only on this replica would be lost.";
    let remedy =
        "bring the other nodes and their pools back online, or add a replica and wait until it is in sync";
    Err(OperationError::coded("not-ready", title, detail, remedy))
}

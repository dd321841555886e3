//! Execution and description of planned additions and removals of replicas.

use stor_catalogue::{Action, row};
use stor_replication::ids::ReplicaId;

use super::{Result, propose_placed};
use crate::cluster::Context;
use crate::placement::Step;

/// The replicas that `steps` remove.
pub(super) fn removed_by(steps: &[Step]) -> Vec<ReplicaId> {
    let removed = steps.iter().filter_map(|step| match step {
        Step::Remove(replica) => Some(*replica),
        Step::Place(..) => None,
    });
    removed.collect()
}

/// The command that carries out `step`.
pub(super) fn action_for(volume: &row::Volume, step: &Step) -> Action {
    let volume = volume.row.volume;
    match step.clone() {
        Step::Place(placement, replaces) => Action::PlaceReplica {
            volume,
            placement,
            replaces,
        },
        Step::Remove(replica) => Action::RemoveReplica { volume, replica },
    }
}

/// Proposes the actions in order. Returns `false` as soon as the placement of one of them is stale.
pub(super) async fn propose_all(ctx: &Context, actions: Vec<Action>) -> Result<bool> {
    for action in actions {
        if propose_placed(ctx, action).await?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Describes each step for a dry run.
pub(super) fn describe_steps(volume: &row::Volume, steps: &[Step]) -> Vec<String> {
    let node = |replica| {
        let member = volume.row.replicas.get(&replica);
        member.map_or("?", |member| member.node.as_str())
    };
    let describe = |step: &Step| match step {
        Step::Place(placement, old) => {
            let (pool, new) = (&placement.pool, &placement.node);
            let replacing = old.map_or_else(String::new, |old| {
                format!(", replacing the replica on node {}", node(old))
            });
            format!("create a replica in pool {pool} on node {new}{replacing}")
        }
        Step::Remove(replica) => format!("remove the replica on node {}", node(*replica)),
    };
    steps.iter().map(describe).collect()
}

//! Checks, execution and description of planned additions and removals of replicas.

use stor_api::objects::Consequence;
use stor_catalogue::replica::{PlaceReplica, RemoveReplica};
use stor_catalogue::volume::Volume;
use stor_catalogue::{Action, Rejected};
use stor_decisions::placement::Step;
use stor_replication::ids::ReplicaId;
use stor_replication::volume_row::{Change, MAX_REPLICAS, SyncState, decide};

use crate::cluster::ReadView;
use crate::operations::replicas::reject_data_loss;
use crate::operations::{OperationError, Options, Result};
use crate::removal_guard::Evidence;

/// The replicas that `steps` remove.
fn removed_by(steps: &[Step]) -> Vec<ReplicaId> {
    let removed = steps.iter().filter_map(|step| match step {
        Step::Remove(replica) => Some(*replica),
        Step::Place(..) => None,
    });
    removed.collect()
}

/// The command that carries out `step`.
pub(in crate::operations) fn action_for(volume: &Volume, step: &Step) -> Action {
    let volume = volume.row.volume;
    match step.clone() {
        Step::Place(placement, replaces) => Action::PlaceReplica(PlaceReplica {
            volume,
            placement,
            replaces,
        }),
        Step::Remove(replica) => Action::RemoveReplica(RemoveReplica { volume, replica }),
    }
}

/// Describes each step for a dry run.
pub(in crate::operations) fn describe_steps(volume: &Volume, steps: &[Step]) -> Vec<String> {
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

/// Rejects steps that could lose data, or that the catalogue would reject after the new settings are recorded.
/// `min_in_sync` is the minimum that those settings have. Returns what force has overridden.
pub(in crate::operations) async fn check_steps(
    view: &mut ReadView,
    volume: &Volume,
    steps: &[Step],
    min_in_sync: u8,
    evidence: &Evidence,
    options: Options,
) -> Result<Option<Consequence>> {
    let name = &volume.name;
    let removed = removed_by(steps);
    if let Some(first @ Step::Place(..)) = steps.first() {
        if volume.row.replicas.len() + steps.len() - removed.len() > MAX_REPLICAS {
            return Err(OperationError::state(
                format!("cannot add replicas to volume {name} now"),
                format!(
                    "Together with those that are being moved or removed, it would have more than {MAX_REPLICAS}."
                ),
                format!("wait until they are gone: storctl replica list {name}"),
            ));
        }
        view.check(&action_for(volume, first)).await??;
    }
    let mut members = removed.iter().filter_map(|id| volume.row.replicas.get(id));
    if let Some(mismatches) = volume.describe_mismatches().filter(|_| !options.force)
        && members.any(|member| member.state == SyncState::InSync)
    {
        return Err(OperationError::state(
            format!(
                "cannot choose a replica of volume {name} to remove, because it might be the correct one"
            ),
            format!("Its replicas {mismatches}."),
            format!(
                "repair the mismatches first, or choose the replica: storctl replica remove {name} --node NODE"
            ),
        ));
    }
    let loss = reject_data_loss(volume, &removed, evidence, options)?;
    let mut row = volume.row.clone();
    row.min_in_sync = row.min_in_sync.min(min_in_sync);
    for replica in removed {
        row = decide(&row, &Change::RequestRemoval { replica }).map_err(|rejection| Rejected::View {
            rejection,
            row: Box::new(volume.row.clone()),
        })?;
    }
    Ok(loss)
}

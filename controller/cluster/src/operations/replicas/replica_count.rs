//! Change of a volume's replica count. It records the count first and then adds or removes replicas, with one
//! command each. A repeated request continues with the remaining steps.

use stor_api::objects::ReplicaCountChange;
use stor_catalogue::volume::{ReplicaCount, SetReplicaCount, Volume};
use stor_catalogue::{Action, Outcome};
use stor_decisions::placement::{self, Step};

use crate::cluster::{Context, ReadView};
use crate::operations::lookup::require_volume;
use crate::operations::placing::{inventory, no_placement};
use crate::operations::replicas::replica_steps::{action_for, check_steps, describe_steps};
use crate::operations::replicas::{class_of, guard};
use crate::operations::volumes::volume_create::{check_replicas, min_in_sync};
use crate::operations::{Attempt, Draft, OperationError, Options, Result, Running, run};

/// Sets the number of replicas of a volume. With `expect`, only if the volume has that revision.
pub fn set<'a>(
    ctx: &'a Context,
    name: &'a str,
    wanted: &'a ReplicaCountChange,
    expect: Option<u64>,
    options: Options,
) -> Running<'a> {
    run(ctx, options, move |attempt| {
        Box::pin(draft(attempt, name, wanted, expect, options))
    })
}

async fn draft(
    attempt: &mut Attempt<'_>,
    name: &str,
    wanted: &ReplicaCountChange,
    expect: Option<u64>,
    options: Options,
) -> Result<Draft> {
    let (replicas, expect) = (
        usize::from(check_replicas(wanted.replicas)?),
        attempt.expected(expect),
    );
    let evidence = guard(attempt, name, &[]).await?;
    let view = attempt.view().await?;
    let volume = require_volume(view, name).await?;
    let class = class_of(view, &volume).await?;
    let desired = placement::placement_spec(&volume.spec, volume.class_rules(class.as_ref())).replicas;
    let count = with_min_in_sync(&volume, desired, wanted)?;
    let record = Action::SetReplicaCount(SetReplicaCount {
        name: name.to_owned(),
        expect,
        count,
    });
    let recorded = view.check(&record).await?? == Outcome::Unchanged;

    // Plan all steps first, so that a change that cannot finish is never started.
    let nodes = inventory(view).await?;
    let usable = evidence.usable_replicas(&volume);
    let steps = placement::plan_replica_count(&volume, class.as_ref(), replicas, &usable, &nodes)
        .map_err(|rejection| no_place(view, name, rejection))?;
    let loss = check_steps(view, &volume, &steps, count.min_in_sync, &evidence, options).await?;

    let same_minimum = wanted.min_in_sync.is_none() && count.min_in_sync == volume.row.min_in_sync;
    if steps.is_empty() && (recorded || desired == replicas && same_minimum) {
        return Ok(Draft::unchanged());
    }
    let mut actions = vec![record];
    actions.extend(steps.iter().map(|step| action_for(&volume, step)));
    Ok(Draft::of_several(actions, describe(&volume, count, &steps)).with_consequences(loss))
}

/// The volume's minimum of in-sync replicas, if a user chose it. `desired` is the volume's replica count.
pub(in crate::operations) fn chosen_min_in_sync(volume: &Volume, desired: usize) -> Option<u8> {
    let policy = volume.min_in_sync_policy;
    let current = policy.target.unwrap_or(volume.row.min_in_sync);
    // Older versions did not record `volume set --min-in-sync`, so a minimum that is no default counts too.
    let counts = [desired, placement::staying_replicas(volume).len()];
    let is_default = counts
        .into_iter()
        .any(|count| min_in_sync(None, count).is_ok_and(|min| min == current));
    let is_explicit = policy
        .explicit
        .unwrap_or(volume.spec.min_in_sync.is_some() || !is_default);
    is_explicit.then_some(current)
}

/// Chooses the minimum of in-sync replicas: the requested one, else the volume's explicit one, else the default
/// for the new count. `desired` is the volume's count before the change.
fn with_min_in_sync(volume: &Volume, desired: usize, wanted: &ReplicaCountChange) -> Result<ReplicaCount> {
    let (chosen, replicas) = (chosen_min_in_sync(volume, desired), wanted.replicas);
    if let Some(current) = chosen.filter(|current| wanted.min_in_sync.is_none() && *current > replicas) {
        let name = &volume.name;
        return Err(OperationError::state(
            format!("cannot set the replica count of volume {name} to {replicas}"),
            format!("Its min-in-sync was set to {current}, and I/O is suspended with fewer replicas."),
            format!("lower both: storctl volume set {name} --replicas {replicas} --min-in-sync {replicas}"),
        ));
    }
    let explicit = wanted.min_in_sync.or(chosen);
    Ok(ReplicaCount {
        replicas,
        min_in_sync: min_in_sync(explicit, usize::from(replicas))?,
        explicit: explicit.is_some(),
    })
}

fn no_place(view: &ReadView, name: &str, rejection: placement::Rejection) -> OperationError {
    let title = format!(
        "cannot set the replica count of volume {name}: only {} of {} replicas can be placed",
        rejection.possible, rejection.wanted
    );
    let remedy = "add a node or pool that satisfies the placement rules, uncordon one or bring one back online, \
         or request fewer replicas";
    no_placement(view, title, remedy, rejection.decisions)
}

fn describe(volume: &Volume, count: ReplicaCount, steps: &[Step]) -> Vec<String> {
    let (current, min) = (volume.row.min_in_sync, count.min_in_sync);
    let mut lines = vec![format!(
        "set the replica count of volume {} to {}",
        volume.name, count.replicas
    )];
    lines.extend((min < current).then(|| format!("lower min-in-sync from {current} to {min}")));
    lines.extend(describe_steps(volume, steps));
    lines.extend(
        (min > current)
            .then(|| format!("raise min-in-sync from {current} to {min} when all replicas are in sync")),
    );
    lines
}

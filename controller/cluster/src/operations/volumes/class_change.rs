//! Class change of a volume. It changes the rules first and then the replicas, with one command each. A
//! repeated request continues with the remaining steps.

use stor_catalogue::outcome::Kind;
use stor_catalogue::volume::{ChangeVolumeClass, ReplicaCount, SetMinInSync, SetReplicaCount, Volume};
use stor_catalogue::{Action, class};
use stor_decisions::placement;

use crate::operations::lookup::require_volume;
use crate::operations::placing::{inventory, no_placement};
use crate::operations::replicas::replica_count::chosen_min_in_sync;
use crate::operations::replicas::replica_steps::{action_for, check_steps, describe_steps};
use crate::operations::replicas::{class_of, guard};
use crate::operations::volumes::volume_create::min_in_sync;
use crate::operations::{Attempt, Draft, Explanation, OperationError, Options, Result};

/// `wanted_min` replaces the minimum of in-sync replicas that was chosen for the volume.
pub(in crate::operations) async fn draft(
    attempt: &mut Attempt<'_>,
    name: &str,
    (class, wanted_min): (&str, Option<u8>),
    expect: Option<u64>,
    options: Options,
) -> Result<Draft> {
    let expect = attempt.expected(expect);
    let evidence = guard(attempt, name, &[]).await?;
    let view = attempt.view().await?;
    let volume = require_volume(view, name).await?;
    crate::operations::volumes::ceiling::check_class(view, volume.spec.class.as_deref(), Some(class)).await?;
    let found = class::class(view.rows(), class).await?;
    let rules = found
        .ok_or_else(|| OperationError::not_found(Kind::Class, class))?
        .spec;
    let target = Volume {
        spec: volume.spec.with_class(class),
        pinned_class: None,
        ..volume.clone()
    };
    let nodes = inventory(view).await?;
    // Plan all steps first, so that a change that cannot finish is never started.
    let usable = evidence.usable_replicas(&volume);
    let steps = placement::plan_class_change(&target, &rules, &usable, &nodes).map_err(|rejection| {
        let title = format!("cannot change volume {name} to class {class}: no node can hold a new replica");
        let remedy = "add a node or pool that satisfies the rules of the class, or bring one back online";
        no_placement(view, title, remedy, rejection.decisions)
    })?;
    let old_class = class_of(view, &volume).await?;
    let desired = placement::placement_spec(&volume.spec, volume.class_rules(old_class.as_ref())).replicas;
    let chosen = match wanted_min {
        Some(_) => Some(min_in_sync(wanted_min, usize::from(rules.replicas))?),
        None => chosen_min_in_sync(&volume, desired),
    };
    let min = chosen.unwrap_or(min_in_sync(None, usize::from(rules.replicas))?);
    let loss = check_steps(view, &volume, &steps, min.min(rules.replicas), &evidence, options).await?;
    if min > rules.replicas {
        let replicas = rules.replicas;
        return Err(OperationError::Malformed(Explanation::boxed(
            format!("cannot change volume {name} to class {class}"),
            format!("Its min-in-sync was set to {min}, and the replica count of the class is {replicas}."),
            format!("change both: storctl volume set {name} --class {class} --min-in-sync {replicas}"),
        )));
    }
    let change = Action::ChangeVolumeClass(ChangeVolumeClass {
        name: name.to_owned(),
        expect,
        class: class.to_owned(),
    });
    let mut actions = vec![change];
    // Cap a default minimum at the current number of in-sync replicas. A higher minimum would suspend writes.
    let (name, capped) = (
        name.to_owned(),
        min.min(u8::try_from(volume.row.in_sync().count()).unwrap_or(min)),
    );
    let explicit = wanted_min.is_some();
    if explicit && capped < min {
        // Only this command accepts a minimum for replicas that are not in sync yet.
        let count = ReplicaCount {
            replicas: rules.replicas,
            min_in_sync: min,
            explicit,
        };
        actions.push(Action::SetReplicaCount(SetReplicaCount {
            name: name.clone(),
            expect: None,
            count,
        }));
    } else if capped > 0 && (explicit || chosen.is_none()) {
        actions.push(Action::SetMinInSync(SetMinInSync {
            name: name.clone(),
            expect: None,
            min: capped,
            explicit,
        }));
    }
    actions.extend(steps.iter().map(|step| action_for(&volume, step)));
    let mut lines = vec![format!("change volume {name} to class {class}")];
    lines.extend(wanted_min.map(|min| format!("set min-in-sync of volume {name} to {min}")));
    lines.extend(describe_steps(&volume, &steps));
    Ok(Draft::of_several(actions, lines)
        .with_consequences(loss)
        .continuing())
}

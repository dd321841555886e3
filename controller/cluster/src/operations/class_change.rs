//! Class change of a volume. It changes the rules first and then the replicas, with one command each. A
//! repeated request continues with the remaining steps.

use stor_catalogue::outcome::Kind;
use stor_catalogue::volume::{ChangeVolumeClass, SetMinInSync, Volume};
use stor_catalogue::{Action, Outcome, class};
use stor_decisions::placement;

use super::lookup::require_volume;
use super::placing::{inventory, no_placement};
use super::replica_count::chosen_min_in_sync;
use super::replica_steps::{action_for, check_steps, describe_steps, propose_all};
use super::replicas::guard;
use super::volume_create::min_in_sync;
use super::{
    Done, Explanation, MAX_ATTEMPTS, OperationError, Options, Result, consequences, contended, plan,
};
use crate::cluster::Context;

pub(super) async fn change_class(
    ctx: &Context,
    name: &str,
    class: &str,
    mut expect: Option<u64>,
    options: Options,
) -> Result<Done> {
    for _ in 0..MAX_ATTEMPTS {
        let (evidence, _turn) = guard(ctx, name, &[]).await?;
        let mut view = ctx.read_view().await?;
        let volume = require_volume(&mut view, name).await?;
        super::ceiling::check_class(&mut view, volume.spec.class.as_deref(), Some(class)).await?;
        let found = class::class(view.rows(), class).await?;
        let rules = found
            .ok_or_else(|| OperationError::not_found(Kind::Class, class))?
            .spec;
        let target = Volume {
            spec: volume.spec.with_class(class),
            pinned_class: None,
            ..volume.clone()
        };
        let nodes = inventory(&mut view).await?;
        // Plan all steps first, so that a change that cannot finish is never started.
        let usable = evidence.usable_replicas(&volume);
        let steps = placement::plan_class_change(&target, &rules, &usable, &nodes).map_err(|rejection| {
            let title =
                format!("cannot change volume {name} to class {class}: no node can hold a new replica");
            let remedy = "add a node or pool that satisfies the rules of the class, or bring one back online";
            no_placement(&view, title, remedy, rejection.decisions)
        })?;
        let old_class = match &volume.spec.class {
            Some(old) => class::class(view.rows(), old).await?.map(|old| old.spec),
            None => None,
        };
        let desired =
            placement::placement_spec(&volume.spec, volume.class_rules(old_class.as_ref())).replicas;
        let chosen = chosen_min_in_sync(&volume, desired);
        let min = chosen.unwrap_or(min_in_sync(None, usize::from(rules.replicas))?);
        check_steps(
            &mut view,
            &volume,
            &steps,
            min.min(rules.replicas),
            &evidence,
            options,
        )
        .await?;
        if min > rules.replicas {
            let replicas = rules.replicas;
            return Err(OperationError::Malformed(Explanation::boxed(
                format!("cannot change volume {name} to class {class}"),
                format!(
                    "Its min-in-sync was set to {min}, and the replica count of the class is {replicas}."
                ),
                format!("change both: storctl volume set {name} --class {class} --min-in-sync {replicas}"),
            )));
        }
        let change = Action::ChangeVolumeClass(ChangeVolumeClass {
            name: name.to_owned(),
            expect: expect.take(),
            class: class.to_owned(),
        });
        if options.dry_run {
            view.check(&change).await??;
            let mut lines = vec![format!("change volume {name} to class {class}")];
            lines.extend(describe_steps(&volume, &steps));
            // The rules may be recorded already, while their steps remain.
            let change = (&change, &Outcome::Changed);
            return Ok(Done::Planned(
                consequences::complete(&mut view, change, plan(lines)).await?,
            ));
        }
        drop(view);
        let mut actions = vec![change];
        // Cap a default minimum at the current number of in-sync replicas. A higher minimum would suspend writes.
        let min = usize::from(min).min(volume.row.in_sync().count());
        if let Some(min) = u8::try_from(min).ok().filter(|min| *min > 0 && chosen.is_none()) {
            actions.push(Action::SetMinInSync(SetMinInSync {
                name: name.to_owned(),
                expect: None,
                min,
                explicit: false,
            }));
        }
        actions.extend(steps.iter().map(|step| action_for(&volume, step)));
        if propose_all(ctx, actions).await? {
            return Ok(Done::Applied(Outcome::Changed));
        }
    }
    Err(contended())
}

//! Class change of a volume. It changes the rules first and then the replicas, with one command each. A
//! repeated request continues with the remaining steps.

use stor_catalogue::outcome::Kind;
use stor_catalogue::{Action, Outcome, load, row};

use super::lookup::require_volume;
use super::placing::{inventory, no_placement};
use super::replicas::reject_data_loss;
use super::volume_create::min_in_sync;
use super::{Done, MAX_ATTEMPTS, OperationError, Options, Result, contended, plan, propose_placed};
use crate::cluster::Context;
use crate::placement::{self, Step};

pub(super) async fn change_class(
    ctx: &Context,
    name: &str,
    class: &str,
    mut expect: Option<u64>,
    options: Options,
) -> Result<Done> {
    for _ in 0..MAX_ATTEMPTS {
        let mut view = ctx.read_view().await?;
        let volume = require_volume(&mut view, name).await?;
        let found = load::class(view.rows(), class).await?;
        let rules = found
            .ok_or_else(|| OperationError::not_found(Kind::Class, class))?
            .spec;
        let min = min_in_sync(volume.spec.min_in_sync, usize::from(rules.replicas))?;
        let target = row::Volume {
            spec: volume.spec.with_class(class),
            ..volume.clone()
        };
        let nodes = inventory(&mut view).await?;
        // Plan all steps first, so that a change that cannot finish is never started.
        let steps = placement::plan_class_change(&target, &rules, &nodes).map_err(|rejection| {
            let title =
                format!("cannot change volume {name} to class {class}: no node can hold a new replica");
            let remedy = "add a node or pool that satisfies the rules of the class, or bring one back online";
            no_placement(&view, title, remedy, rejection.decisions)
        })?;
        let surplus = steps.iter().filter_map(|step| match step {
            Step::Remove(replica) => Some(*replica),
            Step::Place(..) => None,
        });
        let surplus: Vec<_> = surplus.collect();
        if !options.force {
            reject_data_loss(&volume, &surplus, &view)?;
        }
        let change = Action::ChangeVolumeClass {
            name: name.to_owned(),
            expect: expect.take(),
            class: class.to_owned(),
        };
        if options.dry_run {
            view.check(&change).await??;
            return Ok(Done::Planned(plan(describe_steps(&volume, class, &steps))));
        }
        drop(view);
        let mut actions = vec![change];
        // Cap the minimum at the current number of in-sync replicas. A higher minimum would suspend writes.
        let min = usize::from(min).min(volume.row.in_sync().count());
        if let Some(min) = u8::try_from(min).ok().filter(|min| *min > 0) {
            actions.push(Action::SetMinInSync {
                name: name.to_owned(),
                expect: None,
                min,
            });
        }
        let volume_id = volume.row.volume;
        actions.extend(steps.into_iter().map(|step| match step {
            Step::Place(placement, replaces) => Action::PlaceReplica {
                volume: volume_id,
                placement,
                replaces,
            },
            Step::Remove(replica) => Action::RemoveReplica {
                volume: volume_id,
                replica,
            },
        }));
        if propose_all(ctx, actions).await? {
            return Ok(Done::Applied(Outcome::Changed));
        }
    }
    Err(contended())
}

/// Proposes the actions in order. Returns `false` as soon as the placement of one of them is stale.
async fn propose_all(ctx: &Context, actions: Vec<Action>) -> Result<bool> {
    for action in actions {
        if propose_placed(ctx, action).await?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

fn describe_steps(volume: &row::Volume, class: &str, steps: &[Step]) -> Vec<String> {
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
    let mut lines = vec![format!("change volume {} to class {class}", volume.name)];
    lines.extend(steps.iter().map(describe));
    lines
}

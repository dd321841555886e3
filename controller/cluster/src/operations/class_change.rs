//! Changes the class of a volume: first its rules, then its replicas, one command each. A repeated request
//! continues with what is left.

use stor_catalogue::{Action, Outcome, load, row};

use super::lookup::need_volume;
use super::placing::{inventory, no_placement};
use super::replicas::refuse_loss;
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
        let mut look = ctx.look().await?;
        let volume = need_volume(&mut look, name).await?;
        let found = load::class(look.rows(), class).await?;
        let rules = found
            .ok_or_else(|| OperationError::NotFound(format!("class {class}")))?
            .wish;
        let least = min_in_sync(volume.wish.min_in_sync, usize::from(rules.replicas))?;
        let wanted = row::Volume {
            wish: volume.wish.of_class(class),
            ..volume.clone()
        };
        let nodes = inventory(&mut look).await?;
        // Nothing is begun that can't be ended.
        let steps = placement::follow(&wanted, &rules, &nodes).map_err(|refusal| {
            let title = format!("volume {name} can't follow class {class}: there is no place for a replica");
            let remedy = "add or bring back a node or pool that satisfies the rules of the class";
            no_placement(&look, title, remedy, refusal.verdicts)
        })?;
        let too_many = steps.iter().filter_map(|step| match step {
            Step::Leave(replica) => Some(*replica),
            Step::Place(..) => None,
        });
        let too_many: Vec<_> = too_many.collect();
        if !options.force {
            refuse_loss(&volume, &too_many, &look)?;
        }
        let change = Action::ReclassVolume {
            name: name.to_owned(),
            expect: expect.take(),
            class: class.to_owned(),
        };
        if options.dry_run {
            look.check(&change).await??;
            return Ok(Done::Planned(plan(told(&volume, class, &steps))));
        }
        drop(look);
        let mut actions = vec![change];
        // As many as can be asked for now: more than are in sync would stop writes.
        let least = usize::from(least).min(volume.row.in_sync().count());
        if let Some(least) = u8::try_from(least).ok().filter(|least| *least > 0) {
            actions.push(Action::SetLeastInSync {
                name: name.to_owned(),
                expect: None,
                least,
            });
        }
        let of = volume.row.volume;
        actions.extend(steps.into_iter().map(|step| match step {
            Step::Place(placement, replaces) => Action::PlaceReplica {
                volume: of,
                placement,
                replaces,
            },
            Step::Leave(replica) => Action::LeaveReplica { volume: of, replica },
        }));
        if all(ctx, actions).await? {
            return Ok(Done::Applied(Outcome::Changed));
        }
    }
    Err(contended())
}

/// Proposes one after the other; `false`: what one presumed is not so any more.
async fn all(ctx: &Context, actions: Vec<Action>) -> Result<bool> {
    for action in actions {
        if propose_placed(ctx, action).await?.is_none() {
            return Ok(false);
        }
    }
    Ok(true)
}

fn told(volume: &row::Volume, class: &str, steps: &[Step]) -> Vec<String> {
    let node = |replica| {
        let member = volume.row.replicas.get(&replica);
        member.map_or("?", |member| member.node.as_str())
    };
    let one = |step: &Step| match step {
        Step::Place(placement, old) => {
            let (pool, new) = (&placement.pool, &placement.node);
            let place = old.map_or_else(String::new, |old| {
                format!(", in place of the one on node {}", node(old))
            });
            format!("make a replica in pool {pool} on node {new}{place}")
        }
        Step::Leave(replica) => format!("take the replica on node {} away", node(*replica)),
    };
    let mut all = vec![format!("have volume {} follow class {class}", volume.name)];
    all.extend(steps.iter().map(one));
    all
}

//! A volume follows another class: its rules first, then its replicas, one command each. Whoever asks again goes on with what is
//! left.

use axum::http::StatusCode;

use crate::response::{Answer, plan};
use crate::extract::Manner;
use crate::problem::Failure;
use super::replicas::refuse_loss;
use super::volumes::{NO_PLACEMENT, min_in_sync, need, planner_nodes, reasons, show_volume, verdicts};
use stor_catalogue::{Action, Refused, load, row};
use stor_cluster::cluster::Cluster;
use stor_cluster::placement::{self as planner, Step};

/// Placements that others overtook before one is given up.
const ATTEMPTS: u32 = 8;

pub(crate) async fn reclass(
    cluster: &Cluster,
    name: &str,
    manner: Manner,
    mut expect: Option<u64>,
    class: &str,
) -> Answer {
    for _ in 0..ATTEMPTS {
        let mut look = cluster.look().await?;
        let volume = need(&mut look, name).await?;
        let found = load::class(look.rows(), class).await?;
        let rules = found
            .ok_or_else(|| Failure::not_found(format!("class {class}")))?
            .wish;
        let least = min_in_sync(volume.wish.min_in_sync, usize::from(rules.replicas))?;
        let wanted = row::Volume {
            wish: volume.wish.of_class(class),
            ..volume.clone()
        };
        let nodes = planner_nodes(&mut look).await?;
        // Nothing is begun that can't be ended.
        let steps = planner::follow(&wanted, &rules, &nodes).map_err(|refusal| {
            let title = format!("volume {name} can't follow class {class}: there is no place for a replica");
            Failure::new(StatusCode::UNPROCESSABLE_ENTITY, NO_PLACEMENT, title)
                .because(reasons(&refusal.verdicts))
                .remedy("add or bring back a node or pool that satisfies the rules of the class")
                .placement(verdicts(refusal.verdicts))
        })?;
        let too_many = steps.iter().filter_map(|step| match step {
            Step::Leave(replica) => Some(*replica),
            Step::Place(..) => None,
        });
        let too_many: Vec<_> = too_many.collect();
        if !manner.force {
            refuse_loss(&volume, &too_many, &look)?;
        }
        let change = Action::ReclassVolume {
            name: name.to_owned(),
            expect: expect.take(),
            class: class.to_owned(),
        };
        if manner.dry_run {
            look.check(&change).await??;
            return Ok(plan(told(&volume, class, &steps), Vec::new()));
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
        if all(cluster, actions).await? {
            return show_volume(cluster, name, StatusCode::ACCEPTED).await;
        }
    }
    let why = "other volumes were placed at the same time, again and again".into();
    Err(Refused::PlacementStale { why }.into())
}

/// Proposes one after the other; `false`: what one presumed is not so any more.
async fn all(cluster: &Cluster, actions: Vec<Action>) -> Result<bool, Failure> {
    for action in actions {
        match cluster.propose(action).await? {
            Ok(_) => {}
            Err(Refused::PlacementStale { .. }) => return Ok(false),
            Err(refused) => return Err(refused.into()),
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

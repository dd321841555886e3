//! Drain and rebuild: proposes the steps of the evacuation plan, a limited number at a time.

use std::collections::{BTreeMap, BTreeSet};

use stor_catalogue::Action;
use stor_catalogue::load::pool_failure::{self, PoolCondition};
use stor_catalogue::load::{self, Which};
use stor_catalogue::row::Volume;

use crate::cluster::{Cluster, Look, Trouble};
use crate::observed::Observations;
use crate::placement;
use crate::placement::evacuation::{self, Fate, Step};
use crate::placement::failed_pools::{Failures, has_failed};

/// Replicas that are replaced at the same time: each is a full copy.
const AT_ONCE: usize = 16;

/// The commands for some of the steps: never more than [`AT_ONCE`] copies at a time.
pub(super) fn actions(steps: Vec<Step>) -> Vec<Action> {
    let under_way = steps
        .iter()
        .filter(|step| matches!(step.fate, Fate::UnderWay(_)))
        .count();
    let mut left = AT_ONCE.saturating_sub(under_way);
    let due = |step: Step| match step.fate {
        Fate::GiveUp(action) => Some(*action),
        Fate::Replace(action, ..) if left > 0 => {
            left -= 1;
            Some(*action)
        }
        Fate::Replace(..) | Fate::UnderWay(_) | Fate::Leaving | Fate::Kept(_) | Fate::Stuck(_) => None,
    };
    steps.into_iter().filter_map(due).collect()
}

/// What becomes of every replica on these nodes and in failed pools that are due, in the order of volumes.
pub async fn plan_emptying(
    look: &mut Look,
    empty: &[evacuation::Empty],
    failures: &Failures,
) -> Result<Vec<Step>, Trouble> {
    let emptied = empty.iter().map(|empty| empty.node.as_str());
    let affected: BTreeSet<&str> = emptied.chain(failures.nodes()).collect();
    if affected.is_empty() {
        return Ok(Vec::new());
    }
    let mut volumes: BTreeMap<String, Volume> = BTreeMap::new();
    for node in affected {
        let on = load::volumes_which(look.rows(), Which::On(node)).await?;
        volumes.extend(on.into_iter().map(|volume| (volume.name.clone(), volume)));
    }
    let mut classes = BTreeMap::new();
    for class in volumes.values().filter_map(|volume| volume.wish.class.clone()) {
        if let Some(found) = load::class(look.rows(), &class).await? {
            classes.insert(class, found.wish);
        }
    }
    let nodes = load::nodes(look.rows()).await?;
    let pools = load::pools(look.rows()).await?;
    let tenants = stor_catalogue::tenant::all(look.rows()).await?;
    let nodes = placement::nodes(&nodes, &pools, &tenants, &look.seen);
    let volumes: Vec<Volume> = volumes.into_values().collect();
    Ok(evacuation::steps(empty, failures, &volumes, &classes, nodes))
}

/// The failed pools and lost replicas, with the pools that are due for a rebuild now.
pub async fn failures(cluster: &Cluster, look: &mut Look) -> Result<Failures, Trouble> {
    let conditions = pool_failure::conditions(look.rows()).await?;
    let lost = pool_failure::lost_replicas(look.rows()).await?;
    let mut failures = Failures::find(&conditions, lost, &look.seen);
    if !failures.failed.is_empty() && cluster.settled() {
        let nodes = load::nodes(look.rows()).await?;
        let pools = load::pools(look.rows()).await?;
        let occupied = pools.into_iter().filter(|pool| pool.replicas > 0);
        let occupied = occupied.map(|pool| (pool.wish.node, pool.wish.name)).collect();
        let now = jiff::Timestamp::now();
        failures.schedule(&conditions, &occupied, &nodes, &look.seen, cluster.policy, now);
    }
    Ok(failures)
}

/// Records when pools fail and recover, so that the delay before a rebuild survives a change of leader.
pub(super) fn record_failures(pools: &[PoolCondition], seen: &Observations) -> Vec<Action> {
    let changed = |pool: &PoolCondition| {
        let failed = has_failed(seen.node(&pool.node)?.pools.get(&pool.name)?);
        (pool.ready && failed != pool.failed_since.is_some()).then(|| Action::PoolFailure {
            name: pool.name.clone(),
            node: pool.node.clone(),
            failed,
        })
    };
    pools.iter().filter_map(changed).collect()
}

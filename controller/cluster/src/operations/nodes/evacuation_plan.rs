//! The plan for all replicas that must leave their nodes or pools. Dry runs, the status and the leader's task share it.

use std::collections::{BTreeMap, BTreeSet};

use stor_catalogue::volume::{self, Volume, VolumeFilter};
use stor_catalogue::{class, node, pool};
use stor_decisions::observed::failures::failure;
use stor_decisions::placement;
use stor_decisions::placement::evacuation::{self, Step};
use stor_decisions::placement::failed_pools::Failures;

use crate::cluster::{Cluster, ClusterError, ReadView};

/// Plans the evacuation of every replica on these nodes and in failed pools that are due, ordered by volume.
pub(crate) async fn plan_evacuation(
    view: &mut ReadView,
    evacuated: &[evacuation::EvacuatedNode],
    failures: &Failures,
) -> Result<Vec<Step>, ClusterError> {
    let evacuated_names = evacuated.iter().map(|evacuated| evacuated.node.as_str());
    let affected: BTreeSet<&str> = evacuated_names.chain(failures.nodes()).collect();
    if affected.is_empty() {
        return Ok(Vec::new());
    }
    let mut volumes: BTreeMap<String, Volume> = BTreeMap::new();
    for node in affected {
        let on = volume::volumes_matching(view.rows(), VolumeFilter::Node(node)).await?;
        volumes.extend(on.into_iter().map(|volume| (volume.name.clone(), volume)));
    }
    let mut classes = BTreeMap::new();
    let names: BTreeSet<String> = volumes
        .values()
        .filter_map(|volume| volume.spec.class.clone())
        .collect();
    for class in names {
        if let Some(found) = class::class(view.rows(), &class).await? {
            classes.insert(class, found.spec);
        }
    }
    let nodes = node::nodes(view.rows()).await?;
    let pools = pool::pools(view.rows()).await?;
    let tenants = stor_catalogue::tenant::all(view.rows()).await?;
    let nodes = placement::nodes(&nodes, &pools, &tenants, &view.observations);
    let volumes: Vec<Volume> = volumes.into_values().collect();
    Ok(evacuation::steps(evacuated, failures, &volumes, &classes, nodes))
}

/// The failed pools and lost replicas, with the pools that are due for a rebuild now.
pub(crate) async fn failures(cluster: &Cluster, view: &mut ReadView) -> Result<Failures, ClusterError> {
    let conditions = pool::conditions(view.rows()).await?;
    let lost = pool::lost_replicas(view.rows()).await?;
    let mut failures = Failures::find(&conditions, lost, &view.observations);
    if cluster.policy.replace_after.is_some() {
        add_damaged(view, &mut failures).await?;
    }
    if !failures.failed.is_empty() && cluster.grace_period_over() {
        let nodes = node::nodes(view.rows()).await?;
        let pools = pool::pools(view.rows()).await?;
        let occupied = pools.into_iter().filter(|pool| pool.replicas > 0);
        let occupied = occupied.map(|pool| (pool.spec.node, pool.spec.name)).collect();
        let now = jiff::Timestamp::now();
        failures.schedule(
            &conditions,
            &occupied,
            &nodes,
            &view.observations,
            cluster.policy,
            now,
        );
    }
    Ok(failures)
}

/// Adds the replicas whose files are missing or unusable in a pool that works. Waiting does not bring them back.
async fn add_damaged(view: &mut ReadView, failures: &mut Failures) -> Result<(), ClusterError> {
    let observed = view.observations.clone();
    let reported = observed
        .nodes()
        .flat_map(|(_, report)| report.unrecoverable.iter());
    let ids: BTreeSet<String> = reported.map(|(volume, _)| volume.to_string()).collect();
    if ids.is_empty() {
        return Ok(());
    }
    for volume in volume::volumes(view.rows(), &Vec::from_iter(ids)).await? {
        for (id, member) in &volume.row.replicas {
            let is_damaged = observed
                .replica(&member.node, volume.row.volume, *id)
                .is_some_and(|one| one.unrecoverable);
            let pool_works = volume
                .locations
                .get(id)
                .is_some_and(|at| failure(&observed, &member.node, &at.pool).is_none());
            // The catalogue lets no in-sync replica be replaced while that would decide a mismatch (C2).
            let is_disputed =
                volume.describe_mismatches().is_some() && volume.row.in_sync().any(|one| one == *id);
            if is_damaged && pool_works && !is_disputed {
                failures
                    .lost
                    .insert((volume.row.volume, *id), member.node.clone());
            }
        }
    }
    Ok(())
}

//! Data locality: starts the moves of replicas to the nodes that use their volumes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_catalogue::Action;
use stor_catalogue::volume::{self, VolumeFilter};
use stor_decisions::observed::LocalityObstacles;
use stor_decisions::placement::rebalance::locality::LocalityPlanner;

use super::rebalance::classes_and_nodes;
use super::{Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError};

/// A pass queries all attached volumes, and no move is urgent.
const PASS_INTERVAL: Duration = Duration::from_secs(10);

/// The task that moves replicas for data locality.
pub(super) struct Locality {
    delay: Duration,
    planner: LocalityPlanner,
}

impl Task for Locality {
    fn name(&self) -> &'static str {
        "locality"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(PASS_INTERVAL.min(self.delay))
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(self.reconcile(cluster))
    }
}

impl Locality {
    pub(super) fn new(delay: Duration) -> Self {
        Self {
            delay,
            planner: LocalityPlanner::new(delay),
        }
    }

    async fn reconcile(&mut self, cluster: &Cluster) -> Result<Vec<Action>, ClusterError> {
        let mut view = cluster.local_read_view().await?;
        let mut volumes = volume::volumes_matching(view.rows(), VolumeFilter::NotLocal).await?;
        // The second query returns these.
        volumes.retain(|volume| {
            volume
                .locations
                .values()
                .all(|location| location.replaces.is_none())
        });
        if volumes.is_empty() {
            *self = Self::new(self.delay);
            cluster.observed.set_locality_obstacles(LocalityObstacles::new());
            return Ok(Vec::new());
        }
        volumes.extend(volume::volumes_matching(view.rows(), VolumeFilter::Moving).await?);
        let (classes, nodes) = classes_and_nodes(&mut view).await?;
        let (moves, obstacles) =
            self.planner
                .plan(&volumes, &classes, nodes, &view.observations, Instant::now());
        cluster.observed.set_locality_obstacles(obstacles);
        for one in &moves {
            tracing::info!(volume = %one.volume, node = one.placement.node, "moving a replica for data locality");
        }
        Ok(moves.into_iter().map(Action::PlaceReplica).collect())
    }
}

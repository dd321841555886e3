//! Data locality: the replica moves that bring a volume to the node that uses it.
//!
//! They follow the rules of a rebalance, and the two never undo each other: a rebalance leaves the local replica
//! in place, and no move here fills a pool to the level that a rebalance relieves.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use stor_api::objects::LocalityStatus;
use stor_catalogue::attachment::Purpose;
use stor_catalogue::class::StoredClassSpec;
use stor_catalogue::replica::PlaceReplica;
use stor_catalogue::volume::Volume;
use stor_proto::satellite::DeviceUse;
use stor_replication::ids::{Epoch, ReplicaId, VolumeId};
use stor_replication::volume_row::SyncState;

use super::{Planner, is_movable, location};
use crate::drbd_device::current_use;
use crate::observed::{LocalityObstacles, Observations};
use crate::placement::{HIGH_PERCENT, Node, Pool, Report, reserve};

/// No move starts while this many are running for any reason, so that rebuilds and drains come first.
const MAX_MOVES: usize = 2;

/// The planner of moves for data locality. A new leader starts the delays again.
#[derive(Debug)]
pub struct LocalityPlanner {
    delay: Duration,
    /// Since when each volume has had a [`destination`]. Every attach raises the epoch.
    since: BTreeMap<(VolumeId, Epoch), Instant>,
}

impl LocalityPlanner {
    /// A planner that moves a replica when one node has used a healthy volume for `delay`.
    pub fn new(delay: Duration) -> Self {
        Self {
            delay,
            since: BTreeMap::new(),
        }
    }

    /// Returns the moves to start, and what prevents the others. `volumes` must include those that are moving.
    pub fn plan(
        &mut self,
        volumes: &[Volume],
        classes: &BTreeMap<String, StoredClassSpec>,
        nodes: Vec<Node>,
        observed: &Observations,
        now: Instant,
    ) -> (Vec<PlaceReplica>, LocalityObstacles) {
        let earlier = std::mem::take(&mut self.since);
        let mut planner = Planner::new(volumes, classes, nodes, observed);
        let running = planner.count_replicas(observed).len();
        let (mut moves, mut obstacles) = (Vec::new(), LocalityObstacles::new());
        for (volume, footprint) in volumes.iter().zip(planner.footprints.clone()) {
            let (true, Ok(Some(node))) = (volume.locality, destination(volume, observed)) else {
                continue;
            };
            let key = (volume.row.volume, volume.row.view.epoch);
            let since = earlier.get(&key).copied().unwrap_or(now);
            self.since.insert(key, since);
            let obstacle = match planner.move_to(node, volume, footprint.bytes) {
                Err(reason) => format!("no replica can move to node {node}: {reason}"),
                Ok(_) if now.saturating_duration_since(since) < self.delay => {
                    format!(
                        "a replica will move when node {node} has used the volume for {:?}",
                        self.delay
                    )
                }
                Ok(_) if running + moves.len() >= MAX_MOVES => "waiting for other replica moves".to_owned(),
                Ok(command) => {
                    let target = (node.to_owned(), command.placement.pool.clone());
                    reserve(&mut planner.nodes, node, &target.1, volume.row.size);
                    if let Some(load) = planner.loads.iter_mut().find(|load| load.location == target) {
                        load.used += footprint.bytes;
                    }
                    moves.push(command);
                    continue;
                }
            };
            obstacles.insert(key, obstacle);
        }
        (moves, obstacles)
    }
}

impl Planner<'_> {
    /// The best move of a replica of `bytes` to `node`, or why there is none.
    fn move_to(&self, node: &str, volume: &Volume, bytes: u64) -> Result<PlaceReplica, String> {
        let mut targets: Vec<_> = self.loads.iter().filter(|load| load.location.0 == node).collect();
        if targets.is_empty() {
            let excluded = self.node(node).and_then(why_avoided);
            return Err(excluded.unwrap_or("the node has no usable pool").to_owned());
        }
        targets.sort_by_key(|load| load.percent_at(load.used));
        // An obstacle to a move that the rules allow says more than a rule that forbids another move.
        let (mut obstacle, mut rule) = (None, String::new());
        for (replica, source) in self.sources(volume) {
            for target in &targets {
                let pool = &target.location.1;
                match self.allowed(volume, replica, target) {
                    Err(reason) => rule = reason,
                    Ok(_) if !target.is_like(&source.name, &source.tags) => {
                        obstacle.get_or_insert_with(|| {
                            format!("pool {pool} has other tags than pool {}", source.name)
                        });
                    }
                    Ok(_) if !target.has_room_for(bytes) => {
                        obstacle = Some(format!("pool {pool} would be at least {HIGH_PERCENT} % full"));
                    }
                    Ok(placement) => {
                        return Ok(PlaceReplica {
                            volume: volume.row.volume,
                            placement,
                            replaces: Some(replica),
                        });
                    }
                }
            }
        }
        Err(obstacle.unwrap_or(rule))
    }

    /// The replicas with their pools: first those on avoided nodes, then those in the fullest pools.
    fn sources(&self, volume: &Volume) -> impl Iterator<Item = (ReplicaId, &Pool)> {
        let source = |replica: &ReplicaId| {
            let (node, pool) = location(volume, *replica);
            let node = self.node(&node)?;
            let pool = node.pools.iter().find(|one| one.name == pool)?;
            let free_percent = match pool.report {
                Report::Space { capacity, free } => free.saturating_mul(100).checked_div(capacity),
                Report::None | Report::Failed(_) => None,
            };
            // Among equals, the newest replica moves, because it has probably followed the volume before.
            Some((
                (why_avoided(node).is_none(), free_percent, Reverse(*replica)),
                (*replica, pool),
            ))
        };
        let ranked: BTreeMap<_, _> = volume.row.replicas.keys().filter_map(source).collect();
        ranked.into_values()
    }

    fn node(&self, name: &str) -> Option<&Node> {
        self.nodes.iter().find(|node| node.name == name)
    }
}

fn why_avoided(node: &Node) -> Option<&str> {
    let fault = node
        .unreachable
        .then_some("the node was recently slow or unreachable");
    node.excluded.as_deref().or(fault)
}

/// The node to which a replica should move, or `None` if the volume is local. The error is why neither holds.
fn destination<'a>(volume: &'a Volume, observed: &Observations) -> Result<Option<&'a str>, String> {
    let attachment = volume.attachment.as_ref();
    let is_used = attachment.is_some_and(|one| one.purpose == Purpose::User && !one.detaching);
    let node = volume.row.owner.as_deref().filter(|_| is_used);
    let node = node.ok_or("the volume is not in use")?;
    let here = || volume.row.replicas.values().filter(|member| member.node == node);
    let is_idle = |node: &str| current_use(volume, node, observed) == DeviceUse::Idle;
    if here().any(|member| member.state == SyncState::InSync) {
        Ok(None)
    } else if here().next().is_some() {
        Err(format!("the replica on node {node} is not in sync yet"))
    } else if !volume.secondaries.keys().all(|node| is_idle(node)) {
        Err("the volume is in use on several nodes".to_owned())
    } else if is_idle(node) {
        Err(format!("the device on node {node} is not open"))
    } else if !observed.online(node) {
        Err(format!("node {node} is not connected"))
    } else if observed.node(node).is_none_or(|report| report.pools.is_empty()) {
        Err(format!("node {node} has no pool"))
    } else if is_movable(volume, observed) {
        Ok(Some(node))
    } else {
        Err(
            "the volume is degraded, is being changed, or has scrub mismatches or the maximum of replicas"
                .to_owned(),
        )
    }
}

/// Whether the volume is local and why not, if it has data locality.
pub(crate) fn status(volume: &Volume, observed: &Observations) -> Option<LocalityStatus> {
    let planned = |node| {
        let obstacle = observed
            .locality_obstacles
            .get(&(volume.row.volume, volume.row.view.epoch));
        obstacle
            .cloned()
            .unwrap_or_else(|| format!("a move to node {node} has not been planned yet"))
    };
    let obstacle = || destination(volume, observed).map_or_else(Some, |node| node.map(planned));
    volume.locality.then(|| LocalityStatus::new(obstacle()))
}

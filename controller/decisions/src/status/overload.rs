//! Status of overload: the pools and nodes whose clients want more than a disk or a link can give.

use std::collections::BTreeMap;
use std::time::Duration;

use stor_api::objects::{Check, PoolLoad, Severity};
use stor_catalogue::volume::Volume;
use stor_proto::satellite::PoolLoad as ReportedLoad;
use stor_replication::ids::VolumeId;

use super::check::check;
use crate::observed::{NodeReport, Observations};

/// A pool counts as saturated after this many seconds, so that a burst raises no warning.
const MIN_SATURATED_SECONDS: u32 = 10;
/// The number of volumes that a check names.
const MAX_NAMED: usize = 3;

const REMEDY: &str = "nothing is lost, and requests wait for their turns; find the load with `storctl top`, and \
                      limit it with `storctl volume set --iops` or `--bandwidth`";

fn online(observed: &Observations) -> impl Iterator<Item = (&str, &NodeReport)> {
    observed.nodes().filter(|(node, _)| observed.node(node).is_some())
}

/// Iterates over the node, the name and the load of each pool that reports one.
fn loads(observed: &Observations) -> impl Iterator<Item = (&str, &str, &ReportedLoad)> {
    online(observed).flat_map(|(node, report)| {
        let pools = report.pools.iter();
        pools.filter_map(move |(name, pool)| Some((node, name.as_str(), pool.load.as_ref()?)))
    })
}

fn is_saturated(load: &ReportedLoad) -> bool {
    // A disk that completes nothing hangs.
    load.saturated_seconds >= MIN_SATURATED_SECONDS && load.latency_us > 0
}

/// Returns the load of at most `limit` pools, the longest queue first.
pub fn pool_loads(observed: &Observations, limit: usize) -> Vec<PoolLoad> {
    let to_api = |(node, name, reported): (&str, &str, &ReportedLoad)| PoolLoad {
        name: name.to_owned(),
        node: node.to_owned(),
        queue: reported.queue,
        latency_seconds: (reported.latency_us > 0)
            .then(|| Duration::from_micros(reported.latency_us).as_secs_f64()),
        saturated: is_saturated(reported),
    };
    let mut all: Vec<PoolLoad> = loads(observed).map(to_api).collect();
    all.sort_by(|a, b| b.queue.total_cmp(&a.queue));
    all.truncate(limit);
    all
}

/// Returns the IDs of the volumes whose rows the checks need. These volumes may be healthy.
pub fn overloading_volumes(observed: &Observations) -> Vec<String> {
    let saturated = loads(observed).filter(|(_, _, load)| is_saturated(load));
    let on_pools = saturated.flat_map(|(_, _, load)| load.busiest_volume_ids.iter().take(MAX_NAMED).cloned());
    let on_nodes = online(observed).flat_map(|(_, report)| report.engines.values());
    let on_nodes = on_nodes.filter(|engine| engine.backlog > 0);
    on_pools
        .chain(on_nodes.map(|engine| engine.volume_id.clone()))
        .collect()
}

pub(super) fn checks(rows: &[Volume], observed: &Observations) -> Vec<Check> {
    let rows: BTreeMap<VolumeId, &Volume> = rows.iter().map(|row| (row.row.volume, row)).collect();
    let row = |id: &String| rows.get(&VolumeId(id.parse().ok()?)).copied();
    let mut checks = Vec::new();
    for (node, pool, load) in loads(observed).filter(|(_, _, load)| is_saturated(load)) {
        let message = format!(
            "pool {pool} on node {node} is saturated: a request takes {} ms{}",
            load.latency_us / 1000,
            busiest(load.busiest_volume_ids.iter().filter_map(row))
        );
        let remedy = format!("{REMEDY}, or move replicas to other pools with `storctl replica move`");
        let object = format!("pool/{pool}/{node}");
        checks.push(check(
            "POOL_SATURATED",
            Severity::Warning,
            message,
            object,
            &remedy,
        ));
    }
    // A backlog shows a slow link only if no disk can explain it.
    let has_room = |node: &str| {
        let mut pools = observed
            .node(node)
            .into_iter()
            .flat_map(|report| report.pools.values());
        pools.all(|pool| pool.load.as_ref().is_some_and(|load| load.saturated_seconds == 0))
    };
    for (node, report) in online(observed) {
        let mut waiting: Vec<_> = report
            .engines
            .values()
            .filter(|engine| engine.backlog > 0)
            .collect();
        waiting.sort_by_key(|engine| std::cmp::Reverse(engine.backlog));
        let waiting = waiting.iter().filter_map(|engine| row(&engine.volume_id));
        // A limit of the storage nodes causes a backlog too.
        let waiting = waiting.filter(|row| row.row.owner.as_deref() == Some(node) && !row.is_capped());
        let names =
            busiest(waiting.filter(|row| row.row.replicas.values().all(|replica| has_room(&replica.node))));
        if !names.is_empty() {
            let message = format!(
                "node {node} is saturated: its volumes wait for the network or a CPU, and not for a disk{names}"
            );
            let remedy = format!(
                "{REMEDY}, or check the links between this node and the replicas with `storctl node check`"
            );
            let object = format!("node/{node}");
            checks.push(check(
                "NODE_SATURATED",
                Severity::Warning,
                message,
                object,
                &remedy,
            ));
        }
    }
    checks
}

/// Names the first of `rows`, as the end of a message. Empty if there are none.
fn busiest<'a>(rows: impl Iterator<Item = &'a Volume>) -> String {
    let names: Vec<&str> = rows.take(MAX_NAMED).map(|row| row.name.as_str()).collect();
    if names.is_empty() {
        return String::new();
    }
    format!("; the busiest volumes: {}", names.join(", "))
}

//! The public page, `/metrics`: the controller, the cluster's health, its own nodes and pools, and counts.
//!
//! Anyone who can reach a controller can read it. The only object names in it are those of the cluster's own
//! nodes and their pools: never a volume, a tenant, a tenant's node or a controller.

use std::collections::BTreeMap;

use stor_api::objects::{
    Check, Health, PoolLoad, Schedule, ScheduleState, Severity, Status, TargetState, Volume, VolumeState,
};
use stor_catalogue::{event, node, volume};
use stor_cluster::cluster::{Cluster, ClusterError, ReadView};
use stor_cluster::operations::target;
use stor_decisions::observed::Observations;
use stor_decisions::status::{pool_loads, volume_state_name};
use stor_proto::satellite::PoolStatus;

use super::definitions as metric;
use super::page::{Metric, Page, saturating_sum};
use super::volumes::resync_remaining;

/// All volume states. Each has a series, even if no volume is in that state.
pub(super) const STATES: [VolumeState; 8] = [
    VolumeState::Creating,
    VolumeState::Healthy,
    VolumeState::Degraded,
    VolumeState::Unknown,
    VolumeState::Suspended,
    VolumeState::Failed,
    VolumeState::CatalogueBehind,
    VolumeState::Deleting,
];

/// Returns the metrics that every controller has, with or without a leader. Cancel-safe.
pub(crate) async fn of_controller(
    cluster: &Cluster,
    responses: [(&'static str, u64); 3],
) -> Result<String, ClusterError> {
    let leadership = cluster.raft.leadership().borrow().clone();
    let applied = *cluster.raft.applied().borrow();
    let mut view = cluster.local_read_view().await?;
    let (volumes, replicas) = volume::counts(view.rows()).await?;
    let event = event::last_event(view.rows()).await?;
    let mut page = Page::default();
    for (metric, value) in [
        (metric::IS_LEADER, u64::from(leadership.is_self)),
        (metric::HAS_LEADER, u64::from(cluster.raft.has_live_leader())),
        (metric::TERM, leadership.term),
        (metric::APPLIED, applied),
        (metric::CONTROLLERS, cluster.raft.members().len() as u64),
        (metric::SESSIONS, cluster.sessions.count() as u64),
        (metric::VOLUMES, volumes),
        (metric::REPLICAS, replicas),
        (metric::LAST_EVENT, event),
    ] {
        page.single(metric, value);
    }
    let responses = responses.map(|(class, count)| (vec![("status", class)], count));
    page.integers(metric::RESPONSES, responses);
    Ok(page.into_text())
}

/// Returns the metrics that need the nodes' reports, which only the leader has. Cancel-safe.
pub(crate) async fn of_leader(
    mut view: ReadView,
    status: &Status,
    volumes: &[Volume],
    schedules: &[Schedule],
) -> Result<String, ClusterError> {
    // The nodes come from the catalogue, because a new leader has no report from a node that is down.
    let nodes = node::nodes(view.rows()).await?;
    let targets = target::summaries(&mut view).await?;
    let observed = view.end();
    let own = nodes.iter().filter(|row| row.tenant.is_none());
    let own: Vec<&str> = own.map(|row| row.name.as_str()).collect();
    let mut page = Page::default();
    let health = match status.health {
        Health::Ok => 0,
        Health::Warn => 1,
        Health::Err => 2,
    };
    page.single(metric::HEALTH, health);
    add_checks(&mut page, &status.checks);
    let offline = status.controllers.iter().filter(|controller| !controller.online);
    page.single(metric::CONTROLLERS_OFFLINE, offline.count() as u64);
    let tasks = observed.task_failures.iter();
    let failures = tasks.map(|(&task, failures)| (vec![("task", task)], u64::from(failures.count)));
    page.integers(metric::TASK_FAILURES, failures);
    let online = own
        .iter()
        .map(|&node| (vec![("node", node)], u64::from(observed.online(node))));
    page.integers(metric::NODE_ONLINE, online);
    add_pools(&mut page, &own, &observed);
    let states = STATES.map(volume_state_name).map(|state| {
        (
            vec![("state", state)],
            status.volumes.get(state).copied().unwrap_or(0),
        )
    });
    page.integers(metric::VOLUMES_IN_STATE, states);
    page.single(
        metric::RESYNC_REMAINING,
        saturating_sum(volumes.iter().map(resync_remaining)),
    );
    let states = TargetState::ALL.iter().map(|state| {
        let count = targets.iter().filter(|target| target.state == *state).count();
        (vec![("state", state.word())], count as u64)
    });
    page.integers(metric::TARGETS_IN_STATE, states);
    let states = [
        ScheduleState::Ready,
        ScheduleState::Running,
        ScheduleState::Missed,
        ScheduleState::Failed,
        ScheduleState::Paused,
        ScheduleState::Empty,
    ];
    let count = |state| {
        schedules
            .iter()
            .filter(|schedule| schedule.state == state)
            .count() as u64
    };
    page.integers(
        metric::SCHEDULES_IN_STATE,
        states.map(|state| (vec![("state", state.word())], count(state))),
    );
    page.single(
        metric::SCHEDULE_FAILURES,
        saturating_sum(schedules.iter().map(|one| one.failed_volumes)),
    );
    Ok(page.into_text())
}

/// Adds the number of affected objects for each code and severity. Their names stay private.
pub(super) fn add_checks(page: &mut Page, checks: &[Check]) {
    let mut affected: BTreeMap<(&str, &str), u64> = BTreeMap::new();
    for check in checks {
        let severity = match check.severity {
            Severity::Info => "info",
            Severity::Warning => "warning",
            Severity::Error => "error",
        };
        *affected.entry((&check.code, severity)).or_default() += check.objects.len().max(1) as u64;
    }
    let samples = affected
        .into_iter()
        .map(|((code, severity), count)| (vec![("code", code), ("severity", severity)], count));
    page.integers(metric::HEALTH_CHECK, samples);
}

fn add_pools(page: &mut Page, nodes: &[&str], observed: &Observations) {
    let mut add = |metric: Metric, value: fn(&PoolStatus) -> Option<u64>| {
        let samples = nodes.iter().flat_map(|&node| {
            let pools = observed.last(node).into_iter().flat_map(|report| &report.pools);
            pools.filter_map(move |(name, pool)| {
                Some((vec![("node", node), ("pool", name.as_str())], value(pool)?))
            })
        });
        page.integers(metric, samples);
    };
    add(metric::POOL_CAPACITY, |pool| Some(pool.capacity_bytes));
    add(metric::POOL_FREE, |pool| Some(pool.free_bytes));
    add(metric::POOL_USABLE, |pool| Some(u64::from(pool.error.is_empty())));
    add(metric::POOL_CHECKSUM_ERRORS, |pool| Some(pool.checksum_errors));
    add(metric::POOL_CHECKSUM_REPAIRS, |pool| Some(pool.checksum_repairs));
    add(metric::METADATA_CAPACITY, |pool| {
        is_thin(pool).then_some(pool.metadata_capacity_bytes)
    });
    add(metric::METADATA_USED, |pool| {
        is_thin(pool).then_some(pool.metadata_used_bytes)
    });
    let loads = pool_loads(observed, usize::MAX);
    let loads = loads.iter().filter(|load| nodes.contains(&load.node.as_str()));
    let samples = |value: fn(&PoolLoad) -> f64| {
        loads.clone().map(move |load| {
            (
                vec![("node", load.node.as_str()), ("pool", load.name.as_str())],
                value(load),
            )
        })
    };
    page.floats(metric::POOL_QUEUE, samples(|load| load.queue));
    page.floats(
        metric::POOL_LATENCY,
        samples(|load| load.latency_seconds.unwrap_or(0.0)),
    );
}

fn is_thin(pool: &PoolStatus) -> bool {
    pool.metadata_capacity_bytes > 0
}

//! API objects for nodes, pools, classes and events.

use std::collections::BTreeMap;

use stor_api::objects::{
    Class, ClassSpec, Event, Locality, Mount, Node, NodeKind, NodeLeaving, NodeState, Orphan, Pool,
    PoolState, Severity, Transport,
};
use stor_catalogue::node::{self, EvacuationMode};
use stor_catalogue::{class, event, pool};

use crate::observed::Observations;
use crate::placement::provision_limit;

/// Builds the API object for a node, without the progress of its drain.
pub fn node(row: &node::Node, observed: &Observations) -> Node {
    let state = if observed.online(&row.name) {
        NodeState::Online
    } else if row.version.is_none() {
        NodeState::New
    } else {
        NodeState::Offline
    };
    Node {
        name: row.name.clone(),
        address: row.address.clone(),
        kind: match row.kind {
            node::NodeKind::Storage => NodeKind::Storage,
            node::NodeKind::Diskless => NodeKind::Diskless,
        },
        state,
        refusal: observed
            .refusals
            .get(&stor_pki::Identity::node(&row.name))
            .filter(|_| state != NodeState::Online)
            .map(|refusal| refusal.reason.clone()),
        leaving: row.evacuation.map(|leaving| match leaving {
            EvacuationMode::Drain => NodeLeaving::Drain,
            EvacuationMode::Lost => NodeLeaving::Lost,
        }),
        drain: None,
        cordoned: row.cordoned,
        properties: row.properties.clone(),
        tenant: row.tenant.clone(),
        data_address: row.data_address.clone(),
        version: row.version.clone(),
        transports: row
            .transports
            .iter()
            .map(|probe| Transport {
                name: probe.name.clone(),
                available: probe.available,
                remedy: probe.remedy.clone(),
            })
            .collect(),
        last_seen: observed
            .last(&row.name)
            .map(|last_report| last_report.time.clone()),
        revision: row.revision,
    }
}

/// Builds the API object for a pool on one node.
#[expect(clippy::cast_precision_loss, reason = "limits are far below 2^52 thousandths")]
pub fn pool(row: &pool::Pool, observed: &Observations) -> Pool {
    let last_report = observed
        .last(&row.spec.node)
        .and_then(|last_report| last_report.pool(row));
    let (state, error) = match last_report {
        _ if !observed.online(&row.spec.node) => (
            PoolState::Offline,
            format!("node {} is not connected", row.spec.node),
        ),
        None => (PoolState::Pending, String::new()),
        // Commands go by the catalogue, which learns of the report a moment later.
        Some(report) if report.error.is_empty() && !row.ready => (PoolState::Pending, String::new()),
        Some(report) if report.error.is_empty() => (PoolState::Ready, String::new()),
        Some(report) => (PoolState::Failed, report.error.clone()),
    };
    let limit = last_report.map_or(0, |report| {
        provision_limit(report.capacity_bytes, row.spec.overprovision_milli)
    });
    Pool {
        name: row.spec.name.clone(),
        node: row.spec.node.clone(),
        node_properties: BTreeMap::new(),
        kind: row.spec.kind.word().into(),
        dir: row.spec.dir.clone(),
        devices: row
            .spec
            .devices
            .iter()
            .map(|device| device.path.clone())
            .collect(),
        tags: row.spec.tags.clone(),
        state,
        error,
        filesystem: last_report.map_or_else(String::new, |report| report.filesystem.clone()),
        capacity_bytes: last_report.map_or(0, |report| report.capacity_bytes),
        free_bytes: last_report.map_or(0, |report| report.free_bytes),
        metadata_capacity_bytes: last_report.map_or(0, |report| report.metadata_capacity_bytes),
        metadata_used_bytes: last_report.map_or(0, |report| report.metadata_used_bytes),
        promised_bytes: row.provisioned,
        overprovision: row.spec.overprovision_milli as f64 / 1000.0,
        room_bytes: limit.saturating_sub(row.provisioned),
        snapshots: last_report.map_or_else(String::new, |report| report.snapshots.clone()),
        replicas: row.replicas,
        // The orphans of an offline node are not listed, so its pool counts as unchecked.
        checked: observed.online(&row.spec.node) && last_report.is_some_and(|report| report.checked),
        revision: row.revision,
        checksum_errors: 0,
        checksum_repairs: 0,
        last_checksum_error: None,
        full_in_seconds: None,
        id: None,
        disks: Vec::new(),
        extension: None,
    }
}

/// Builds the API object for a class.
pub fn class(row: &class::Class) -> Class {
    let spec = &row.spec;
    let spec = ClassSpec {
        name: spec.name.clone(),
        replicas: spec.replicas,
        pool: spec.pool.clone(),
        tags: spec.tags.clone(),
        transport: spec.transport.clone(),
        spread: spec.anti_affinity.clone(),
        together: spec.affinity.clone(),
        scrub_days: spec.scrub_days,
        sector_size: spec.sector_size,
        silence_timeout_ms: spec.timeouts.silence_ms,
        request_timeout_ms: spec.timeouts.request_ms,
        locality: spec.locality.then_some(Locality::BestEffort),
        checksums: spec.checksums.map(Into::into),
        keep_deleted_seconds: spec.keep_deleted,
    };
    Class {
        spec,
        ceiling: row.ceiling.into(),
        volumes: row.volumes,
        revision: row.revision,
    }
}

/// The file systems that could hold pools, sorted by node and path.
pub fn mounts(observed: &Observations, node: Option<&str>) -> Vec<Mount> {
    let online = observed
        .nodes()
        .filter(|(name, _)| node.is_none_or(|wanted| wanted == *name) && observed.online(name));
    let mut mounts: Vec<Mount> = online
        .flat_map(|(name, last_report)| {
            last_report.mounts.iter().map(move |mount| Mount {
                node: name.to_owned(),
                path: mount.path.clone(),
                filesystem: mount.filesystem.clone(),
                capacity_bytes: mount.capacity_bytes,
                free_bytes: mount.free_bytes,
            })
        })
        .collect();
    mounts.sort_by(|a, b| (&a.node, &a.path).cmp(&(&b.node, &b.path)));
    mounts
}

/// The orphans in all pools, sorted by node, pool and name.
pub fn orphans(observed: &Observations, node: Option<&str>) -> Vec<Orphan> {
    let online = observed
        .nodes()
        .filter(|(name, _)| node.is_none_or(|wanted| wanted == *name) && observed.online(name));
    let mut orphans: Vec<Orphan> = online
        .flat_map(|(name, last_report)| {
            last_report.pools.values().flat_map(move |pool| {
                pool.orphans.iter().map(move |orphan| Orphan {
                    node: name.to_owned(),
                    pool: pool.name.clone(),
                    name: orphan.name.clone(),
                    what: orphan.description.clone(),
                    bytes: orphan.bytes,
                    refusals: orphan.rejections,
                    error: orphan.error.clone(),
                })
            })
        })
        .collect();
    orphans.sort_by(|a, b| (&a.node, &a.pool, &a.name).cmp(&(&b.node, &b.pool, &b.name)));
    orphans
}

/// Builds the API object for an event.
pub fn event(row: &event::Event) -> Event {
    Event {
        seq: row.seq,
        time: row.time.to_string(),
        severity: match row.severity.as_str() {
            "info" => Severity::Info,
            "warning" => Severity::Warning,
            _ => Severity::Error,
        },
        kind: row.kind.clone(),
        object: row.object.clone(),
        claim: None,
        message: row.message.clone(),
    }
}

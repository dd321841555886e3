//! Fixtures for the status tests: a volume with replicas on two nodes, attached on a third, and the reports
//! of these nodes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_api::objects::{
    AttachmentState, Controller, ControllerRole, Health, NodeState, PoolState, ReplicaState, Severity,
    Status, TombstoneState, VolumeState,
};
use stor_catalogue::attachment::{Attachment, Purpose};
use stor_catalogue::node::{Node, NodeKind};
use stor_catalogue::pool::{Pool, PoolKind, StoredPoolSpec};
use stor_catalogue::replica::{ReplicaLocation, ReplicaPhase};
use stor_catalogue::volume::{Volume, VolumePhase};
use stor_proto::satellite::{
    EngineState, EngineStatus, PoolStatus, ReplicaState as Reported, ReplicaStatus, Status as Report,
    SyncProgress,
};
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, View, VolumeId};
use stor_replication::volume_row::{EjectReason, ReplicaEntry, SyncState, VolumeRow};
use uuid::Uuid;

use crate::observed::{LOST_AFTER, NodeReport, OFFLINE_AFTER, Observations};
use crate::status;

mod disks;
mod fsck;
mod health;
mod nodes;
mod overload;
mod snapshots;
mod volumes;
mod waits;

fn id() -> VolumeId {
    VolumeId(Uuid::from_u128(1))
}

/// Volume db1 on s1 and s2, attached on k1 under epoch 3.
fn volume() -> Volume {
    let member = |node: &str| ReplicaEntry {
        node: node.into(),
        joined: Some(ConfigSeq(0)),
        state: SyncState::InSync,
        pending_removal: false,
        milestone: Milestone(0),
    };
    let location = ReplicaLocation {
        pool: "sp01".into(),
        phase: ReplicaPhase::Ready,
        replaces: None,
    };
    Volume {
        created: "2026-01-01T00:00:00.000Z".into(),
        locations: BTreeMap::from([(ReplicaId(0), location.clone()), (ReplicaId(1), location)]),
        attachment: Some(Attachment {
            transport: "socket".into(),
            read_only: false,
            purpose: Purpose::User,
            detaching: false,
            shared: false,
            number: 0,
        }),
        ..crate::samples::volume_of(VolumeRow {
            volume: id(),
            size: 1 << 20,
            revision: 9,
            view: View {
                epoch: Epoch(3),
                config: ConfigSeq(1),
            },
            owner: Some("k1".into()),
            clean: false,
            clean_before: true,
            lineage: Lineage(Uuid::from_u128(2)),
            min_in_sync: 1,
            replicas: BTreeMap::from([(ReplicaId(0), member("s1")), (ReplicaId(1), member("s2"))]),
        })
    }
}

fn stale(volume: &mut Volume) {
    volume.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::Stale {
        since: Some(ConfigSeq(1)),
        reason: EjectReason::TimedOut,
    };
}

/// The reports of three online nodes.
struct Cluster {
    s1: Report,
    s2: Report,
    k1: Report,
    now: Instant,
}

impl Cluster {
    fn new() -> Self {
        let storage = |replica| Report {
            pools: vec![PoolStatus {
                name: "sp01".into(),
                capacity_bytes: 1000,
                free_bytes: 500,
                ..PoolStatus::default()
            }],
            replicas: vec![ReplicaStatus {
                volume_id: id().to_string(),
                replica,
                state: Reported::Ready.into(),
                allocated_bytes: 4096,
                ..ReplicaStatus::default()
            }],
            ..Report::default()
        };
        let k1 = Report {
            engines: vec![engine(EngineState::Serving)],
            ..Report::default()
        };
        Self {
            s1: storage(0),
            s2: storage(1),
            k1,
            now: Instant::now(),
        }
    }

    fn observations(&self) -> Observations {
        let node_report =
            |report: &Report| Arc::new(NodeReport::new(report.clone(), self.now, "then".into()));
        let nodes = [("s1", &self.s1), ("s2", &self.s2), ("k1", &self.k1)];
        let nodes = nodes.map(|(name, report)| (name.to_owned(), node_report(report)));
        Observations::new(BTreeMap::from(nodes), self.now)
    }

    /// The same reports, with the node `silent` offline.
    fn without(&self, silent: &str) -> Observations {
        let later = self.now + OFFLINE_AFTER;
        let node_report = |name: &str, report: &Report| {
            let at = if name == silent { self.now } else { later };
            (
                name.to_owned(),
                Arc::new(NodeReport::new(report.clone(), at, "then".into())),
            )
        };
        let nodes = [
            node_report("s1", &self.s1),
            node_report("s2", &self.s2),
            node_report("k1", &self.k1),
        ];
        Observations::new(BTreeMap::from(nodes), later)
    }
}

fn engine(state: EngineState) -> EngineStatus {
    EngineStatus {
        volume_id: id().to_string(),
        epoch: 3,
        state: state.into(),
        device: "/dev/stor/db1".into(),
        ..EngineStatus::default()
    }
}

fn states(row: &Volume, observed: &Observations) -> (VolumeState, String, Vec<ReplicaState>) {
    let object = super::volume(row, observed);
    let replicas = object.replicas.iter().map(|replica| replica.state).collect();
    (object.state, object.reason, replicas)
}

fn node_row(name: &str, version: Option<&str>) -> Node {
    Node {
        name: name.into(),
        address: "10.0.0.1".into(),
        kind: if name.starts_with('s') {
            NodeKind::Storage
        } else {
            NodeKind::Diskless
        },
        properties: BTreeMap::new(),
        data_address: None,
        version: version.map(str::to_owned),
        boot_id: None,
        transports: Vec::new(),
        online: None,
        evacuation: None,
        cordoned: false,
        offline_since: None,
        rejoins: false,
        desired: 0,
        revision: 1,
        tenant: None,
    }
}

fn pool_row(node: &str) -> Pool {
    Pool {
        spec: StoredPoolSpec {
            name: "sp01".into(),
            node: node.into(),
            kind: PoolKind::File,
            dir: "/p".into(),
            devices: Vec::new(),
            adopt: false,
            tags: Vec::new(),
            overprovision_milli: 1_500,
        },
        provisioned: 7,
        replicas: 1,
        ready: true,
        revision: 2,
        errors: stor_catalogue::pool::PoolErrors::default(),
        identity: None,
        extension: None,
    }
}

fn controller(name: &str, role: ControllerRole, online: bool) -> Controller {
    Controller {
        name: name.into(),
        id: 1,
        api_address: String::new(),
        peer_address: String::new(),
        role,
        online,
        refusal: None,
        lag: None,
    }
}

fn status(row: &Volume, observed: &Observations, controllers: Vec<Controller>) -> Status {
    let nodes = ["s1", "s2", "k1"].map(|name| super::node(&node_row(name, Some("0.1.0")), observed));
    let pools = ["s1", "s2"].map(|node| super::pool(&pool_row(node), observed));
    super::status(super::StatusInputs {
        backups_ended: &[],
        standbys_left: &[],
        cluster_id: "id".into(),
        controllers,
        nodes: &nodes,
        pools: &pools,
        rows: std::slice::from_ref(row),
        volumes: &[super::volume(row, observed)],
        quiet_volumes: 0,
        tombstones: &[],
        snapshots: &[],
        schedules: &[],
        targets: &[],
        mirrors: &[],
        mirror_groups: &[],
        damaged_backups: &[],
        webhook_deliveries: &[],
        observed,
        node_rows: &[],
        evacuation: &[],
        timeline: None,
        ca_rotation: None,
        engine_rollout: stor_api::objects::EngineRollout::default(),
        pool_rows: &[],
    })
}

fn codes(status: &Status) -> Vec<(&str, Severity)> {
    status
        .checks
        .iter()
        .map(|check| (check.code.as_str(), check.severity))
        .collect()
}

//! Fixtures for the tests of the reconcilers.

mod node_reports;
mod offline_resync;
mod pending_changes;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_catalogue::Action;
use stor_catalogue::attachment::{Attachment, Detach, Purpose};
use stor_catalogue::node::{Node, NodeKind};
use stor_catalogue::volume::Volume;
use stor_decisions::observed::{NodeReport, Observations};
use stor_proto::satellite::{EngineState, EngineStatus, ReplicaState, ReplicaStatus, Status};
use stor_replication::ids::{Epoch, VolumeId};
use uuid::Uuid;

use crate::samples::volume;

pub(super) const SECOND: Duration = Duration::from_secs(1);
/// A leader uptime after which every online node has reported.
const LONG_UPTIME: Duration = Duration::from_mins(10);

fn id() -> VolumeId {
    VolumeId(Uuid::from_u128(1))
}

/// The same volume during an offline resync on s1.
fn resyncing_on_s1() -> Volume {
    let mut volume = volume();
    volume.row.owner = Some("s1".into());
    volume.attachment = Some(Attachment {
        transport: "none".into(),
        read_only: false,
        purpose: Purpose::Maintenance,
        detaching: false,
        shared: false,
        number: 0,
    });
    volume
}

/// Both nodes are online and report their replica. s1 also reports `engines`.
pub(super) fn observations(now: Instant, engines: Vec<EngineStatus>) -> Observations {
    let report = |replica, engines| {
        let replicas = vec![ReplicaStatus {
            volume_id: id().to_string(),
            replica,
            state: ReplicaState::Ready.into(),
            ..ReplicaStatus::default()
        }];
        Arc::new(NodeReport::new(
            Status {
                replicas,
                engines,
                ..Status::default()
            },
            now,
            String::new(),
        ))
    };
    let nodes = [
        ("s1".to_owned(), report(0, engines)),
        ("s2".to_owned(), report(1, Vec::new())),
    ];
    Observations::new(BTreeMap::from(nodes), now)
}

pub(super) fn without(reported_at: Instant, node: &str) -> Observations {
    let all = observations(reported_at, Vec::new());
    let rest: HashMap<_, _> = all
        .nodes()
        .filter(|(name, _)| *name != node)
        .map(|(n, h)| (n.to_owned(), h.clone()))
        .collect();
    Observations::new(
        rest.into_iter().map(|(n, h)| (n, Arc::new(h))).collect(),
        reported_at,
    )
}

fn engine(state: EngineState) -> EngineStatus {
    EngineStatus {
        volume_id: id().to_string(),
        epoch: 3,
        state: state.into(),
        ..EngineStatus::default()
    }
}

fn is_stop(actions: &[Action], forced: bool) -> bool {
    matches!(actions, [Action::Detach(Detach { force, expect: Epoch(3), .. })] if *force == forced)
}

/// A storage node with default values.
pub(super) fn node_row(name: &str) -> Node {
    Node {
        name: name.into(),
        address: String::new(),
        kind: NodeKind::Storage,
        properties: BTreeMap::new(),
        data_address: None,
        version: None,
        boot_id: None,
        transports: Vec::new(),
        online: None,
        evacuation: None,
        cordoned: false,
        offline_since: None,
        rejoins: false,
        desired: 0,
        revision: 0,
        tenant: None,
    }
}

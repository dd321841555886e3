//! Tests of what the reports and the silence of nodes lead to.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_catalogue::Action;
use stor_catalogue::attachment::Purpose;
use stor_catalogue::node::{Node, NodeConnection};
use stor_catalogue::replica::{PendingReplica, ReplicaPhase, ReplicasObserved};
use stor_catalogue::volume::Volume;
use stor_decisions::observed::{LOST_AFTER, OFFLINE_AFTER, Observations};
use stor_proto::satellite::{EngineState, EngineStatus};
use stor_replication::ids::ReplicaId;

use super::{LONG_UPTIME, SECOND, engine, id, is_stop, node_row, observations, resyncing_on_s1};
use crate::reconcile::{multi_attach, node_reports};
use crate::samples::volume;

#[test]
fn blocked_detach_is_not_forced_when_its_node_is_lost() {
    let mut as_primary = resyncing_on_s1();
    let attachment = as_primary.attachment.as_mut().unwrap();
    (attachment.purpose, attachment.detaching) = (Purpose::User, true);
    let mut as_secondary = volume();
    as_secondary.row.owner = Some("s2".into());
    as_secondary.secondaries.insert("s1".into(), attachment.clone());
    let (as_primary, as_secondary) = ([as_primary], [as_secondary]);
    for (system_error, detaches) in [("", 1), ("Device or resource busy", 0)] {
        let stopping = EngineStatus {
            system_error: system_error.into(),
            ..engine(EngineState::Stopping)
        };
        let reported_at = Instant::now();
        let report = observations(reported_at, vec![stopping])
            .last("s1")
            .unwrap()
            .clone();
        let observed = Observations::new([("s1".into(), Arc::new(report))].into(), reported_at + LOST_AFTER);
        let of_primary = node_reports::lost_owners(&as_primary, &observed, LONG_UPTIME);
        let of_secondary = multi_attach::decide(&as_secondary, &observed, LONG_UPTIME);
        assert_eq!(
            [of_primary.len(), of_secondary.len()],
            [detaches; 2],
            "{system_error:?}"
        );
    }
}

#[test]
fn detach_is_forced_once_node_is_lost() {
    let reported_at = Instant::now();
    let mut volume = resyncing_on_s1();
    let all = observations(reported_at, Vec::new());
    let after = |silence: Duration| {
        let reports = all.nodes().map(|(n, h)| (n.to_owned(), Arc::new(h.clone())));
        Observations::new(reports.collect(), reported_at + silence)
    };
    let lost = |volume: &Volume, observed: &Observations, leader_uptime| {
        node_reports::lost_owners(std::slice::from_ref(volume), observed, leader_uptime)
    };
    assert_eq!(lost(&volume, &after(Duration::ZERO), LONG_UPTIME).first(), None);
    assert!(
        lost(&volume, &after(OFFLINE_AFTER), LONG_UPTIME).is_empty(),
        "an offline node is not lost yet"
    );
    assert!(is_stop(&lost(&volume, &after(LOST_AFTER), LONG_UPTIME), true));
    // For a node that never reported to this leader, the leader's uptime counts as its silence.
    volume.row.owner = Some("k1".into());
    assert_eq!(lost(&volume, &all, SECOND * 29).first(), None);
    assert!(is_stop(&lost(&volume, &all, LOST_AFTER), true));
}

#[test]
fn reports_complete_only_pending_replica_changes() {
    let now = Instant::now();
    let moving = |node: &str, replica, phase| PendingReplica {
        volume: id(),
        replica: ReplicaId(replica),
        node: node.into(),
        phase,
    };
    let all = [
        moving("s1", 0, ReplicaPhase::Creating),
        moving("s2", 1, ReplicaPhase::Deleting),
        moving("s3", 2, ReplicaPhase::Creating),
    ];
    let actions = node_reports::replicas(&all, &observations(now, Vec::new()));
    let expected = Action::ReplicasObserved(ReplicasObserved {
        node: "s1".into(),
        ready: vec![(id(), ReplicaId(0))],
        deleted: Vec::new(),
    });
    assert_eq!(actions, [expected]);
}

#[test]
fn silent_node_goes_offline_only_if_it_was_online() {
    let node = |name: &str, online| Node {
        online,
        ..node_row(name)
    };
    let reported_at = Instant::now();
    let nodes = [node("s1", None), node("s2", Some(true)), node("s9", None)];
    let all = observations(reported_at, Vec::new());
    let connected = Action::NodeConnection(NodeConnection {
        name: "s1".into(),
        online: true,
    });
    assert_eq!(node_reports::connections(&nodes, &all, false), [connected]);
    let reports = all
        .nodes()
        .map(|(n, h)| (n.to_owned(), Arc::new(h.clone())))
        .collect();
    let silent = Observations::new(reports, reported_at + OFFLINE_AFTER);
    assert_eq!(node_reports::connections(&nodes, &silent, false).first(), None);
    let disconnected = Action::NodeConnection(NodeConnection {
        name: "s2".into(),
        online: false,
    });
    assert_eq!(node_reports::connections(&nodes, &silent, true), [disconnected]);
}

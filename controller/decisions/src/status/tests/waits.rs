//! Tests of overdue operations and their causes.

use stor_proto::satellite::{FaultKind, ReplicaFault, StateDirectory};

use super::*;
use crate::wait_clock::{OVERDUE_AFTER, WaitClock};

/// Returns the observations after `waited` has passed without progress.
fn after(row: &Volume, mut observed: Observations, waited: Duration) -> Observations {
    let (mut clock, start, rows) = (WaitClock::default(), Instant::now(), std::slice::from_ref(row));
    status::scan_waits(&mut clock, rows, &observed, start);
    observed.overdue = Arc::new(status::scan_waits(&mut clock, rows, &observed, start + waited));
    observed
}

fn overdue_status(row: &Volume, cluster: &Cluster) -> Status {
    status(
        row,
        &after(row, cluster.observations(), OVERDUE_AFTER),
        Vec::new(),
    )
}

fn fault(replica: u32, kind: FaultKind) -> ReplicaFault {
    ReplicaFault {
        replica,
        kind: kind.into(),
        address: "10.0.0.11:3371".into(),
        error: "connection timed out".into(),
        ..ReplicaFault::default()
    }
}

fn detached() -> Volume {
    let mut row = volume();
    (row.attachment, row.row.owner, row.row.clean) = (None, None, true);
    row
}

#[test]
fn overdue_attach_names_the_unreachable_replica_address() {
    let (row, mut cluster) = (volume(), Cluster::new());
    cluster.k1.engines[0] = EngineStatus {
        faults: vec![fault(0, FaultKind::Unreachable)],
        ..engine(EngineState::Starting)
    };
    let early = after(&row, cluster.observations(), OVERDUE_AFTER / 2);
    assert_eq!(status(&row, &early, Vec::new()).health, Health::Ok);

    let observed = after(&row, cluster.observations(), OVERDUE_AFTER);
    let actual = status(&row, &observed, Vec::new());
    assert_eq!(codes(&actual), [("REPLICA_UNREACHABLE", Severity::Error)]);
    assert_eq!(
        actual.checks[0].message,
        "volume db1: the attach on k1 has waited for 15 s: node k1 cannot connect to s1 at 10.0.0.11:3371: connection timed out"
    );
    assert_eq!(states(&row, &observed).0, VolumeState::Degraded);
    assert_eq!(Vec::from_iter(&observed.overdue.unreachable), ["s1"]);

    // The check clears as soon as the wait ends, without another scan.
    let mut recovered = Cluster::new().observations();
    recovered.overdue = Arc::clone(&observed.overdue);
    assert_eq!(status(&row, &recovered, Vec::new()).health, Health::Ok);
}

#[test]
fn overdue_rollback_keeps_its_way_out() {
    let mut row = detached();
    (row.phase, row.rolling_back) = (VolumePhase::Creating, true);
    row.rollback_source = Some("monday".to_owned());
    let checks = overdue_status(&row, &Cluster::new()).checks;
    let creating = checks.iter().find(|check| check.code == "VOLUME_CREATING");
    let remedy = &creating.unwrap().remedy;
    assert!(remedy.contains("repeat the rollback"), "{remedy}");
    assert!(
        remedy.contains("storctl snapshot rollback db1@monday;"),
        "{remedy}"
    );
    assert!(
        remedy.ends_with("storctl snapshot rollback db1@monday --undo"),
        "{remedy}"
    );
}

#[test]
fn every_overdue_operation_raises_a_health_check() {
    type Change = fn(&mut Volume, &mut Cluster);
    let cases: [(&str, Change, &str, VolumeState); 9] = [
        (
            "I/O on k1",
            |_, c| c.k1.engines[0].io_wait_seconds = 40,
            "VOLUME_WAITING",
            VolumeState::Suspended,
        ),
        (
            "I/O on k1",
            |_, c| c.k1.engines[0].unresponsive = true,
            "ENGINE_UNRESPONSIVE",
            VolumeState::Suspended,
        ),
        (
            "the attach on k1",
            |_, c| c.k1.engines.clear(),
            "VOLUME_WAITING",
            VolumeState::Degraded,
        ),
        (
            "the detach from k1",
            |row, c| {
                row.attachment.as_mut().unwrap().detaching = true;
                c.k1.engines[0].system_error = "Device or resource busy".into();
            },
            "SYSTEM_ERROR",
            VolumeState::Degraded,
        ),
        (
            "the resize",
            |row, _| row.grow_to = Some(2 << 20),
            "VOLUME_WAITING",
            VolumeState::Degraded,
        ),
        (
            "the creation",
            |row, _| row.phase = VolumePhase::Creating,
            "VOLUME_WAITING",
            VolumeState::Creating,
        ),
        (
            "the resync of the replica on s2",
            |row, c| {
                stale(row);
                c.k1.engines[0].faults = vec![fault(1, FaultKind::Stalled)];
            },
            "REPLICA_STALLED",
            VolumeState::Degraded,
        ),
        (
            "the removal of the replica on s2",
            |row, _| row.row.replicas.get_mut(&ReplicaId(1)).unwrap().pending_removal = true,
            "VOLUME_WAITING",
            VolumeState::Degraded,
        ),
        (
            "writes take",
            |_, c| c.k1.engines[0].faults = vec![fault(1, FaultKind::Slow)],
            "REPLICA_SLOW",
            VolumeState::Degraded,
        ),
    ];
    for (expected_text, change, code, state) in cases {
        let (mut row, mut cluster) = (volume(), Cluster::new());
        for node in [&mut cluster.s1, &mut cluster.s2] {
            (node.pools[0].capacity_bytes, node.pools[0].free_bytes) = (2 << 30, 1 << 30);
        }
        change(&mut row, &mut cluster);
        let observed = after(&row, cluster.observations(), OVERDUE_AFTER);
        let actual = status(&row, &observed, Vec::new());
        let check = actual.checks.iter().find(|check| check.code == code);
        assert!(
            check.is_some_and(|check| check.message.contains(expected_text)),
            "{expected_text}: {:?}",
            actual.checks
        );
        assert!(
            actual
                .checks
                .iter()
                .all(|check| !check.remedy.contains("automatically")),
            "{:?}",
            actual.checks
        );
        assert_eq!(states(&row, &observed).0, state, "{expected_text}");
    }
}

#[test]
fn progress_resets_the_wait_clock() {
    let (mut row, mut cluster) = (volume(), Cluster::new());
    stale(&mut row);
    let (mut clock, start) = (WaitClock::default(), Instant::now());
    for (step, (copied, overdue)) in (0..).zip([(1, 0), (2, 0), (3, 0), (3, 1)]) {
        cluster.k1.engines[0]
            .counters
            .get_or_insert_default()
            .resynced_bytes = copied;
        let found = status::scan_waits(
            &mut clock,
            std::slice::from_ref(&row),
            &cluster.observations(),
            start + OVERDUE_AFTER * step,
        );
        assert_eq!(found.volumes.len(), overdue, "step {step}");
    }
}

#[test]
fn offline_node_is_not_reported_as_unreachable() {
    let (row, mut cluster) = (volume(), Cluster::new());
    cluster.k1.engines[0] = EngineStatus {
        faults: vec![fault(0, FaultKind::Unreachable)],
        ..engine(EngineState::Starting)
    };
    let observed = after(&row, cluster.without("s1"), OVERDUE_AFTER);
    let actual = status(&row, &observed, Vec::new());
    assert!(
        codes(&actual).contains(&("WAITING_FOR_NODE", Severity::Error)),
        "{:?}",
        actual.checks
    );
    assert!(observed.overdue.unreachable.is_empty());
}

#[test]
fn detached_volume_with_rolled_back_replicas_is_not_healthy() {
    let (mut row, mut cluster) = (detached(), Cluster::new());
    cluster.k1.engines.clear();
    row.row
        .replicas
        .values_mut()
        .for_each(|member| member.milestone = Milestone(8));
    (cluster.s1.replicas[0].milestone, cluster.s2.replicas[0].milestone) = (8, 9);
    assert_eq!(overdue_status(&row, &cluster).health, Health::Ok);
    cluster.s1.replicas[0].milestone = 7;
    assert_eq!(
        codes(&overdue_status(&row, &cluster)),
        [("REPLICA_ROLLED_BACK", Severity::Warning)]
    );
    cluster.s2.replicas[0].milestone = 5;
    let actual = overdue_status(&row, &cluster);
    assert!(
        codes(&actual).contains(&("VOLUME_FAILED", Severity::Error)),
        "{:?}",
        actual.checks
    );
    assert!(
        actual
            .checks
            .iter()
            .all(|check| check.remedy.contains("storctl volume adopt db1 --force"))
    );
}

#[test]
fn state_directories_are_reported_before_they_fill_up() {
    let directory = |capacity_bytes, free_bytes| StateDirectory {
        path: "/var/lib/stor".into(),
        capacity_bytes,
        free_bytes,
        error: String::new(),
    };
    for (capacity, free, expected) in [
        (0, 0, None),
        (1 << 40, 2 << 30, None),
        (1 << 30, 200 << 20, None),
        (1 << 40, 900 << 20, Some(Severity::Warning)),
        (1 << 30, 100 << 20, Some(Severity::Warning)),
        (1 << 40, 60 << 20, Some(Severity::Error)),
    ] {
        let mut cluster = Cluster::new();
        cluster.s1.state_directory = Some(directory(capacity, free));
        let mut observed = cluster.observations();
        observed.controller_directories =
            Arc::new(BTreeMap::from([("c1".into(), directory(capacity, free))]));
        let expected: Vec<_> = expected
            .into_iter()
            .flat_map(|severity| [("STATE_DIR_FULL", severity); 2])
            .collect();
        assert_eq!(
            codes(&status(&volume(), &observed, Vec::new())),
            expected,
            "{free} of {capacity}"
        );
    }
    let mut cluster = Cluster::new();
    cluster.k1.state_directory = Some(StateDirectory {
        error: "Read-only file system".into(),
        ..directory(0, 0)
    });
    assert_eq!(
        codes(&status(&volume(), &cluster.observations(), Vec::new())),
        [("STATE_DIR_ERROR", Severity::Error)]
    );
}

#[test]
fn excluded_replica_is_reported_as_slow_and_not_as_flapping() {
    let (mut row, mut cluster) = (volume(), Cluster::new());
    row.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::Stale {
        since: None,
        reason: EjectReason::TimedOut,
    };
    cluster.k1.engines[0].faults = vec![ReplicaFault {
        persistent: true,
        ..fault(1, FaultKind::Slow)
    }];
    cluster.k1.engines[0].resync_delays = vec![stor_proto::satellite::ResyncDelay {
        replica: 1,
        seconds: 30,
    }];
    assert_eq!(status::replicas(&row, &cluster.observations())[1].reason, "slow");
    let checks = overdue_status(&row, &cluster).checks;
    let slow = checks.iter().find(|check| check.code == "REPLICA_SLOW").unwrap();
    assert!(slow.remedy.contains("storctl replica resync db1"), "{slow:?}");
    assert!(
        checks.iter().all(|check| check.code != "RESYNC_DELAYED"),
        "{checks:?}"
    );
}

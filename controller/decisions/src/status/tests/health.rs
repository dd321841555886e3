//! Tests of the cluster status: health checks, remedies and work in progress.

use stor_proto::satellite::LeftPool;

use super::*;

#[test]
fn health_checks_are_listed_by_descending_severity() {
    let leader = || vec![controller("c1", ControllerRole::Leader, true)];
    let cluster = Cluster::new();
    let healthy = status(&volume(), &cluster.observations(), leader());
    assert_eq!((healthy.health, healthy.checks.len()), (Health::Ok, 0));
    assert_eq!(
        (healthy.nodes.storage_online, healthy.nodes.diskless_online),
        (2, 1)
    );
    assert_eq!(
        (healthy.pools[0].nodes, healthy.pools[0].capacity_bytes),
        (2, 2000)
    );
    assert_eq!(healthy.volumes, BTreeMap::from([("healthy".into(), 1)]));

    let node_offline = status(&volume(), &cluster.without("s2"), leader());
    assert_eq!(node_offline.health, Health::Warn);
    assert_eq!(
        codes(&node_offline),
        [
            ("NODE_OFFLINE", Severity::Warning),
            ("VOLUME_DEGRADED", Severity::Warning)
        ]
    );
    assert!(node_offline.checks[0].message.contains("last seen then"));

    for (free, expected) in [
        (201, None),
        (200, Some(Severity::Warning)),
        (100, Some(Severity::Error)),
        (50, Some(Severity::Error)),
        (0, Some(Severity::Error)),
    ] {
        let mut filling = Cluster::new();
        filling.s1.pools[0].free_bytes = free;
        let status = status(&volume(), &filling.observations(), leader());
        let expected: Vec<_> = expected
            .into_iter()
            .map(|severity| ("POOL_FULL", severity))
            .collect();
        assert_eq!(codes(&status), expected, "{free} of 1000 free");
    }

    let mut bad = Cluster::new();
    bad.s1.pools[0].error = "read-only".into();
    bad.s1.replicas[0].state = Reported::Failed.into();
    bad.s2.replicas[0].stored_epoch = 9;
    bad.k1.engines = vec![engine(EngineState::Suspended)];
    let controllers = vec![
        controller("c1", ControllerRole::Leader, true),
        controller("c2", ControllerRole::Follower, false),
    ];
    let worst = status(&volume(), &bad.observations(), controllers);
    assert_eq!(worst.health, Health::Err);
    assert_eq!(
        codes(&worst),
        [
            ("CATALOGUE_BEHIND", Severity::Error),
            ("POOL_FAILED", Severity::Error),
            ("REPLICA_FAILED", Severity::Error),
            ("VOLUME_SUSPENDED", Severity::Error),
            ("CONTROLLERS_EVEN", Severity::Warning),
            ("CONTROLLER_DOWN", Severity::Warning),
        ]
    );
    for check in &worst.checks {
        let has_text = !check.message.is_empty() && !check.remedy.is_empty();
        assert!(has_text && !check.objects.is_empty(), "{check:?}");
    }
    assert_eq!(worst.checks[4].objects, ["controller/c1", "controller/c2"]);
}

/// The remedy depends on the fault of each replica, not on the state of the volume.
#[test]
fn remedy_matches_the_replica_fault() {
    let remedy = |row: &Volume, observed: &Observations| {
        let status = status(row, observed, Vec::new());
        let found = status
            .checks
            .into_iter()
            .find(|check| check.code == "VOLUME_DEGRADED");
        found.unwrap().remedy
    };
    let mut cluster = Cluster::new();
    assert_eq!(
        remedy(&volume(), &cluster.without("s2")),
        "bring s2 back online; missing data is resynced automatically"
    );
    let mut full = volume();
    full.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::Stale {
        since: Some(ConfigSeq(1)),
        reason: EjectReason::NoSpace,
    };
    let hint = remedy(&full, &cluster.observations());
    assert!(hint.starts_with("free space in pool sp01 on s2"), "{hint}");

    let report = &mut cluster.s2.replicas[0];
    report.state = Reported::Failed.into();
    report.error = "both copies of the superblock are damaged".into();
    let hint = remedy(&volume(), &cluster.observations());
    assert!(hint.starts_with("check pool sp01 on node s2"), "{hint}");
    cluster.s2.replicas[0].unrecoverable = true;
    let command = "storctl replica remove db1 --id 1, then storctl replica add db1";
    let hint = remedy(&volume(), &cluster.observations());
    assert!(hint.contains(command), "{hint}");
    assert!(!hint.contains("bring") && !hint.contains("restore"), "{hint}");
    let actual = status::volume(&volume(), &cluster.observations());
    assert!(
        actual.replicas[1].reason.contains(command),
        "{:?}",
        actual.replicas
    );
    // The remedy never suggests removing the last replica that has every write.
    let mut last = volume();
    last.row.replicas.get_mut(&ReplicaId(0)).unwrap().state = SyncState::Stale {
        since: Some(ConfigSeq(1)),
        reason: EjectReason::TimedOut,
    };
    let actual = status(&last, &cluster.observations(), Vec::new());
    let text = format!("{:?}", actual.checks);
    assert!(!text.contains("replica remove"), "{text}");
    assert!(text.contains("restore the files of the replica on s2"), "{text}");
}

#[test]
fn pool_with_failed_cleanup_is_reported_without_catalogue_row() {
    let mut cluster = Cluster::new();
    cluster.s1.left_pools = vec![LeftPool {
        name: "old".into(),
        error: "it still holds stor.x".into(),
    }];
    let pool_left = status(&volume(), &cluster.observations(), Vec::new()).checks;
    let pool_left = pool_left.iter().find(|check| check.code == "POOL_LEFT").unwrap();
    assert_eq!(pool_left.objects, ["pool/old/s1"]);
    assert!(pool_left.message.contains("stor.x"), "{pool_left:?}");
}

#[test]
fn remedy_for_volume_suspended_by_full_pool_is_freeing_space() {
    use stor_proto::satellite::{FaultKind, ReplicaFault};
    let remedy = |kind: Option<FaultKind>| {
        let fault = |kind: FaultKind| ReplicaFault {
            replica: 1,
            kind: kind.into(),
            ..ReplicaFault::default()
        };
        let mut cluster = Cluster::new();
        cluster.k1.engines = vec![EngineStatus {
            reason: "any wording".into(),
            faults: kind.map(fault).into_iter().collect(),
            ..engine(EngineState::Suspended)
        }];
        let status = status(&volume(), &cluster.observations(), Vec::new());
        let mut found = status.checks.into_iter();
        found
            .find(|check| check.code == "VOLUME_SUSPENDED")
            .unwrap()
            .remedy
    };
    let offline = remedy(Some(FaultKind::Unreachable));
    assert_eq!(
        offline,
        "bring the listed nodes back online; I/O resumes automatically"
    );
    let unknown = remedy(None);
    assert!(unknown.contains("back online, or free space"), "{unknown}");
    let full = remedy(Some(FaultKind::NoSpace));
    assert!(full.starts_with("free space in pool sp01 on s2: "), "{full}");
}

#[test]
fn work_in_progress_is_listed_one_item_per_line() {
    let mut resyncing = volume();
    stale(&mut resyncing);
    resyncing.row.owner = Some("s1".into());
    resyncing.attachment.as_mut().unwrap().purpose = Purpose::Maintenance;
    let mut cluster = Cluster::new();
    cluster.s1.engines = vec![EngineStatus {
        syncing: vec![SyncProgress {
            replica: 1,
            total_bytes: 2 << 20,
            done_bytes: 1 << 20,
        }],
        ..engine(EngineState::Serving)
    }];
    assert_eq!(
        status(&resyncing, &cluster.observations(), Vec::new()).work,
        [
            "volume db1: node s1 is resyncing its replicas",
            "volume db1: replica on s2 50.0 % in sync, 1.0 MiB left",
        ]
    );
}

#[test]
fn pending_attach_or_detach_is_listed_with_its_reason() {
    let mut cluster = Cluster::new();
    cluster.k1.engines[0] = EngineStatus {
        reason: "device is in use".into(),
        ..engine(EngineState::Starting)
    };
    let work = |row: &Volume, observed: &Observations| status(row, observed, Vec::new()).work;
    assert_eq!(
        work(&volume(), &cluster.observations()),
        ["volume db1: being attached on k1: device is in use"]
    );
    let mut detaching = volume();
    detaching.attachment.as_mut().unwrap().detaching = true;
    assert_eq!(
        work(&detaching, &cluster.observations()),
        ["volume db1: being detached from k1: device is in use"]
    );
    let offline = work(&detaching, &cluster.without("k1"));
    assert!(offline[0].contains("k1 is not connected; its engine is declared lost after 30 s"));
}

#[test]
fn many_similar_checks_are_merged_into_one() {
    let cluster = Cluster::new();
    let observed = cluster.without("s2");
    let degraded_checks = |count: usize| -> Vec<(String, usize)> {
        let rows = vec![volume(); count];
        let volumes: Vec<_> = rows.iter().map(|row| status::volume(row, &observed)).collect();
        let status = status::status(status::StatusInputs {
            backups_ended: &[],
            standbys_left: &[],
            cluster_id: "id".into(),
            controllers: Vec::new(),
            nodes: &[],
            pools: &[],
            rows: &rows,
            volumes: &volumes,
            quiet_volumes: 0,
            tombstones: &[],
            snapshots: &[],
            schedules: &[],
            targets: &[],
            mirrors: &[],
            mirror_groups: &[],
            damaged_backups: &[],
            webhook_deliveries: &[],
            observed: &observed,
            node_rows: &[],
            evacuation: &[],
            timeline: None,
            ca_rotation: None,
            engine_rollout: stor_api::objects::EngineRollout::default(),
            pool_rows: &[],
        });
        let degraded = status
            .checks
            .into_iter()
            .filter(|check| check.code == "VOLUME_DEGRADED");
        degraded
            .map(|check| (check.message, check.objects.len()))
            .collect()
    };
    assert_eq!(degraded_checks(4).len(), 4);
    let folded = degraded_checks(9);
    assert_eq!((folded.len(), folded[0].1), (1, 9));
    assert!(folded[0].0.ends_with("; and 8 more like this"), "{folded:?}");
}

#[test]
fn tombstones_are_reported_until_removed() {
    let tombstone_on = |node: &str, replica| stor_catalogue::replica::Tombstone {
        volume: volume().row.volume,
        replica: ReplicaId(replica),
        name: "old".into(),
        node: node.into(),
        pool: "sp01".into(),
        size: 4096,
        lineage: volume().row.lineage,
        allocated: None,
        deleted: "then".into(),
        held: false,
        is_expendable: false,
    };
    let mut cluster = Cluster::new();
    let actual = status::tombstone(&tombstone_on("s1", 0), &cluster.observations());
    assert_eq!(
        (actual.state, actual.reason.as_str()),
        (TombstoneState::Removing, "")
    );
    assert!(actual.allocated_bytes.is_some(), "as last reported");
    cluster.s1.replicas[0].state = Reported::Failed.into();
    cluster.s1.replicas[0].error = "the disk hangs".into();
    let observed = cluster.without("s2");
    let both = [tombstone_on("s1", 0), tombstone_on("s2", 1)].map(|row| status::tombstone(&row, &observed));
    assert_eq!(
        both.each_ref().map(|one| (one.state, one.reason.as_str())),
        [
            (TombstoneState::Failed, "the disk hangs"),
            (TombstoneState::Offline, "node s2 is not connected")
        ]
    );
    let nodes = [status::node(&node_row("s1", Some("0.1.0")), &observed)];
    let status = status::status(status::StatusInputs {
        backups_ended: &[],
        standbys_left: &[],
        cluster_id: "id".into(),
        controllers: Vec::new(),
        nodes: &nodes,
        pools: &[],
        rows: &[],
        volumes: &[],
        quiet_volumes: 0,
        tombstones: &both,
        snapshots: &[],
        schedules: &[],
        targets: &[],
        mirrors: &[],
        mirror_groups: &[],
        damaged_backups: &[],
        webhook_deliveries: &[],
        observed: &observed,
        node_rows: &[],
        evacuation: &[],
        timeline: None,
        ca_rotation: None,
        engine_rollout: stor_api::objects::EngineRollout::default(),
        pool_rows: &[],
    });
    assert_eq!(
        codes(&status),
        [
            ("LEFT_BEHIND", Severity::Warning),
            ("LEFT_BEHIND", Severity::Info)
        ]
    );
    assert_eq!(
        status.checks[1].message,
        "pool sp01 on s2 still has 1 replica that is no longer needed: cleanup resumes when the node is back online"
    );
}

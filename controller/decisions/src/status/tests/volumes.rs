//! Tests of the status of volumes, replicas and attachments.

use super::*;

#[test]
fn volume_state_follows_replica_and_engine_state() {
    use ReplicaState::{Creating, Deleting, Failed, InSync, Offline, Stale, Syncing};
    let cluster = Cluster::new();
    assert_eq!(
        states(&volume(), &cluster.observations()),
        (VolumeState::Healthy, String::new(), vec![InSync, InSync])
    );
    let reason = "replica on s2 is offline (node s2 is not connected)".to_owned();
    assert_eq!(
        states(&volume(), &cluster.without("s2")),
        (VolumeState::Degraded, reason, vec![InSync, Offline])
    );

    let mut ejected = volume();
    stale(&mut ejected);
    let reason = "replica on s2 is stale (removed from the in-sync set: timed-out)".to_owned();
    assert_eq!(
        states(&ejected, &cluster.observations()),
        (VolumeState::Degraded, reason, vec![InSync, Stale])
    );
    // The engine reports that it is serving, so a storage node without a controller session does not fail the
    // volume.
    let (state, reason, _) = states(&ejected, &cluster.without("s1"));
    assert_eq!(state, VolumeState::Degraded);
    assert!(reason.contains("s1 is not connected"), "{reason}");
    let mut engineless = Cluster::new();
    engineless.k1.engines.clear();
    let (state, reason, _) = states(&ejected, &engineless.without("s1"));
    assert_eq!(state, VolumeState::Failed);
    assert!(
        reason.contains("s1 is not connected") && reason.contains("stale"),
        "{reason}"
    );

    let mut syncing = Cluster::new();
    syncing.k1.engines[0].syncing = vec![SyncProgress {
        replica: 1,
        total_bytes: 3000,
        done_bytes: 1000,
    }];
    let actual = status::volume(&ejected, &syncing.observations());
    assert_eq!(actual.replicas[1].state, Syncing);
    assert_eq!(actual.replicas[1].resync_percent, Some(33.3));
    assert_eq!(actual.replicas[1].resync_left_bytes, Some(2000));
    assert_eq!(actual.replicas[0].resync_percent, Some(100.0));
    assert_eq!(actual.replicas[0].resync_left_bytes, None);

    let mut broken = Cluster::new();
    broken.s2.replicas[0].state = Reported::Missing.into();
    let reason = "replica on s2 has failed (its files are missing)".to_owned();
    assert_eq!(
        states(&volume(), &broken.observations()),
        (VolumeState::Degraded, reason, vec![InSync, Failed])
    );

    let mut suspended = Cluster::new();
    suspended.k1.engines[0] = EngineStatus {
        reason: "waits for s1".into(),
        ..engine(EngineState::Suspended)
    };
    let (state, reason, _) = states(&volume(), &suspended.observations());
    assert_eq!((state, reason.as_str()), (VolumeState::Suspended, "waits for s1"));
    suspended.k1.engines[0].epoch = 2;
    assert_eq!(
        states(&volume(), &suspended.observations()).0,
        VolumeState::Healthy,
        "a report from an older epoch is ignored"
    );

    let mut new = volume();
    new.phase = VolumePhase::Creating;
    new.locations.get_mut(&ReplicaId(0)).unwrap().phase = ReplicaPhase::Creating;
    let (state, reason, replicas) = states(&new, &cluster.observations());
    assert_eq!(
        (state, reason.as_str(), replicas[0]),
        (VolumeState::Creating, "", Creating)
    );
    let (_, reason, _) = states(&new, &cluster.without("s1"));
    assert_eq!(reason, "waiting: node s1 is not connected");
    new.phase = VolumePhase::Deleting;
    new.locations.get_mut(&ReplicaId(0)).unwrap().phase = ReplicaPhase::Deleting;
    let (state, reason, replicas) = states(&new, &cluster.without("s1"));
    assert_eq!((state, replicas[0]), (VolumeState::Deleting, Deleting));
    assert_eq!(reason, "waiting: node s1 is not connected");
}

#[test]
fn report_from_before_a_withdrawn_detach_does_not_count_as_attached() {
    let (observed, mut row) = (crate::observed::Observed::default(), volume());
    row.row.revision = 20;
    observed.record_withdrawal("k1", &row.row);
    for (desired_revision, expected) in [
        (19, AttachmentState::Detaching),
        (21, AttachmentState::Attached),
        (0, AttachmentState::Attached),
    ] {
        let mut report = Cluster::new().k1;
        report.engines[0].desired_revision = desired_revision;
        observed.record("k1", NodeReport::new(report, Instant::now(), String::new()));
        let attachments = status::user_attachments(&row, &observed.snapshot());
        assert_eq!(attachments[0].state, expected, "{desired_revision}");
    }
}

#[test]
fn attachment_state_follows_engine_state() {
    let state = |row: &Volume, observed: &Observations| status::user_attachments(row, observed)[0].state;
    for (engine_state, expected) in [
        (EngineState::Starting, AttachmentState::Attaching),
        (EngineState::Serving, AttachmentState::Attached),
        (EngineState::Suspended, AttachmentState::Suspended),
        (EngineState::Fenced, AttachmentState::Failed),
        (EngineState::Failed, AttachmentState::Failed),
        (EngineState::Stopping, AttachmentState::Detaching),
    ] {
        let mut cluster = Cluster::new();
        cluster.k1.engines = vec![engine(engine_state)];
        assert_eq!(state(&volume(), &cluster.observations()), expected);
    }
    let mut cluster = Cluster::new();
    let actual = status::user_attachments(&volume(), &cluster.observations()).remove(0);
    assert_eq!(
        (actual.device.as_str(), actual.node.as_str(), actual.epoch),
        ("/dev/stor/db1", "k1", 3)
    );
    assert_eq!(state(&volume(), &cluster.without("k1")), AttachmentState::Unknown);
    cluster.k1.engines[0].epoch = 2;
    assert_eq!(
        state(&volume(), &cluster.observations()),
        AttachmentState::Attaching
    );
    let mut detaching = volume();
    detaching.attachment.as_mut().unwrap().detaching = true;
    assert_eq!(
        state(&detaching, &cluster.observations()),
        AttachmentState::Detaching
    );
    let mut resyncing = volume();
    resyncing.attachment.as_mut().unwrap().purpose = Purpose::Maintenance;
    assert_eq!(
        status::user_attachments(&resyncing, &cluster.observations()).first(),
        None
    );
    assert_eq!(
        status::volume(&resyncing, &cluster.observations())
            .attachments
            .first(),
        None
    );
}

#[test]
fn new_leader_waits_for_reports_before_failing_volumes() {
    let no_reports = Observations::new(BTreeMap::new(), Instant::now());
    assert_eq!(states(&volume(), &no_reports).0, VolumeState::Failed);
    // No node connected while the nodes were presumed online. Over a slow route to the leader, connecting can
    // take longer than that.
    let young = no_reports.clone().with_leader_uptime(Duration::from_secs(10));
    let (state, reason, _) = states(&volume(), &young);
    assert_eq!(state, VolumeState::Unknown);
    assert!(reason.contains("node s1 has not reported yet"), "{reason}");
    let status = status(&volume(), &young, Vec::new());
    assert!(
        codes(&status).contains(&("VOLUME_UNKNOWN", Severity::Warning)),
        "{:?}",
        status.checks
    );
    let old = no_reports.clone().with_leader_uptime(LOST_AFTER);
    assert_eq!(states(&volume(), &old).0, VolumeState::Failed);
    let presumed = no_reports.presume_online(vec!["s1".into(), "s2".into(), "k1".into()]);
    assert_eq!(states(&volume(), &presumed).0, VolumeState::Healthy);
    assert!(presumed.awaits_nodes());
    let attachment = status::user_attachments(&volume(), &presumed).remove(0);
    assert_eq!(
        attachment.state,
        AttachmentState::Unknown,
        "no node has reported the engine"
    );
    let reported = Cluster::new().without("s2").presume_online(vec!["s2".into()]);
    assert_eq!(
        states(&volume(), &reported).0,
        VolumeState::Degraded,
        "a node that reported and then stopped is not presumed online"
    );
}

#[test]
fn pending_deletion_names_the_blocking_nodes() {
    let mut deleting = volume();
    deleting.phase = VolumePhase::Deleting;
    for location in deleting.locations.values_mut() {
        location.phase = ReplicaPhase::Deleting;
    }
    let mut cluster = Cluster::new();
    assert_eq!(
        states(&deleting, &cluster.observations()).0,
        VolumeState::Deleting
    );
    assert_eq!(status::volume(&deleting, &cluster.observations()).reason, "");
    cluster.s1.replicas[0].state = Reported::Failed.into();
    cluster.s1.replicas[0].error = "the disk hangs".into();
    let observed = cluster.without("s2");
    assert_eq!(
        status::volume(&deleting, &observed).reason,
        "waiting: node s1: the disk hangs; node s2 is not connected"
    );
    let status = status(&deleting, &observed, Vec::new());
    assert!(codes(&status).contains(&("VOLUME_DELETING", Severity::Info)));
    assert!(
        status
            .work
            .iter()
            .any(|line| line.contains("being deleted, waiting: node s1")),
        "{:?}",
        status.work
    );
}

#[test]
fn possibly_stale_volume_reason_omits_the_pending_attach() {
    let mut cluster = Cluster::new();
    cluster.k1.engines[0] = EngineStatus {
        reason: "the catalogue refused".into(),
        ..engine(EngineState::Starting)
    };
    let mut row = volume();
    row.maybe_stale = true;
    let (state, reason, _) = states(&row, &cluster.observations());
    assert_eq!(state, VolumeState::CatalogueBehind);
    assert!(
        !reason.is_empty() && !reason.contains("being attached"),
        "{reason}"
    );
}

#[test]
fn device_use_is_listed_for_current_attachments_on_online_nodes() {
    use stor_proto::satellite::DeviceUse;
    let uses = |volume: &Volume, observed: Observations| {
        let details = status::volume(volume, &observed);
        format!("{}/{}", details.open_on.join(","), details.idle_on.join(","))
    };
    let (mut volume, mut cluster) = (volume(), Cluster::new());
    let json = serde_json::to_value(status::volume(&volume, &cluster.observations())).unwrap();
    assert!(
        ["open_on", "idle_on", "retired"]
            .iter()
            .all(|key| json.get(key).is_none())
    );

    cluster.k1.engines[0].set_device_use(DeviceUse::Idle);
    cluster.s1.engines = vec![EngineStatus {
        epoch: 0,
        attachment: 7,
        device_use: DeviceUse::Open.into(),
        ..engine(EngineState::Serving)
    }];
    assert_eq!(uses(&volume, cluster.observations()), "/k1", "s1 is not attached");
    let secondary = |number| Attachment {
        number,
        ..self::volume().attachment.unwrap()
    };
    volume.secondaries.insert("s1".into(), secondary(8));
    assert_eq!(
        uses(&volume, cluster.observations()),
        "/k1",
        "s1 reports an earlier attachment"
    );
    volume.secondaries.insert("s1".into(), secondary(7));
    assert_eq!(uses(&volume, cluster.observations()), "s1/k1");
    assert_eq!(uses(&volume, cluster.without("s1")), "/k1");
    volume.row.view.epoch = Epoch(4);
    assert_eq!(
        uses(&volume, cluster.observations()),
        "s1/",
        "k1 reports an earlier epoch"
    );
    (volume.row.owner, volume.attachment) = (Some("s1".into()), volume.secondaries.remove("s1"));
    assert_eq!(
        uses(&volume, cluster.observations()),
        "s1/",
        "s1 is being promoted"
    );

    volume.deletion_deferred = true;
    assert!(status::volume(&volume, &cluster.observations()).retired);
}

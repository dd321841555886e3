//! Tests of the engines that the controller starts for detached volumes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_catalogue::Action;
use stor_catalogue::attachment::{FencedAttachment, Purpose};
use stor_catalogue::volume::{Volume, VolumePhase};
use stor_decisions::observed::{NodeReport, Observations};
use stor_proto::satellite::{
    EngineCounters, EngineState, EngineStatus, ReplicaState, ReplicaStatus, Status, SyncProgress,
};
use stor_replication::ids::{ReplicaId, View, VolumeId};
use stor_replication::volume_row::SyncState;
use uuid::Uuid;

use super::{LONG_UPTIME, SECOND, engine, id, is_stop, observations, resyncing_on_s1, without};
use crate::reconcile::offline_resync::OfflineResync;
use crate::samples::volume;

fn is_start(actions: &[Action]) -> bool {
    matches!(actions, [Action::Attach(a)] if a.node == "s1" && a.purpose == Purpose::Maintenance && !a.force)
}

#[test]
fn offline_resync_starts_after_delay_and_backs_off() {
    let (mut resync, start) = (OfflineResync::default(), Instant::now());
    let at = |resync: &mut OfflineResync, seconds: u32| {
        let now = start + SECOND * seconds;
        resync.decide(&[volume()], &[], &observations(now, Vec::new()), LONG_UPTIME, now)
    };
    assert_eq!(at(&mut resync, 0).first(), None);
    assert_eq!(at(&mut resync, 1).first(), None);
    assert!(is_start(&at(&mut resync, 2)));
    // A resync engine ran and stopped, but the replica is still stale.
    let now = start + SECOND * 3;
    resync.decide(
        &[],
        &[resyncing_on_s1()],
        &observations(now, vec![engine(EngineState::Starting)]),
        LONG_UPTIME,
        now,
    );
    assert_eq!(at(&mut resync, 4).first(), None);
    assert_eq!(at(&mut resync, 13).first(), None);
    assert!(is_start(&at(&mut resync, 14)));
    let now = start + SECOND * 15;
    resync.decide(
        &[],
        &[resyncing_on_s1()],
        &observations(now, vec![engine(EngineState::Starting)]),
        LONG_UPTIME,
        now,
    );
    assert_eq!(at(&mut resync, 16).first(), None);
    assert_eq!(at(&mut resync, 35).first(), None);
    assert!(is_start(&at(&mut resync, 36)));
}

#[test]
fn successful_resync_resets_backoff() {
    let (mut resync, start) = (OfflineResync::default(), Instant::now());
    let starts_after = |resync: &mut OfflineResync, from: u32| {
        (from..from + 100).find(|seconds| {
            let now = start + SECOND * *seconds;
            is_start(&resync.decide(&[volume()], &[], &observations(now, Vec::new()), LONG_UPTIME, now))
        })
    };
    assert_eq!(starts_after(&mut resync, 0), Some(2));
    let mut synced = resyncing_on_s1();
    synced.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::InSync;
    for from in [100, 200, 300] {
        let now = start + SECOND * from;
        let serves = observations(now, vec![engine(EngineState::Serving)]);
        resync.decide(&[], std::slice::from_ref(&synced), &serves, LONG_UPTIME, now);
        // The first resync of the next added replica fails.
        assert_eq!(starts_after(&mut resync, from), Some(from + 10));
    }
}

#[test]
fn replica_in_full_pool_is_resynced_once_space_is_free() {
    let (mut resync, start) = (OfflineResync::default(), Instant::now());
    let mut at = |seconds: u32, free_bytes, (needing_engine, resyncing): (&[Volume], &[Volume])| {
        let now = start + SECOND * seconds;
        let with_pool = |(node, node_report): (&str, &NodeReport)| {
            let pool = stor_proto::satellite::PoolStatus {
                capacity_bytes: 1 << 30,
                free_bytes,
                ..Default::default()
            };
            let mut node_report = node_report.clone();
            node_report.pools.insert("sp01".to_owned(), pool);
            (node.to_owned(), Arc::new(node_report))
        };
        let observed = Observations::new(
            observations(now, Vec::new()).nodes().map(with_pool).collect(),
            now,
        );
        is_start(&resync.decide(needing_engine, resyncing, &observed, LONG_UPTIME, now))
    };
    let (free, full) = (16 << 20, 1 << 20);
    let (needing_engine, resyncing) = ((&[volume()][..], &[][..]), (&[][..], &[resyncing_on_s1()][..]));
    assert!(!at(0, free, needing_engine) && at(2, free, needing_engine));
    // The resync fills the pool.
    at(3, full, resyncing);
    assert!((4..100).all(|seconds| !at(seconds, full, needing_engine)));
    assert!(!at(100, free, needing_engine) && at(102, free, needing_engine));
}

#[test]
fn offline_resync_needs_all_in_sync_replicas_and_a_target() {
    let later = |volume: Volume, observe: &dyn Fn(Instant) -> Observations| {
        let (mut resync, start) = (OfflineResync::default(), Instant::now());
        resync.decide(
            std::slice::from_ref(&volume),
            &[],
            &observe(start),
            LONG_UPTIME,
            start,
        );
        let now = start + SECOND * 10;
        resync.decide(&[volume], &[], &observe(now), LONG_UPTIME, now)
    };
    assert!(is_start(&later(volume(), &|now| observations(now, Vec::new()))));
    assert!(
        later(volume(), &|now| without(now, "s2")).is_empty(),
        "the stale replica is offline"
    );
    assert!(
        later(volume(), &|now| without(now, "s1")).is_empty(),
        "the in-sync replica is offline"
    );
    let mut divergent = volume();
    divergent.row.clean = false;
    divergent.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::InSync;
    assert!(is_start(&later(divergent.clone(), &|now| observations(
        now,
        Vec::new()
    ))));
    assert!(
        later(divergent.clone(), &|now| without(now, "s2")).is_empty(),
        "the offline replica would be ejected from the in-sync set"
    );
    divergent.row.clean = true;
    assert!(
        later(divergent, &|now| observations(now, Vec::new())).is_empty(),
        "nothing to resync"
    );
    let mut old = volume();
    old.row.view = View::default();
    assert!(
        later(old, &|now| {
            let report = ReplicaStatus {
                volume_id: id().to_string(),
                state: ReplicaState::Ready.into(),
                stored_epoch: 3,
                ..ReplicaStatus::default()
            };
            let status = Status {
                replicas: vec![report],
                ..Status::default()
            };
            let all = observations(now, Vec::new());
            let mut nodes: BTreeMap<_, _> = all
                .nodes()
                .map(|(n, h)| (n.to_owned(), Arc::new(h.clone())))
                .collect();
            nodes.insert("s1".into(), Arc::new(NodeReport::new(status, now, String::new())));
            Observations::new(nodes, now)
        })
        .is_empty(),
        "the catalogue is older than the data"
    );
    let deleting = Volume {
        phase: VolumePhase::Deleting,
        ..volume()
    };
    assert_eq!(
        later(deleting, &|now| observations(now, Vec::new())).first(),
        None
    );
}

#[test]
fn force_detached_node_is_fenced_immediately_by_any_online_replica() {
    let now = Instant::now();
    let mut fenced = volume();
    fenced.row.clean = false;
    fenced.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::InSync;
    let decide = |volume: &Volume, observed: &Observations| {
        OfflineResync::default().decide(std::slice::from_ref(volume), &[], observed, LONG_UPTIME, now)
    };
    let s2_offline = without(now, "s2");
    assert!(
        decide(&fenced, &s2_offline).is_empty(),
        "a repair without fencing can wait"
    );
    let was = resyncing_on_s1().attachment.unwrap();
    let since = 50;
    fenced.fenced = [(
        "k1".into(),
        FencedAttachment {
            attachment: was,
            since,
        },
    )]
    .into();
    assert!(is_start(&decide(&fenced, &s2_offline)));
    assert!(is_start(&decide(&fenced, &observations(now, Vec::new()))));
    let on_s1 = fenced.fenced.remove("k1").unwrap();
    fenced.fenced.insert("s1".into(), on_s1);
    assert!(is_start(&decide(&fenced, &s2_offline)), "no other node is online");
    let elsewhere = decide(&fenced, &observations(now, Vec::new()));
    std::assert_matches!(&elsewhere[..], [Action::Attach(a)] if a.node == "s2");
    let started = Volume {
        attachment: resyncing_on_s1().attachment,
        ..fenced.clone()
    };
    let mut started = [started];
    started[0].row.owner = Some("s1".into());
    let stops = |volumes: &[Volume], observed: &Observations| {
        OfflineResync::default().decide(&[], volumes, observed, Duration::ZERO, now)
    };
    let s1_offline = without(now, "s1");
    assert!(
        is_stop(&stops(&started, &s1_offline), true),
        "s2 can do the fencing"
    );
    started[0].fenced.clear();
    assert!(
        stops(&started, &s1_offline).is_empty(),
        "a resync can wait for s1"
    );
    fenced.secondaries = [("k2".into(), resyncing_on_s1().attachment.unwrap())].into();
    assert!(
        decide(&fenced, &s2_offline).is_empty(),
        "the engine of a secondary does the fencing"
    );
}

#[test]
fn fencing_engines_are_exempt_from_engine_limit() {
    let now = Instant::now();
    let many = |fenced: bool| -> Vec<Volume> {
        let volume = |n| {
            let mut one = resyncing_on_s1();
            one.row.volume = VolumeId(Uuid::from_u128(n));
            one.row.clean = false;
            let was = one.attachment.clone().unwrap();
            if fenced {
                one.fenced = [(
                    "k1".into(),
                    FencedAttachment {
                        attachment: was,
                        since: 50,
                    },
                )]
                .into();
            }
            one
        };
        (10..16).map(volume).collect()
    };
    let all = observations(now, Vec::new());
    let decide = |needing_engine: &[Volume], resynced: &[Volume], seconds| {
        let mut resync = OfflineResync::default();
        resync.decide(needing_engine, resynced, &all, LONG_UPTIME, now);
        resync.decide(
            needing_engine,
            resynced,
            &all,
            LONG_UPTIME,
            now + SECOND * seconds,
        )
    };
    assert_eq!(decide(&[], &many(true), 1).len(), 0);
    assert_eq!(
        decide(&[], &many(false), 1).len(),
        2,
        "at most four resync engines may run"
    );
    assert!(is_start(&decide(&[volume()], &many(true), 5)));
    assert_eq!(decide(&[volume()], &many(false)[..4], 5).first(), None);
}

/// An engine that stops during a move does not store the last view in the new replica.
#[test]
fn a_new_replica_restarts_the_idle_timeout() {
    let (mut resync, start) = (OfflineResync::default(), Instant::now());
    let mut idle = resyncing_on_s1();
    idle.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::InSync;
    let mut moving = idle.clone();
    let mut created = resyncing_on_s1().row.replicas.remove(&ReplicaId(1)).unwrap();
    created.node = "s3".into();
    moving.row.replicas.insert(ReplicaId(7), created);
    let mut at = |volume: &Volume, seconds: u32| {
        let now = start + SECOND * seconds;
        let observed = observations(now, vec![engine(EngineState::Serving)]);
        resync.decide(&[], std::slice::from_ref(volume), &observed, LONG_UPTIME, now)
    };
    assert_eq!(at(&idle, 0).first(), None);
    assert_eq!(at(&moving, 3).first(), None);
    assert!(
        is_stop(&at(&moving, 6), false),
        "the replica may never be created"
    );
}

#[test]
fn offline_resync_stops_after_idle_timeout() {
    let (mut resync, start) = (OfflineResync::default(), Instant::now());
    let mut resynced = resyncing_on_s1();
    resynced.row.replicas.get_mut(&ReplicaId(1)).unwrap().state = SyncState::InSync;
    let mut at = |volume: &Volume, seconds: u32, engine: EngineStatus| {
        let now = start + SECOND * seconds;
        resync.decide(
            &[],
            std::slice::from_ref(volume),
            &observations(now, vec![engine]),
            LONG_UPTIME,
            now,
        )
    };
    let copied = |repaired_bytes| EngineStatus {
        counters: Some(EngineCounters {
            repaired_bytes,
            ..EngineCounters::default()
        }),
        ..engine(EngineState::Serving)
    };
    let syncing = EngineStatus {
        syncing: vec![SyncProgress::default()],
        ..copied(1)
    };
    assert_eq!(at(&resyncing_on_s1(), 0, syncing).first(), None);
    assert!(
        at(&resyncing_on_s1(), 5, copied(1)).is_empty(),
        "s2 is online and still stale"
    );
    assert_eq!(at(&resynced, 6, copied(1)).first(), None);
    assert_eq!(at(&resynced, 8, copied(2)).first(), None);
    assert_eq!(at(&resynced, 10, copied(2)).first(), None);
    assert!(is_stop(&at(&resynced, 11, copied(2)), false));
    let mut stopping = resynced.clone();
    stopping.attachment.as_mut().unwrap().detaching = true;
    assert!(
        at(&stopping, 12, copied(2)).is_empty(),
        "the detach is requested only once"
    );
    assert!(is_stop(&at(&resynced, 13, engine(EngineState::Failed)), false));
    let other_epoch = EngineStatus {
        epoch: 2,
        ..engine(EngineState::Failed)
    };
    assert!(
        at(&resynced, 14, other_epoch).is_empty(),
        "the report is from an older engine"
    );
}

#[test]
fn snapshot_of_detached_volume_starts_engine_immediately_and_keeps_it() {
    let (mut resync, now) = (OfflineResync::default(), Instant::now());
    let mut synced = volume();
    synced.row.replicas.retain(|id, _| *id == ReplicaId(0));
    let decide = |resync: &mut OfflineResync| {
        resync.decide(
            std::slice::from_ref(&synced),
            &[],
            &observations(now, Vec::new()),
            LONG_UPTIME,
            now,
        )
    };
    assert!(decide(&mut resync).is_empty(), "a single replica needs no resync");
    resync.set_snapshotting([id()].into());
    assert!(is_start(&decide(&mut resync)));
    let mut engine_at = |seconds: u32, snapshotting: bool| {
        resync.set_snapshotting(snapshotting.then(id).into_iter().collect());
        let now = now + SECOND * seconds;
        let mut running = resyncing_on_s1();
        running.row.replicas.retain(|id, _| *id == ReplicaId(0));
        let observed = observations(now, vec![engine(EngineState::Serving)]);
        resync.decide(&[], &[running], &observed, LONG_UPTIME, now)
    };
    assert_eq!(engine_at(1, true).first(), None);
    assert!(engine_at(10, true).is_empty(), "the snapshot is not taken yet");
    assert_eq!(engine_at(11, false).first(), None);
    assert!(is_stop(&engine_at(14, false), false));
}

#[test]
fn resync_on_lost_node_is_abandoned_after_grace_period() {
    let now = Instant::now();
    let observed = without(now, "s1");
    assert_eq!(
        OfflineResync::default()
            .decide(&[], &[resyncing_on_s1()], &observed, SECOND * 29, now)
            .first(),
        None
    );
    assert!(is_stop(
        &OfflineResync::default().decide(&[], &[resyncing_on_s1()], &observed, LONG_UPTIME, now),
        true
    ));
}

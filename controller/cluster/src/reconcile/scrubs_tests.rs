use std::collections::BTreeMap;
use std::time::Instant;

use stor_catalogue::Action;
use stor_catalogue::class::{Class, StoredClassSpec};
use stor_catalogue::scrub::{EndScrub, Scrub, ScrubPhase, StartScrub};
use stor_catalogue::volume::Volume;
use stor_decisions::policy::Policy;
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::volume_row::SyncState;
use uuid::Uuid;

use super::decide;
use crate::reconcile::tests::observations;
use crate::samples::volume;

/// A volume on s1 and s2 that was created on 1 January.
fn new_volume(name: &str, number: u128) -> Volume {
    let mut volume = volume();
    volume.name = name.into();
    volume.created = "2026-01-01T00:00:00Z".into();
    volume.row.volume = VolumeId(Uuid::from_u128(number));
    for member in volume.row.replicas.values_mut() {
        member.state = SyncState::InSync;
    }
    volume
}

fn scrub(phase: ScrubPhase, started: &str) -> Scrub {
    Scrub {
        run: 3,
        phase,
        scheduled: true,
        repair: true,
        prefer: None,
        rate: 1 << 20,
        cursor: 0,
        reports: 0,
        found: 0,
        resolved_without_quorum: 0,
        repaired: 0,
        remaining: 0,
        started: started.into(),
        ended: None,
        completed: None,
        open: 0,
        open_bad: 0,
        unreadable: 0,
        inherited: Some(0),
        accept: false,
        snapshot_run: 0,
        last_copy: 0,
        repaired_snapshots: 0,
        unverified_snapshots: 0,
    }
}

/// The volumes whose scrubs are started and aborted on that day.
fn decide_on(day: &str, volumes: &[Volume], classes: &[Class]) -> (Vec<String>, Vec<String>) {
    let classes: BTreeMap<String, Class> = classes
        .iter()
        .map(|class| (class.spec.name.clone(), class.clone()))
        .collect();
    let now = format!("{day}T00:00:00Z").parse().unwrap();
    let observed = observations(Instant::now(), Vec::new());
    let (mut started, mut aborted) = (Vec::new(), Vec::new());
    for action in decide(volumes, &classes, &observed, Policy::default(), now) {
        match action {
            Action::StartScrub(StartScrub {
                volume, scheduled, ..
            }) => {
                assert!(scheduled);
                started.push(volume);
            }
            Action::EndScrub(EndScrub { volume, run, overdue }) => {
                assert_eq!((run, overdue), (Some(3), true));
                aborted.push(volume);
            }
            other => panic!("{other:?}"),
        }
    }
    (started, aborted)
}

fn started_on(day: &str, volumes: &[Volume], classes: &[Class]) -> Vec<String> {
    decide_on(day, volumes, classes).0
}

#[test]
fn scrub_is_due_month_after_creation_or_last_scrub() {
    let mut one = new_volume("db1", 1);
    assert_eq!(started_on("2026-01-30", &[one.clone()], &[]), [""; 0]);
    assert_eq!(started_on("2026-01-31", &[one.clone()], &[]), ["db1"]);
    for phase in [
        ScrubPhase::Complete,
        ScrubPhase::Cancelled,
        ScrubPhase::TooManyMismatches,
    ] {
        one.scrub = Some(scrub(phase, "2026-01-31T00:00:00Z"));
        assert_eq!(started_on("2026-03-01", &[one.clone()], &[]), [""; 0]);
        assert_eq!(started_on("2026-03-02", &[one.clone()], &[]), ["db1"]);
    }
}

#[test]
fn class_overrides_scrub_interval() {
    let class = |days| Class {
        ceiling: stor_catalogue::volume::RateLimits::default(),
        spec: StoredClassSpec {
            name: "often".into(),
            replicas: 2,
            pool: None,
            tags: Vec::new(),
            transport: None,
            anti_affinity: None,
            affinity: None,
            scrub_days: days,
            sector_size: None,
            timeouts: stor_catalogue::class::ClassTimeouts::default(),
            locality: false,
            keep_deleted: None,
            checksums: None,
        },
        volumes: 1,
        revision: 1,
    };
    let mut one = new_volume("db1", 1);
    one.spec.class = Some("often".into());
    assert_eq!(
        started_on("2026-01-08", &[one.clone()], &[class(Some(7))]),
        ["db1"]
    );
    assert_eq!(
        started_on("2026-01-07", &[one.clone()], &[class(Some(7))]),
        [""; 0]
    );
    assert_eq!(
        started_on("2027-01-01", &[one.clone()], &[class(Some(0))]),
        [""; 0]
    );
    assert_eq!(started_on("2026-01-31", &[one], &[class(None)]), ["db1"]);
}

#[test]
fn one_scrub_per_node_and_longest_wait_first() {
    let (mut first, second) = (new_volume("a", 1), new_volume("b", 2));
    first.scrub = Some(scrub(ScrubPhase::Complete, "2026-01-02T00:00:00Z"));
    assert_eq!(
        started_on("2026-03-01", &[first.clone(), second.clone()], &[]),
        ["b"]
    );
    first.scrub = Some(scrub(ScrubPhase::Running, "2026-03-01T00:00:00Z"));
    assert_eq!(started_on("2026-03-01", &[first, second], &[]), [""; 0]);
}

#[test]
fn scrub_waiting_for_replica_does_not_block_others() {
    let (mut first, second) = (new_volume("a", 1), new_volume("b", 2));
    first.scrub = Some(scrub(ScrubPhase::Running, "2026-03-01T00:00:00Z"));
    let stale = first.row.replicas.values_mut().next().unwrap();
    stale.state = volume().row.replicas[&ReplicaId(1)].state;
    assert_eq!(started_on("2026-03-01", &[first, second], &[]), ["b"]);
}

#[test]
fn degraded_and_single_replica_volumes_are_not_scrubbed() {
    let mut one = volume();
    one.created = "2026-01-01T00:00:00Z".into();
    assert_eq!(started_on("2026-03-01", &[one], &[]), [""; 0]);
    let mut single = new_volume("db1", 1);
    single.row.replicas.remove(&ReplicaId(1));
    assert_eq!(started_on("2026-03-01", &[single], &[]), [""; 0]);
}

#[test]
fn overdue_scrub_is_aborted() {
    let mut one = new_volume("db1", 1);
    one.scrub = Some(scrub(ScrubPhase::Running, "2026-03-01T00:00:00Z"));
    assert_eq!(decide_on("2026-03-14", &[one.clone()], &[]).1, [""; 0]);
    assert_eq!(decide_on("2026-03-15", &[one], &[]).1, ["db1"]);
}

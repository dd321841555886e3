//! Tests of the leader's passes over snapshot schedules.

use stor_catalogue::snapshot::{self, SnapshotFilter, SnapshotPhase};

use super::*;
use crate::reconcile::schedules::decide;
use crate::samples::at;

async fn create(c: &mut Catalogue, target: Target) {
    let retention = Retention {
        last: 2,
        ..Retention::default()
    };
    let spec = StoredScheduleSpec {
        cron: "0 2 * * *".into(),
        target,
        retention,
        remote: None,
        ..StoredScheduleSpec::default()
    };
    let (id, name) = (uuid::Uuid::nil(), "nightly".into());
    c.run(Action::CreateSchedule(CreateSchedule { id, name, spec }))
        .await
        .unwrap();
}

/// Makes passes until none has work. A deposed leader proposes each command a second time.
async fn settle(c: &mut Catalogue, now: &str) {
    for _ in 0..10 {
        let mut actions = decide(&mut c.conn, at(now)).await.unwrap();
        if actions.is_empty() {
            return;
        }
        let first = actions.len();
        actions.extend(decide(&mut c.conn, at(now)).await.unwrap());
        for (index, action) in actions.into_iter().enumerate() {
            assert_eq!(c.run(action).await == Ok(Outcome::Changed), index < first);
        }
    }
    panic!("the passes do not end");
}

async fn in_phase(c: &mut Catalogue, phase: SnapshotPhase) -> Vec<snapshot::Snapshot> {
    let mut all = snapshot::snapshots(&mut c.conn, SnapshotFilter::All)
        .await
        .unwrap();
    all.retain(|one| one.phase == phase);
    all
}

#[tokio::test]
async fn runs_take_snapshots_and_prune_them() {
    let mut c = attached().await;
    create(&mut c, Target::Volume("v1".into())).await;
    for now in [
        "2026-01-01T02:00",
        "2026-01-02T02:00",
        "2026-01-09T12:00",
        "2026-01-09T13:00",
    ] {
        settle(&mut c, now).await;
        for one in in_phase(&mut c, SnapshotPhase::Creating).await {
            row(c.run(ready(one.id, 1, view())).await);
        }
    }
    let names: Vec<_> = in_phase(&mut c, SnapshotPhase::Ready)
        .await
        .into_iter()
        .map(|one| one.name)
        .collect();
    assert_eq!(names, ["nightly-20260102-0200", "nightly-20260109-0200"]);
}

#[tokio::test]
async fn large_run_proceeds_in_bounded_batches() {
    let mut c = cluster().await;
    for n in 1..=20 {
        let new = NewVolume {
            spec: volume_spec(GIB),
            ..volume(n)
        };
        for action in [
            Action::CreateVolume(new),
            observed("s1", n, 0),
            observed("s2", n, 1),
        ] {
            c.run(action).await.unwrap();
        }
    }
    create(&mut c, Target::Selector(BTreeMap::new())).await;
    for expected in [16, 4, 0] {
        settle(&mut c, "2026-01-01T02:00").await;
        let creating = in_phase(&mut c, SnapshotPhase::Creating).await;
        assert_eq!(creating.len(), expected);
        for one in creating {
            c.run(Action::FailSnapshots(FailSnapshots {
                group: one.group,
                reason: "timed out".into(),
            }))
            .await
            .unwrap();
        }
    }
    let failures = stor_catalogue::schedule::failures(&mut c.conn, uuid::Uuid::nil(), 3)
        .await
        .unwrap();
    assert_eq!((failures.len(), failures[0].total), (3, 20));
}

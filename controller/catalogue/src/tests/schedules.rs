//! Tests of snapshot schedules: a run happens once, failures are recorded, and pruning deletes only what the
//! schedule owns.

use stor_replication::ids::SnapshotId;

use super::fixture::{attached, create_snapshots, of, ready, snap, view};
use super::*;
use crate::schedule::{
    CreateSchedule, DeleteSchedule, PruneSnapshots, Retention, RunBatch, ScheduleRun, StartScheduleRun,
    StoredScheduleSpec, Target,
};
use crate::snapshot::{DeleteSnapshot, FailSnapshots, SnapshotFilter};
use crate::tenant::StoredTenantSpec;

const NIGHTLY: Uuid = Uuid::from_u128(70);

fn create(id: Uuid, target: Target) -> Action {
    let retention = Retention {
        last: 1,
        ..Retention::default()
    };
    let spec = StoredScheduleSpec {
        cron: "0 2 * * *".into(),
        target,
        retention,
        remote: None,
        ..StoredScheduleSpec::default()
    };
    Action::CreateSchedule(CreateSchedule {
        id,
        name: "nightly".into(),
        spec,
    })
}

fn v1() -> Target {
    Target::Volume("v1".into())
}

fn delete() -> Action {
    Action::DeleteSchedule(DeleteSchedule {
        name: "nightly".into(),
        expect: None,
    })
}

fn start(schedule: Uuid, n: u8) -> Action {
    let run = ScheduleRun {
        planned: n.into(),
        snapshot_name: format!("nightly-{n}"),
        missed_since: None,
    };
    Action::StartScheduleRun(StartScheduleRun { schedule, run })
}

/// The only batch of run `n`. It requests the snapshot `snap(n)` of v1.
fn batch(schedule: Uuid, n: u8) -> RunBatch {
    RunBatch {
        schedule,
        planned: n.into(),
        after: String::new(),
        volumes: vec![("v1".into(), snap(n.into()))],
        is_last: true,
    }
}

fn prune(schedule: Uuid, after: u128, expired: &[SnapshotId]) -> Action {
    Action::PruneSnapshots(PruneSnapshots {
        schedule,
        after: snap(after),
        expired: expired.to_vec(),
    })
}

async fn scheduled() -> Catalogue {
    let mut c = attached().await;
    assert_eq!(c.run(create(NIGHTLY, v1())).await, Ok(Outcome::Created));
    c
}

async fn request(c: &mut Catalogue, schedule: Uuid, n: u8) {
    c.run(start(schedule, n)).await.unwrap();
    c.run(Action::ContinueScheduleRun(batch(schedule, n)))
        .await
        .unwrap();
}

async fn complete(c: &mut Catalogue, schedule: Uuid, n: u8) {
    request(c, schedule, n).await;
    row(c.run(ready(snap(n.into()), 1, view())).await);
}

async fn live(c: &mut Catalogue) -> Vec<String> {
    let all = snapshot::snapshots(&mut c.conn, SnapshotFilter::All)
        .await
        .unwrap();
    all.into_iter()
        .filter(snapshot::Snapshot::is_live)
        .map(|one| one.name)
        .collect()
}

async fn failures(c: &mut Catalogue) -> String {
    let all = schedule::failures(&mut c.conn, NIGHTLY, 10).await.unwrap();
    all.into_iter().map(|failure| failure.reason).collect()
}

async fn execute(c: &mut Catalogue, statement: &'static str) {
    c.conn.execute(statement).await.unwrap();
}

#[tokio::test]
async fn creation_is_idempotent_and_needs_its_target() {
    let mut c = scheduled().await;
    let other = Uuid::from_u128(71);
    assert_eq!(c.run(create(other, v1())).await, Ok(Outcome::Unchanged));
    let gold = || create(other, Target::Class("gold".into()));
    std::assert_matches!(c.run(gold()).await, Err(Rejected::Exists { .. }));
    c.run(delete()).await.unwrap();
    for action in [gold(), create(other, Target::Volume("v9".into())), delete()] {
        std::assert_matches!(c.run(action).await, Err(Rejected::NotFound { .. }));
    }
}

#[tokio::test]
async fn repeated_commands_do_not_repeat_a_run() {
    let mut c = scheduled().await;
    c.run(start(NIGHTLY, 2)).await.unwrap();
    std::assert_matches!(c.run(start(NIGHTLY, 2)).await, Err(Rejected::State { .. }));
    assert!(
        matches!(c.run(start(NIGHTLY, 3)).await, Err(Rejected::State { .. })),
        "the run has volumes left"
    );
    let first = Action::ContinueScheduleRun(RunBatch {
        is_last: false,
        ..batch(NIGHTLY, 2)
    });
    c.run(first.clone()).await.unwrap();
    // Only the cursor prevents a second snapshot once a user has deleted the first.
    c.run(Action::DeleteSnapshot(DeleteSnapshot {
        snapshot: snap(2),
        expect: None,
    }))
    .await
    .unwrap();
    std::assert_matches!(c.run(first.clone()).await, Err(Rejected::State { .. }));
    let last = RunBatch {
        after: "v1".into(),
        volumes: Vec::new(),
        ..batch(NIGHTLY, 2)
    };
    c.run(Action::ContinueScheduleRun(last)).await.unwrap();
    for late in [first, start(NIGHTLY, 2), start(NIGHTLY, 1)] {
        std::assert_matches!(c.run(late).await, Err(Rejected::State { .. }));
    }
    complete(&mut c, NIGHTLY, 3).await;
    assert_eq!(live(&mut c).await, ["nightly-3"]);
}

#[tokio::test]
async fn pruning_waits_for_a_newer_ready_snapshot_and_spares_those_of_users() {
    let mut c = scheduled().await;
    c.run(create_snapshots(1, "nightly-0", &[1])).await.unwrap();
    row(c.run(ready(of(1, 1), 1, view())).await);
    complete(&mut c, NIGHTLY, 1).await;
    request(&mut c, NIGHTLY, 2).await;
    assert_eq!(
        schedule::prune_pending(&mut c.conn, 9).await.unwrap(),
        [(NIGHTLY, snap(1))]
    );
    let everything = [of(1, 1), snap(1), snap(2)];
    c.run(prune(NIGHTLY, 1, &everything)).await.unwrap();
    assert_eq!(live(&mut c).await, ["nightly-0", "nightly-1", "nightly-2"]);
    row(c.run(ready(snap(2), 1, view())).await);
    c.run(prune(NIGHTLY, 2, &everything)).await.unwrap();
    assert_eq!(live(&mut c).await, ["nightly-0", "nightly-2"]);
    assert_eq!(
        schedule::prune_pending(&mut c.conn, 9).await.unwrap().first(),
        None
    );
}

#[tokio::test]
async fn snapshots_of_a_deleted_schedule_or_an_earlier_volume_are_kept() {
    let mut c = scheduled().await;
    complete(&mut c, NIGHTLY, 1).await;
    c.run(delete()).await.unwrap();
    let recreated = Uuid::from_u128(71);
    c.run(create(recreated, v1())).await.unwrap();
    complete(&mut c, recreated, 2).await;
    execute(
        &mut c,
        "UPDATE snapshots SET volume = '00000000-0000-0000-0000-000000000009' WHERE planned = 2",
    )
    .await;
    complete(&mut c, recreated, 3).await;
    std::assert_matches!(
        c.run(prune(NIGHTLY, 3, &[snap(1)])).await,
        Err(Rejected::NotFound { .. })
    );
    c.run(prune(recreated, 3, &[snap(1), snap(2)])).await.unwrap();
    assert_eq!(live(&mut c).await, ["nightly-1", "nightly-2", "nightly-3"]);
}

#[tokio::test]
async fn failure_is_recorded_until_the_volume_has_a_new_snapshot() {
    let mut c = scheduled().await;
    request(&mut c, NIGHTLY, 1).await;
    c.run(Action::FailSnapshots(FailSnapshots {
        group: snap(1).0,
        reason: "timed out".into(),
    }))
    .await
    .unwrap();
    request(&mut c, NIGHTLY, 2).await;
    assert_eq!(failures(&mut c).await, "timed out");
    request(&mut c, NIGHTLY, 3).await;
    row(c.run(ready(snap(2), 1, view())).await);
    assert!(
        failures(&mut c)
            .await
            .contains("still creating the snapshot of an earlier run")
    );
    complete(&mut c, NIGHTLY, 4).await;
    assert_eq!(failures(&mut c).await, "");

    c.run(create_snapshots(1, "nightly-5", &[1])).await.unwrap();
    request(&mut c, NIGHTLY, 5).await;
    assert!(failures(&mut c).await.contains("the schedule did not create"));
    row(c.run(ready(of(1, 1), 1, view())).await);
    assert_eq!(
        failures(&mut c).await,
        "",
        "a user's snapshot makes up for the failure"
    );
    assert_eq!(schedule::count_snapshots(&mut c.conn, NIGHTLY).await.unwrap(), 2);
}

#[tokio::test]
async fn tenant_quota_applies() {
    let mut c = scheduled().await;
    c.run(Action::CreateTenant(StoredTenantSpec {
        max_snapshots: Some(1),
        ..tenant("kc1")
    }))
    .await
    .unwrap();
    execute(
        &mut c,
        "UPDATE volumes SET tenant = 'kc1', wish = json_set(wish, '$.tenant', 'kc1')",
    )
    .await;
    complete(&mut c, NIGHTLY, 1).await;
    request(&mut c, NIGHTLY, 2).await;
    assert!(failures(&mut c).await.contains("snapshot quota"));
    assert_eq!(live(&mut c).await, ["nightly-1"]);
}

#[tokio::test]
async fn nothing_runs_while_the_catalogue_is_maybe_stale() {
    let mut c = scheduled().await;
    complete(&mut c, NIGHTLY, 1).await;
    complete(&mut c, NIGHTLY, 2).await;
    for action in [
        prune(NIGHTLY, 2, &[snap(1)]),
        start(NIGHTLY, 3),
        Action::ContinueScheduleRun(batch(NIGHTLY, 3)),
    ] {
        execute(&mut c, "UPDATE volumes SET doubt = 1").await;
        std::assert_matches!(c.run(action.clone()).await, Err(Rejected::State { .. }));
        execute(&mut c, "UPDATE volumes SET doubt = 0").await;
        assert_eq!(c.run(action).await, Ok(Outcome::Changed));
    }
}

#[tokio::test]
async fn class_and_selector_match_available_volumes() {
    let mut c = with_volume().await;
    c.run(Action::CreateVolume(volume(2))).await.unwrap();
    execute(
        &mut c,
        r#"UPDATE volumes SET class = 'gold', properties = '{"a.b/c":"1","tier":"db"}'"#,
    )
    .await;
    let selector = |pairs: &[(&str, &str)]| {
        Target::Selector(
            pairs
                .iter()
                .map(|&(key, value)| (key.into(), value.into()))
                .collect(),
        )
    };
    for (target, after, expected) in [
        (Target::Class("gold".into()), "", &["v1"][..]),
        (Target::Class("gold".into()), "v1", &[]),
        (Target::Class("silver".into()), "", &[]),
        (selector(&[("a.b/c", "1"), ("tier", "db")]), "", &["v1"]),
        (selector(&[("a.b/c", "2"), ("tier", "db")]), "", &[]),
    ] {
        let names = schedule::target_volumes(&mut c.conn, ("nightly", &target), after, 9)
            .await
            .unwrap();
        assert_eq!(names, expected, "{target:?}");
    }
}

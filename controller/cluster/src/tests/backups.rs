//! Tests of backup jobs: their commands, and the leader's passes over them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_backup::job::{Deletion, OwnedBackup, Summary, Task};
use stor_backup::{BackupName, Description, Record, Settings};
use stor_catalogue::backup::{self, Job};
use stor_catalogue::schedule;
use stor_catalogue::snapshot::{self, SnapshotFilter};
use stor_decisions::observed::{NodeReport, Observations};
use stor_proto::satellite::{BackupJobState, BackupJobStatus, Status};
use stor_replication::ids::SnapshotId;
use uuid::Uuid;

use super::*;
use crate::reconcile::backups::Dispatcher;
use crate::samples::at;

mod mirrors;
mod promoted_schedules;
mod scheduled;
mod site;

const JOB: Uuid = Uuid::from_u128(77);

async fn with_remote(mut c: Catalogue) -> Catalogue {
    let spec = StoredRemoteSpec {
        name: "r".into(),
        settings: Settings {
            url: "file:///backups".into(),
            ..Settings::default()
        },
        max_bytes_per_second: None,
        tenants: std::collections::BTreeSet::new(),
    };
    c.run(Action::CreateRemote(Box::new(spec))).await.unwrap();
    c
}

fn new_job<T>(id: Uuid, subject: T) -> NewJob<T> {
    NewJob {
        id,
        remote: "r".into(),
        subject,
    }
}

/// The nodes `online` report `jobs`. The others have been silent for `silence`.
fn reports(online: &[&str], jobs: &[BackupJobStatus], silence: Duration) -> Observations {
    let now = Instant::now();
    let status = Status {
        backup_jobs: jobs.to_vec(),
        ..Status::default()
    };
    let report = Arc::new(NodeReport::new(status, now, String::new()));
    let nodes = online
        .iter()
        .map(|node| ((*node).to_owned(), Arc::clone(&report)));
    Observations::new(nodes.collect(), now).with_leader_uptime(silence)
}

fn both(jobs: &[BackupJobStatus]) -> Observations {
    reports(&["s1", "s2"], jobs, Duration::ZERO)
}

fn status(id: Uuid, state: BackupJobState, summary: &Summary) -> BackupJobStatus {
    BackupJobStatus {
        id: id.to_string(),
        state: state.into(),
        error: "disk error".into(),
        is_temporary: true,
        summary: serde_json::to_vec(summary).unwrap(),
        ..BackupJobStatus::default()
    }
}

/// Makes one pass. A deposed leader repeats each command, which must be rejected.
async fn pass(c: &mut Catalogue, dispatcher: &mut Dispatcher, observed: &Observations) {
    for action in dispatcher
        .decide(&mut c.conn, observed, Instant::now())
        .await
        .unwrap()
        .0
    {
        c.run(action.clone()).await.unwrap();
        c.run(action).await.unwrap_err();
    }
}

async fn job(c: &mut Catalogue, id: Uuid) -> Job {
    backup::job(&mut c.conn, id).await.unwrap().unwrap()
}

async fn queued_backup() -> Catalogue {
    let mut c = with_remote(attached().await).await;
    let new = NewSnapshot {
        id: snap(1),
        volume: "v1".into(),
        name: "b".into(),
    };
    for (id, outcome) in [(JOB, Outcome::Created), (Uuid::from_u128(78), Outcome::Unchanged)] {
        assert_eq!(
            c.run(Action::CreateBackup(new_job(id, new.clone()))).await,
            Ok(outcome)
        );
    }
    pass(&mut c, &mut Dispatcher::default(), &both(&[])).await;
    assert_eq!(job(&mut c, JOB).await.node, None, "the snapshot is not ready");
    row(c.run(ready(snap(1), 1, view())).await);
    c
}

#[tokio::test]
async fn backup_moves_when_its_node_is_silent_and_fails_when_all_are_gone() {
    let (mut c, dispatcher) = (queued_backup().await, &mut Dispatcher::default());
    pass(&mut c, dispatcher, &both(&[])).await;
    assert_eq!(job(&mut c, JOB).await.node.as_deref(), Some("s1"));
    let delete = Action::DeleteSnapshot(DeleteSnapshot {
        snapshot: snap(1),
        expect: None,
    });
    std::assert_matches!(c.run(delete.clone()).await, Err(Rejected::InUse { .. }));
    for (silence, node) in [(9, Some("s1")), (10, None), (10, Some("s2"))] {
        pass(
            &mut c,
            dispatcher,
            &reports(&["s2"], &[], Duration::from_secs(silence)),
        )
        .await;
        assert_eq!(job(&mut c, JOB).await.node.as_deref(), node);
    }
    for (minutes, has_ended) in [(29, false), (29, false), (30, true)] {
        pass(
            &mut c,
            dispatcher,
            &reports(&[], &[], Duration::from_mins(minutes)),
        )
        .await;
        assert_eq!(job(&mut c, JOB).await.result.is_some(), has_ended);
        assert_eq!(is_upload_discarded(&mut c).await, has_ended);
    }
    c.run(delete).await.unwrap();
}

#[tokio::test]
async fn local_failure_is_tried_once_on_each_node() {
    let (mut c, dispatcher) = (queued_backup().await, &mut Dispatcher::default());
    let failed = both(&[status(JOB, BackupJobState::FailedLocally, &Summary::default())]);
    for node in [Some("s1"), None, Some("s2"), None, None] {
        pass(&mut c, dispatcher, &failed).await;
        assert_eq!(job(&mut c, JOB).await.node.as_deref(), node);
    }
    assert_eq!(
        job(&mut c, JOB).await.result.unwrap().error.unwrap(),
        "disk error"
    );
    assert!(is_upload_discarded(&mut c).await);
}

async fn is_upload_discarded(c: &mut Catalogue) -> bool {
    let queued = backup::ready_jobs(&mut c.conn, "", 10).await.unwrap();
    queued
        .iter()
        .any(|job| matches!(&job.task, Task::Delete(deletion) if deletion.only_unfinished))
}

fn restore() -> Action {
    let description = Description {
        backup: BackupName {
            volume: "old".into(),
            name: "b".into(),
            tenant: None,
        },
        properties: [("kubernetes/claim", "db"), ("team", "a")]
            .map(|(key, value)| (key.into(), value.into()))
            .into(),
        ..Description::default()
    };
    let record = Record {
        description,
        ..Record::default()
    };
    Action::RestoreBackup(Box::new(new_job(
        JOB,
        BackupRestore {
            record,
            new: volume(1),
            view_ends: None,
        },
    )))
}

#[tokio::test]
async fn restore_ends_with_its_last_replica_and_delays_the_deletion_of_its_backup() {
    let (mut c, dispatcher) = (with_remote(cluster().await).await, &mut Dispatcher::default());
    assert_eq!(c.run(restore()).await, Ok(Outcome::Created));
    assert_eq!(c.run(restore()).await, Ok(Outcome::Unchanged));
    let deletion = Deletion {
        volume_id: Uuid::nil(),
        backups: vec![(job(&mut c, JOB).await.backup, Uuid::nil())],
        run: None,
        only_unfinished: false,
    };
    let delete = Uuid::from_u128(78);
    c.run(Action::DeleteBackup(new_job(delete, deletion)))
        .await
        .unwrap();
    for (node, replica) in [("s1", 0), ("s2", 1)] {
        c.run(observed(node, 1, replica)).await.unwrap();
    }
    assert_eq!(c.volume("v1").await.phase, VolumePhase::Available);
    for (node, replica) in [("s1", 0), ("s2", 1)] {
        pass(&mut c, dispatcher, &both(&[])).await;
        assert_eq!(job(&mut c, delete).await.node, None);
        assert_eq!(backup::jobs_on(&mut c.conn, node).await.unwrap().len(), 1);
        let replicas = vec![(ReplicaId(replica), 0)];
        c.run(Action::ReplicasFilled(backup::ReplicasFilled {
            scrub_rate: 1,
            volume: id(1),
            replicas,
        }))
        .await
        .unwrap();
        assert_eq!(backup::jobs_on(&mut c.conn, node).await.unwrap(), []);
    }
    assert_eq!(job(&mut c, JOB).await.result.unwrap().error, None);
    let restored = c.volume("v1").await;
    assert!(!restored.unformatted);
    assert!(restored.properties.keys().eq(["team"]));
    pass(&mut c, dispatcher, &both(&[])).await;
    assert!(job(&mut c, delete).await.node.is_some());
}

#[tokio::test]
async fn restore_and_its_volume_end_together() {
    for way in 0..3 {
        let mut c = with_remote(cluster().await).await;
        c.run(restore()).await.unwrap();
        c.run(observed("s1", 1, 0)).await.unwrap();
        let failed = both(&[status(JOB, BackupJobState::Failed, &Summary::default())]);
        let delete = Action::DeleteVolume(DeleteVolume {
            name: "v1".into(),
            expect: None,
            absent: false,
            force: None,
        });
        match way {
            0 => pass(&mut c, &mut Dispatcher::default(), &failed).await,
            1 => drop(c.run(Action::CancelBackupJob { id: JOB }).await.unwrap()),
            _ => drop(c.run(delete).await.unwrap()),
        }
        assert_eq!(c.volume("v1").await.phase, VolumePhase::Deleting);
        assert!(job(&mut c, JOB).await.result.unwrap().error.is_some());
    }
}

#[tokio::test]
async fn upload_is_discarded_after_a_cancellation_a_failure_and_an_outage() {
    for (is_cancelled, is_temporary) in [(true, false), (false, false), (false, true)] {
        let (mut c, dispatcher) = (queued_backup().await, &mut Dispatcher::default());
        pass(&mut c, dispatcher, &both(&[])).await;
        if is_cancelled {
            c.run(Action::CancelBackupJob { id: JOB }).await.unwrap();
        } else {
            let failed = status(JOB, BackupJobState::Failed, &Summary::default());
            pass(
                &mut c,
                dispatcher,
                &both(&[BackupJobStatus {
                    is_temporary,
                    ..failed
                }]),
            )
            .await;
        }
        let queued = backup::ready_jobs(&mut c.conn, "", 9).await.unwrap();
        let is_cleanup = |job: &&Job| matches!(&job.task, Task::Delete(deletion) if deletion.only_unfinished);
        assert_eq!(queued.iter().filter(is_cleanup).count(), 1);
    }
}

#[tokio::test]
async fn restore_fails_if_a_downloaded_replica_stays_unusable() {
    let (mut c, dispatcher) = (with_remote(cluster().await).await, &mut Dispatcher::default());
    c.run(restore()).await.unwrap();
    let replica = stor_proto::satellite::ReplicaStatus {
        volume_id: id(1).to_string(),
        state: stor_proto::satellite::ReplicaState::Failed.into(),
        ..Default::default()
    };
    let status = Status {
        backup_jobs: vec![status(JOB, BackupJobState::Done, &Summary::default())],
        replicas: vec![replica],
        ..Status::default()
    };
    let now = Instant::now();
    let report = Arc::new(NodeReport::new(status, now, String::new()));
    let observed =
        Observations::new([("s1".to_owned(), report)].into(), now).with_leader_uptime(Duration::ZERO);
    for (minutes, commands) in [(0, 0), (9, 0), (10, 1)] {
        let decided = dispatcher
            .decide(&mut c.conn, &observed, now + Duration::from_mins(minutes))
            .await;
        assert_eq!(decided.unwrap().0.len(), commands);
    }
}

/// Starts the run at `now`, and returns its job if one was queued.
async fn start_run(c: &mut Catalogue, now: &str) -> Option<Job> {
    let before = backup::jobs(&mut c.conn, (None, None), "", 100).await.unwrap();
    for _ in 0..3 {
        for action in crate::reconcile::schedules::decide(&mut c.conn, at(now))
            .await
            .unwrap()
        {
            c.run(action).await.unwrap();
        }
    }
    let mut jobs = backup::jobs(&mut c.conn, (None, None), "", 100).await.unwrap();
    let job = jobs.pop().filter(|job| !before.contains(job))?;
    row(c.run(ready(SnapshotId(job.id), 1, view())).await);
    Some(job)
}

async fn live_snapshots(c: &mut Catalogue) -> Vec<String> {
    let all = snapshot::snapshots(&mut c.conn, SnapshotFilter::All)
        .await
        .unwrap();
    all.into_iter()
        .filter(snapshot::Snapshot::is_live)
        .map(|one| one.name)
        .collect()
}

#[tokio::test]
async fn schedule_keeps_one_snapshot_and_prunes_only_after_a_success() {
    let (mut c, dispatcher) = (with_remote(attached().await).await, &mut Dispatcher::default());
    let spec = StoredScheduleSpec {
        cron: "0 2 * * *".into(),
        target: Target::Selector([("matches".into(), "nothing".into())].into()),
        retention: Retention {
            last: 1,
            ..Retention::default()
        },
        remote: Some("r".into()),
        ..StoredScheduleSpec::default()
    };
    let join = Action::SetVolumeProperties(SetVolumeProperties {
        name: "v1".into(),
        expect: None,
        properties: [(stor_api::objects::SCHEDULE_PROPERTY.into(), "n".into())].into(),
    });
    std::assert_matches!(c.run(join.clone()).await, Err(Rejected::NotFound { .. }));
    c.run(Action::CreateSchedule(CreateSchedule {
        id: JOB,
        name: "n".into(),
        spec,
    }))
    .await
    .unwrap();
    c.run(join).await.unwrap();
    let mut summary = Summary::default();
    for (day, state, kept, failures) in [
        ("01", BackupJobState::Done, "01", 0),
        ("03", BackupJobState::Failed, "01", 1),
        ("05", BackupJobState::Done, "05", 0),
    ] {
        let new = start_run(&mut c, &format!("2026-01-{day}T02:00")).await.unwrap();
        if state == BackupJobState::Done {
            summary.owned.push(OwnedBackup {
                name: new.backup.name.clone(),
                snapshot_id: new.id,
                planned: new.task.run().unwrap().planned,
                rank: None,
                is_marker: false,
                is_damaged: false,
                volume: None,
            });
        } else {
            assert_eq!(
                start_run(&mut c, "2026-01-04T02:00").await,
                None,
                "the earlier job is unfinished"
            );
        }
        pass(&mut c, dispatcher, &both(&[])).await;
        pass(&mut c, dispatcher, &both(&[status(new.id, state, &summary)])).await;
        // The upload of a failed backup is deleted, also after an outage.
        assert_eq!(is_upload_discarded(&mut c).await, state == BackupJobState::Failed);
        finish_queued(&mut c, BackupJobState::Done, &Summary::default()).await;
        assert_eq!(live_snapshots(&mut c).await, [format!("n-202601{kept}-0200")]);
        assert_eq!(
            schedule::failures(&mut c.conn, JOB, 9).await.unwrap().len(),
            failures
        );
    }
    let jobs = backup::jobs(&mut c.conn, (None, None), "", 100).await.unwrap();
    let pruned: Vec<_> = jobs
        .iter()
        .filter(|job| matches!(&job.task, Task::Delete(deletion) if !deletion.only_unfinished))
        .map(|job| &job.backup.name)
        .collect();
    assert_eq!(pruned, ["n-20260101-0200"]);
    let delete = Action::DeleteRemote(DeleteRemote {
        name: "r".into(),
        expect: None,
    });
    std::assert_matches!(c.run(delete).await, Err(Rejected::InUse { .. }));
}

/// Assigns the queued jobs, and ends them in `state`.
async fn finish_queued(c: &mut Catalogue, state: BackupJobState, summary: &Summary) {
    let dispatcher = &mut Dispatcher::default();
    pass(c, dispatcher, &both(&[])).await;
    for job in backup::running_jobs(&mut c.conn).await.unwrap() {
        pass(c, dispatcher, &both(&[status(job.id, state, summary)])).await;
    }
}

#[tokio::test]
async fn damaged_backups_neither_count_for_retention_nor_expire_early() {
    let mut c = with_remote(attached().await).await;
    let spec = StoredScheduleSpec {
        cron: "0 2 * * *".into(),
        target: Target::Volume("v1".into()),
        retention: Retention {
            last: 2,
            ..Retention::default()
        },
        remote: Some("r".into()),
        ..StoredScheduleSpec::default()
    };
    c.run(Action::CreateSchedule(CreateSchedule {
        id: JOB,
        name: "n".into(),
        spec,
    }))
    .await
    .unwrap();
    // The node reports b4 as damaged. Verifications find damage in b3, and fail for another reason in b2.
    let owned = (1..=5_u8).map(|day| OwnedBackup {
        name: format!("b{day}"),
        snapshot_id: Uuid::from_u128(day.into()),
        planned: day.into(),
        rank: None,
        is_marker: false,
        is_damaged: day == 4,
        volume: None,
    });
    let summary = Summary {
        owned: owned.collect(),
        ..Summary::default()
    };
    for (backup, found_damage) in summary.owned[1..].iter().zip([false, true]) {
        let mut record = Record::default();
        record.description.snapshot_id = backup.snapshot_id;
        record.description.backup.name.clone_from(&backup.name);
        c.run(Action::VerifyBackup(Box::new(new_job(
            backup.snapshot_id,
            record,
        ))))
        .await
        .unwrap();
        finish_queued(
            &mut c,
            BackupJobState::Failed,
            &Summary {
                found_damage,
                ..Summary::default()
            },
        )
        .await;
    }
    start_run(&mut c, "2026-01-01T02:00").await.unwrap();
    finish_queued(&mut c, BackupJobState::Done, &summary).await;
    assert_eq!(
        backup::ready_jobs(&mut c.conn, "", 9).await.unwrap()[0]
            .backup
            .name,
        "b3,b1"
    );
}

//! Tests of changes to schedules, their groups and checks, the last backup of a volume, and routine events.

use stor_api::objects::ScheduleState;
use stor_backup::job::Task::{Backup, Verify};
use stor_catalogue::feature_version::OLDEST;
use stor_catalogue::last_backup;
use stor_decisions::schedule::{next_run, requested_run};

use super::*;

async fn stored(c: &mut Catalogue) -> schedule::Schedule {
    schedule::named(&mut c.conn, "n").await.unwrap().unwrap()
}

async fn edit(c: &mut Catalogue, change: fn(&mut StoredScheduleSpec)) -> stor_catalogue::Reply {
    let schedule::Schedule {
        name,
        mut spec,
        revision: expect,
        ..
    } = stored(c).await;
    change(&mut spec);
    c.run(Action::ChangeSchedule(ChangeSchedule { name, spec, expect }))
        .await
}

/// A schedule that backs up all volumes each night and keeps one backup.
async fn scheduled(change: fn(&mut StoredScheduleSpec)) -> Catalogue {
    let mut c = with_remote(attached().await).await;
    let mut spec = StoredScheduleSpec {
        cron: "0 2 * * *".into(),
        target: Target::Selector(BTreeMap::new()),
        remote: Some("r".into()),
        ..StoredScheduleSpec::default()
    };
    spec.retention.last = 1;
    change(&mut spec);
    c.run(Action::CreateSchedule(CreateSchedule {
        id: JOB,
        name: "n".into(),
        spec,
    }))
    .await
    .unwrap();
    c
}

async fn ready_jobs(c: &mut Catalogue) -> Vec<Job> {
    backup::ready_jobs(&mut c.conn, "", 99).await.unwrap()
}

/// Makes the run of a day, takes its snapshots, and returns the backups that can start.
async fn run(c: &mut Catalogue, day: u8) -> Vec<Job> {
    let now = at(&format!("2026-01-{day:02}T02:00"));
    for _ in 0..2 {
        for action in crate::reconcile::schedules::decide(&mut c.conn, now)
            .await
            .unwrap()
        {
            c.run(action).await.unwrap();
        }
    }
    for one in snapshot::snapshots(&mut c.conn, SnapshotFilter::All)
        .await
        .unwrap()
    {
        if one.is_being_taken() {
            c.run(Action::CommitSnapshots { group: one.group }).await.unwrap();
            row(c.run(ready(one.id, one.volume.0.as_u128(), view())).await);
        }
    }
    let mut jobs = ready_jobs(c).await;
    jobs.retain(|job| matches!(job.task, Backup(_)));
    jobs
}

/// Ends a job. A failure is one by damage, and a successful scheduled backup lets an older one expire.
async fn end(c: &mut Catalogue, job: &Job, succeeds: bool) {
    let prune = job.task.description().filter(|_| succeeds).map(|new| {
        let deletion = Deletion {
            volume_id: new.volume_id,
            backups: vec![(BackupName::default(), JOB)],
            run: new.run.clone(),
            only_unfinished: false,
        };
        new_job(Uuid::now_v7(), deletion)
    });
    let result = if succeeds {
        JobResult::default()
    } else {
        JobResult::failed("corrupt")
    };
    let end = JobEnd {
        id: job.id,
        node: None,
        result,
        prune,
        discard: false,
        found_damage: !succeeds,
        found_rival: false,
        is_remote_full: false,
        higher_sequence: None,
        damaged: Vec::new(),
        cleared: Vec::new(),
        record: Some(Record::default()),
    };
    c.run(Action::FinishBackupJob(Box::new(end))).await.unwrap();
}

/// Ends the jobs that can start, and returns their kinds.
async fn end_ready(c: &mut Catalogue, succeed: bool) -> String {
    let mut kinds = Vec::new();
    for job in ready_jobs(c).await {
        end(c, &job, succeed).await;
        kinds.push(backup::kind_of(&job.task).word());
    }
    kinds.join(" ")
}

async fn state(c: &mut Catalogue) -> ScheduleState {
    let row = stored(c).await;
    crate::operations::backups::schedule::summary(&mut c.conn, &row)
        .await
        .unwrap()
        .state
}

async fn request(c: &mut Catalogue) -> stor_catalogue::Reply {
    let run = requested_run(&stored(c).await, at("2026-01-01T01:59:30"));
    c.run(Action::RequestScheduleRun(StartScheduleRun {
        schedule: JOB,
        run,
    }))
    .await
}

async fn failures(c: &mut Catalogue) -> Vec<String> {
    let all = schedule::failures(&mut c.conn, JOB, 99).await.unwrap();
    all.into_iter().map(|one| one.reason).collect()
}

async fn execute(c: &mut Catalogue, statements: &'static str) {
    sqlx::raw_sql(statements).execute(&mut c.conn).await.unwrap();
}

#[tokio::test]
async fn change_keeps_snapshots_and_plans_nothing_in_the_past() {
    let c = &mut scheduled(|_| ()).await;
    execute(c, "UPDATE schedules SET created = '2025-01-01T00:00:00Z'").await;
    edit(c, |spec| spec.retention.daily = 1).await.unwrap();
    assert_eq!(next_run(&stored(c).await), Some(at("2025-01-01T02:00")));
    edit(c, |spec| spec.cron = "0 1 * * *".into()).await.unwrap();
    assert_eq!(next_run(&stored(c).await), Some(at("2026-01-01T01:00")));
    run(c, 1).await;
    assert_eq!(end_ready(c, true).await, "backup");
    assert_eq!(ready_jobs(c).await.len(), 1);
    edit(c, |spec| spec.retention.last = 9).await.unwrap();
    assert_eq!(ready_jobs(c).await, [], "the prune followed the old rules");
    edit(c, |spec| spec.remote = None).await.unwrap_err();
    edit(c, |spec| spec.target = Target::Catalogue).await.unwrap_err();
    edit(c, |spec| spec.target = Target::Volume("v9".into()))
        .await
        .unwrap_err();
    edit(c, |spec| {
        spec.target = Target::Selector([("a".into(), "b".into())].into());
    })
    .await
    .unwrap();
    assert_eq!(state(c).await, ScheduleState::Empty);
    request(c).await.unwrap_err();
    assert_eq!(run(c, 2).await, []);
    assert_eq!(schedule::count_snapshots(&mut c.conn, JOB).await.unwrap(), 1);
}

#[tokio::test]
async fn paused_schedule_runs_only_on_request() {
    let c = &mut scheduled(|_| ()).await;
    let mut late = crate::reconcile::schedules::decide(&mut c.conn, at("2026-01-01T02:00"))
        .await
        .unwrap();
    edit(c, |spec| spec.paused = true).await.unwrap();
    c.run(late.remove(0)).await.unwrap_err();
    assert_eq!(run(c, 1).await, []);
    for name in ["n-20260101-015930", "n-20260101-015931"] {
        request(c).await.unwrap();
        assert_eq!(run(c, 1).await[0].backup.name, name);
        assert_eq!(state(c).await, ScheduleState::Running);
        request(c).await.unwrap_err();
        end_ready(c, true).await;
        assert_eq!(state(c).await, ScheduleState::Paused);
    }
    edit(c, |spec| spec.paused = false).await.unwrap();
    request(c).await.unwrap();
    for name in ["n-20260101-015932", "n-20260101-0200"] {
        assert_eq!(run(c, 1).await[0].backup.name, name, "the planned run waits");
        end_ready(c, true).await;
    }
}

#[tokio::test]
async fn failed_full_backup_stays_due() {
    let c = &mut scheduled(|spec| spec.full_every = 2).await;
    for (day, is_full, succeeds) in [
        (1, false, true),
        (2, true, false),
        (3, true, true),
        (4, false, true),
    ] {
        let job = run(c, day).await.remove(0);
        assert_eq!(job.task.description().unwrap().full, is_full, "{day}");
        end(c, &job, succeeds).await;
    }
}

#[tokio::test]
async fn failed_verification_prevents_the_prune_and_stays_due() {
    let c = &mut scheduled(|spec| spec.verify_every = 2).await;
    for (day, succeeds, next) in [
        (1, true, ["delete", ""]),
        (2, false, ["verify", ""]),
        (3, true, ["verify", "delete"]),
        (4, true, ["delete", ""]),
    ] {
        run(c, day).await;
        assert_eq!(end_ready(c, true).await, "backup");
        for kinds in next {
            assert_eq!(end_ready(c, succeeds).await, kinds, "{day}");
        }
        assert_eq!(failures(c).await.is_empty(), succeeds);
    }
}

#[tokio::test]
async fn verification_needs_the_record_and_does_not_pile_up() {
    let c = &mut scheduled(|spec| spec.verify_every = 1).await;
    run(c, 1).await;
    let mut summary = Summary::default();
    finish_queued(c, BackupJobState::Done, &summary).await;
    assert!(failures(c).await[0].contains("too old"));
    run(c, 2).await;
    summary.record = Some(Record {
        manifest: "m".into(),
        ..Record::default()
    });
    finish_queued(c, BackupJobState::Done, &summary).await;
    let third = run(c, 3).await.remove(0);
    end(c, &third, true).await;
    std::assert_matches!(&ready_jobs(c).await[0].task, Verify(record) if record.manifest == "m");
    assert_eq!(end_ready(c, true).await, "verify");
    assert_eq!(ready_jobs(c).await, []);
}

#[tokio::test]
async fn group_is_taken_and_pruned_as_a_whole() {
    let c = &mut scheduled(|spec| spec.group = true).await;
    for action in [
        Action::CreateVolume(volume(2)),
        observed("s1", 2, 0),
        observed("s2", 2, 1),
        Action::Attach(attach(2, "k1", 0)),
    ] {
        c.run(action).await.unwrap();
    }
    for (day, results, prunes) in [
        (1, [true, false], ""),
        (3, [false, true], ""),
        (5, [true, true], "delete delete"),
    ] {
        let jobs = run(c, day).await;
        let group = snapshot::snapshots(&mut c.conn, SnapshotFilter::Group(jobs[0].id)).await;
        assert_eq!(group.unwrap().len(), 2);
        end(c, &jobs[0], results[0]).await;
        run(c, day + 1).await;
        assert_eq!(
            ready_jobs(c).await,
            jobs[1..],
            "v1 is neither pruned nor taken alone"
        );
        assert_eq!(failures(c).await.len(), 2);
        end(c, &jobs[1], results[1]).await;
        assert_eq!(end_ready(c, true).await, prunes);
    }
    insert_volumes(&mut c.conn, 1).await;
    execute(
        c,
        "UPDATE volumes SET wish = json_set(wish, '$.tenant', 't') WHERE tenant = 't'",
    )
    .await;
    assert_eq!(run(c, 7).await.len(), 2, "a volume without a grant fails alone");
    assert!(failures(c).await.concat().contains("not granted to tenant t"));
}

#[tokio::test]
async fn oversized_group_fails() {
    let c = &mut scheduled(|spec| (spec.group, spec.remote) = (true, None)).await;
    insert_volumes(&mut c.conn, 70).await;
    run(c, 1).await;
    assert!(failures(c).await[0].contains("more than the 64 volumes"));
    assert_eq!(schedule::count_snapshots(&mut c.conn, JOB).await.unwrap(), 0);
    edit(c, |spec| spec.group = false).await.unwrap();
    edit(c, |spec| spec.group = true).await.unwrap_err();
}

async fn last(c: &mut Catalogue) -> String {
    let mut all = last_backup::of_volumes(&mut c.conn, None).await.unwrap();
    assert_eq!(
        all,
        last_backup::of_volumes(&mut c.conn, Some(&[id(1)]))
            .await
            .unwrap()
    );
    all.remove(&id(1)).map_or_default(|last| last.name)
}

#[tokio::test]
async fn last_backup_has_the_newest_data_that_is_neither_deleted_nor_damaged() {
    let c = &mut with_remote(attached().await).await;
    c.init(JOB).await;
    for (n, name) in [(1, "a"), (2, "b"), (3, "c"), (4, "d")] {
        c.run(create_snapshots(n, name, &[1])).await.unwrap();
        row(c.run(ready(of(n, 1), 1, view())).await);
    }
    let mut made = BTreeMap::new();
    for name in ["d", "c", "b", "a"] {
        let new = NewSnapshot {
            id: snap(0),
            volume: "v1".into(),
            name: name.into(),
        };
        c.run(Action::CreateBackup(new_job(Uuid::now_v7(), new)))
            .await
            .unwrap();
        made.insert(name, ready_jobs(c).await[0].task.description().unwrap().clone());
        end_ready(c, name != "d").await;
    }
    let delete = |name: &str| {
        Action::DeleteBackup(new_job(
            Uuid::now_v7(),
            Deletion {
                only_unfinished: false,
                ..Deletion::of_unfinished(&made[name])
            },
        ))
    };
    let verify = || {
        Action::VerifyBackup(Box::new(new_job(
            Uuid::now_v7(),
            Record {
                description: made["b"].clone(),
                ..Record::default()
            },
        )))
    };
    c.run(delete("c")).await.unwrap();
    end_ready(c, true).await;
    // The catalogue of release 0.2.0 has only the jobs, from which its conversion derives the record.
    execute(c, "DELETE FROM recent_backups; UPDATE cluster SET level = 11").await;
    assert_eq!(last(c).await, "");
    for (action, succeeds, expected) in [
        (Action::RaiseFeatureVersion { to: OLDEST }, true, "b"),
        (verify(), false, "a"),
        (verify(), true, "b"),
        (delete("b"), false, "a"),
        (
            Action::DeleteRemote(DeleteRemote {
                name: "r".into(),
                expect: None,
            }),
            true,
            "",
        ),
    ] {
        c.run(action).await.unwrap();
        end_ready(c, succeeds).await;
        assert_eq!(last(c).await, expected);
    }
}

async fn take_events(c: &mut Catalogue) -> Vec<String> {
    let query = sqlx::query_scalar("SELECT kind FROM events ORDER BY seq");
    let kinds = query.fetch_all(&mut c.conn).await.unwrap();
    execute(c, "DELETE FROM events").await;
    kinds
}

#[tokio::test]
async fn scheduled_backups_record_only_failures() {
    let c = &mut scheduled(|spec| spec.cron = "* * * * *".into()).await;
    take_events(c).await;
    for now in ["2026-01-01T00:01", "2026-01-01T00:02"] {
        start_run(c, now).await.unwrap();
        assert_eq!(end_ready(c, true).await, "backup");
        assert_eq!(end_ready(c, true).await, "delete");
    }
    assert_eq!(take_events(c).await, ["schedule-started"]);
    start_run(c, "2026-01-01T00:03").await.unwrap();
    end_ready(c, false).await;
    assert_eq!(take_events(c).await, ["backup-job-failed", "schedule-failed"]);
}

#[tokio::test]
async fn engine_for_a_snapshot_records_only_an_unclean_end() {
    for (clean, expected) in [(true, "snapshot-ready"), (false, "snapshot-ready healing-ended")] {
        let c = &mut with_volume().await;
        take_events(c).await;
        let start = |epoch| {
            Action::Attach(Attach {
                purpose: Purpose::Maintenance,
                ..attach(1, "k1", epoch)
            })
        };
        let stop = Change::Detach {
            expect: Epoch(1),
            clean,
            milestone: Milestone(0),
        };
        for action in [
            create_snapshots(1, "a", &[1]),
            start(0),
            ready(of(1, 1), 1, view()),
            change_of(1, stop),
        ] {
            c.run(action).await.unwrap();
        }
        assert_eq!(take_events(c).await.join(" "), expected);
        let epoch = c.volume("v1").await.row.view.epoch;
        c.run(start(epoch.0)).await.unwrap();
        assert_eq!(take_events(c).await, ["healing-started"]);
    }
}

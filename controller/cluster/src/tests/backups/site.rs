//! A real catalogue whose nodes and remote are simulated. The content of a volume is a number.

use stor_catalogue::mirror::{self, Mirror};
use stor_catalogue::snapshot::SnapshotPhase;
use stor_decisions::mirror::{Facts, Setting, decide};

use super::*;

/// The content of a volume that is partly overwritten.
const MIXED: u64 = u64::MAX;

/// The backups in the remote. `data_bytes` is the content.
pub(super) type Remote = Vec<Record>;

pub(super) struct Site {
    pub(super) c: Catalogue,
    cluster: Uuid,
    /// By the ID of the volume or the snapshot.
    content: BTreeMap<Uuid, u64>,
    /// The volume whose jobs fail halfway.
    pub(super) failing: Option<u128>,
}

impl Site {
    /// A cluster with `volumes` primaries in a group schedule, or with their standbys.
    pub(super) async fn new(volumes: u128, is_primary: bool) -> Self {
        let (mut c, cluster) = (cluster().await, Uuid::now_v7());
        c.init(cluster).await;
        let mut c = with_remote(c).await;
        for n in 1..=volumes {
            let standby = CreateMirror {
                new: volume(n),
                remote: "r".into(),
                source: format!("v{n}"),
                max_age: None,
            };
            let create = if is_primary {
                Action::CreateVolume(volume(n))
            } else {
                Action::CreateMirror(Box::new(standby))
            };
            for action in [create, observed("s1", n, 0), observed("s2", n, 1)] {
                c.run(action).await.unwrap();
            }
        }
        if is_primary {
            let spec = StoredScheduleSpec {
                cron: "* * * * *".into(),
                target: Target::Selector(BTreeMap::new()),
                retention: Retention {
                    last: 2,
                    ..Retention::default()
                },
                remote: Some("r".into()),
                group: true,
                ..StoredScheduleSpec::default()
            };
            c.run(Action::CreateSchedule(CreateSchedule {
                id: cluster,
                name: "dr".into(),
                spec,
            }))
            .await
            .unwrap();
        }
        Self {
            c,
            cluster,
            content: BTreeMap::new(),
            failing: None,
        }
    }

    pub(super) async fn mirror(&mut self, n: u128) -> Mirror {
        mirror::of(&mut self.c.conn, id(n)).await.unwrap().unwrap()
    }

    /// The content that a user who attaches the volume finds, unless that is refused.
    pub(super) async fn read(&mut self, n: u128) -> Option<u64> {
        let epoch = self.c.volume(&format!("v{n}")).await.row.view.epoch.0;
        let attach = Action::Attach(attach(n, "k1", epoch));
        self.c.try_out(attach).await.ok()?;
        Some(self.content[&id(n).0])
    }

    pub(super) fn write(&mut self, n: u128, content: u64) {
        self.content.insert(id(n).0, content);
    }

    /// The contents of the ready snapshots whose names start with `prefix`.
    pub(super) async fn kept(&mut self, prefix: &str) -> Vec<u64> {
        let all = snapshot::snapshots(&mut self.c.conn, SnapshotFilter::All)
            .await
            .unwrap();
        all.iter()
            .filter(|one| one.is_live() && one.name.starts_with(prefix))
            .map(|one| self.content[&one.id.0])
            .collect()
    }

    /// Writes `content` to all volumes of the schedule, and runs it.
    pub(super) async fn back_up(&mut self, content: u64, remote: &mut Remote) {
        let row = schedule::named(&mut self.c.conn, "dr").await.unwrap().unwrap();
        let run = stor_decisions::schedule::requested_run(&row, at("2026-01-01T00:01"));
        let names = schedule::target_volumes(&mut self.c.conn, ("dr", &row.spec.target), "", 9)
            .await
            .unwrap();
        (1..=names.len()).for_each(|n| self.write(n as u128, content));
        let batch = RunBatch {
            schedule: row.id,
            planned: run.planned,
            after: String::new(),
            volumes: names
                .into_iter()
                .map(|name| (name, SnapshotId(Uuid::now_v7())))
                .collect(),
            is_last: true,
        };
        self.c
            .run(Action::StartScheduleRun(StartScheduleRun {
                schedule: row.id,
                run,
            }))
            .await
            .unwrap();
        self.c.run(Action::ContinueScheduleRun(batch)).await.unwrap();
        self.settle(remote).await;
    }

    pub(super) async fn rollback(&mut self, n: u128, snapshot: SnapshotId) -> RollBack {
        let snapshot = snapshot::snapshot(&mut self.c.conn, snapshot)
            .await
            .unwrap()
            .unwrap();
        let draft = crate::operations::snapshots::rollback::draft(
            &self.c.volume(&format!("v{n}")).await,
            &snapshot,
            &both(&[]),
        );
        RollBack {
            sources: snapshot.replicas.into_keys().collect(),
            ..draft
        }
    }

    /// Lets the nodes complete a rollback, if one is in progress.
    pub(super) async fn complete(&mut self, rollback: &RollBack) {
        let n = rollback.volume.0.as_u128();
        let volume = self.c.volume(&format!("v{n}")).await;
        if volume.phase == VolumePhase::Creating {
            self.write(n, self.content[&rollback.snapshot.0]);
            for (replica, member) in volume.row.replicas {
                self.c.run(observed(&member.node, n, replica.0)).await.unwrap();
            }
        }
    }

    pub(super) async fn switch(&mut self, switch: Switch, numbers: &[u128]) -> Result<Outcome, Rejected> {
        let mut volumes = Vec::new();
        for n in numbers {
            let rollback = match mirror::of(&mut self.c.conn, id(*n))
                .await
                .unwrap()
                .and_then(|one| one.applied)
            {
                Some(point) => Some(self.rollback(*n, point.snapshot).await),
                None => None,
            };
            volumes.push(SwitchedVolume {
                name: format!("v{n}"),
                remote: "r".into(),
                rollback,
                has_conflict: false,
                generation: None,
            });
        }
        let command = SwitchMirrors {
            id: Uuid::now_v7(),
            switch,
            volumes: volumes.clone(),
        };
        let reply = self.c.run(Action::SwitchMirrors(command)).await;
        for rollback in volumes.into_iter().filter_map(|one| one.rollback) {
            self.complete(&rollback).await;
        }
        reply
    }

    pub(super) async fn settle(&mut self, remote: &mut Remote) {
        for round in 0..8 {
            self.work(remote).await;
            self.lead(remote, round < 3).await;
        }
    }

    /// Makes one pass of the leader.
    pub(super) async fn lead(&mut self, remote: &Remote, may_retry: bool) {
        let rows = mirror::with_volumes(&mut self.c.conn).await.unwrap();
        let snapshots = snapshot::snapshots(&mut self.c.conn, SnapshotFilter::All)
            .await
            .unwrap();
        let history = |id| {
            remote
                .iter()
                .filter(|one| one.description.volume_id == id && !one.description.lineage.is_aside)
                .cloned()
                .collect()
        };
        let histories: Vec<Remote> = rows.iter().map(|(one, _)| history(one.volume)).collect();
        let all = rows.iter().zip(&histories).map(|((mirror, volume), records)| {
            let staged = snapshots
                .iter()
                .find(|one| {
                    mirror
                        .staged
                        .as_ref()
                        .is_some_and(|point| point.snapshot == one.id)
                })
                .cloned();
            let may_retry = may_retry || mirror.error.is_none();
            (
                mirror.volume,
                Facts {
                    mirror,
                    volume,
                    staged,
                    history: Some(Ok(records)),
                    may_retry,
                    new_id: Uuid::now_v7(),
                },
            )
        });
        let setting = Setting {
            clusters: &stor_catalogue::cluster_name::Clusters::unnamed(self.cluster),
            groups: &[],
        };
        for step in decide(&all.collect(), setting) {
            let action = Action::AdvanceMirrors(step);
            self.c.run(action.clone()).await.unwrap();
            // A deposed leader repeats the command.
            self.c.try_out(action).await.unwrap_err();
        }
    }

    /// Starts a maintenance engine on s1 unless one runs.
    async fn engine(&mut self, n: u128) -> stor_replication::volume_row::VolumeRow {
        let current = self.c.volume(&format!("v{n}")).await.row;
        if current.owner.is_some() {
            return current;
        }
        let attach = Attach {
            purpose: Purpose::Maintenance,
            ..attach(n, "s1", current.view.epoch.0)
        };
        row(self.c.run(Action::Attach(attach)).await)
    }

    pub(super) async fn take_snapshots(&mut self) {
        let all = snapshot::snapshots(&mut self.c.conn, SnapshotFilter::All)
            .await
            .unwrap();
        for one in all.iter().filter(|one| one.phase == SnapshotPhase::Creating) {
            let n = one.volume.0.as_u128();
            let engine = self.engine(n).await;
            if one.awaits_commit() {
                self.c
                    .run(Action::CommitSnapshots { group: one.group })
                    .await
                    .unwrap();
            }
            let taken = Change::SnapshotReady {
                expect: engine.view,
                snapshot: one.id,
                members: engine.in_sync().collect(),
                copying: Vec::new(),
            };
            self.c.run(change(n, taken, "s1")).await.unwrap();
            self.content.insert(one.id.0, self.content[&one.volume.0]);
        }
    }

    /// Takes the requested snapshots, and then runs the queued jobs.
    pub(super) async fn work(&mut self, remote: &mut Remote) {
        self.take_snapshots().await;
        for job in backup::ready_jobs(&mut self.c.conn, "", 99).await.unwrap() {
            let fails = job
                .task
                .description()
                .is_some_and(|one| Some(one.volume_id.as_u128()) == self.failing);
            let (mut found_rival, mut higher_sequence) = (false, None);
            match job.task {
                Task::Overwrite(task) => {
                    self.engine(task.target.as_u128()).await;
                    let before = self
                        .content
                        .insert(task.target, if fails { MIXED } else { task.record.data_bytes });
                    assert!(
                        task.base.is_none_or(|base| Some(base.data_bytes) == before),
                        "wrong base"
                    );
                }
                Task::Backup(description) if !fails => {
                    found_rival = stor_backup::lineage::rival(&description, remote).is_some();
                    higher_sequence = remote.iter().filter_map(|one| one.description.sequence).max();
                    assert!(
                        remote
                            .iter()
                            .all(|one| one.description.backup != description.backup)
                    );
                    remote.push(Record {
                        data_bytes: self.content[&description.snapshot_id],
                        description,
                        manifest: "m".into(),
                        ..Record::default()
                    });
                }
                _ => {}
            }
            let node = Some("s1".to_owned());
            self.c
                .run(Action::AssignBackupJob(AssignBackupJob {
                    id: job.id,
                    from: None,
                    to: node.clone(),
                }))
                .await
                .unwrap();
            let result = if fails {
                JobResult::failed("outage")
            } else {
                JobResult::default()
            };
            let end = JobEnd {
                id: job.id,
                node,
                result,
                prune: None,
                discard: false,
                found_damage: false,
                found_rival,
                is_remote_full: false,
                higher_sequence,
                damaged: Vec::new(),
                cleared: Vec::new(),
                record: None,
            };
            self.c.run(Action::FinishBackupJob(Box::new(end))).await.unwrap();
        }
    }
}

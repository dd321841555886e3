//! The retention of a schedule's backups, applied to the list that a node reports with each new one.

use sqlx::SqliteConnection;
use stor_backup::BackupName;
use stor_backup::job::{Deletion, OwnedBackup, Summary, Task};
use stor_catalogue::backup::{self, Job, NewJob};
use stor_catalogue::checksums::Loss;
use stor_catalogue::schedule::{self, Content, OwnedSnapshot};
use stor_decisions::schedule::expired;
use stor_replication::ids::SnapshotId;
use uuid::Uuid;

/// The job that deletes the backups that have expired with a new scheduled one.
pub(super) async fn prune(
    conn: &mut SqliteConnection,
    job: &Job,
    summary: Summary,
) -> sqlx::Result<Option<NewJob<Deletion>>> {
    let (Task::Backup(new), Some(run)) = (&job.task, job.task.run()) else {
        return Ok(None);
    };
    let Some(schedule) = schedule::named(conn, &run.schedule)
        .await?
        .filter(|one| one.id == run.schedule_id && !one.is_unconfirmed)
    else {
        return Ok(None);
    };
    let mut owned = summary.owned;
    let deleted = backup::deleted(conn, &job.remote).await?;
    owned.retain(|backup| deleted.iter().all(|one| one.snapshot_id != backup.snapshot_id));
    owned.sort_by_key(|backup| std::cmp::Reverse((backup.rank, backup.planned)));
    let damaged = backup::damaged(conn, Some(&job.remote)).await?;
    for backup in &mut owned {
        backup.is_damaged |= damaged.iter().any(|one| one.snapshot_id == backup.snapshot_id);
    }
    let member = |backup: &OwnedBackup| OwnedSnapshot {
        id: SnapshotId(backup.snapshot_id),
        planned: backup.planned,
        is_requested: !backup.is_marker && schedule::is_requested(&backup.name),
        content: if backup.is_damaged {
            Content::Damaged(Loss::default())
        } else {
            Content::Good
        },
    };
    // The marker of a switch expires like the backup of a run, but takes the place of none.
    let [runs, all] = [false, true].map(|with_markers| {
        let series = owned.iter().filter(|backup| with_markers || !backup.is_marker);
        expired(&series.map(member).collect::<Vec<_>>(), &schedule.spec)
    });
    owned.retain(|backup| {
        let expired = if backup.is_marker { &all } else { &runs };
        expired.contains(&SnapshotId(backup.snapshot_id)) && backup.name != new.backup.name
    });
    let named = |volume: Option<String>, name| BackupName {
        volume: volume.unwrap_or_else(|| new.backup.volume.clone()),
        name,
        tenant: new.backup.tenant.clone(),
    };
    Ok((!owned.is_empty()).then(|| NewJob {
        id: Uuid::now_v7(),
        remote: job.remote.clone(),
        subject: Deletion {
            volume_id: new.volume_id,
            backups: owned
                .into_iter()
                .map(|backup| (named(backup.volume, backup.name), backup.snapshot_id))
                .collect(),
            run: Some(run.clone()),
            only_unfinished: false,
        },
    }))
}

//! The work that the leader gives to storage nodes. The catalogue stores tasks, and sessions carry all of these types,
//! as JSON. A field may be added with `#[serde(default)]`.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::{Error, ErrorKind};
use crate::progress::Progress;
use crate::record::{BackupName, Description, Listing, Query, Record, Run};
use crate::repository::Repository;
use crate::settings::Settings;

/// What a job does.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Task {
    /// Upload a snapshot.
    Backup(Description),
    /// Download a backup into a replica of a new volume.
    Restore {
        /// The backup.
        record: Record,
        /// ID of the new volume.
        target: Uuid,
        /// Name of the new volume.
        target_name: String,
    },
    /// Check every chunk of a backup.
    Verify(Record),
    /// Delete backups of one volume.
    Delete(Deletion),
}

/// The backups that a job deletes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Deletion {
    /// ID of their volume; nil if the record is unreadable.
    pub volume_id: Uuid,
    /// The backups, each with its snapshot ID. A newer backup with the same name is kept.
    pub backups: Vec<(BackupName, Uuid)>,
    /// The run after which a schedule prunes.
    pub run: Option<Run>,
    /// Delete only what unfinished attempts have left, and keep a backup that is complete.
    #[serde(default)]
    pub only_unfinished: bool,
}

impl Deletion {
    /// The deletion of what a failed or cancelled backup has uploaded.
    pub fn of_unfinished(description: &Description) -> Self {
        Self {
            volume_id: description.volume_id,
            backups: vec![(description.backup.clone(), description.snapshot_id)],
            run: None,
            only_unfinished: true,
        }
    }

    /// Performs the deletion.
    pub async fn perform(&self, repository: &Repository, progress: &Arc<Progress>) -> Result<(), Error> {
        for (backup, snapshot) in self.backups.iter().filter(|_| self.only_unfinished) {
            match repository.record(backup).await {
                Ok(record) if record.description.snapshot_id == *snapshot => return Ok(()),
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        repository.delete(self.volume_id, &self.backups, progress).await
    }
}

impl Task {
    /// The description of the backup, unless the task is a deletion.
    pub fn description(&self) -> Option<&Description> {
        match self {
            Self::Backup(description) => Some(description),
            Self::Restore { record, .. } | Self::Verify(record) => Some(&record.description),
            Self::Delete(_) => None,
        }
    }

    /// The run of the schedule that started the job.
    pub fn run(&self) -> Option<&Run> {
        match self {
            Self::Backup(Description { run, .. }) | Self::Delete(Deletion { run, .. }) => run.as_ref(),
            Self::Restore { .. } | Self::Verify(_) => None,
        }
    }
}

/// A job as its node receives it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Assignment {
    /// Job ID.
    pub id: Uuid,
    /// Remote name. Jobs of the same remote share its rate limit.
    pub remote: String,
    /// The settings of the remote.
    pub settings: Settings,
    /// The node's rate limit for this remote.
    pub max_bytes_per_second: Option<u64>,
    /// What to do.
    pub task: Task,
}

/// A short operation on a remote, for which an API request waits.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Request {
    /// The settings of the remote.
    pub settings: Settings,
    /// What to do.
    pub operation: Operation,
}

/// The operation of a [`Request`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Operation {
    /// Open the repository, and initialize it if the location is empty.
    Create,
    /// Open the repository.
    Open,
    /// List backups.
    List(Query),
}

/// The response to a [`Request`]. Only a listing has entries.
pub type Response = Result<Listing, Failure>;

/// An error in the form in which it is sent.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Failure {
    /// What failed.
    pub message: String,
    /// What the user can do.
    pub remedy: String,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self {
            message: error.to_string(),
            remedy: error.remedy().to_owned(),
        }
    }
}

/// A backup that a schedule owns, as far as retention depends on it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OwnedBackup {
    /// Backup name.
    pub name: String,
    /// ID of its snapshot.
    pub snapshot_id: Uuid,
    /// The planned time of its run, in Unix seconds.
    pub planned: i64,
}

/// The result of a successful job.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// Bytes that were read from the pool.
    pub read_bytes: u64,
    /// Bytes that were uploaded.
    pub uploaded_bytes: u64,
    /// After a scheduled backup: the backups of that schedule and volume, including the new one.
    pub owned: Vec<OwnedBackup>,
}

impl Summary {
    /// Summarizes a new backup. For a scheduled one, lists the backups to which retention applies.
    pub async fn of(repository: &Repository, record: &Record) -> Result<Self, Error> {
        let new = &record.description;
        let mut summary = Self {
            read_bytes: record.read_bytes,
            uploaded_bytes: record.uploaded_bytes,
            owned: Vec::new(),
        };
        let Some(run) = &new.run else {
            return Ok(summary);
        };
        let mut query = Query {
            volume: Some(new.backup.volume.clone()),
            limit: 1000,
            ..Query::default()
        };
        loop {
            let page = repository.list(&query).await?;
            let readable = page.entries.into_iter().filter_map(|entry| entry.record.ok());
            summary
                .owned
                .extend(readable.filter_map(|Record { description: old, .. }| {
                    let planned = old.run.filter(|old| old.schedule_id == run.schedule_id)?.planned;
                    (old.volume_id == new.volume_id && old.backup.tenant == new.backup.tenant).then_some(
                        OwnedBackup {
                            name: old.backup.name,
                            snapshot_id: old.snapshot_id,
                            planned,
                        },
                    )
                }));
            match page.next {
                Some(next) if summary.owned.len() < MAX_OWNED => query.after = next,
                _ => return Ok(summary),
            }
        }
    }
}

/// A summary stops listing backups at this number, which is twice what a schedule may keep. Retention applied to a
/// part of the backups keeps at least those that it would keep of all.
const MAX_OWNED: usize = 2000;

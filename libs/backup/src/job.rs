//! The work that the leader gives to storage nodes. The catalogue stores tasks, and sessions carry all of these types,
//! as JSON. A field may be added with `#[serde(default)]`.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::condition::{Condition, Packs};
use crate::error::{Error, ErrorKind, best_effort, unless_damaged};
use crate::format::records::CATALOGUE;
use crate::history::all_records;
pub use crate::history::{History, HistoryQuery};
use crate::inventory::Inventory;
use crate::lineage;
use crate::pins::{self, Pins};
use crate::progress::Progress;
use crate::record::{BackupName, Description, Listing, Query, Record, Run};
use crate::repository::Repository;
pub use crate::restore::Overwrite;
use crate::settings::Settings;
use crate::site::{Claim, Exchange, Sites};
use crate::sizes::Sizes;
use crate::volume::Volume;

/// What a job does.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Task {
    /// Upload a snapshot.
    Backup(Description),
    /// Fill the replicas of a new volume from a backup.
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
    /// Make an existing volume equal to a backup.
    Overwrite(Box<Overwrite>),
    /// Fill the replicas of a new volume from an NBD export. Such a job has no remote.
    Import(Import),
}

/// An NBD export, and the volume that it fills.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Import {
    /// The URL of the export.
    pub url: String,
    /// Its size in bytes.
    pub size_bytes: u64,
    /// ID of the new volume.
    pub target: Uuid,
    /// Name of the new volume.
    pub target_name: String,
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
    /// The deletion of one backup that a user has asked for.
    pub fn of(volume_id: Uuid, backup: BackupName, snapshot_id: Uuid) -> Self {
        Self {
            volume_id,
            backups: vec![(backup, snapshot_id)],
            run: None,
            only_unfinished: false,
        }
    }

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
        let volume = repository.volume(self.volume_id, progress);
        if let (Some(run), Some((first, _))) = (&self.run, self.backups.first()) {
            self.require_successor(&volume, first, run).await?;
        }
        pins::require_none(&volume, &self.backups).await?;
        repository.delete(self.volume_id, &self.backups, progress).await
    }

    /// Fails unless `run` or a later run has a usable backup that has no rival and replaces all expired ones.
    /// Much can happen while a prune is queued.
    async fn require_successor(&self, volume: &Volume, expired: &BackupName, run: &Run) -> Result<(), Error> {
        let (all, _) = all_records(volume, &expired.volume, None).await?;
        // The successor is read, whatever an earlier job has found.
        let mut packs = Packs::list(volume, Inventory::default()).await?;
        let (going, staying): (Vec<&Record>, Vec<&Record>) = all.iter().partition(|record| {
            self.backups
                .contains(&(record.description.backup.clone(), record.description.snapshot_id))
        });
        let mut rival = None;
        for record in staying {
            let new = &record.description;
            let is_successor = new
                .run
                .as_ref()
                .is_some_and(|own| own.schedule_id == run.schedule_id && own.planned >= run.planned)
                && going
                    .iter()
                    .all(|old| lineage::retention_time(new, &old.description).is_some());
            if is_successor
                && unless_damaged(volume.record(&new.backup).await)?
                    .flatten()
                    .as_ref()
                    == Some(record)
                && packs.condition(record).await? != Condition::Damaged
            {
                rival = rival_of(new, &all);
                if rival.is_none() {
                    return Ok(());
                }
            }
        }
        if let Some(rival) = rival {
            return Err(
                Error::invalid(format!("backup {expired} was not pruned, because {rival}"))
                    .with_remedy("run `storctl mirror rejoin` in the cluster that should not be the primary"),
            );
        }
        Err(Error::damaged(format!(
            "the backup that replaces {expired} is missing or damaged"
        ))
        .with_remedy("the next successful run prunes again"))
    }
}

/// The catalogue has no primary.
fn rival_of(own: &Description, all: &[Record]) -> Option<String> {
    lineage::rival(own, all).filter(|_| own.backup.volume != CATALOGUE)
}

impl Task {
    /// The description of the backup, unless the task is a deletion or an import.
    pub fn description(&self) -> Option<&Description> {
        match self {
            Self::Backup(description) => Some(description),
            Self::Restore { record, .. } | Self::Verify(record) => Some(&record.description),
            Self::Overwrite(overwrite) => Some(&overwrite.record.description),
            Self::Delete(_) | Self::Import(_) => None,
        }
    }

    /// The ID of the new volume that the task fills.
    pub fn filled_volume(&self) -> Option<Uuid> {
        match self {
            Self::Restore { target, .. } | Self::Import(Import { target, .. }) => Some(*target),
            Self::Backup(_) | Self::Verify(_) | Self::Delete(_) | Self::Overwrite(_) => None,
        }
    }

    /// The run of the schedule that started the job.
    pub fn run(&self) -> Option<&Run> {
        match self {
            Self::Backup(Description { run, .. }) | Self::Delete(Deletion { run, .. }) => run.as_ref(),
            Self::Restore { .. } | Self::Verify(_) | Self::Overwrite(_) | Self::Import(_) => None,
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
    /// Open and test the repository, and initialize it if the location is empty.
    Create,
    /// Open and test the repository.
    Open,
    /// Give the repository this passphrase, and test it.
    ChangePassphrase(crate::Secret),
    /// List backups.
    List(Query),
    /// Find the newest backups of a volume, from all clusters.
    History(HistoryQuery),
    /// Write this cluster's site file, and read those of the others.
    Exchange(Exchange),
    /// Reserve promotions for this cluster.
    Claim(Claim),
    /// Set or remove the pins of backups.
    Pin(Pins),
    /// Examine the NBD export whose URL the settings have.
    Examine,
    /// Sum the objects of each volume, from this token on.
    Sizes(Option<String>),
    /// Read one record of each of these volumes.
    Describe(Vec<Uuid>),
}

/// The response to a [`Request`].
pub type Response = Result<Reply, Failure>;

/// The result of an [`Operation`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Reply {
    /// Empty, except for [`Operation::List`].
    #[serde(flatten)]
    pub listing: Listing,
    /// The ID of the repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository_id: Option<Uuid>,
    /// After a test: why the node can restore, but cannot back up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub write_error: Option<String>,
    /// The result of [`Operation::History`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<History>,
    /// The result of [`Operation::Exchange`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sites: Option<Sites>,
    /// The result of [`Operation::Claim`]: the cluster that has the right to promote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claimant: Option<Uuid>,
    /// The result of [`Operation::Examine`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub export: Option<Export>,
    /// The result of [`Operation::Sizes`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sizes: Option<Sizes>,
    /// The result of [`Operation::Describe`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub descriptions: Vec<Description>,
}

/// What a node has learnt about an NBD export.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Export {
    /// Its size in bytes.
    pub size_bytes: u64,
    /// The sector size that its partition table or file system needs.
    pub sector_size: Option<u32>,
}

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
    /// Its generation and its sequence number, if the new backup has such a number. They outrank `planned`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rank: Option<(u32, Option<u64>)>,
    /// No run has made it: it announces a change of role.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_marker: bool,
    /// Its manifest or one of its packs is missing or known to be damaged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_damaged: bool,
    /// The name of its volume, if that differs from the new backup's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
}

/// What a job has done so far, or its result.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Summary {
    /// Bytes that were read from the pool.
    pub read_bytes: u64,
    /// Bytes that were uploaded.
    pub uploaded_bytes: u64,
    /// After a scheduled backup: the backups of that schedule and volume that are not pinned, including the new one.
    pub owned: Vec<OwnedBackup>,
    /// The node has honoured [`Description::full`]. A controller of release 0.5.0 requires this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_full: bool,
    /// The job has failed for lack of space in the remote.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_remote_full: bool,
    /// The job has failed because its backup is damaged.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub found_damage: bool,
    /// Bytes that were downloaded, including metadata.
    #[serde(default)]
    pub downloaded_bytes: u64,
    /// After a backup: the evidence that another cluster also acts as the volume's primary. `owned` is then empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rival: Option<String>,
    /// After a scheduled backup: its record, with which the leader can queue a verification.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub record: Option<Record>,
    /// What the job has learnt about all backups of its volume.
    #[serde(default, skip_serializing_if = "Findings::is_empty")]
    pub findings: Findings,
    /// The backup has read data that no replica of the snapshot can verify.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unverified: bool,
    /// After a backup: the highest sequence number in its branch, if that exceeds its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub higher_sequence: Option<u64>,
}

/// The backups of a volume that need suspect packs, each with its snapshot ID.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Findings {
    /// Those that a verification would find damaged.
    pub damaged: Vec<(BackupName, Uuid)>,
    /// Those whose data in these packs is intact or repaired.
    pub cleared: Vec<(BackupName, Uuid)>,
    /// The snapshot IDs of all backups of the volume, unless they are too many. Another cluster may have deleted some.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub existing: Option<Vec<Uuid>>,
}

impl Findings {
    /// Examines all backups of the volume of `backup`, after a job that has read or repaired packs.
    pub async fn of(
        repository: &Repository,
        backup: &Description,
        progress: &Arc<Progress>,
    ) -> Result<Self, Error> {
        let volume = repository.volume(backup.volume_id, progress);
        let (mut all, inventory) =
            all_records(&volume, &backup.backup.volume, Some(backup.snapshot_id)).await?;
        Ok(Self::examine(&volume, &mut all, inventory).await?.limited())
    }

    /// Also removes from `records` those that were deleted in the meantime.
    async fn examine(
        volume: &Volume,
        records: &mut Vec<Record>,
        inventory: Inventory,
    ) -> Result<Self, Error> {
        let (mut packs, mut findings) = (Packs::list(volume, inventory).await?, Self::default());
        let (mut in_order, mut deleted) = (Vec::from_iter(&*records), Vec::new());
        // Neighbours in the inventory should need the same packs.
        in_order.sort_by_key(|record| (record.description.branch(), record.description.order()));
        for record in in_order {
            let key = (record.description.backup.clone(), record.description.snapshot_id);
            match packs.condition(record).await? {
                Condition::Unsuspected => {}
                Condition::Cleared => findings.cleared.push(key),
                // A deletion removes the record before the other objects.
                Condition::Damaged if unless_damaged(volume.record(&key.0).await)? == Some(None) => {
                    deleted.push(key.0);
                }
                Condition::Damaged => findings.damaged.push(key),
            }
        }
        records.retain(|record| !deleted.contains(&record.description.backup));
        best_effort("store the inventory", packs.inventory.store(volume).await);
        let ids = records.iter().map(|record| record.description.snapshot_id);
        findings.existing = (records.len() <= MAX_OWNED).then(|| ids.collect());
        Ok(findings)
    }

    /// Keeps a part of each list, so that the report stays small.
    fn limited(mut self) -> Self {
        for list in [&mut self.damaged, &mut self.cleared] {
            list.sort_by_key(|(_, snapshot)| std::cmp::Reverse(*snapshot));
            list.truncate(MAX_OWNED);
        }
        self
    }

    /// Whether nothing was learnt.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl Summary {
    /// Summarizes a running job.
    pub fn so_far(progress: &Progress) -> Self {
        Self {
            read_bytes: progress.read.load(Relaxed),
            uploaded_bytes: progress.uploaded.load(Relaxed),
            downloaded_bytes: progress.downloaded.load(Relaxed),
            ..Self::default()
        }
    }

    /// Summarizes a new backup. For a scheduled one, lists the backups to which retention applies.
    pub async fn of(
        repository: &Repository,
        record: &Record,
        progress: &Arc<Progress>,
    ) -> Result<Self, Error> {
        let new = &record.description;
        // The figures in the record may be those of an earlier job.
        let mut summary = Self::so_far(progress);
        let volume = repository.volume(new.volume_id, progress);
        let (mut all, inventory) = all_records(&volume, &new.backup.volume, Some(new.snapshot_id)).await?;
        summary.record = new.run.as_ref().map(|_| record.clone());
        summary.rival = rival_of(new, &all);
        let branch = all.iter().filter(|one| one.description.branch() == new.branch());
        let highest = branch.filter_map(|one| one.description.sequence).max();
        summary.higher_sequence = highest.filter(|_| highest > new.sequence);
        let findings = Findings::examine(&volume, &mut all, inventory).await?;
        let pinned = pins::list(&volume).await?;
        all.retain(|one| !pinned.contains(&one.description.snapshot_id));
        let series = all
            .into_iter()
            .filter(|_| new.run.is_some() && summary.rival.is_none())
            // The volume may have had another tenant, whose backups stay.
            .filter(|other| other.description.backup.tenant == new.backup.tenant)
            .filter_map(|other| Some((lineage::retention_time(new, &other.description)?, other)));
        for (planned, record) in series.take(MAX_OWNED) {
            let key = (record.description.backup.clone(), record.description.snapshot_id);
            summary.owned.push(OwnedBackup {
                is_damaged: findings.damaged.contains(&key),
                is_marker: record.description.run.is_none(),
                rank: new.sequence.map(|_| {
                    (
                        record.description.lineage.generation(),
                        record.description.sequence,
                    )
                }),
                name: record.description.backup.name,
                snapshot_id: record.description.snapshot_id,
                planned,
                volume: Some(record.description.backup.volume).filter(|name| *name != new.backup.volume),
            });
        }
        summary.findings = findings.limited();
        Ok(summary)
    }
}

/// A summary stops listing backups at this number, which is twice what a schedule may keep. Retention applied to a
/// part of the backups keeps at least those that it would keep of all.
const MAX_OWNED: usize = 2000;

//! Creation of a new single-member cluster from a catalogue backup.
//!
//! The backup becomes the first snapshot, and the new log starts after it. The node therefore opens like one
//! that received a snapshot from a leader.
//!
//! Guarantees:
//! * Members of the old cluster are not members of the new one, and their ids are never reused.
//! * Indexes in the new log are higher than any index the old log can have reached, so no revision is
//!   ambiguous.
//! * A crash at any point leaves a directory that [`discard`] can clean up and that no node runs on by
//!   mistake, provided that the caller records completion only after [`restore`] returns.
//!
//! Non-goals: deciding whether the old cluster is permanently down. That is the caller's responsibility.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use openraft::impls::leader_id_std::LeaderId;
use sqlx::Connection;

use crate::applied_state::{self, Applied};
use crate::database::{self, CATALOGUE, DatabaseError};
use crate::directory::{Directory, sync_directory};
use crate::log::file::{self, LogFileError};
use crate::peer::MemberRecord;
use crate::snapshot::{self, remove_database_files};
use crate::type_config::{Membership, StoredMembership, Vote, log_id};
use crate::{Application, DirectoryError, PeerInfo};

/// Distance between the backup's last index and the start of the new log. No cluster is expected to write
/// this many entries after a backup.
const RESTORE_INDEX_GAP: u64 = 1 << 32;

/// Information from a catalogue backup about its source cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// Index of the last entry in the backup.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
    /// The cluster members as of that entry.
    pub members: Vec<PeerInfo>,
}

/// An error restoring a cluster from a backup. Files that existed before are unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The directory already contains a controller's data.
    #[error("{} already exists; restore into an empty directory", path.display())]
    Occupied {
        /// The existing file.
        path: PathBuf,
    },
    /// The backup cannot be used.
    #[error("cannot use the backup: {0}")]
    Unusable(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The backup contains no applied entries.
    #[error("the backup is empty: it contains no committed entries")]
    Empty,
    /// A file could not be written.
    #[error("cannot write {}: {source}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A new database could not be written.
    #[error("cannot create {}: {source}", path.display())]
    Create {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}

impl From<DatabaseError> for RestoreError {
    fn from(error: DatabaseError) -> Self {
        Self::Unusable(error.into())
    }
}

/// Inspects a catalogue backup. Checks that it is intact, is a catalogue, and was not written by a newer
/// version.
///
/// Cancel-safe.
pub async fn examine<A: Application>(backup: &Path) -> Result<Origin, RestoreError> {
    let mut conn = database::open_immutable(backup, CATALOGUE).await?;
    database::check_version(&mut conn, backup, A::migrator()).await?;
    let applied = applied_state::load(&mut conn)
        .await
        .map_err(database::sqlite(backup))?;
    conn.close().await.map_err(database::sqlite(backup))?;
    origin(&applied)
}

fn origin(applied: &Applied) -> Result<Origin, RestoreError> {
    let last = applied.last.ok_or(RestoreError::Empty)?;
    let nodes = applied.membership.membership().nodes();
    Ok(Origin {
        index: last.index,
        term: last.leader_id.term,
        members: nodes.map(|(_, record)| record.peer.clone()).collect(),
    })
}

/// Creates the files of a cluster in `dir` from `backup`, with `me` as the only member. The backup is not
/// modified. The node is then opened as usual and elects itself.
///
/// Not cancel-safe: use [`discard`] to clean up after an interrupted restore.
pub async fn restore<A: Application>(
    dir: &Path,
    me: &PeerInfo,
    backup: &Path,
) -> Result<Origin, RestoreError> {
    let directory = Directory::open(dir)?;
    for path in [directory.log(), directory.catalogue()] {
        if path.exists() {
            return Err(RestoreError::Occupied { path });
        }
    }
    let temp_path = directory.snapshots().join("restored.tmp");
    copy_file(backup, &temp_path)?;
    let origin = examine::<A>(&temp_path).await?;
    let last = log_id(origin.term, origin.index.saturating_add(RESTORE_INDEX_GAP));
    let create_error = |error: LogFileError| RestoreError::Create {
        path: directory.log(),
        source: error.into(),
    };
    let (mut log, found) = file::open(&directory.log(), me.id).await.map_err(create_error)?;
    let failed = |source: sqlx::Error| RestoreError::Create {
        path: directory.log(),
        source: source.into(),
    };
    file::purge(&mut log, &last).await.map_err(failed)?;
    // The vote must not be older than the log, so that the next election uses a term after the backup's term.
    let vote = Vote {
        leader_id: LeaderId {
            term: origin.term,
            voted_for: me.id,
        },
        committed: false,
    };
    file::save_vote(&mut log, &vote).await.map_err(failed)?;
    file::checkpoint(&mut log).await.map_err(failed)?;
    log.close().await.map_err(failed)?;
    let record = MemberRecord {
        peer: me.clone(),
        incarnation: found.incarnation,
    };
    reset_raft_state::<A>(&temp_path, record, last).await?;
    let snapshot = directory.snapshots().join(snapshot::file_name(Some(&last)));
    let catalogue = directory.path().join("catalogue.restored");
    copy_file(&temp_path, &catalogue)?;
    rename(&catalogue, &directory.catalogue())?;
    rename(&temp_path, &snapshot)?;
    for dir in [directory.snapshots(), directory.path().to_owned()] {
        sync_directory(&dir).map_err(|source| RestoreError::Write { path: dir, source })?;
    }
    Ok(origin)
}

/// Migrates the temporary copy to the current schema, and writes the single-member membership and the new log
/// position into it.
async fn reset_raft_state<A: Application>(
    temp_path: &Path,
    record: MemberRecord,
    last: crate::type_config::LogId,
) -> Result<(), RestoreError> {
    let sqlite = || database::sqlite(temp_path);
    let mut conn = snapshot::open_migrated(temp_path, A::migrator()).await?;
    applied_state::create(&mut conn).await.map_err(sqlite())?;
    let before = applied_state::load(&mut conn).await.map_err(sqlite())?;
    let id = record.peer.id;
    let members =
        Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, record)])).map_err(|error| {
            RestoreError::Create {
                path: temp_path.to_owned(),
                source: error.into(),
            }
        })?;
    let members = StoredMembership::new(Some(last), members);
    let mut transaction = conn.begin().await.map_err(sqlite())?;
    applied_state::save_membership(&mut transaction, &before.membership, &members)
        .await
        .map_err(sqlite())?;
    applied_state::save_last(&mut transaction, &last)
        .await
        .map_err(sqlite())?;
    transaction.commit().await.map_err(sqlite())?;
    conn.close().await.map_err(sqlite())?;
    sync(temp_path)
}

/// Removes the files of an interrupted [`restore`]. The caller must know that the directory contains no other
/// data.
pub fn discard(dir: &Path) -> Result<(), RestoreError> {
    let directory = Directory::open(dir)?;
    let failed = |path: PathBuf| move |source| RestoreError::Write { path, source };
    for path in [
        directory.log(),
        directory.catalogue(),
        directory.path().join("catalogue.restored"),
    ] {
        remove_database_files(&path).map_err(failed(path.clone()))?;
    }
    let snapshots = directory.snapshots();
    for entry in std::fs::read_dir(&snapshots).map_err(failed(snapshots.clone()))? {
        let path = entry.map_err(failed(snapshots.clone()))?.path();
        std::fs::remove_file(&path).map_err(failed(path.clone()))?;
    }
    sync_directory(directory.path()).map_err(failed(directory.path().to_owned()))
}

fn copy_file(from: &Path, to: &Path) -> Result<(), RestoreError> {
    let failed = |source| RestoreError::Write {
        path: to.to_owned(),
        source,
    };
    remove_database_files(to).map_err(failed)?;
    std::fs::copy(from, to).map_err(failed)?;
    sync(to)
}

fn sync(path: &Path) -> Result<(), RestoreError> {
    File::open(path)
        .and_then(|file| file.sync_all())
        .map_err(|source| RestoreError::Write {
            path: path.to_owned(),
            source,
        })
}

fn rename(from: &Path, to: &Path) -> Result<(), RestoreError> {
    std::fs::rename(from, to).map_err(|source| RestoreError::Write {
        path: to.to_owned(),
        source,
    })
}

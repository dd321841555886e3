//! Raft snapshots: complete copies of the catalogue, each stored as one SQLite file in `snapshots/`.
//!
//! A file is named `TERM-INDEX.db` after its last entry, and gets that name only once it is complete and
//! synced. Snapshot metadata is always read from the file's contents, never from its name. Only the latest
//! snapshot is kept.

pub(super) mod install;
pub(super) mod transfer;

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::storage::RaftSnapshotBuilder;
use sqlx::migrate::Migrator;
use sqlx::sqlite::SqliteJournalMode;
use sqlx::{Connection, SqliteConnection};
use tokio::sync::Mutex;

use crate::applied_state;
use crate::database::{self, CATALOGUE, DatabaseError, sqlite};
use crate::directory::{ShutdownGuard, sync_directory};
use crate::snapshot_file::SnapshotFile;
use crate::storage_error::OrFatal;
use crate::type_config::{LogId, Snapshot, SnapshotMeta, TypeConfig};

/// The snapshot directory and its current snapshot.
#[derive(Debug)]
pub(crate) struct SnapshotStore {
    dir: PathBuf,
    current: Mutex<Option<(SnapshotMeta, SnapshotFile)>>,
}

impl SnapshotStore {
    /// Finds the newest intact snapshot and removes all other files. A corrupt snapshot is removed with a
    /// warning; the caller must check whether the node can run without it.
    pub(crate) async fn open(dir: &Path) -> Result<Self, DatabaseError> {
        let read = |source| DatabaseError::Read {
            path: dir.to_owned(),
            source,
        };
        let mut names: Vec<PathBuf> = std::fs::read_dir(dir)
            .map_err(read)?
            .map(|entry| entry.map(|entry| entry.path()))
            .collect::<Result<_, _>>()
            .map_err(read)?;
        // Names are fixed-width hexadecimal, so the newest sorts last.
        names.sort();
        let mut current = None;
        for path in names.into_iter().rev() {
            if current.is_none() && path.extension().is_some_and(|extension| extension == "db") {
                match read_meta(&path).await {
                    Ok(meta) => {
                        let file = SnapshotFile::open(&path).map_err(read)?;
                        current = Some((meta, file));
                        continue;
                    }
                    Err(error @ DatabaseError::Newer { .. }) => return Err(error),
                    Err(error) => tracing::warn!(%error, "removing an unusable snapshot"),
                }
            }
            std::fs::remove_file(&path).map_err(read)?;
        }
        Ok(Self {
            dir: dir.to_owned(),
            current: Mutex::new(current),
        })
    }

    /// The current snapshot.
    pub(crate) async fn current(&self) -> Option<Snapshot> {
        let current = self.current.lock().await;
        current.as_ref().map(|(meta, file)| Snapshot {
            meta: meta.clone(),
            snapshot: file.clone(),
        })
    }

    /// Returns the path of a temporary file for writing a snapshot. Each `writer` name must have only one
    /// user.
    pub(crate) fn temp_path(&self, writer: &str) -> PathBuf {
        self.dir.join(format!("{writer}.tmp"))
    }

    /// Makes a completely written file the current snapshot, unless the current one is at least as new. A
    /// file outside the snapshot directory is copied instead of moved, so that its owner keeps it.
    pub(crate) async fn publish(&self, temp_path: &Path, meta: &SnapshotMeta) -> io::Result<SnapshotFile> {
        let mut current = self.current.lock().await;
        if let Some((existing, file)) = current.as_ref()
            && existing.last_log_id >= meta.last_log_id
        {
            let snapshot = SnapshotFile::open(temp_path)?;
            if temp_path != file.path && temp_path.parent() == Some(self.dir.as_path()) {
                std::fs::remove_file(temp_path)?;
            }
            return Ok(snapshot);
        }
        let path = self.dir.join(file_name(meta.last_log_id.as_ref()));
        if temp_path.parent() == Some(self.dir.as_path()) {
            // A large file takes seconds, which must not delay the heartbeats on this runtime.
            let file = File::open(temp_path)?;
            tokio::task::spawn_blocking(move || file.sync_all()).await??;
            std::fs::rename(temp_path, &path)?;
        } else {
            let copy = self.temp_path("copied");
            std::fs::copy(temp_path, &copy)?;
            File::open(&copy)?.sync_all()?;
            std::fs::rename(&copy, &path)?;
        }
        sync_directory(&self.dir)?;
        let file = SnapshotFile::open(&path)?;
        if let Some((_, old)) = current.replace((meta.clone(), file.clone()))
            && old.path != path
        {
            std::fs::remove_file(&old.path)?;
        }
        Ok(file)
    }
}

/// Removes a file left by an earlier attempt, including its journal files. SQLite would apply a leftover
/// journal to a new file of the same name.
pub(crate) fn remove_database_files(temp_path: &Path) -> io::Result<()> {
    for suffix in ["", "-journal", "-wal", "-shm"] {
        let mut path = temp_path.as_os_str().to_owned();
        path.push(suffix);
        match std::fs::remove_file(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

/// Returns the file name of the snapshot that ends at `last`.
pub(crate) fn file_name(last: Option<&LogId>) -> String {
    let (term, index) = last.map_or((0, 0), |id| (id.leader_id.term, id.index));
    format!("{term:016x}-{index:016x}.db")
}

/// Verifies a snapshot file and reads its metadata.
pub(crate) async fn read_meta(path: &Path) -> Result<SnapshotMeta, DatabaseError> {
    let mut conn = database::open_immutable(path, CATALOGUE).await?;
    let applied = applied_state::load(&mut conn).await.map_err(sqlite(path))?;
    conn.close().await.map_err(sqlite(path))?;
    Ok(applied.meta())
}

/// Opens a temporary copy of a catalogue for writing, and migrates it to the current schema.
pub(crate) async fn open_migrated(
    path: &Path,
    migrator: &Migrator,
) -> Result<SqliteConnection, DatabaseError> {
    // Use no write-ahead log, so that the result is a single file.
    let options = database::options(path).journal_mode(SqliteJournalMode::Delete);
    let mut conn = SqliteConnection::connect_with(&options)
        .await
        .map_err(sqlite(path))?;
    database::migrate(&mut conn, path, migrator).await?;
    Ok(conn)
}

/// The builder of one snapshot, which captures the catalogue at the time of the build.
#[derive(Debug)]
pub(crate) struct Builder {
    pub(crate) catalogue: PathBuf,
    pub(crate) shelf: Arc<SnapshotStore>,
    /// openraft does not wait for a builder when it stops.
    pub(crate) _shutdown_guard: ShutdownGuard,
}

impl Builder {
    async fn build(&mut self) -> Result<Snapshot, io::Error> {
        let temp_path = self.shelf.temp_path("built");
        remove_database_files(&temp_path)?;
        copy_database(&self.catalogue, &temp_path)
            .await
            .or_fatal("writing a snapshot")?;
        let meta = read_meta(&temp_path)
            .await
            .or_fatal("verifying the new snapshot")?;
        let snapshot = self.shelf.publish(&temp_path, &meta).await?;
        tracing::info!(last = ?meta.last_log_id.map(|id| id.index), "snapshot taken");
        Ok(Snapshot { meta, snapshot })
    }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotFile;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        self.build().await.or_fatal("taking a snapshot")
    }
}

/// Writes a consistent copy of a database that is in use, without blocking its writer.
///
/// Do not set `PRAGMA query_only`: it makes `VACUUM INTO` fail, although the statement only reads the source.
pub(crate) async fn copy_database(from: &Path, to: &Path) -> Result<(), sqlx::Error> {
    let options = database::options(from).read_only(true);
    let mut conn = SqliteConnection::connect_with(&options).await?;
    let target = to
        .to_str()
        .ok_or_else(|| sqlx::Error::Configuration("the path is not UTF-8".into()))?;
    sqlx::query("VACUUM INTO ?")
        .bind(target)
        .execute(&mut conn)
        .await?;
    conn.close().await
}

//! Opening a node's files at startup, and the checks that prevent it from running on unusable files.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use sqlx::SqlitePool;
use sqlx::sqlite::SqlitePoolOptions;
use tokio::sync::mpsc;

use crate::applied_state::{self, Applied};
use crate::database::{self, CATALOGUE, DatabaseError};
use crate::directory::{Directory, ShutdownGuard};
use crate::log::disk_watch::DiskWatch;
use crate::log::file::{self, LogFileError, LogState};
use crate::log::writer;
use crate::log::{LogStore, Shared};
use crate::snapshot::SnapshotStore;
use crate::type_config::LogId;
use crate::write_connection::WriteConnection;
use crate::{Application, DirectoryError};

/// Maximum number of connections in a pool such as [`crate::Node::reader`]. Each connection has its own
/// thread and is opened on demand.
const MAX_READ_CONNECTIONS: u32 = 4;
/// An idle read connection is closed after this time.
const READER_IDLE_TIMEOUT: Duration = Duration::from_mins(1);

/// An error starting a node. Existing data has not been modified.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// A file is corrupt.
    #[error("{} is corrupted: {detail}. {}", path.display(), corruption_remedy(path))]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// A description of the corruption.
        detail: String,
    },
    /// A file was written by a newer version.
    #[error(
        "{} was written by a newer version of this program (schema {found}; this version supports up to \
         {supported}). Start the newer version again; downgrading is not supported", path.display()
    )]
    Newer {
        /// The file.
        path: PathBuf,
        /// The schema version of the file.
        found: i64,
        /// The highest supported schema version.
        supported: i64,
    },
    /// The file is a database of another application.
    #[error("{} is a database of another program (application id {found:#x}); choose another directory", path.display())]
    Foreign {
        /// The file.
        path: PathBuf,
        /// The application id in the file's header.
        found: i32,
    },
    /// The directory belongs to another node.
    #[error("{} belongs to the controller with id {found}, not {expected}", path.display())]
    OtherNode {
        /// The log file.
        path: PathBuf,
        /// The node id stored in the log.
        found: String,
        /// The node id given in the options.
        expected: u64,
    },
    /// The log was lost, including this node's votes.
    #[error(
        "the Raft log was lost: {} is empty, but {} contains data. A controller that has lost its votes \
         cannot run safely. Remove it from the cluster, then join it again with an empty directory",
        log.display(), catalogue.display()
    )]
    LogLost {
        /// The log file.
        log: PathBuf,
        /// The catalogue file.
        catalogue: PathBuf,
    },
    /// There is a gap between the end of the catalogue and the start of the log.
    #[error(
        "{} ends at entry {applied}, but the log starts after entry {purged} and no snapshot covers the \
         gap. Remove this controller from the cluster, then join it again with an empty directory",
        catalogue.display()
    )]
    CatalogueBehind {
        /// The catalogue file.
        catalogue: PathBuf,
        /// Index of the last entry in the catalogue or its snapshot.
        applied: u64,
        /// Index of the last entry purged from the log.
        purged: u64,
    },
    /// A file could not be read or written.
    #[error("cannot open {}: {source}", path.display())]
    Storage {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The files of an older release cannot be converted.
    #[error("cannot convert the catalogue of an older release: {0}")]
    Conversion(Box<dyn std::error::Error + Send + Sync>),
    /// The heartbeat and election timing is invalid.
    #[error("invalid election timing: {0}")]
    Timing(#[source] openraft::ConfigError),
    /// Raft could not start from the stored state.
    #[error("cannot start Raft in {}: {reason}", dir.display())]
    Raft {
        /// The directory.
        dir: PathBuf,
        /// The error reported by Raft.
        reason: String,
    },
}

fn corruption_remedy(path: &Path) -> String {
    let rejoin = "Remove this controller from the cluster, then join it again with an empty directory and a new \
        id. Do not restore an old copy of the directory, because it lacks entries that this controller has \
        acknowledged";
    match path.parent().filter(|_| path.ends_with("catalogue.db")) {
        Some(dir) => format!(
            "Restore it from the other controllers with `stor-controller repair --dir {}`. A cluster's only \
             controller needs a backup: `stor-controller init --restore`",
            dir.display()
        ),
        None => rejoin.to_owned(),
    }
}

impl From<DatabaseError> for OpenError {
    fn from(error: DatabaseError) -> Self {
        match error {
            DatabaseError::Read { path, source } => Self::Storage {
                path,
                source: source.into(),
            },
            DatabaseError::Corrupt { path, detail: what } => Self::Corrupt { path, detail: what },
            DatabaseError::Foreign { path, found } => Self::Foreign { path, found },
            DatabaseError::Newer {
                path,
                found,
                supported: known,
            } => Self::Newer {
                path,
                found,
                supported: known,
            },
            DatabaseError::Sqlite { path, source } => Self::Storage {
                path,
                source: source.into(),
            },
        }
    }
}

impl From<LogFileError> for OpenError {
    fn from(error: LogFileError) -> Self {
        match error {
            LogFileError::Database(error) => error.into(),
            LogFileError::OtherNode {
                path,
                found,
                expected: configured,
            } => Self::OtherNode {
                path,
                found,
                expected: configured,
            },
        }
    }
}

/// The open files of a node.
pub(crate) struct Files {
    pub(crate) log: WriteConnection,
    pub(crate) log_state: LogState,
    pub(crate) catalogue: WriteConnection,
    pub(crate) applied: Applied,
    pub(crate) snapshots: SnapshotStore,
}

impl Files {
    /// Opens and checks the files of node `id`. The catalogue keeps its schema until [`Self::migrate`].
    pub(crate) async fn open<A: Application>(directory: &Directory, id: u64) -> Result<Self, OpenError> {
        let (log, log_state) = file::open(&directory.log(), id).await?;
        let path = directory.catalogue();
        let mut catalogue = database::open(&path, CATALOGUE).await?;
        database::check_version(&mut catalogue, &path, A::migrator()).await?;
        applied_state::create(&mut catalogue)
            .await
            .map_err(database::sqlite(&path))?;
        let applied = applied_state::load(&mut catalogue)
            .await
            .map_err(database::sqlite(&path))?;
        // openraft would mistake a lost log for a fresh start.
        if log_state.vote.is_none() && log_state.last.is_none() && applied.last.is_some() {
            return Err(OpenError::LogLost {
                log: directory.log(),
                catalogue: path,
            });
        }
        Ok(Self {
            log,
            log_state,
            catalogue,
            applied,
            snapshots: SnapshotStore::open(&directory.snapshots()).await?,
        })
    }

    /// Checks that the log continues from the catalogue or the snapshot, and migrates the catalogue.
    pub(crate) async fn migrate<A: Application>(&mut self, directory: &Directory) -> Result<(), OpenError> {
        let snapshot: Option<LogId> = self
            .snapshots
            .current()
            .await
            .and_then(|snapshot| snapshot.meta.last_log_id);
        let known = self.applied.last.max(snapshot);
        if let Some(purged) = self.log_state.purged
            && known < Some(purged)
        {
            return Err(OpenError::CatalogueBehind {
                catalogue: directory.catalogue(),
                applied: known.map_or(0, |id| id.index),
                purged: purged.index,
            });
        }
        Ok(database::migrate(&mut self.catalogue, &directory.catalogue(), A::migrator()).await?)
    }
}

pub(crate) fn start_log(
    path: &Path,
    conn: WriteConnection,
    state: &LogState,
    disk: DiskWatch,
    guard: ShutdownGuard,
) -> LogStore {
    let file = SqlitePoolOptions::new()
        .max_connections(1)
        .min_connections(0)
        .idle_timeout(READER_IDLE_TIMEOUT)
        .connect_lazy_with(database::options(path).read_only(true));
    let shared = Arc::new(Shared::new(state, file));
    let (writer, queue) = mpsc::channel(writer::QUEUE_CAPACITY);
    tokio::spawn(writer::run(conn, Arc::clone(&shared), queue, disk, guard));
    LogStore::new(shared, writer)
}

pub(crate) fn readers(catalogue: &Path) -> SqlitePool {
    SqlitePoolOptions::new()
        .max_connections(MAX_READ_CONNECTIONS)
        .min_connections(0)
        .idle_timeout(READER_IDLE_TIMEOUT)
        .acquire_timeout(Duration::from_secs(10))
        // A connection to a local file does not break while it is idle.
        .test_before_acquire(false)
        .connect_lazy_with(database::options(catalogue).read_only(true))
}

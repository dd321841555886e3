//! Opening and validation of this crate's SQLite files.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::Duration;

use sqlx::sqlite::SqliteConnectOptions;
use sqlx::{AssertSqlSafe, ConnectOptions, Connection, SqliteConnection};

use crate::write_connection::WriteConnection;

/// The log database, `log.db`. Its application id is `STRL`.
pub(crate) const LOG: Kind = Kind {
    application_id: 0x5354_524c,
    format: 1,
    synchronous: "FULL",
};
/// The catalogue database, `catalogue.db`, and its snapshots. Its application id is `STRC`.
///
/// The catalogue is not synced on every commit. Changes lost in a power failure are reapplied from the log or
/// restored from the snapshot, both of which are synced.
pub(crate) const CATALOGUE: Kind = Kind {
    application_id: 0x5354_5243,
    format: 1,
    synchronous: "NORMAL",
};

/// The first bytes of every SQLite file.
const MAGIC: &[u8; 16] = b"SQLite format 3\0";
const HEADER_BYTES: usize = 100;
/// 1,000 KiB, to keep the controller's memory use low. The working set of a catalogue page is a few hundred KiB.
const CACHE_SIZE: &str = "-1000";
/// Limits the size of the write-ahead log file after a burst of writes.
const MAX_IDLE_WAL_BYTES: u32 = 16 << 20;

/// The header values and sync mode of one kind of database file.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Kind {
    application_id: i32,
    /// Format version of this crate's own tables in the file.
    format: i32,
    synchronous: &'static str,
}

/// A database file that cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DatabaseError {
    #[error("cannot read {}: {source}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} is corrupted: {detail}", path.display())]
    Corrupt { path: PathBuf, detail: String },
    #[error("{} is not a Stor database (application id {found:#x})", path.display())]
    Foreign { path: PathBuf, found: i32 },
    #[error("{} was written by a newer version (format {found}; this version supports up to {supported})", path.display())]
    Newer {
        path: PathBuf,
        found: i64,
        supported: i64,
    },
    #[error("SQLite error in {}: {source}", path.display())]
    Sqlite { path: PathBuf, source: sqlx::Error },
}

/// Returns a function that converts a SQLite error into one that names the file and distinguishes corruption
/// from other failures.
pub(crate) fn sqlite(path: &Path) -> impl FnOnce(sqlx::Error) -> DatabaseError {
    let path = path.to_owned();
    move |source| match &source {
        // SQLITE_CORRUPT and SQLITE_NOTADB, including their extended result codes.
        sqlx::Error::Database(error) if is_corruption(error.code().as_deref()) => DatabaseError::Corrupt {
            path,
            detail: error.message().to_owned(),
        },
        _ => DatabaseError::Sqlite { path, source },
    }
}

fn is_corruption(code: Option<&str>) -> bool {
    code.and_then(|code| code.parse::<u32>().ok())
        .is_some_and(|code| matches!(code & 0xff, 11 | 26))
}

/// Returns the connection options common to all database files.
pub(crate) fn options(path: &Path) -> SqliteConnectOptions {
    options_without_reads(path).pragma("cache_size", CACHE_SIZE)
}

/// Returns the part of [`options`] with which connecting does not read the file.
fn options_without_reads(path: &Path) -> SqliteConnectOptions {
    SqliteConnectOptions::new()
        .filename(path)
        .busy_timeout(Duration::from_secs(10))
        // A reconciliation pass and a session together use more than 64 statements.
        .statement_cache_capacity(256)
        // A query's thread sleeps whenever this buffer is full.
        .row_buffer_size(1000)
        .command_buffer_size(16)
        .disable_statement_logging()
}

/// Opens or creates the file for writing, and checks that it is intact and of the given kind.
pub(crate) async fn open(path: &Path, kind: Kind) -> Result<WriteConnection, DatabaseError> {
    check_header(path)?;
    let options = options_without_reads(path).create_if_missing(true);
    let mut conn = SqliteConnection::connect_with(&options)
        .await
        .map(WriteConnection::new)
        .map_err(sqlite(path))?;
    // These fail on a damaged file. As connect options, they would leave sqlx to close the connection later.
    let pragmas = format!(
        "PRAGMA journal_mode = WAL; PRAGMA synchronous = {}; PRAGMA cache_size = {CACHE_SIZE}; \
         PRAGMA journal_size_limit = {MAX_IDLE_WAL_BYTES};",
        kind.synchronous
    );
    sqlx::raw_sql(AssertSqlSafe(pragmas))
        .execute(&mut *conn)
        .await
        .map_err(sqlite(path))?;
    check(&mut conn, path, kind).await?;
    Ok(conn)
}

/// Opens a file that is never modified, such as a snapshot, read-only.
pub(crate) async fn open_immutable(path: &Path, kind: Kind) -> Result<SqliteConnection, DatabaseError> {
    check_header(path)?;
    let options = options(path).read_only(true).immutable(true);
    let mut conn = SqliteConnection::connect_with(&options)
        .await
        .map_err(sqlite(path))?;
    check(&mut conn, path, kind).await?;
    Ok(conn)
}

/// Checks a catalogue that may be in use. A new connection has no cached pages that could hide damage.
pub(crate) async fn verify_catalogue(path: &Path) -> Result<(), DatabaseError> {
    // `check_header` is left out: closing any descriptor of the file would drop this process's SQLite locks.
    let options = options(path).read_only(true);
    let mut conn = SqliteConnection::connect_with(&options)
        .await
        .map_err(sqlite(path))?;
    let checked = check(&mut conn, path, CATALOGUE).await;
    checked.and(conn.close().await.map_err(sqlite(path)))
}

/// Checks the file header before SQLite opens the file, to distinguish a corrupt header from another
/// application's database.
fn check_header(path: &Path) -> Result<(), DatabaseError> {
    let read = |source| DatabaseError::Read {
        path: path.to_owned(),
        source,
    };
    let mut file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(read(error)),
    };
    let mut header = Vec::with_capacity(HEADER_BYTES);
    file.by_ref()
        .take(HEADER_BYTES as u64)
        .read_to_end(&mut header)
        .map_err(read)?;
    if header.is_empty() {
        // The file was created but has not been written yet.
        return Ok(());
    }
    if header.len() < HEADER_BYTES || !header.starts_with(MAGIC) {
        let what = "the file does not start with a SQLite header".to_owned();
        return Err(DatabaseError::Corrupt {
            path: path.to_owned(),
            detail: what,
        });
    }
    Ok(())
}

async fn check(conn: &mut SqliteConnection, path: &Path, kind: Kind) -> Result<(), DatabaseError> {
    let findings: String = sqlx::query_scalar("PRAGMA integrity_check(1)")
        .fetch_one(&mut *conn)
        .await
        .map_err(sqlite(path))?;
    if findings != "ok" {
        return Err(DatabaseError::Corrupt {
            path: path.to_owned(),
            detail: findings,
        });
    }
    let application_id: i32 = sqlx::query_scalar("PRAGMA application_id")
        .fetch_one(&mut *conn)
        .await
        .map_err(sqlite(path))?;
    let format: i32 = sqlx::query_scalar("PRAGMA user_version")
        .fetch_one(&mut *conn)
        .await
        .map_err(sqlite(path))?;
    let tables: i64 = sqlx::query_scalar("SELECT count(*) FROM sqlite_schema")
        .fetch_one(&mut *conn)
        .await
        .map_err(sqlite(path))?;
    if application_id == 0 && tables == 0 {
        return write_header(conn, path, kind).await;
    }
    if application_id != kind.application_id {
        return Err(DatabaseError::Foreign {
            path: path.to_owned(),
            found: application_id,
        });
    }
    if format > kind.format {
        let (found, known) = (i64::from(format), i64::from(kind.format));
        return Err(DatabaseError::Newer {
            path: path.to_owned(),
            found,
            supported: known,
        });
    }
    Ok(())
}

/// Writes the application id and format version into a new file.
async fn write_header(conn: &mut SqliteConnection, path: &Path, kind: Kind) -> Result<(), DatabaseError> {
    let statement = format!(
        "PRAGMA application_id = {}; PRAGMA user_version = {};",
        kind.application_id, kind.format
    );
    sqlx::raw_sql(AssertSqlSafe(statement))
        .execute(conn)
        .await
        .map_err(sqlite(path))?;
    Ok(())
}

/// Rejects a catalogue whose schema is newer than the latest migration of `migrator`.
pub(crate) async fn check_version(
    conn: &mut SqliteConnection,
    path: &Path,
    migrator: &sqlx::migrate::Migrator,
) -> Result<(), DatabaseError> {
    let known = migrator
        .iter()
        .map(|migration| migration.version)
        .max()
        .unwrap_or(0);
    let migrated: bool =
        sqlx::query_scalar("SELECT count(*) > 0 FROM sqlite_schema WHERE name = '_sqlx_migrations'")
            .fetch_one(&mut *conn)
            .await
            .map_err(sqlite(path))?;
    if migrated {
        let found: Option<i64> = sqlx::query_scalar("SELECT max(version) FROM _sqlx_migrations")
            .fetch_one(&mut *conn)
            .await
            .map_err(sqlite(path))?;
        if let Some(found) = found.filter(|found| *found > known) {
            return Err(DatabaseError::Newer {
                path: path.to_owned(),
                found,
                supported: known,
            });
        }
    }
    Ok(())
}

/// Runs [`check_version`], then migrates an older catalogue to the current schema.
pub(crate) async fn migrate(
    conn: &mut SqliteConnection,
    path: &Path,
    migrator: &sqlx::migrate::Migrator,
) -> Result<(), DatabaseError> {
    check_version(conn, path, migrator).await?;
    migrator
        .run_direct(None, conn, false)
        .await
        .map_err(|error| match error {
            sqlx::migrate::MigrateError::Execute(source)
            | sqlx::migrate::MigrateError::ExecuteMigration(source, _) => sqlite(path)(source),
            other => DatabaseError::Corrupt {
                path: path.to_owned(),
                detail: other.to_string(),
            },
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn writer_has_a_write_ahead_log_and_the_sync_mode_of_its_kind() {
        let dir = tempfile::tempdir().unwrap();
        // SQLite reports FULL as 2 and NORMAL as 1.
        for (name, kind, synchronous) in [("log.db", LOG, 2), ("catalogue.db", CATALOGUE, 1)] {
            let mut conn = open(&dir.path().join(name), kind).await.unwrap();
            let found: (String, i64, i64, bool) = sqlx::query_as(
                "SELECT * FROM pragma_journal_mode, pragma_synchronous, pragma_cache_size, pragma_foreign_keys",
            )
            .fetch_one(&mut *conn)
            .await
            .unwrap();
            assert_eq!(found, ("wal".to_owned(), synchronous, -1000, true));
        }
    }
}

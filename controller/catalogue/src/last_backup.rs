//! The last good backup of each volume: of those that this cluster has made and has neither deleted nor found
//! damaged, the one with the newest data. No query contacts a remote, so a deletion by anyone else goes unnoticed.

use std::collections::BTreeMap;

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, SqliteConnection};
use stor_replication::ids::VolumeId;

use crate::db::{Json, Loading, from_columns, query, uuid};
use crate::sql::schedules as sql;

/// The last good backup of a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LastBackup {
    /// Remote name.
    pub remote: String,
    /// Backup name.
    pub name: String,
    /// When its snapshot was taken, in RFC 3339.
    pub created: String,
}

from_columns! { LastBackup: remote, name, created }

/// Loads the last good backups of the given volumes, or of all.
pub fn of_volumes<'a>(
    conn: &'a mut SqliteConnection,
    volumes: Option<&[VolumeId]>,
) -> Loading<'a, BTreeMap<VolumeId, LastBackup>> {
    let backups = query(sql::LAST_BACKUPS, volumes.map(Json));
    Box::pin(async move {
        let entry = |row: &SqliteRow| Ok((VolumeId(uuid(row, "volume")?), LastBackup::from_row(row)?));
        backups.rows(conn).await?.iter().map(entry).collect()
    })
}

//! The imports and exports that clients are running.
//!
//! An import's row is written in the transaction that creates its volume, and an incomplete volume is deleted in
//! the transaction that removes the row. An unfilled volume therefore always has its row.

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_replication::ids::{SnapshotId, VolumeId};
use uuid::Uuid;

use crate::db::{Loading, Result, optional, query, uuid};
use crate::sql;

/// An import or an export.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Transfer {
    /// Transfer ID, chosen by the client.
    pub id: Uuid,
    /// The volume. It may have been deleted.
    pub volume: VolumeId,
    /// The snapshot that an export reads; `None` for an import. It may have been deleted.
    pub snapshot: Option<SnapshotId>,
    /// The snapshot is deleted when the export ends.
    pub is_temporary: bool,
    /// The volume's tenant.
    pub tenant: Option<String>,
    /// The content checksum of an import, once the client has sent all data.
    pub checksum: Option<String>,
}

impl Transfer {
    /// Whether this is the import into `volume`.
    pub fn imports(&self, volume: VolumeId) -> bool {
        self.volume == volume && self.snapshot.is_none()
    }
}

impl FromRow<'_, SqliteRow> for Transfer {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            id: uuid(row, "id")?,
            volume: VolumeId(uuid(row, "volume")?),
            snapshot: optional(row, "snapshot", |id| id.parse().ok().map(SnapshotId))?,
            is_temporary: row.try_get("is_temporary")?,
            tenant: row.try_get("tenant")?,
            checksum: row.try_get("checksum")?,
        })
    }
}

/// Loads one transfer.
pub fn transfer(conn: &mut SqliteConnection, id: Uuid) -> Loading<'_, Option<Transfer>> {
    query(sql::TRANSFER, id).optional(conn)
}

/// Loads all transfers.
pub fn transfers(conn: &mut SqliteConnection) -> Loading<'_, Vec<Transfer>> {
    query(sql::TRANSFERS, ()).all(conn)
}

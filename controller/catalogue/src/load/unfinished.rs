//! The volumes with an unfinished operation, which every reconciliation pass needs.
//!
//! Nearly all of these lists are empty. One query finds them all, because a query costs two thread wake-ups,
//! which take longer than a look at a partial index.

use std::sync::LazyLock;

use sqlx::SqliteConnection;

use super::volumes;
use crate::db::query;
use crate::row::Volume;
use crate::sql;

const LISTS: [&str; 12] = [
    sql::VOLUME_IDS_DETACHING,
    sql::VOLUME_IDS_REMOVAL_PENDING,
    sql::VOLUME_IDS_REPLACED,
    sql::VOLUME_IDS_GROWING,
    sql::VOLUME_IDS_READY_FOR_DELETION,
    sql::VOLUME_IDS_MAINTENANCE,
    sql::VOLUME_IDS_SECONDARY_PENDING,
    sql::VOLUME_IDS_NEEDING_RESYNC,
    sql::VOLUME_IDS_SNAPSHOT_PENDING,
    sql::VOLUME_IDS_SCRUBBING,
    sql::VOLUME_IDS_CONVERTING,
    sql::mirrors::VOLUME_IDS_RESTORING,
];

/// Selects the position in [`LISTS`] and the ID of each volume.
static QUERY: LazyLock<String> = LazyLock::new(|| {
    let lists = LISTS.iter().enumerate();
    let lists: Vec<_> = lists
        .map(|(i, list)| format!("SELECT {i}, * FROM ({list})"))
        .collect();
    lists.join(" UNION ALL ")
});

/// The volumes with an unfinished operation, by operation. A volume can be in several lists.
#[derive(Debug)]
pub struct Unfinished {
    /// Volumes whose engine was asked to stop.
    pub detaching: Vec<Volume>,
    /// Volumes with a replica that is pending removal.
    pub removal_pending: Vec<Volume>,
    /// Volumes with a replica whose replacement is in sync.
    pub replaced: Vec<Volume>,
    /// Volumes with a pending resize.
    pub growing: Vec<Volume>,
    /// Volumes with a deferred deletion and no remaining live snapshot.
    pub ready_for_deletion: Vec<Volume>,
    /// Volumes with a maintenance attachment.
    pub maintenance: Vec<Volume>,
    /// Volumes with a secondary that is detaching or fenced, or that has no primary.
    pub secondary_pending: Vec<Volume>,
    /// Detached volumes that were not shut down cleanly, or have a replica that is out of sync or pending
    /// removal.
    pub needs_resync: Vec<Volume>,
    /// Detached volumes with a snapshot waiting to be created.
    pub snapshot_pending: Vec<Volume>,
    /// Detached volumes with a running scrub.
    pub scrubbing: Vec<Volume>,
    /// The first volumes that are being converted to checksums and that no user has attached.
    pub converting: Vec<Volume>,
    /// Volumes that a restore job overwrites.
    pub restoring: Vec<Volume>,
}

/// Loads the volumes with an unfinished operation.
pub async fn unfinished(conn: &mut SqliteConnection) -> Result<Unfinished, sqlx::Error> {
    let found: Vec<(u8, String)> = query(QUERY.as_str(), ()).all(conn).await?;
    let mut lists: [Vec<Volume>; LISTS.len()] = Default::default();
    for (position, list) in (0..).zip(&mut lists) {
        let ids = found.iter().filter(|(of, _)| *of == position);
        let ids: Vec<String> = ids.map(|(_, id)| id.clone()).collect();
        *list = volumes(conn, &ids).await?;
    }
    let [
        detaching,
        removal_pending,
        replaced,
        growing,
        ready_for_deletion,
        maintenance,
        secondary_pending,
        needs_resync,
        snapshot_pending,
        scrubbing,
        converting,
        restoring,
    ] = lists;
    Ok(Unfinished {
        detaching,
        removal_pending,
        replaced,
        growing,
        ready_for_deletion,
        maintenance,
        secondary_pending,
        needs_resync,
        snapshot_pending,
        scrubbing,
        converting,
        restoring,
    })
}

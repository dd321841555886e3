//! The volumes with an unfinished operation, which every reconciliation pass needs.
//!
//! Nearly all of these lists are empty. One query finds them all, because a query costs two thread wake-ups,
//! which take longer than a look at a partial index.

use std::sync::LazyLock;

use sqlx::SqliteConnection;

use super::{VOLUME_IDS_RESTORING, Volume, volumes};
use crate::db::{query, statements};

const LISTS: [&str; 12] = [
    VOLUME_IDS_DETACHING,
    VOLUME_IDS_REMOVAL_PENDING,
    VOLUME_IDS_REPLACED,
    VOLUME_IDS_GROWING,
    VOLUME_IDS_READY_FOR_DELETION,
    VOLUME_IDS_MAINTENANCE,
    VOLUME_IDS_SECONDARY_PENDING,
    VOLUME_IDS_NEEDING_RESYNC,
    VOLUME_IDS_SNAPSHOT_PENDING,
    VOLUME_IDS_SCRUBBING,
    VOLUME_IDS_CONVERTING,
    VOLUME_IDS_RESTORING,
];

statements! {
    VOLUME_IDS_SECONDARY_PENDING = "SELECT DISTINCT g.volume FROM guests g JOIN volumes v ON v.id = g.volume \
        WHERE g.detaching = 1 OR g.cut_off <> 0 OR v.owner IS NULL";
    /// Detached volumes that may need an offline resync.
    VOLUME_IDS_NEEDING_RESYNC = "SELECT DISTINCT id FROM (\
        SELECT id FROM volumes WHERE clean = 0 AND owner IS NULL \
        UNION ALL SELECT r.volume FROM replicas r JOIN volumes v ON v.id = r.volume \
        WHERE (r.in_sync = 0 OR r.leaving = 1) AND v.owner IS NULL) ORDER BY 1";
    /// Detached volumes with a snapshot waiting to be created.
    VOLUME_IDS_SNAPSHOT_PENDING = "SELECT s.volume FROM snapshots s INDEXED BY snapshots_moving \
        JOIN volumes v ON v.id = s.volume \
        WHERE s.phase NOT IN ('ready', 'failed') AND s.phase = 'creating' AND v.owner IS NULL";
    /// Detached volumes with a running scrub.
    VOLUME_IDS_SCRUBBING = "SELECT s.volume FROM scrubs s JOIN volumes v ON v.id = s.volume \
        WHERE s.phase = 'running' AND v.owner IS NULL";
    VOLUME_IDS_MAINTENANCE = "SELECT volume FROM attachments WHERE purpose = 'healing'";
    VOLUME_IDS_DETACHING = "SELECT volume FROM attachments WHERE detaching = 1";
    VOLUME_IDS_REMOVAL_PENDING = "SELECT DISTINCT volume FROM replicas WHERE leaving = 1";
    VOLUME_IDS_REPLACED = "SELECT DISTINCT volume FROM replicas WHERE replaces IS NOT NULL AND in_sync = 1";
    VOLUME_IDS_GROWING = "SELECT id FROM volumes WHERE grow_to IS NOT NULL";
    /// Volumes with a deferred deletion and no remaining live snapshot. A volume that goes to the trash takes the
    /// snapshots of `DISPOSABLE_SNAPSHOTS` along.
    VOLUME_IDS_READY_FOR_DELETION = "SELECT v.id FROM volumes v WHERE v.retired = 1 AND v.phase = 'available' \
        AND v.trash ->> 'since' IS NULL AND NOT EXISTS (\
        SELECT 1 FROM snapshots s WHERE s.volume = v.id AND s.phase IN ('creating', 'taken', 'ready') \
        AND (v.trash IS NULL OR NOT EXISTS (SELECT 1 FROM schedules o WHERE o.id = s.schedule \
        AND (o.name = v.properties ->> '$.\"stor/schedule\"' OR o.spec ->> 'remote' IS NOT NULL))))";
    VOLUME_IDS_CONVERTING = "SELECT id FROM volumes v WHERE checksums = 'converting' \
        AND NOT EXISTS (SELECT 1 FROM attachments WHERE volume = v.id AND purpose = 'user') LIMIT 256";
}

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

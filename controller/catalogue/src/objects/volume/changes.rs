//! The log of changed volumes, which lets the leader keep derived state current without reading every volume.
//!
//! Triggers write the log in the transaction that applies a command. They cover a volume's row, replicas,
//! attachments, scrub, snapshots and snapshot replicas, but not tombstones, transfers or backup jobs. The log
//! keeps the last 32,768 changes.
//!
//! A position is valid only on the controller that returned it, and only until that installs a Raft snapshot.
//! Discard it when the leader changes.

use std::collections::BTreeSet;

use sqlx::SqliteConnection;
use stor_replication::ids::VolumeId;

use crate::db::{Loading, query, statements, uuid};

statements! {
    CHANGE_POSITION = "SELECT COALESCE(MAX(seq), 0) FROM volume_changes";
    CHANGES_SINCE = "SELECT volume FROM volume_changes WHERE seq > ?";
}

/// The position of the newest change.
pub fn position(conn: &mut SqliteConnection) -> Loading<'_, u64> {
    query(CHANGE_POSITION, ()).value(conn)
}

/// The volumes that were created, changed or deleted after position `after`, and the new position. Returns
/// `None` if the log does not cover `after`: the caller must then read everything again.
pub fn since(conn: &mut SqliteConnection, after: u64) -> Loading<'_, Option<(BTreeSet<VolumeId>, u64)>> {
    Box::pin(async move {
        let newest = position(conn).await?;
        let rows = query(CHANGES_SINCE, after).rows(conn).await?;
        if newest.checked_sub(after) != Some(rows.len() as u64) {
            return Ok(None);
        }
        let ids = rows.iter().map(|row| uuid(row, "volume").map(VolumeId));
        Ok(Some((ids.collect::<Result<_, _>>()?, newest)))
    })
}

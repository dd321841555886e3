//! Queries that relate volumes to the nodes whose desired state mentions them.

use std::collections::BTreeMap;

use sqlx::SqliteConnection;

use crate::db::{Json, Loading, query};
use crate::sql;

/// Loads the address of the replica server of each of these nodes that has one.
pub fn data_addresses<'a>(
    conn: &'a mut SqliteConnection,
    nodes: &'a [String],
) -> Loading<'a, BTreeMap<String, String>> {
    Box::pin(async move {
        if nodes.is_empty() {
            return Ok(BTreeMap::new());
        }
        let rows: Vec<(String, String)> = query(sql::DATA_ADDRESSES, Json(nodes)).all(conn).await?;
        Ok(rows.into_iter().collect())
    })
}

/// Loads pairs of a node and one of these volumes, of which it has a replica, a snapshot replica or an attachment.
pub fn nodes_of_volumes<'a>(
    conn: &'a mut SqliteConnection,
    ids: &'a [String],
) -> Loading<'a, Vec<(String, String)>> {
    Box::pin(async move {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        query(sql::NODES_OF_VOLUMES, Json(ids)).all(conn).await
    })
}

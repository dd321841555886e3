//! The rehearsal of commands in a transaction that is rolled back, to see what they do to the protection of volumes.

use std::collections::BTreeSet;

use sqlx::{Connection as _, SqliteConnection};
use stor_replication::ids::VolumeId;

use crate::db::{Loading, Result};
use crate::objects::protection::{State, holders, rules};
use crate::objects::volume;
use crate::{Command, apply};

/// Applies `commands` from the log position `index` on, and rolls them back. Returns the state before and after them,
/// with the volumes that they change. A rejected command ends the list. `conn` must be able to write.
pub fn rehearse(conn: &mut SqliteConnection, index: u64, commands: Vec<Command>) -> Loading<'_, [State; 2]> {
    Box::pin(async move {
        let position = volume::changes::position(conn).await?;
        let mut trial = conn.begin().await?;
        for (index, command) in (index..).zip(&commands) {
            if apply(&mut trial, index, command).await?.is_err() {
                break;
            }
        }
        let changed = match volume::changes::since(&mut trial, position).await? {
            Some((changed, _)) => changed,
            None => volume::volume_ids(&mut trial).await?,
        };
        let after = state(&mut trial, &changed).await?;
        trial.rollback().await?;
        Ok([state(conn, &changed).await?, after])
    })
}

async fn state(conn: &mut SqliteConnection, ids: &BTreeSet<VolumeId>) -> Result<State> {
    Ok(State {
        rules: rules(conn).await?,
        holders: holders(conn, ids).await?,
    })
}

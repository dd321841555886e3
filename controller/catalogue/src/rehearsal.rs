//! The rehearsal of commands in a transaction that is rolled back, to see what they do to the protection of volumes.

use std::collections::BTreeSet;

use sqlx::{Connection as _, SqliteConnection};
use stor_replication::ids::VolumeId;

use crate::db::{Loading, Result};
use crate::objects::protection::{State, holders, rules};
use crate::objects::volume;
use crate::{Command, Outcome, Reply, apply};

/// What commands would do.
#[derive(Debug)]
pub struct Rehearsal {
    /// The state before and after them, with the volumes that they change.
    pub states: [State; 2],
    /// The rejection that has ended the list, or else the outcome of its last command.
    pub reply: Reply,
}

/// Applies `commands` from the log position `index` on, and rolls them back. `conn` must be able to write.
pub fn rehearse(conn: &mut SqliteConnection, index: u64, commands: Vec<Command>) -> Loading<'_, Rehearsal> {
    Box::pin(async move {
        let position = volume::changes::position(conn).await?;
        let (mut trial, mut reply) = (conn.begin().await?, Ok(Outcome::Unchanged));
        for (index, command) in (index..).zip(&commands) {
            reply = apply(&mut trial, index, command).await?;
            if reply.is_err() {
                break;
            }
        }
        let changed = match volume::changes::since(&mut trial, position).await? {
            Some((changed, _)) => changed,
            None => volume::volume_ids(&mut trial).await?,
        };
        let after = state(&mut trial, &changed).await?;
        trial.rollback().await?;
        let states = [state(conn, &changed).await?, after];
        Ok(Rehearsal { states, reply })
    })
}

async fn state(conn: &mut SqliteConnection, ids: &BTreeSet<VolumeId>) -> Result<State> {
    Ok(State {
        rules: rules(conn).await?,
        holders: holders(conn, ids).await?,
    })
}

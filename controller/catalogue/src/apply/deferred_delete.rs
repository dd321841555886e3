//! Volumes that are deleted before their snapshots. Nobody gets such a volume any more. Its replicas stay, and with them the
//! copies of the snapshots, whatever becomes of nodes; the leader deletes it after the last snapshot.

use super::recovery::known;
use super::volume::unused;
use super::{Apply, Done, Weight, expect_revision};
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::query::integer;
use crate::row::{Volume, VolumePhase};
use crate::snapshot::{self, Snapshot, Which};
use crate::sql;

/// What is said to whoever wants something of it.
const DELETED: &str = "is deleted; it goes with its last snapshot";

/// Refuses what is not for a volume that only its snapshots need.
pub(super) fn wanted(volume: &Volume) -> Done<()> {
    if !volume.retired {
        return Ok(());
    }
    let object = Object::new(Kind::Volume, &volume.name);
    let state = DELETED.to_owned();
    Err(Refused::State { object, state }.into())
}

impl Apply<'_> {
    pub(super) async fn retire_volume(&mut self, name: &str, expect: Option<u64>) -> Done {
        let object = Object::new(Kind::Volume, name);
        let Some(volume) = self.volume_named(name).await? else {
            return Err(Refused::NoSuch { object }.into());
        };
        if volume.retired || volume.phase == VolumePhase::Deleting {
            return Ok(Outcome::Unchanged);
        }
        let all = snapshot::snapshots(self.conn, Which::Of(volume.row.volume)).await?;
        if !all.iter().any(Snapshot::is_live) {
            return self.delete_volume(name, expect, false).await;
        }
        expect_revision(&object, expect, volume.row.revision)?;
        known(&volume)?;
        unused(&volume, false)?;
        if self.dry {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::RETIRE_VOLUME)
            .bind(integer(self.index))
            .bind(volume.row.volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        let message = format!("Volume {name} {DELETED}.");
        self.event(Weight::Info, "volume-retired", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }
}

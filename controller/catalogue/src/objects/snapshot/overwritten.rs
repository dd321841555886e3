//! The content that a finished rollback has overwritten. Its replicas stay in their pools as held tombstones, so
//! keeping it needs neither time nor a copy. It is part of the default trash; see [`crate::expendable`].

use serde::Deserialize;
use sqlx::SqliteConnection;
use stor_replication::ids::VolumeId;

use super::Reinstate;
use super::rollback::PreviousState;
use crate::Time;
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, Loading, query, statements};
use crate::objects::checksums::Damage;
use crate::objects::expendable::{self, ExpendableReplica, GiveUp, Item, Part};
use crate::objects::scrub::DELETE_SCRUB;
use crate::objects::volume::Intent;
use crate::outcome::Outcome;

statements! {
    KEEP_TOMBSTONES = "UPDATE tombstones SET held = ?2 WHERE volume = ?1 AND held = 1";
    INSERT_OVERWRITTEN = "INSERT INTO overwritten (volume, since, name, state, time, clock, keep_seconds) \
        VALUES (?, ?, ?, ?, ?, ?, ?)";
    OVERWRITTEN_STATE = "SELECT state FROM overwritten WHERE volume = ? AND since = ?";
    RELEASE_OVERWRITTEN_IN = "UPDATE tombstones SET held = 0 WHERE node = ? AND pool = ? AND held > 1";
    /// `?2` selects one content of the volume, or with NULL all of them.
    DELETE_OVERWRITTEN = "DELETE FROM overwritten WHERE volume = ?1 AND (?2 IS NULL OR since = ?2)";
    RELEASE_OVERWRITTEN = "UPDATE tombstones SET held = 0 WHERE volume = ?1 AND held > 1 AND (?2 IS NULL OR held = ?2) \
        RETURNING node";
}

/// The content of a volume before a finished rollback.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
pub struct Overwritten {
    /// See [`crate::expendable::Item::since`].
    pub since: u64,
    /// A rollback takes this name in place of a snapshot's.
    pub name: String,
    /// When the rollback finished.
    pub time: Time,
    /// How long it is kept.
    pub keep_seconds: u64,
}

/// Loads the replicas of an overwritten content that were in sync. Returns `None` for another item.
pub fn complete_replicas(
    conn: &mut SqliteConnection,
    item: Item,
) -> Loading<'_, Option<Vec<ExpendableReplica>>> {
    Box::pin(async move {
        let state: Option<String> = query(OVERWRITTEN_STATE, (item.volume, item.since))
            .optional_value(conn)
            .await?;
        let Some(state) = state else { return Ok(None) };
        let row = PreviousState::parse(&state)?.row;
        let mut all = expendable::replicas(conn, Part::All).await?;
        all.retain(|one| one.item == item && row.in_sync().any(|id| id == one.replica));
        Ok(Some(all))
    })
}

impl Apply<'_> {
    /// Gives up the overwritten contents that only a replaced disk had. The others lose their replicas there.
    pub(crate) async fn forget_overwritten_in(&mut self, node: &str, pool: &str) -> ApplyResult<()> {
        for item in expendable::lost_with(self.conn, Part::StoredOn(node, Some(pool))).await? {
            if complete_replicas(self.conn, item).await?.is_some() {
                let reason = Some(format!("the disk of pool {pool} on {node} was replaced"));
                self.give_up(&GiveUp { item, reason }).await?;
            }
        }
        self.run(RELEASE_OVERWRITTEN_IN, (node, pool)).await
    }

    /// Moves the previous replicas of a volume whose rollback is finishing to the trash.
    pub(crate) async fn keep_overwritten(&mut self, id: VolumeId) -> ApplyResult<()> {
        let Some(previous) = self.previous_state(id).await?.filter(|one| one.keep_seconds > 0) else {
            return Ok(());
        };
        // If the rollback was undone, the volume has these replicas again.
        if query(KEEP_TOMBSTONES, (id, self.index))
            .execute(self.conn)
            .await?
            == 0
        {
            return Ok(());
        }
        let volume = self.require_volume(id).await?;
        let name = self
            .stamped_snapshot(&volume, "before-rollback", previous.row.lineage.0)
            .name;
        let now = self.trash_time().await?;
        let times = (&now.time, now.clock, previous.keep_seconds);
        self.run(
            INSERT_OVERWRITTEN,
            (id, self.index, &name, Json(&previous), times),
        )
        .await?;
        let message = format!(
            "The trash keeps the previous content of volume {0}; to return to it: storctl snapshot rollback {0}@{name}",
            volume.name
        );
        self.info("volume-content-trashed", &volume.object(), &message)
            .await
    }

    /// Has the nodes delete one overwritten content of a volume, or all of them.
    pub(crate) async fn release_overwritten(&mut self, id: VolumeId, since: Option<u64>) -> ApplyResult<()> {
        let nodes: Vec<String> = query(RELEASE_OVERWRITTEN, (id, since)).values(self.conn).await?;
        for node in nodes {
            self.touch(&node).await?;
        }
        self.run(DELETE_OVERWRITTEN, (id, since)).await
    }

    pub(crate) async fn reinstate(&mut self, args: &Reinstate) -> ApplyResult {
        let (id, since) = (args.item.volume, args.item.since);
        let volume = self.require_verified(id).await?;
        volume.ensure_may(Intent::RollBack)?;
        if volume.rolling_back {
            let state = "is being rolled back; wait until that has finished, or cancel it with --undo";
            return Err(volume.object().wrong_state(state));
        }
        let state: Option<String> = query(OVERWRITTEN_STATE, (id, since))
            .optional_value(self.conn)
            .await?;
        let state = state.ok_or_else(|| {
            volume
                .object()
                .wrong_state("no longer has that content in the trash")
        })?;
        self.ensure_no_pending_snapshot(&volume).await?;
        self.return_to(
            &volume,
            PreviousState::parse(&state)?,
            args.expect,
            args.keep_seconds,
        )
        .await?;
        self.release_overwritten(id, Some(since)).await?;
        // These describe the other content.
        self.set_restore_state(id, None).await?;
        self.run(DELETE_SCRUB, id).await?;
        self.change_damage(&volume, |damage| *damage = Damage::default())
            .await?;
        Ok(Outcome::Changed)
    }
}

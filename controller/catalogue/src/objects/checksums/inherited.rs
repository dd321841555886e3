//! Damage and mismatches that pass from a volume to its snapshots, and from those to clones, rollbacks and backups.
//!
//! None of these is refused, because a snapshot of both versions is the safe first step of a repair.

use stor_replication::ids::{ReplicaId, VolumeId};

use super::Loss;
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, statements};
use crate::objects::scrub::{Scrub, StartScrub};
use crate::objects::snapshot::Snapshot;
use crate::objects::volume;

/// The rate of these scrubs in bytes per second. It is fixed, because each controller has its own settings.
pub(crate) const SCRUB_RATE: u64 = 32 << 20;

statements! {
    SET_SNAPSHOT_MISMATCHES = "UPDATE snapshots SET mismatches = ? WHERE id = ?";
    SET_INHERITED_LOSS = "UPDATE snapshots SET lost = ?1 WHERE id = ?2 AND lost <> ?1";
}

impl Apply<'_> {
    /// Records what is wrong with a volume in the snapshot that its replicas `members` have just taken.
    pub(crate) async fn pass_damage_to_snapshot(
        &mut self,
        snapshot: &Snapshot,
        members: &[ReplicaId],
    ) -> ApplyResult<()> {
        let Some(volume) = volume::volume(self.conn, snapshot.volume).await? else {
            return Ok(());
        };
        let damage = &volume.damage;
        if volume.has_checksums() {
            self.set_inherited_loss(snapshot, &damage.lost.keys().collect::<Vec<_>>())
                .await?;
            for id in members.iter().filter(|id| snapshot.replicas.contains_key(id)) {
                if damage.replicas.contains_key(id) || damage.unchecked.contains(id) {
                    self.begin_snapshot_check(snapshot, *id, SCRUB_RATE).await?;
                }
            }
        }
        let count = volume.scrub.as_ref().map_or(0, Scrub::mismatches);
        if count == 0 {
            return Ok(());
        }
        self.run(SET_SNAPSHOT_MISMATCHES, (count, snapshot.id)).await?;
        let snapshot = Snapshot {
            mismatches: Some(count),
            ..snapshot.clone()
        };
        self.warn_of_mismatches(&snapshot, "").await
    }

    pub(crate) async fn set_inherited_loss(
        &mut self,
        snapshot: &Snapshot,
        offsets: &[&u64],
    ) -> ApplyResult<()> {
        self.run(SET_INHERITED_LOSS, (Json(&offsets), snapshot.id)).await
    }

    /// Has a volume scrubbed that gets its data from a suspect snapshot, or whose known damage that data replaces. `loss`
    /// is what the data is known to lack.
    pub(crate) async fn pass_damage_to_volume(
        &mut self,
        snapshot: &Snapshot,
        id: VolumeId,
        loss: Option<Loss>,
    ) -> ApplyResult<()> {
        let volume = self.require_volume(id).await?;
        let source = volume::volume(self.conn, snapshot.volume).await?;
        let loss = loss.filter(|_| volume.has_checksums());
        let may_be_damaged = source.is_some_and(|source| !source.damage.lost.is_empty())
            || snapshot
                .replicas
                .values()
                .any(|copy| copy.condition.check.damaged > 0);
        if snapshot.mismatches.is_none() && !may_be_damaged && loss.is_none() {
            return Ok(());
        }
        // The scrub must not repair: a replica that is filled from another one would form a false majority.
        let check = StartScrub {
            volume: volume.name.clone(),
            scheduled: false,
            repair: false,
            prefer: None,
            rate: SCRUB_RATE,
        };
        let known = snapshot.mismatches.unwrap_or(0);
        self.begin_scrub(&volume, &check, false, known).await?;
        if known > 0 || loss.is_some() {
            self.change_damage(&volume, |damage| {
                if let Some(loss) = &loss {
                    damage.inherit(loss, volume.scrub_run());
                }
                // The scrub finds nothing if all replicas come from the same snapshot replica.
                if known > 0 {
                    damage.inherited_from = Some(snapshot.full_name());
                }
            })
            .await?;
        }
        self.warn_of_mismatches(snapshot, &format!(", the source of volume {},", volume.name))
            .await
    }

    /// Records a warning if the snapshot has known mismatches. `role` follows its name.
    pub(crate) async fn warn_of_mismatches(&mut self, snapshot: &Snapshot, role: &str) -> ApplyResult<()> {
        let Some(mismatches) = snapshot.describe_mismatches() else {
            return Ok(());
        };
        let message = format!("Snapshot {}{role} was {mismatches}.", snapshot.full_name());
        let object = snapshot.object();
        self.warn("mismatch-inherited", &object, &message).await
    }
}

//! The desired replica count of a volume, and the minimum of in-sync replicas that goes with it.
//!
//! A lower minimum takes effect immediately, so that surplus replicas can be removed. A higher one waits until
//! the desired number of replicas is in sync, because it could suspend I/O during the resync.

use stor_replication::volume_row::{Rejection, SyncState, VolumeRow};

use super::view_rejected;
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Json, statements};
use crate::objects::volume::{Intent, MinInSyncPolicy, ReplicaCount, Volume};
use crate::outcome::Outcome;

statements! {
    SET_VOLUME_SPEC = "UPDATE volumes SET wish = ? WHERE id = ?";
    SET_MIN_IN_SYNC_POLICY = "UPDATE volumes SET min_in_sync_explicit = ?, min_in_sync_target = ? WHERE id = ?";
}

impl Apply<'_> {
    /// Sets the minimum number of in-sync replicas. Lowering it allows the engine to remove offline replicas
    /// and resume I/O (R16). It cannot be raised above the current number of in-sync replicas, because I/O
    /// would stop immediately.
    //= docs/dev/replication.md#R16
    pub(crate) async fn set_min_in_sync(
        &mut self,
        name: &str,
        expect: Option<u64>,
        minimum: u8,
        explicit: bool,
    ) -> ApplyResult {
        let (mut volume, object) = self.volume_to_change(name, None).await?;
        volume.ensure_may(Intent::Configure)?;
        if volume.row.min_in_sync == minimum {
            self.set_min_in_sync_policy(&mut volume, explicit, None).await?;
            return Ok(Outcome::Unchanged);
        }
        expect_revision(&object, expect, volume.row.revision)?;
        let (left, min) = (volume.row.in_sync().count(), usize::from(minimum));
        if min > left {
            return Err(view_rejected(&volume, Rejection::TooFewInSync { left, min }).into());
        }
        self.set_min_in_sync_policy(&mut volume, explicit, None).await?;
        let row = VolumeRow {
            min_in_sync: minimum,
            ..volume.row.clone()
        };
        self.store_row(&volume, row).await?;
        let before = volume.row.min_in_sync;
        let message = format!(
            "The minimum number of in-sync replicas of volume {name} was changed from {before} to {minimum}."
        );
        self.info("volume-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn set_replica_count(
        &mut self,
        name: &str,
        expect: Option<u64>,
        count: ReplicaCount,
    ) -> ApplyResult {
        let (mut volume, object) = self.volume_to_change(name, expect).await?;
        volume.ensure_may(Intent::ChangeReplicas)?;
        let (current, policy) = (volume.row.min_in_sync, volume.min_in_sync_policy);
        if volume.spec.replicas == Some(count.replicas)
            && policy.target.unwrap_or(current) == count.min_in_sync
            && policy.explicit == Some(count.explicit)
        {
            return Ok(Outcome::Unchanged);
        }
        volume.spec.replicas = Some(count.replicas);
        self.run(SET_VOLUME_SPEC, (Json(&volume.spec), volume.row.volume))
            .await?;
        let target = (count.min_in_sync > current).then_some(count.min_in_sync);
        self.set_min_in_sync_policy(&mut volume, count.explicit, target)
            .await?;
        let message = format!(
            "The replica count of volume {name} was set to {}, with min-in-sync {}.",
            count.replicas, count.min_in_sync
        );
        self.info("volume-changed", &object, &message).await?;
        let row = VolumeRow {
            min_in_sync: current.min(count.min_in_sync),
            ..volume.row.clone()
        };
        self.store_row(&volume, row).await?;
        Ok(Outcome::Changed)
    }

    /// Records the policy in the catalogue and in `volume`.
    async fn set_min_in_sync_policy(
        &mut self,
        volume: &mut Volume,
        explicit: bool,
        target: Option<u8>,
    ) -> ApplyResult<()> {
        let explicit = Some(explicit);
        volume.min_in_sync_policy = MinInSyncPolicy { explicit, target };
        self.store_min_in_sync_policy(&volume.row, volume.min_in_sync_policy)
            .await
    }

    /// Raises the minimum in `row`, the volume's next row, to its target if enough replicas are in sync.
    pub(super) async fn raise_min_in_sync_if_due(
        &mut self,
        volume: &Volume,
        row: &mut VolumeRow,
    ) -> ApplyResult<()> {
        let Some(target) = volume.min_in_sync_policy.target else {
            return Ok(());
        };
        let members = row.replicas.values();
        let in_sync = members.filter(|member| member.state == SyncState::InSync && !member.pending_removal);
        if in_sync.count() < usize::from(volume.spec.replicas.unwrap_or(0).max(target)) {
            return Ok(());
        }
        row.min_in_sync = target;
        let policy = MinInSyncPolicy {
            target: None,
            ..volume.min_in_sync_policy
        };
        self.store_min_in_sync_policy(row, policy).await
    }

    async fn store_min_in_sync_policy(
        &mut self,
        row: &VolumeRow,
        policy: MinInSyncPolicy,
    ) -> ApplyResult<()> {
        let values = (policy.explicit, policy.target, row.volume);
        self.run(SET_MIN_IN_SYNC_POLICY, values).await
    }
}

//! Manual recovery of a volume whose only remaining replicas are stale or have been rolled back (R11).

use stor_replication::ids::{ConfigSeq, Milestone, ReplicaId, VolumeId};
use stor_replication::volume_row::{EjectReason, Rejection, SyncState};

use super::view_rejected;
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::objects::volume::Intent;
use crate::outcome::Outcome;

impl Apply<'_> {
    pub(crate) async fn accept_rollback(
        &mut self,
        id: VolumeId,
        expect: u64,
        replica: ReplicaId,
    ) -> ApplyResult {
        let volume = self.require_verified(id).await?;
        let object = volume.object();
        expect_revision(&object, Some(expect), volume.row.revision)?;
        let is_stale = !volume.row.in_sync().any(|member| member == replica);
        if is_stale {
            // A maintenance engine is preempted: it would wait for the lost replicas for ever.
            volume.ensure_may(Intent::AcceptStaleReplica)?;
        } else {
            volume.ensure_may(Intent::AcceptRollback)?;
            if let Some(node) = volume.row.owner.clone() {
                return Err(view_rejected(&volume, Rejection::Attached { node }).into());
            }
        }
        let source = volume.row.replicas.get(&replica);
        let source = source.filter(|member| !is_stale || !member.is_new());
        let Some(node) = source.map(|member| &member.node) else {
            return Err(view_rejected(&volume, Rejection::NoSuchReplica { replica }).into());
        };
        let mut row = volume.row.clone();
        row.view.config = row.view.config.next();
        // The disk may have been rolled back to a state with writes in flight.
        (row.clean, row.owner) = (false, None);
        for (id, member) in &mut row.replicas {
            (member.milestone, member.pending_removal) = (Milestone(0), false);
            if *id == replica {
                // See `VolumeRow::is_revived`.
                member.joined = Some(if is_stale {
                    row.view.config.next()
                } else {
                    ConfigSeq(0)
                });
                member.state = SyncState::InSync;
            } else {
                // No out-of-sync map records how the other replicas differ, so they need a full resync.
                member.state = SyncState::Stale {
                    since: None,
                    reason: EjectReason::Operator,
                };
            }
        }
        let row = self.store_row(&volume, row).await?;
        if volume.standby || volume.restore.is_some() {
            // An update must not build on what the volume has just lost.
            self.mark_written(&volume).await?;
        }
        if let Some(job) = volume.restore_job() {
            Box::pin(self.cancel_backup_job(job)).await?;
        }
        let message = format!(
            "Volume {} continues from the older data of its replica on node {node}; later writes are lost.",
            volume.name
        );
        self.warn("volume-adopted", &object, &message).await?;
        Ok(Outcome::Row(Box::new(row)))
    }
}

//! The operator's way out when only rolled-back replicas of a volume are left (R11).

use stor_replication::ids::{ConfigSeq, Milestone, ReplicaId, VolumeId};
use stor_replication::volume_row::{EjectReason, MemberState, Refusal};

use super::view_change::refused;
use super::{Apply, Done, Weight, expect_revision};
use crate::feature_version::FAULT_RECOVERY;
use crate::outcome::{Kind, Object, Outcome};

impl Apply<'_> {
    pub(super) async fn accept_rollback(&mut self, id: VolumeId, expect: u64, replica: ReplicaId) -> Done {
        let volume = self.need_known(id).await?;
        let object = Object::new(Kind::Volume, &volume.name);
        self.need_level(FAULT_RECOVERY, &object)?;
        expect_revision(&object, Some(expect), volume.row.revision)?;
        if let Some(node) = volume.row.owner.clone() {
            return Err(refused(&volume, Refusal::Attached { node }).into());
        }
        let kept = volume
            .row
            .replicas
            .get(&replica)
            .filter(|member| member.state == MemberState::InSync);
        let Some(node) = kept.map(|member| &member.node) else {
            return Err(refused(&volume, Refusal::NoSuchReplica { replica }).into());
        };
        if self.dry {
            return Ok(Outcome::Changed);
        }
        let mut row = volume.row.clone();
        row.view.config = row.view.config.next();
        // The copy may have been taken in the middle of writes.
        row.clean = false;
        for (id, member) in &mut row.replicas {
            (member.milestone, member.leaving) = (Milestone(0), false);
            if *id == replica {
                member.joined = Some(ConfigSeq(0));
            } else {
                // No map says how the others differ from it, so they get everything.
                member.state = MemberState::Stale {
                    since: None,
                    reason: EjectReason::Operator,
                };
            }
        }
        let row = self.store_row(&volume, row).await?;
        let message = format!(
            "Volume {} continues from the older data of its replica on node {node}; later writes are lost.",
            volume.name
        );
        self.event(Weight::Warning, "volume-adopted", &object, &message)
            .await?;
        Ok(Outcome::Row(Box::new(row)))
    }
}

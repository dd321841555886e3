//! Recovery from a stale catalogue: timelines, unverified volumes and adoption.
//!
//! Restoring a backup starts a new timeline in which every volume is unverified, because its row may be older
//! than its data. An unverified volume is locked: it cannot be attached or deleted, and its view cannot
//! change. It is unlocked when every node that could hold a later view has reported to the leader, or when an
//! adoption rebuilds the row from the replicas.

use stor_replication::ids::{View, VolumeId};
use stor_replication::volume_row::EjectReason;

use super::guards::Intent;
use super::{Apply, ApplyResult};
use crate::checksums::ChecksumPhase;
use crate::command::{Adoption, NewTimeline, StoredVolumeSpec};
use crate::db::Json;
use crate::load::{self, VolumeFilter};
use crate::outcome::{Kind, Object, Outcome, Rejected};
use crate::row::{Volume, VolumePhase};
use crate::sql;

/// Whether the epoch or the membership version of a reported view is higher than that of the stored view.
/// Both only increase, so either one proves a later change.
pub fn is_newer_view(reported: View, stored: View) -> bool {
    reported.epoch > stored.epoch || reported.config > stored.config
}

impl Apply<'_> {
    /// Loads a volume, and rejects the command if the volume is missing or unverified.
    pub(super) async fn require_verified(&mut self, id: VolumeId) -> ApplyResult<Volume> {
        let volume = self.require_volume(id).await?;
        volume.ensure_may(Intent::Rely)?;
        Ok(volume)
    }

    pub(super) async fn begin_timeline(&mut self, new: &NewTimeline) -> ApplyResult {
        let current = load::timeline(self.conn).await?;
        if current.is_some_and(|timeline| timeline.id == new.id) {
            return Ok(Outcome::Unchanged);
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::BEGIN_TIMELINE, (new.id, self.at)).await?;
        self.run(sql::MARK_ALL_UNVERIFIED, self.index).await?;
        for statement in [
            sql::MARK_VOLUMES_INITIALIZED,
            sql::MARK_SNAPSHOTS_INITIALIZED,
            sql::FORGET_CHECKSUMS_OFF,
            // Any session may have been revoked since the backup.
            sql::logins::DELETE_SESSIONS,
        ] {
            self.run(statement, ()).await?;
        }
        // Any join token may have been used since the backup.
        self.run(sql::DELETE_ALL_TOKENS, ()).await?;
        self.reset_cas_after_restore(&new.ca_certificate).await?;
        self.forget_engine_rollout().await?;
        self.preserve_pending_snapshots().await?;
        Box::pin(self.stop_overwrites()).await?;
        self.touch_all().await?;
        let object = Object::new(Kind::Cluster, new.id.to_string());
        let message = format!(
            "The catalogue was restored from a backup taken at {} (log entry {}).",
            new.backup_at, new.backup_index
        );
        self.warn("catalogue-restored", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn mark_unverified(&mut self, reported: &[(VolumeId, View)]) -> ApplyResult {
        let mut changed = false;
        for (id, view) in reported {
            let Some(volume) = load::volume(self.conn, *id).await? else {
                continue;
            };
            // Check again: the proposer may have read older rows.
            if volume.unverified
                || volume.phase == VolumePhase::Deleting
                || !is_newer_view(*view, volume.row.view)
            {
                continue;
            }
            changed = true;
            if self.dry_run {
                continue;
            }
            self.set_unverified(*id, true).await?;
            let object = volume.object();
            let message = format!(
                "Volume {} is locked: a node reported view {view}, but the catalogue has view {}.",
                volume.name, volume.row.view
            );
            self.warn("volume-locked", &object, &message).await?;
        }
        self.verification_changed(changed).await
    }

    pub(super) async fn mark_verified(&mut self, volumes: &[(VolumeId, View)]) -> ApplyResult {
        let mut changed = false;
        for (id, view) in volumes {
            let Some(volume) = load::volume(self.conn, *id).await? else {
                continue;
            };
            if !volume.unverified || volume.row.view != *view {
                continue;
            }
            changed = true;
            if self.dry_run {
                continue;
            }
            self.set_unverified(*id, false).await?;
            let object = volume.object();
            let message = format!(
                "Volume {} is unlocked: all nodes that could hold newer data have confirmed the \
                 catalogue's record.",
                volume.name
            );
            self.info("volume-unlocked", &object, &message).await?;
        }
        self.verification_changed(changed).await
    }

    async fn set_unverified(&mut self, id: VolumeId, unverified: bool) -> ApplyResult<()> {
        self.run(sql::SET_UNVERIFIED, (unverified, self.index, id)).await
    }

    /// Marks every node's desired state as changed, because it depends on whether any volume is unverified.
    async fn verification_changed(&mut self, changed: bool) -> ApplyResult {
        if !changed {
            return Ok(Outcome::Unchanged);
        }
        if !self.dry_run {
            self.touch_all().await?;
        }
        Ok(Outcome::Changed)
    }

    pub(super) async fn touch_all(&mut self) -> ApplyResult<()> {
        self.run(sql::TOUCH_ALL, self.index).await
    }

    pub(super) async fn complete_recovery(&mut self, id: uuid::Uuid) -> ApplyResult {
        let current = load::timeline(self.conn).await?;
        let due = current.is_some_and(|timeline| timeline.id == id && timeline.in_recovery);
        if !due
            || !load::volumes_matching(self.conn, VolumeFilter::Unverified)
                .await?
                .is_empty()
        {
            return Ok(Outcome::Unchanged);
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(sql::COMPLETE_RECOVERY, ()).await?;
        self.touch_all().await?;
        let object = Object::new(Kind::Cluster, id.to_string());
        let message = "Recovery is complete: every node has reported since the catalogue was restored, and no \
             unknown data remains.";
        self.info("catalogue-settled", &object, message).await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn adopt_volume(&mut self, adoption: &Adoption) -> ApplyResult {
        let object = Object::new(Kind::Volume, &adoption.name);
        let before = load::volume(self.conn, adoption.volume).await?;
        self.require_format_support(&adoption.format, &object)?;
        self.check_adoption(adoption, before.as_ref(), &object).await?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        let id = adoption.volume;
        if before.is_none() {
            self.insert_adopted(adoption).await?;
            self.set_format(adoption.volume, &adoption.format).await?;
        }
        if before
            .as_ref()
            .is_some_and(|volume| volume.checksums == Some(ChecksumPhase::Off))
        {
            // The replicas are newer than this setting.
            self.store_checksums(adoption.volume, None).await?;
        }
        self.run(sql::DELETE_REPLICAS, id).await?;
        for replica in &adoption.replicas {
            // The backup may have been taken during a rollback that was later undone.
            self.run(sql::DELETE_TOMBSTONE, (id, replica.replica)).await?;
            self.run(
                sql::INSERT_ADOPTED_REPLICA,
                (
                    id,
                    replica.replica,
                    &replica.node,
                    &replica.pool,
                    replica.joined.is_some(),
                    replica.joined,
                    replica
                        .joined
                        .is_none()
                        .then(|| EjectReason::Operator.to_string()),
                ),
            )
            .await?;
        }
        self.store_adopted(adoption).await?;
        // The target may have been deleted since the backup, and must not take the volume from a later user.
        if let Some(target) = before.as_ref().and_then(|volume| volume.target.as_ref())
            && !adoption.owner.as_ref().is_some_and(|owner| owner.is_gateway)
        {
            self.remove_target(target).await?;
        }
        self.set_unverified(adoption.volume, false).await?;
        self.touch_all().await?;
        let message = format!(
            "Volume {} was adopted from its replicas at view {}.",
            adoption.name, adoption.view
        );
        self.warn("volume-adopted", &object, &message).await?;
        let row = self.require_volume(adoption.volume).await?.row;
        Ok(Outcome::Row(Box::new(row)))
    }

    async fn check_adoption(
        &mut self,
        adoption: &Adoption,
        before: Option<&Volume>,
        object: &Object,
    ) -> ApplyResult<()> {
        match (before, adoption.expect) {
            (Some(volume), _) if volume.phase == VolumePhase::Deleting => {
                return Err(object.wrong_state("is being deleted"));
            }
            (Some(volume), Some(expected)) if volume.row.revision == expected && volume.unverified => {
                let (new, old) = (adoption.view, volume.row.view);
                if new.epoch <= old.epoch || new.config <= old.config || volume.name != adoption.name {
                    return Err(Rejected::StaleCatalogue {
                        object: object.clone(),
                    }
                    .into());
                }
            }
            (Some(volume), Some(_)) if !volume.unverified => {
                return Err(object.wrong_state("is not locked and does not need to be adopted"));
            }
            (Some(volume), expected) => {
                return Err(Rejected::Revision {
                    object: object.clone(),
                    expected: expected.unwrap_or(0),
                    current: volume.row.revision,
                }
                .into());
            }
            (None, Some(_)) => {
                return Err(object.not_found());
            }
            (None, None) => {
                if load::volume_named(self.conn, &adoption.name).await?.is_some() {
                    return Err(object.exists("another volume has the same name"));
                }
            }
        }
        if !adoption.replicas.iter().any(|replica| replica.joined.is_some()) {
            return Err(object.wrong_state("would have no in-sync replica"));
        }
        for replica in &adoption.replicas {
            if load::pool(self.conn, &replica.pool, &replica.node)
                .await?
                .is_none()
            {
                let name = format!("{} on {}", replica.pool, replica.node);
                return Err(Object::new(Kind::Pool, name).not_found());
            }
        }
        if let Some(owner) = &adoption.owner {
            let node = self.require_node(&owner.node).await?;
            let volume_tenant = before.map_or(&adoption.tenant, |volume| &volume.spec.tenant);
            // A volume does not belong to a tenant just because the tenant's node claims it.
            if let Some(node_tenant) = node
                .tenant
                .as_ref()
                .filter(|node_tenant| volume_tenant.as_ref() != Some(node_tenant))
            {
                let state = format!(
                    "is claimed by an engine on node {} of tenant {node_tenant}: if the volume belongs to that \
                     tenant, pass --tenant; otherwise delete that node first",
                    node.name
                );
                return Err(object.wrong_state(state));
            }
        }
        Ok(())
    }

    async fn insert_adopted(&mut self, adoption: &Adoption) -> ApplyResult<()> {
        let spec = StoredVolumeSpec {
            size: adoption.size,
            replicas: u8::try_from(adoption.replicas.len()).ok(),
            min_in_sync: Some(adoption.min_in_sync),
            tenant: adoption.tenant.clone(),
            ..StoredVolumeSpec::default()
        };
        self.run(
            sql::INSERT_ADOPTED,
            (
                adoption.volume,
                &adoption.name,
                adoption.size,
                adoption.lineage,
                adoption.min_in_sync,
                Json(&spec),
                self.at,
                self.index,
                &adoption.tenant,
            ),
        )
        .await
    }

    /// Stores the row and the attachment of an adopted volume.
    async fn store_adopted(&mut self, adoption: &Adoption) -> ApplyResult<()> {
        let id = adoption.volume;
        self.run(
            sql::UPDATE_VOLUME_ROW,
            (
                adoption.size,
                adoption.view.epoch.0,
                adoption.view.config,
                adoption.owner.as_ref().map(|owner| &owner.node),
                false,
                false,
                adoption.lineage,
                adoption.min_in_sync,
                self.index,
                id,
            ),
        )
        .await?;
        self.set_phase(adoption.volume, VolumePhase::Available).await?;
        if let Some(owner) = &adoption.owner {
            // The node may have been a secondary when the backup was taken.
            self.remove_secondary(adoption.volume, &owner.node).await?;
        }
        match &adoption.owner {
            None => self.run(sql::DELETE_ATTACHMENT, id).await,
            Some(owner) => {
                self.run(
                    sql::SET_ADOPTED_ATTACHMENT,
                    (
                        id,
                        &owner.transport,
                        owner.read_only,
                        owner.purpose.word(),
                        owner.attachment,
                    ),
                )
                .await
            }
        }
    }
}

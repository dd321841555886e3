//! Recovery from a stale catalogue: timelines, unverified volumes and adoption.
//!
//! Restoring a backup starts a new timeline in which every volume is unverified, because its row may be older
//! than its data. An unverified volume is locked: it cannot be attached or deleted, and its view cannot
//! change. It is unlocked when every node that could hold a later view has reported to the leader, or when an
//! adoption rebuilds the row from the replicas.

use stor_replication::ids::{ConfigSeq, Epoch, View, VolumeId};
use stor_replication::volume_row::EjectReason;

use super::{Apply, ApplyResult, Severity, json};
use crate::checksums::ChecksumPhase;
use crate::command::{Adoption, NewTimeline, StoredVolumeSpec};
use crate::load::{self, VolumeFilter};
use crate::outcome::{Kind, Object, Outcome, Rejected};
use crate::query::integer;
use crate::row::{Volume, VolumePhase};
use crate::sql;

/// Rejects an operation on an unverified volume.
pub(super) fn ensure_verified(volume: &Volume) -> Result<(), Rejected> {
    if volume.unverified {
        return Err(Rejected::StaleCatalogue {
            object: Object::new(Kind::Volume, &volume.name),
        });
    }
    Ok(())
}

/// Whether the epoch or the membership version of a reported view is higher than that of the stored view.
/// Both only increase, so either one proves a later change.
pub fn is_newer_view(reported: View, stored: View) -> bool {
    reported.epoch > stored.epoch || reported.config > stored.config
}

impl Apply<'_> {
    /// Loads a volume, and rejects the command if the volume is missing or unverified.
    pub(super) async fn require_verified(&mut self, id: VolumeId) -> ApplyResult<Volume> {
        let volume = self.require_volume(id).await?;
        ensure_verified(&volume)?;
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
        sqlx::query(sql::BEGIN_TIMELINE)
            .bind(new.id.to_string())
            .bind(self.at)
            .execute(&mut *self.conn)
            .await?;
        sqlx::query(sql::MARK_ALL_UNVERIFIED)
            .bind(integer(self.index))
            .execute(&mut *self.conn)
            .await?;
        for statement in [
            sql::MARK_VOLUMES_INITIALIZED,
            sql::MARK_SNAPSHOTS_INITIALIZED,
            sql::FORGET_CHECKSUMS_OFF,
            // Any session may have been revoked since the backup.
            sql::logins::DELETE_SESSIONS,
        ] {
            sqlx::query(statement).execute(&mut *self.conn).await?;
        }
        // Any join token may have been used since the backup.
        sqlx::query(sql::DELETE_ALL_TOKENS)
            .execute(&mut *self.conn)
            .await?;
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
        self.event(Severity::Warning, "catalogue-restored", &object, &message)
            .await?;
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
            let object = Object::new(Kind::Volume, &volume.name);
            let message = format!(
                "Volume {} is locked: a node reported view {view}, but the catalogue has view {}.",
                volume.name, volume.row.view
            );
            self.event(Severity::Warning, "volume-locked", &object, &message)
                .await?;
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
            let object = Object::new(Kind::Volume, &volume.name);
            let message = format!(
                "Volume {} is unlocked: all nodes that could hold newer data have confirmed the \
                 catalogue's record.",
                volume.name
            );
            self.event(Severity::Info, "volume-unlocked", &object, &message)
                .await?;
        }
        self.verification_changed(changed).await
    }

    async fn set_unverified(&mut self, id: VolumeId, unverified: bool) -> ApplyResult<()> {
        sqlx::query(sql::SET_UNVERIFIED)
            .bind(unverified)
            .bind(integer(self.index))
            .bind(id.to_string())
            .execute(&mut *self.conn)
            .await?;
        Ok(())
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
        sqlx::query(sql::TOUCH_ALL)
            .bind(integer(self.index))
            .execute(&mut *self.conn)
            .await?;
        Ok(())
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
        sqlx::query(sql::COMPLETE_RECOVERY)
            .execute(&mut *self.conn)
            .await?;
        self.touch_all().await?;
        let object = Object::new(Kind::Cluster, id.to_string());
        let message = "Recovery is complete: every node has reported since the catalogue was restored, and no \
             unknown data remains.";
        self.event(Severity::Info, "catalogue-settled", &object, message)
            .await?;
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
        let id = adoption.volume.to_string();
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
        sqlx::query(sql::DELETE_REPLICAS)
            .bind(&id)
            .execute(&mut *self.conn)
            .await?;
        for replica in &adoption.replicas {
            // The backup may have been taken during a rollback that was later undone.
            sqlx::query(sql::DELETE_TOMBSTONE)
                .bind(&id)
                .bind(replica.replica.0)
                .execute(&mut *self.conn)
                .await?;
            sqlx::query(sql::INSERT_ADOPTED_REPLICA)
                .bind(&id)
                .bind(replica.replica.0)
                .bind(&replica.node)
                .bind(&replica.pool)
                .bind(replica.joined.is_some())
                .bind(replica.joined.map(|config| integer(config.0)))
                .bind(
                    replica
                        .joined
                        .is_none()
                        .then(|| EjectReason::Operator.to_string()),
                )
                .execute(&mut *self.conn)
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
        self.event(Severity::Warning, "volume-adopted", &object, &message)
            .await?;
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
                return Err(Rejected::State {
                    object: object.clone(),
                    state: "is being deleted".into(),
                }
                .into());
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
                let state = "is not locked and does not need to be adopted".into();
                return Err(Rejected::State {
                    object: object.clone(),
                    state,
                }
                .into());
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
                return Err(Rejected::NotFound {
                    object: object.clone(),
                }
                .into());
            }
            (None, None) => {
                if load::volume_named(self.conn, &adoption.name).await?.is_some() {
                    let difference = "another volume has the same name".into();
                    return Err(Rejected::Exists {
                        object: object.clone(),
                        difference,
                    }
                    .into());
                }
            }
        }
        if !adoption.replicas.iter().any(|replica| replica.joined.is_some()) {
            let state = "would have no in-sync replica".into();
            return Err(Rejected::State {
                object: object.clone(),
                state,
            }
            .into());
        }
        for replica in &adoption.replicas {
            if load::pool(self.conn, &replica.pool, &replica.node)
                .await?
                .is_none()
            {
                let name = format!("{} on {}", replica.pool, replica.node);
                return Err(Rejected::NotFound {
                    object: Object::new(Kind::Pool, name),
                }
                .into());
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
                let object = object.clone();
                return Err(Rejected::State { object, state }.into());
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
        sqlx::query(sql::INSERT_ADOPTED)
            .bind(adoption.volume.to_string())
            .bind(&adoption.name)
            .bind(integer(adoption.size))
            .bind(adoption.lineage.to_string())
            .bind(adoption.min_in_sync)
            .bind(json(&spec)?)
            .bind(self.at)
            .bind(integer(self.index))
            .bind(&adoption.tenant)
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    /// Stores the row and the attachment of an adopted volume.
    async fn store_adopted(&mut self, adoption: &Adoption) -> ApplyResult<()> {
        let id = adoption.volume.to_string();
        let Epoch(epoch) = adoption.view.epoch;
        let ConfigSeq(config) = adoption.view.config;
        sqlx::query(sql::UPDATE_VOLUME_ROW)
            .bind(integer(adoption.size))
            .bind(integer(epoch))
            .bind(integer(config))
            .bind(adoption.owner.as_ref().map(|owner| &owner.node))
            .bind(false)
            .bind(false)
            .bind(adoption.lineage.to_string())
            .bind(adoption.min_in_sync)
            .bind(integer(self.index))
            .bind(&id)
            .execute(&mut *self.conn)
            .await?;
        self.set_phase(adoption.volume, VolumePhase::Available).await?;
        if let Some(owner) = &adoption.owner {
            // The node may have been a secondary when the backup was taken.
            self.remove_secondary(adoption.volume, &owner.node).await?;
        }
        match &adoption.owner {
            None => sqlx::query(sql::DELETE_ATTACHMENT).bind(&id),
            Some(owner) => sqlx::query(sql::SET_ADOPTED_ATTACHMENT)
                .bind(&id)
                .bind(&owner.transport)
                .bind(owner.read_only)
                .bind(owner.purpose.word())
                .bind(owner.attachment.map(integer)),
        }
        .execute(&mut *self.conn)
        .await?;
        Ok(())
    }
}

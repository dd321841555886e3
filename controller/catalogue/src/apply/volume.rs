//! Creation of volumes, and processing of the nodes' reports about their replicas.

use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::volume_row::SyncState;

use super::guards::Intent;
use super::{Apply, ApplyResult, stale_placement};
use crate::checksums::ChecksumPhase;
use crate::command::{NewVolume, Placement, StoredVolumeSpec};
use crate::db::{Json, query};
use crate::feature_version::DATA_GUARDS;
use crate::outcome::{Kind, Object, Outcome};
use crate::row::{ReplicaPhase, Volume, VolumePhase};
use crate::{load, sql};

impl Apply<'_> {
    pub(super) async fn create_volume(&mut self, new: &NewVolume) -> ApplyResult {
        let object = Object::new(Kind::Volume, &new.name);
        self.require_format_support(&new.format, &object)?;
        if let Some(volume) = load::volume_named(self.conn, &new.name).await? {
            self.reject_foreign_volume(&volume)?;
            if volume.phase == VolumePhase::Deleting {
                let state = "is being deleted; its name can be reused once its replicas are removed, or \
                     immediately after a forced deletion";
                return Err(object.wrong_state(state));
            }
            volume.ensure_may(Intent::CreateAgain)?;
            if let Some(difference) = super::volume_format::difference(&volume, &new.format) {
                return Err(object.exists(difference));
            }
            if volume.has_checksums() != new.checksums {
                let difference = format!("its checksums are {}", if new.checksums { "off" } else { "on" });
                return Err(object.exists(difference));
            }
            // After a resize, both the original request and one with the present size match.
            let mut present = volume.spec.clone();
            if self.feature_version >= DATA_GUARDS && present.size != new.spec.size {
                present.size = volume
                    .grow_to
                    .filter(|size| *size == new.spec.size)
                    .unwrap_or(volume.row.size);
            }
            if present == new.spec {
                return Ok(Outcome::Unchanged);
            }
            return Err(object.exists(difference(&present, &new.spec)));
        }
        // Placement was skipped because a volume of this name still existed and was being deleted.
        if new.placements.is_empty() {
            return Err(stale_placement(format!(
                "another volume named {} was just deleted",
                new.name
            )));
        }
        self.reject_foreign_annotation(&new.name).await?;
        self.require_class(new.spec.class.as_deref()).await?;
        self.check_quota(new.spec.tenant.as_deref(), (1, new.spec.size), &new.placements)
            .await?;
        for placement in &new.placements {
            self.check_new_replica(new.spec.size, placement).await?;
        }
        if self.dry_run {
            return Ok(Outcome::Created);
        }
        self.insert_volume(new, true).await?;
        self.set_format(new.id, &new.format).await?;
        if new.checksums {
            self.store_checksums(new.id, Some(ChecksumPhase::On)).await?;
        }
        for (replica, placement) in (0_u32..).zip(&new.placements) {
            self.run(
                sql::INSERT_REPLICA,
                (new.id, replica, &placement.node, &placement.pool),
            )
            .await?;
            self.touch(&placement.node).await?;
        }
        let nodes: Vec<&str> = new.placements.iter().map(|p| p.node.as_str()).collect();
        let message = format!(
            "Volume {} was created with replicas on {}.",
            new.name,
            nodes.join(", ")
        );
        self.info("volume-created", &object, &message).await?;
        Ok(Outcome::Created)
    }

    /// Checks that the volume's class exists, if it has one.
    pub(super) async fn require_class(&mut self, class: Option<&str>) -> ApplyResult<()> {
        let Some(class) = class else { return Ok(()) };
        if load::class(self.conn, class).await?.is_some() {
            return Ok(());
        }
        Err(Object::new(Kind::Class, class).not_found())
    }

    pub(super) async fn insert_volume(&mut self, new: &NewVolume, unformatted: bool) -> ApplyResult<()> {
        self.drop_foreign_annotation(&new.name, new.spec.tenant.as_deref())
            .await?;
        self.run(
            sql::INSERT_VOLUME,
            (
                new.id,
                &new.name,
                new.spec.size,
                new.lineage,
                new.min_in_sync,
                &new.spec.class,
                Json(&new.spec),
                self.at,
                self.index,
                &new.spec.tenant,
                unformatted,
            ),
        )
        .await
    }

    /// Checks that the assumptions that placement made about a pool still hold.
    pub(super) async fn check_placement(&mut self, size: u64, placement: &Placement) -> ApplyResult<()> {
        let (name, node) = (&placement.pool, &placement.node);
        let Some(pool) = load::pool(self.conn, name, node).await? else {
            return Err(stale_placement(format!("pool {name} on {node} no longer exists")));
        };
        if pool.revision != placement.pool_revision {
            return Err(stale_placement(format!("pool {name} on {node} was changed")));
        }
        if pool.provisioned.saturating_add(size) > placement.provision_limit {
            return Err(stale_placement(format!(
                "the capacity of pool {name} on {node} was provisioned for other volumes"
            )));
        }
        Ok(())
    }

    pub(super) async fn set_phase(&mut self, volume: VolumeId, phase: VolumePhase) -> ApplyResult<()> {
        self.run(sql::UPDATE_VOLUME_PHASE, (phase.word(), self.index, volume))
            .await?;
        match phase {
            VolumePhase::Creating => Ok(()),
            VolumePhase::Available | VolumePhase::Deleting => {
                self.end_restore(volume, phase == VolumePhase::Available).await?;
                self.release_previous_state(volume).await
            }
        }
    }

    pub(super) async fn replicas_observed(
        &mut self,
        node: &str,
        ready: &[(VolumeId, ReplicaId)],
        deleted: &[(VolumeId, ReplicaId)],
    ) -> ApplyResult {
        if self.dry_run {
            return Ok(Outcome::Unchanged);
        }
        let mut changed = false;
        for (volume, replica) in ready {
            changed |= self.replica_ready(node, *volume, *replica).await?;
        }
        for (volume, replica) in deleted {
            changed |= self.replica_deleted(node, *volume, *replica).await?;
        }
        Ok(if changed {
            Outcome::Changed
        } else {
            Outcome::Unchanged
        })
    }

    /// Loads the volume if the replica is on `node` and in `phase`, so that late reports and reports from
    /// other nodes change nothing.
    async fn volume_with_replica(
        &mut self,
        node: &str,
        volume: VolumeId,
        replica: ReplicaId,
        phase: ReplicaPhase,
    ) -> ApplyResult<Option<Volume>> {
        Ok(load::volume(self.conn, volume).await?.filter(|volume| {
            volume
                .row
                .replicas
                .get(&replica)
                .is_some_and(|member| member.node == node)
                && volume
                    .locations
                    .get(&replica)
                    .is_some_and(|location| location.phase == phase)
        }))
    }

    async fn replica_ready(&mut self, node: &str, id: VolumeId, replica: ReplicaId) -> ApplyResult<bool> {
        let Some(volume) = self
            .volume_with_replica(node, id, replica, ReplicaPhase::Creating)
            .await?
        else {
            return Ok(false);
        };
        self.run(
            sql::UPDATE_REPLICA_PHASE,
            (ReplicaPhase::Ready.word(), id, replica),
        )
        .await?;
        self.touch(node).await?;
        self.join_pending_snapshots(&volume, replica).await?;
        // The volume does not wait for replicas that start out of sync and get a full resync.
        let starts_in_sync = |id: &ReplicaId| {
            let member = volume.row.replicas.get(id);
            member.is_some_and(|member| member.state == SyncState::InSync)
        };
        let is_waiting = volume.locations.iter().any(|(other, location)| {
            *other != replica && location.phase == ReplicaPhase::Creating && starts_in_sync(other)
        });
        if volume.phase == VolumePhase::Creating && !is_waiting {
            self.set_phase(id, VolumePhase::Available).await?;
            // A completed rollback ends an incomplete restore.
            self.set_restore_state(id, None).await?;
            let object = volume.object();
            let message = format!("All replicas of volume {} are ready.", volume.name);
            self.info("volume-ready", &object, &message).await?;
        }
        Ok(true)
    }

    /// Records an event for a corrupt page of a replica's metadata. The node reports the same repair to every
    /// new leader.
    pub(super) async fn replica_repaired(
        &mut self,
        node: &str,
        id: VolumeId,
        replica: ReplicaId,
        description: &str,
        found: &str,
    ) -> ApplyResult {
        let volume = self.require_volume(id).await?;
        let member = volume.row.replicas.get(&replica);
        if member.is_none_or(|member| member.node != node) {
            return Ok(Outcome::Unchanged);
        }
        let object = volume.object();
        let message = format!(
            "Metadata of the replica of volume {} on node {node}: {description} (found {found}).",
            volume.name
        );
        self.warn_once("replica-mended", &object, &message).await
    }

    pub(super) async fn replica_slow(&mut self, slow: &crate::command::ReplicaSlow) -> ApplyResult {
        let volume = self.require_volume(slow.volume).await?;
        let Some(member) = volume.row.replicas.get(&slow.replica) else {
            return Ok(Outcome::Unchanged);
        };
        let message = format!(
            "The replica of volume {} on node {} is slow: writes take {} ms, and {} ms on the fastest replica.",
            volume.name, member.node, slow.latency_ms, slow.fastest_ms
        );
        self.warn_once("replica-slow", &volume.object(), &message).await
    }

    /// Records a warning unless an identical event exists. For reports that a node repeats to every new
    /// leader.
    pub(super) async fn warn_once(&mut self, kind: &str, object: &Object, message: &str) -> ApplyResult {
        let existing: Option<i64> = query(
            sql::EVENT_EXISTS,
            (kind, format!("{}/{}", object.kind.word(), object.name), message),
        )
        .optional_value(self.conn)
        .await?;
        if existing.is_some() {
            return Ok(Outcome::Unchanged);
        }
        if !self.dry_run {
            self.warn(kind, object, message).await?;
        }
        Ok(Outcome::Changed)
    }

    async fn replica_deleted(&mut self, node: &str, id: VolumeId, replica: ReplicaId) -> ApplyResult<bool> {
        let Some(volume) = self
            .volume_with_replica(node, id, replica, ReplicaPhase::Deleting)
            .await?
        else {
            return self.tombstone_cleaned_up(node, id, replica).await;
        };
        self.run(sql::DELETE_REPLICA, (id, replica)).await?;
        self.touch(node).await?;
        if volume.locations.len() == 1 {
            self.run(sql::DELETE_VOLUME, id).await?;
            self.delete_scrub(id).await?;
            let object = volume.object();
            let message = format!("Volume {} and all its replicas were deleted.", volume.name);
            self.info("volume-deleted", &object, &message).await?;
        }
        Ok(true)
    }
}

fn difference(current: &StoredVolumeSpec, spec: &StoredVolumeSpec) -> String {
    if current.size != spec.size {
        let formatted = stor_api::size::format(current.size);
        return format!("its size is {formatted} ({} bytes)", current.size);
    }
    if current.class != spec.class {
        return match &current.class {
            Some(class) => format!("it was created with class {class}"),
            None => "it was created without a class".into(),
        };
    }
    if current.replicas != spec.replicas {
        return "it was created with a different number of replicas".into();
    }
    "it was created with different placement rules".into()
}

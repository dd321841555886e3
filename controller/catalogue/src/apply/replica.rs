//! Online addition and removal of replicas, node evacuation, and volume resizing.
//!
//! `stor_replication::volume_row::decide` decides whether and when a replica may be removed. This module
//! stores the result and records events.

use stor_replication::ids::{ReplicaId, View, VolumeId};
use stor_replication::volume_row::{Change, Rejection, SyncState, VolumeRow, decide};

use super::guards::Intent;
use super::view_change::view_rejected;
use super::{Apply, ApplyResult, Severity, expect_revision, stale_placement};
use crate::command::{EvacuationMode, Placement};
use crate::db::query;
use crate::feature_version::{FAULT_RECOVERY, ORDERED_REPLACEMENT, PERSISTENT_MISMATCHES, REPLICA_REPAIR};
use crate::outcome::{Kind, Object, Outcome};
use crate::row::{Node, Volume};
use crate::{load, sql};

/// Rejects a new replica while the existing ones have mismatched extents. The new replica would agree with
/// its source, and the next scrub would treat that majority as correct even if the source was corrupt.
//= docs/dev/replication.md#C2
fn prevent_false_majority(volume: &Volume, version: u32) -> ApplyResult<()> {
    let Some(mismatch) = volume.describe_mismatches() else {
        return Ok(());
    };
    let name = &volume.name;
    let state = if version >= PERSISTENT_MISMATCHES {
        format!("cannot get a new replica, which might copy corrupt data, while its replicas {mismatch}")
    } else {
        // The wording must match the previous release exactly, because rejections are stored in the audit
        // log.
        let left = volume.scrub.as_ref().map_or(0, |scrub| scrub.remaining);
        format!(
            "has places where its copies differ ({left} in its last scrub), and a further copy of either would count as a proof: say first \
             whose copy is right (storctl volume scrub {name} --prefer NODE)"
        )
    };
    Err(Object::new(Kind::Volume, name).wrong_state(state))
}

/// Rejects a second replica on the same node, which adds no redundancy even if both are in sync. A replica
/// may move to another pool of its node, and a `lost` replica may be replaced in its own pool, which has new
/// storage.
fn ensure_one_per_node(
    volume: &Volume,
    placement: &Placement,
    replaces: Option<ReplicaId>,
    lost: bool,
) -> ApplyResult<()> {
    let conflict = volume.row.replicas.iter().find(|(id, member)| {
        let pool = volume.locations.get(id).map(|location| location.pool.as_str());
        let moves = replaces == Some(**id) && (lost || pool != Some(placement.pool.as_str()));
        member.node == placement.node && !moves
    });
    if conflict.is_none() {
        return Ok(());
    }
    Err(stale_placement(format!(
        "node {} now has a replica of the volume",
        placement.node
    )))
}

impl Apply<'_> {
    pub(super) async fn place_replica(
        &mut self,
        id: VolumeId,
        placement: &Placement,
        replaces: Option<ReplicaId>,
    ) -> ApplyResult {
        let volume = self.require_volume(id).await?;
        volume.ensure_may(Intent::ChangeReplicas)?;
        if let Some(old) = replaces {
            if !volume.row.replicas.contains_key(&old) {
                return Err(view_rejected(&volume, Rejection::NoSuchReplica { replica: old }).into());
            }
            if volume
                .locations
                .values()
                .any(|location| location.replaces == replaces)
            {
                return Ok(Outcome::Unchanged);
            }
        }
        let ordered_replacement = self.feature_version >= ORDERED_REPLACEMENT;
        let (lost, failed) = match replaces {
            Some(old) => (
                self.replica_is_lost(&volume, old).await?,
                self.replica_has_failed(&volume, old).await?,
            ),
            None => (false, false),
        };
        if ordered_replacement {
            // Only the leader knows that a replica is damaged, and may be rebuilt in its own pool.
            let in_place = lost || self.feature_version >= REPLICA_REPAIR;
            ensure_one_per_node(&volume, placement, replaces, in_place)?;
        }
        // A lost replica cannot take part in resolving a mismatch, so it may always be replaced. Moving an
        // available replica must not decide the mismatch.
        let good = replaces.and_then(|old| volume.row.replicas.get(&old));
        let good = good.filter(|old| old.state == SyncState::InSync);
        let affects_majority = match good {
            Some(old) => {
                // Bypass the tenant filter: tenants move their volumes too, but can only see their own nodes.
                let node = load::node(self.conn, &old.node).await?;
                let is_online = |node: Node| {
                    node.offline_since.is_none() && node.evacuation != Some(EvacuationMode::Lost)
                };
                ordered_replacement && !failed && node.is_some_and(is_online)
            }
            None => replaces.is_none(),
        };
        if affects_majority {
            prevent_false_majority(&volume, self.feature_version)?;
        }
        let size = volume.row.size.max(volume.grow_to.unwrap_or(0));
        self.check_new_replica(size, placement).await?;
        let next: u32 = query(sql::NEXT_REPLICA, id).value(self.conn).await?;
        let (replica, node) = (ReplicaId(next), placement.node.clone());
        let row = decide(&volume.row, &Change::Place { replica, node })
            .map_err(|rejection| view_rejected(&volume, rejection))?;
        if self.dry_run {
            return Ok(Outcome::Created);
        }
        self.run(
            sql::INSERT_UNSYNCED_REPLICA,
            (id, next, &placement.node, &placement.pool, replaces),
        )
        .await?;
        self.reserve_replica_number(id, replica).await?;
        let row = self.store_row(&volume, row).await?;
        self.touch(&placement.node).await?;
        let old = replaces.and_then(|old| volume.row.replicas.get(&old));
        let location = old.map_or_else(String::new, |old| {
            format!(", replacing the replica on node {}", old.node)
        });
        let (name, pool, node) = (&volume.name, &placement.pool, &placement.node);
        let message =
            format!("A replica of volume {name} is being added on node {node} (pool {pool}){location}.");
        let object = Object::new(Kind::Volume, name);
        self.info("replica-placed", &object, &message).await?;
        Ok(Outcome::Row(Box::new(row)))
    }

    pub(super) async fn remove_replica(&mut self, id: VolumeId, replica: ReplicaId) -> ApplyResult {
        let volume = self.require_volume(id).await?;
        volume.ensure_may(Intent::ChangeReplicas)?;
        let row = match decide(&volume.row, &Change::RequestRemoval { replica }) {
            Ok(row) => row,
            // A repeated request.
            Err(Rejection::NothingToDo { .. }) => return Ok(Outcome::Unchanged),
            Err(rejection) => return Err(view_rejected(&volume, rejection).into()),
        };
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        let is_pending = row.replicas.contains_key(&replica);
        let row = self.store_row(&volume, row).await?;
        if is_pending {
            let node = volume
                .row
                .replicas
                .get(&replica)
                .map_or("?", |member| &member.node);
            let message = format!(
                "The replica of volume {} on node {node} will be removed as soon as its engine no longer \
                 needs it.",
                volume.name
            );
            let object = volume.object();
            self.info("replica-leaving", &object, &message).await?;
        }
        Ok(Outcome::Row(Box::new(row)))
    }

    /// Starts removing the replica that a newly in-sync replica replaces. While any other replica is out of
    /// sync, the old replica stays, because it is the only other one with the recent writes. It is then
    /// removed when the next replica becomes in sync.
    pub(super) fn remove_replaced(&self, volume: &Volume, row: VolumeRow, member: ReplicaId) -> VolumeRow {
        let old = if self.feature_version >= ORDERED_REPLACEMENT {
            volume.replaced(&row)
        } else {
            let location = volume.locations.get(&member);
            location
                .and_then(|location| location.replaces)
                .into_iter()
                .collect()
        };
        // The removal is rejected if it would violate the in-sync minimum, which leaves an extra replica, or
        // if the replica no longer exists.
        old.into_iter().fold(row, |row, replica| {
            decide(&row, &Change::RequestRemoval { replica }).unwrap_or(row)
        })
    }

    /// Keeps replaced replicas while any replica is out of sync, even those already marked for removal.
    pub(super) fn keep_replaced(&self, volume: &Volume, mut row: VolumeRow) -> VolumeRow {
        let all_in_sync = row
            .replicas
            .values()
            .all(|member| member.state == SyncState::InSync);
        if self.feature_version >= ORDERED_REPLACEMENT && !all_in_sync {
            for old in volume.locations.values().filter_map(|location| location.replaces) {
                if let Some(member) = row.replicas.get_mut(&old) {
                    member.pending_removal = false;
                }
            }
        }
        row
    }

    /// Creates tombstones for the replicas that are no longer in the row, so that their nodes delete the
    /// files.
    pub(super) async fn tombstone_removed_replicas(
        &mut self,
        before: &Volume,
        row: &VolumeRow,
    ) -> ApplyResult<()> {
        for (replica, member) in &before.row.replicas {
            if row.replicas.contains_key(replica) {
                continue;
            }
            self.reserve_replica_number(row.volume, *replica).await?;
            self.create_tombstone(before, *replica, None).await?;
            self.run(sql::DELETE_REPLICA, (row.volume, replica)).await?;
            // A replica that was replacing the removed one now replaces the removed one's own predecessor.
            let next = before
                .locations
                .get(replica)
                .and_then(|location| location.replaces);
            let next = next.filter(|next| {
                self.feature_version >= ORDERED_REPLACEMENT && row.replicas.contains_key(next)
            });
            self.run(sql::REDIRECT_REPLACES, (next, row.volume, replica))
                .await?;
            self.touch(&member.node).await?;
            let object = before.object();
            let message = format!(
                "The replica of volume {} on node {} was removed.",
                before.name, member.node
            );
            self.info("replica-left", &object, &message).await?;
        }
        Ok(())
    }

    /// Records a replica number as used, so that it is never assigned again.
    pub(super) async fn reserve_replica_number(
        &mut self,
        volume: VolumeId,
        replica: ReplicaId,
    ) -> ApplyResult<()> {
        self.run(sql::SET_NUMBERS, (replica.0 + 1, volume)).await
    }

    pub(super) async fn evacuate_node(&mut self, name: &str, mode: Option<EvacuationMode>) -> ApplyResult {
        let node = self.require_node(name).await?;
        if node.evacuation == mode {
            return Ok(Outcome::Unchanged);
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.run(
            sql::SET_NODE_EVACUATION,
            (mode.map(EvacuationMode::word), self.index, name),
        )
        .await?;
        let object = Object::new(Kind::Node, name);
        let (severity, kind, message) = match mode {
            Some(EvacuationMode::Drain) => (
                Severity::Info,
                "node-draining",
                format!("Node {name} is being drained: its replicas move to other nodes."),
            ),
            Some(EvacuationMode::Lost) => (
                Severity::Warning,
                "node-lost",
                format!("Node {name} was declared lost: its replicas will be rebuilt on other nodes."),
            ),
            None if node.cordoned => (
                Severity::Info,
                "node-undrained",
                format!("Node {name} is no longer being drained, but it is still cordoned."),
            ),
            None => (
                Severity::Info,
                "node-undrained",
                format!("Node {name} accepts replicas again."),
            ),
        };
        self.event(severity, kind, &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn resize_volume(
        &mut self,
        name: &str,
        expect: Option<u64>,
        size: u64,
        pools: &[Placement],
    ) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, None).await?;
        volume.ensure_may(Intent::Resize)?;
        let target = volume.row.size.max(volume.grow_to.unwrap_or(0));
        if size == target {
            return Ok(Outcome::Unchanged);
        }
        expect_revision(&object, expect, volume.row.revision)?;
        if size < target {
            // A repeated older request must not undo a pending resize; that takes a cancellation.
            return Err(view_rejected(&volume, Rejection::CannotShrink { size: target }).into());
        }
        self.check_quota(volume.spec.tenant.as_deref(), (0, size - target), &[])
            .await?;
        for pool in pools {
            self.check_placement(size - target, pool).await?;
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.set_grow_to(volume.row.volume, Some(size)).await?;
        self.touch_replica_nodes(&volume).await?;
        let message = format!(
            "Volume {name} is being resized from {} to {}.",
            stor_api::size::format(volume.row.size),
            stor_api::size::format(size)
        );
        self.info("volume-growing", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    /// Sets the minimum number of in-sync replicas. Lowering it allows the engine to remove offline replicas
    /// and resume I/O (R16). It cannot be raised above the current number of in-sync replicas, because I/O
    /// would stop immediately.
    //= docs/dev/replication.md#R16
    pub(super) async fn set_min_in_sync(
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
        if self.dry_run {
            return Ok(Outcome::Changed);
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

    //= docs/dev/replication.md#G3
    pub(super) async fn grow_volume(&mut self, id: VolumeId, size: u64, expect: Option<View>) -> ApplyResult {
        let volume = self.require_verified(id).await?;
        if volume.row.size >= size {
            return Ok(Outcome::Unchanged);
        }
        // The resize was cancelled after this was proposed.
        if self.feature_version >= FAULT_RECOVERY && volume.grow_to.is_none_or(|target| target < size) {
            return Ok(Outcome::Unchanged);
        }
        // A replica that joined the in-sync set after the proposal may not have grown yet.
        let current = volume.row.view;
        if let Some(expected) = expect.filter(|expected| *expected != current) {
            return Err(view_rejected(&volume, Rejection::ViewChanged { expected, current }).into());
        }
        let row = decide(&volume.row, &Change::Grow { size })
            .map_err(|rejection| view_rejected(&volume, rejection))?;
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        let remaining_target = volume.grow_to.filter(|requested| *requested > size);
        self.set_grow_to(id, remaining_target).await?;
        self.fail_snapshots_after_resize(id).await?;
        let row = self.store_row(&volume, row).await?;
        self.touch_replica_nodes(&volume).await?;
        let object = volume.object();
        let message = format!(
            "Volume {} was resized to {}.",
            volume.name,
            stor_api::size::format(size)
        );
        self.info("volume-grown", &object, &message).await?;
        Ok(Outcome::Row(Box::new(row)))
    }

    pub(super) async fn set_grow_to(&mut self, volume: VolumeId, size: Option<u64>) -> ApplyResult<()> {
        self.run(sql::SET_GROW_TO, (size, self.index, volume)).await
    }
}

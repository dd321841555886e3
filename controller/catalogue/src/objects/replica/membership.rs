//! Online addition and removal of replicas.
//!
//! `stor_replication::volume_row::decide` decides whether and when a replica may be removed. This module
//! stores the result and records events.

use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::volume_row::{Change, Rejection, SyncState, VolumeRow, decide};

use super::{DELETE_REPLICA, INSERT_UNSYNCED_REPLICA, NEXT_REPLICA, RedirectMove, view_rejected};
use crate::context::{Apply, ApplyResult, stale_placement};
use crate::db::{query, statements};
use crate::objects::node::{self, EvacuationMode, Node};
use crate::objects::volume::{Intent, Placement, Volume};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    SET_NUMBERS = "UPDATE volumes SET numbers = MAX(numbers, ?) WHERE id = ?";
    pub(crate) SET_REPLACES = "UPDATE replicas SET replaces = ? WHERE volume = ? AND replica = ?";
    REDIRECT_REPLACES = "UPDATE replicas SET replaces = ? WHERE volume = ? AND replaces = ?";
}

impl Apply<'_> {
    pub(crate) async fn place_replica(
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
        let failed = match replaces {
            Some(old) => self.replica_has_failed(&volume, old).await?,
            None => false,
        };
        ensure_one_per_node(&volume, placement, replaces)?;
        // A lost replica cannot take part in resolving a mismatch, so it may always be replaced. Moving an
        // available replica must not decide the mismatch.
        let good = replaces.and_then(|old| volume.row.replicas.get(&old));
        let good = good.filter(|old| old.state == SyncState::InSync);
        let affects_majority = match good {
            Some(old) => {
                // Bypass the tenant filter: tenants move their volumes too, but can only see their own nodes.
                let node = node::node(self.conn, &old.node).await?;
                let is_online = |node: Node| {
                    node.offline_since.is_none() && node.evacuation != Some(EvacuationMode::Lost)
                };
                !failed && node.is_some_and(is_online)
            }
            None => replaces.is_none(),
        };
        if affects_majority {
            prevent_false_majority(&volume)?;
        }
        let size = volume.row.size.max(volume.grow_to.unwrap_or(0));
        self.check_new_replica(size, placement).await?;
        let next: u32 = query(NEXT_REPLICA, id).value(self.conn).await?;
        let (replica, node) = (ReplicaId(next), placement.node.clone());
        let row = decide(&volume.row, &Change::Place { replica, node })
            .map_err(|rejection| view_rejected(&volume, rejection))?;
        let values = (id, next, &placement.node, &placement.pool, replaces);
        self.run(INSERT_UNSYNCED_REPLICA, values).await?;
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

    pub(crate) async fn redirect_move(&mut self, args: &RedirectMove) -> ApplyResult {
        let volume = self.require_volume(args.volume).await?;
        volume.ensure_may(Intent::ChangeReplicas)?;
        let dead = volume.row.replicas.get(&args.replaces);
        let Some(dead) = dead.filter(|_| volume.row.revision == args.expect) else {
            return Err(stale_placement(format!("volume {} has changed", volume.name)));
        };
        self.run(SET_REPLACES, (args.replaces, args.volume, args.replica))
            .await?;
        self.store_row(&volume, volume.row.clone()).await?;
        let message = format!(
            "The replica that volume {} was moving now replaces the one on node {}, and its source stays.",
            volume.name, dead.node
        );
        self.warn("replica-kept", &volume.object(), &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn remove_replica(&mut self, id: VolumeId, replica: ReplicaId) -> ApplyResult {
        let volume = self.require_volume(id).await?;
        volume.ensure_may(Intent::ChangeReplicas)?;
        let mut row = match decide(&volume.row, &Change::RequestRemoval { replica }) {
            Ok(row) => row,
            // A repeated request.
            Err(Rejection::NothingToDo { .. }) => return Ok(Outcome::Unchanged),
            Err(rejection) => return Err(view_rejected(&volume, rejection).into()),
        };
        ensure_minimum_after_replacements(&volume, replica)?;
        let kept = keep_for_minimum(&mut row);
        for node in kept {
            let message = format!(
                "The replica of volume {} on node {node} is not removed, because too few others remain.",
                volume.name
            );
            self.warn("replica-kept", &volume.object(), &message).await?;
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

    /// Keeps replaced replicas while any replica is out of sync, even those already marked for removal.
    pub(super) fn keep_replaced(volume: &Volume, mut row: VolumeRow) -> VolumeRow {
        let all_in_sync = row
            .replicas
            .values()
            .all(|member| member.state == SyncState::InSync);
        if !all_in_sync {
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
            self.run(DELETE_REPLICA, (row.volume, replica)).await?;
            // A replica that was replacing the removed one now replaces the removed one's own predecessor.
            let next = before
                .locations
                .get(replica)
                .and_then(|location| location.replaces);
            let next = next.filter(|next| row.replicas.contains_key(next));
            self.run(REDIRECT_REPLACES, (next, row.volume, replica)).await?;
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
    pub(crate) async fn reserve_replica_number(
        &mut self,
        volume: VolumeId,
        replica: ReplicaId,
    ) -> ApplyResult<()> {
        self.run(SET_NUMBERS, (replica.0.saturating_add(1), volume)).await
    }
}

/// Rejects a removal that meets the in-sync minimum only because both a replica and its replacement count.
fn ensure_minimum_after_replacements(volume: &Volume, replica: ReplicaId) -> ApplyResult<()> {
    let stays = |id: &ReplicaId| {
        let member = volume.row.replicas.get(id).filter(|_| *id != replica);
        member.is_some_and(|member| member.state == SyncState::InSync && !member.pending_removal)
    };
    let replacements = volume.locations.iter().filter(|(new, _)| stays(new));
    let replaced: Vec<_> = replacements.filter_map(|(_, new)| new.replaces).collect();
    if replaced.contains(&replica) {
        return Ok(());
    }
    let mut row = volume.row.clone();
    for (id, member) in &mut row.replicas {
        member.pending_removal |= replaced.contains(id);
    }
    decide(&row, &Change::RequestRemoval { replica })
        .map(drop)
        .map_err(|rejection| view_rejected(volume, rejection).into())
}

/// Ends the pending removals that could never complete, because fewer replicas than the minimum would remain. Returns
/// their nodes.
fn keep_for_minimum(row: &mut VolumeRow) -> Vec<String> {
    let minimum = row.effective_min_in_sync();
    let (leaving, staying): (Vec<_>, Vec<_>) = row
        .replicas
        .values_mut()
        .partition(|member| member.pending_removal);
    let needed = leaving.into_iter().take(minimum.saturating_sub(staying.len()));
    needed
        .map(|member| {
            member.pending_removal = false;
            member.node.clone()
        })
        .collect()
}

/// Rejects a new replica while the existing ones have mismatched extents. The new replica would agree with
/// its source, and the next scrub would treat that majority as correct even if the source was corrupt.
//= docs/dev/replication.md#C2
fn prevent_false_majority(volume: &Volume) -> ApplyResult<()> {
    let Some(mismatch) = volume.describe_mismatches() else {
        return Ok(());
    };
    let state =
        format!("cannot get a new replica, which might copy corrupt data, while its replicas {mismatch}");
    Err(volume.object().wrong_state(state))
}

/// Rejects a second replica on the same node, which adds no redundancy even if both are in sync. A replica
/// may be replaced on its node, also in its own pool: only the leader knows whether it is damaged.
fn ensure_one_per_node(
    volume: &Volume,
    placement: &Placement,
    replaces: Option<ReplicaId>,
) -> ApplyResult<()> {
    let mut replicas = volume.row.replicas.iter();
    let conflict = replicas.find(|(id, member)| member.node == placement.node && replaces != Some(**id));
    if conflict.is_none() {
        return Ok(());
    }
    Err(stale_placement(format!(
        "node {} now has a replica of the volume",
        placement.node
    )))
}

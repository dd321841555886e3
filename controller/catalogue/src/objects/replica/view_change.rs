//! View changes: updates to a volume's owner and in-sync set.
//!
//! The decisions are made by `stor_replication::volume_row::decide`, the same function that the simulation
//! runs. This module loads the row, stores the result and records events.

use stor_api::objects::Severity;
use stor_replication::ids::{ReplicaId, VolumeId};
use stor_replication::volume_row::{Change, Rejection, ReplicaEntry, SyncState, VolumeRow, decide};

use crate::context::{Apply, ApplyResult};
use crate::db::statements;
use crate::feature_version::TENANT_TOTALS;
use crate::objects::attachment::{DELETE_ATTACHMENT, Purpose};
use crate::objects::volume::Volume;
use crate::outcome::{Outcome, Rejected};

statements! {
    pub(crate) UPDATE_VOLUME_ROW = "UPDATE volumes SET size = ?, epoch = ?, config = ?, owner = ?, clean = ?, \
        clean_before = ?, lineage = ?, min_in_sync = ?, revision = ? WHERE id = ?";
    UPDATE_REPLICA = "UPDATE replicas SET in_sync = ?, joined = ?, since = ?, reason = ?, leaving = ?, milestone = ? \
        WHERE volume = ? AND replica = ?";
    SET_EJECTED_AT = "UPDATE replicas SET ejected_at = ? WHERE volume = ? AND replica = ?";
}

impl Apply<'_> {
    pub(crate) async fn change_view(&mut self, id: VolumeId, change: &Change, caller: &str) -> ApplyResult {
        let volume = self.require_verified(id).await?;
        let is_controller_only = matches!(
            change,
            Change::Attach { .. }
                | Change::Place { .. }
                | Change::RequestRemoval { .. }
                | Change::Grow { .. }
        );
        if is_controller_only {
            let object = volume.object();
            return Err(object.wrong_state("cannot be changed in this way by a node"));
        }
        if let (Some(attachment), Change::Detach { expect, clean, .. }) =
            (volume.secondaries.get(caller), change)
            && attachment.number == expect.0
        {
            return self
                .secondary_stopped(&volume, (caller, attachment), *clean)
                .await;
        }
        match volume.row.owner.as_deref() {
            None => return Err(view_rejected(&volume, Rejection::NotAttached).into()),
            Some(owner) if owner != caller => {
                return Err(view_rejected(&volume, Rejection::NotOwner { owner: caller.into() }).into());
            }
            Some(_) => {}
        }
        let mut row = decide(&volume.row, change).map_err(|rejection| view_rejected(&volume, rejection))?;
        let snapshot = self.check_snapshot(&volume, change).await?;
        Self::check_scrub(&volume, change)?;
        if matches!(change, Change::Remove { .. }) {
            row = Self::keep_replaced(&volume, row);
        }
        if let Some(snapshot) = snapshot {
            self.record_snapshot_report(&volume, &snapshot, change).await?;
        }
        if let Change::Scrubbed { report, .. } = change {
            self.record_scrub_report(&volume, report).await?;
        }
        if let Change::Remove { members, .. } = change {
            for (replica, _) in members {
                self.run(SET_EJECTED_AT, (self.at, id, replica)).await?;
            }
        }
        let row = self.store_row(&volume, row).await?;
        self.record_change_events(&volume, &row, change).await?;
        Ok(Outcome::Row(Box::new(row)))
    }

    /// Writes the new row, and deletes the attachment if the volume has no owner. The revision becomes the
    /// index of this log entry, which is higher than any earlier revision.
    pub(crate) async fn store_row(&mut self, before: &Volume, mut row: VolumeRow) -> ApplyResult<VolumeRow> {
        row.revision = self.index;
        self.raise_min_in_sync_if_due(before, &mut row).await?;
        let id = row.volume;
        let values = (
            row.size,
            row.view.epoch.0,
            row.view.config.0,
            &row.owner,
            row.clean,
            row.clean_before,
            row.lineage,
            row.min_in_sync,
            row.revision,
            id,
        );
        self.run(UPDATE_VOLUME_ROW, values).await?;
        for (replica, member) in &row.replicas {
            if before.row.replicas.get(replica) != Some(member) {
                self.store_member(id, *replica, member).await?;
            }
        }
        self.track_repeated_snapshots(before, &row).await?;
        self.tombstone_removed_replicas(before, &row).await?;
        if row.owner.is_none() {
            self.run(DELETE_ATTACHMENT, id).await?;
        }
        let owners = [&before.row.owner, &row.owner].into_iter().flatten();
        for node in owners.chain(before.secondaries.keys()) {
            self.touch(node).await?;
        }
        if self.feature_version >= TENANT_TOTALS && before.is_metered() && before.row.replicas != row.replicas
        {
            self.touch_replica_nodes(before).await?;
        }
        Ok(row)
    }

    async fn store_member(
        &mut self,
        volume: VolumeId,
        replica: ReplicaId,
        member: &ReplicaEntry,
    ) -> ApplyResult<()> {
        let (in_sync, since, reason) = match member.state {
            SyncState::InSync => (true, None, None),
            SyncState::Stale { since, reason } => (false, since, Some(reason.to_string())),
        };
        let values = (
            in_sync,
            member.joined,
            since,
            reason,
            member.pending_removal,
            member.milestone.0,
            volume,
            replica,
        );
        self.run(UPDATE_REPLICA, values).await
    }

    pub(crate) async fn record_change_events(
        &mut self,
        before: &Volume,
        row: &VolumeRow,
        change: &Change,
    ) -> ApplyResult<()> {
        let object = before.object();
        let name = &before.name;
        let members = &before.row.replicas;
        let node_of = |replica: &ReplicaId| members.get(replica).map_or("?", |m| m.node.as_str());
        match change {
            // The events for these changes are recorded by their own handlers.
            Change::Attach { .. }
            | Change::Place { .. }
            | Change::RequestRemoval { .. }
            | Change::Grow { .. }
            | Change::SnapshotReady { .. }
            | Change::SnapshotFailed { .. }
            | Change::Scrubbed { .. } => {}
            Change::Restart { owner, .. } => {
                let message = format!("The engine of volume {name} on node {owner} was restarted.");
                self.warn("engine-restarted", &object, &message).await?;
            }
            Change::Detach { clean, .. } => {
                let owner = before.row.owner.as_deref().unwrap_or_default();
                let was_maintenance = before
                    .attachment
                    .as_ref()
                    .is_some_and(|a| a.purpose == Purpose::Maintenance);
                if was_maintenance && *clean && self.has_routine_engine(before).await? {
                    return Ok(());
                }
                let kind = if was_maintenance {
                    "healing-ended"
                } else {
                    "volume-detached"
                };
                let suffix = if *clean {
                    ""
                } else {
                    " without confirmation from its engine"
                };
                let message = if was_maintenance {
                    format!("The maintenance of volume {name} on node {owner} ended{suffix}.")
                } else {
                    format!("Volume {name} was detached from node {owner}{suffix}.")
                };
                let severity = if *clean { Severity::Info } else { Severity::Warning };
                self.event(severity, kind, &object, &message).await?;
            }
            Change::Remove { members, .. } => {
                // A replica that was pending removal gets a `replica-left` event instead.
                let stays = |replica: &ReplicaId| row.replicas.contains_key(replica);
                for (replica, reason) in members.iter().filter(|(replica, _)| stays(replica)) {
                    let node = node_of(replica);
                    let message = format!(
                        "The replica of volume {name} on node {node} left the in-sync set: {reason}."
                    );
                    self.warn("replica-removed", &object, &message).await?;
                }
            }
            Change::Add { member, .. } => {
                let node = node_of(member);
                let message = format!("The replica of volume {name} on node {node} is in sync again.");
                self.info("replica-added", &object, &message).await?;
            }
        }
        Ok(())
    }
}

pub(crate) fn view_rejected(volume: &Volume, rejection: Rejection) -> Rejected {
    Rejected::View {
        rejection,
        row: Box::new(volume.row.clone()),
    }
}

//! The snapshot life cycle: creation, completion, failure and deletion.
//!
//! `stor_replication::volume_row::decide` checks against the volume's row whether an engine may report a
//! snapshot as ready. This module updates the snapshot's own rows.

use std::collections::BTreeMap;

use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use stor_replication::volume_row::{Change, Rejection, SnapshotFailReason};
use uuid::Uuid;

use super::{CreateSnapshots, NewSnapshot, Snapshot, SnapshotFilter, SnapshotPhase, SnapshotReplicaPhase};
use crate::context::{Apply, ApplyResult, count, expect_revision};
use crate::db::{query, statements};
use crate::feature_version::{DEFAULT_TRASH, INCOMPLETE_GROUPS};
use crate::objects::replica::ReplicaPhase;
use crate::objects::snapshot;
use crate::objects::volume::{self, Intent, Volume};
use crate::outcome::{Kind, Object, Outcome, Rejected};

/// Maximum number of snapshots per volume. Each one needs a file per replica and an entry in the nodes'
/// desired state.
pub(super) const MAX_SNAPSHOTS_PER_VOLUME: usize = 1024;

statements! {
    INSERT_SNAPSHOT = "INSERT INTO snapshots (id, volume, volume_name, name, size, phase, reason, batch, go, queued, \
        created, revision, tenant, sequence) VALUES (?, ?, ?, ?, ?, 'creating', '', ?, 0, ?, ?, ?, ?, ?)";
    UPDATE_SNAPSHOT = "UPDATE snapshots SET phase = ?, reason = ?, revision = ? WHERE id = ?";
    /// Preserves the replicas of unfinished snapshots after a restore. They may have been completed since the
    /// backup, so they must not be created again.
    KEEP_SNAPSHOT_REPLICAS = "UPDATE snapshot_copies SET phase = 'ready' WHERE phase = 'creating' \
        AND snapshot IN (SELECT id FROM snapshots WHERE phase IN ('creating', 'taken'))";
    FAIL_SNAPSHOTS = "UPDATE snapshots SET phase = 'failed', reason = ?, revision = ? \
        WHERE phase IN ('creating', 'taken')";
    COMMIT_SNAPSHOTS = "UPDATE snapshots SET go = 1, revision = ? WHERE batch = ?";
    UPDATE_SNAPSHOT_REPLICA = "UPDATE snapshot_copies SET phase = ? WHERE snapshot = ? AND replica = ?";
    /// The snapshots of a tenant that mirrors have taken and will delete.
    COUNT_MIRROR_SNAPSHOTS = "SELECT COUNT(*) FROM mirrors m CROSS JOIN snapshots s ON s.volume = m.volume \
        WHERE +s.tenant = ? AND (s.id IN (m.mirror ->> '$.staged.snapshot', m.mirror ->> 'marker_snapshot') \
        OR s.id = m.mirror ->> '$.applied.snapshot' AND NOT m.mirror ->> '$.applied.is_diverged' \
        OR s.id IN (SELECT value FROM json_each(m.mirror, '$.obsolete')))";
    DELETE_SNAPSHOT = "DELETE FROM snapshots WHERE id = ?";
    MARK_GROUP_INCOMPLETE = "UPDATE snapshots SET batch_incomplete = 1 WHERE batch = ?";
}

impl Apply<'_> {
    pub(crate) async fn request_snapshots(&mut self, args: &CreateSnapshots) -> ApplyResult {
        if args.freeze {
            self.create_frozen_snapshots(args.group, &args.snapshots).await
        } else {
            self.create_snapshots(args.group, &args.snapshots).await
        }
    }

    pub(crate) async fn create_snapshots(&mut self, group: Uuid, requested: &[NewSnapshot]) -> ApplyResult {
        let mut volumes = Vec::new();
        let mut existing = 0;
        for new in requested {
            let volume = self.source_volume(new).await?;
            let snapshots = snapshot::snapshots(self.conn, SnapshotFilter::Volume(volume.row.volume)).await?;
            existing += usize::from(
                snapshots
                    .iter()
                    .any(|snapshot| snapshot.name == new.name && snapshot.is_live()),
            );
            if snapshots.len() >= MAX_SNAPSHOTS_PER_VOLUME {
                let state = format!(
                    "has reached the limit of {}",
                    count(snapshots.len() as u64, "snapshot")
                );
                return Err(Object::new(Kind::Volume, &new.volume).wrong_state(state));
            }
            volumes.push(volume);
        }
        if existing == requested.len() {
            return Ok(Outcome::Unchanged);
        }
        if existing > 0 {
            let first = requested.first().map_or("?", |new| new.name.as_str());
            let state = "already exists for some of these volumes, so the group would not capture a single point \
                 in time";
            return Err(Object::new(Kind::Snapshot, first).wrong_state(state));
        }
        let mut per_tenant = BTreeMap::<&String, u64>::new();
        for tenant in volumes.iter().filter_map(|volume| volume.spec.tenant.as_ref()) {
            *per_tenant.entry(tenant).or_default() += 1;
        }
        for (name, added) in per_tenant {
            let mut tenant = self.require_tenant(name).await?;
            if tenant.snapshot_quota_violation(added).is_some() {
                let of_mirrors = query(COUNT_MIRROR_SNAPSHOTS, name).value(self.conn).await?;
                tenant.snapshots = tenant.snapshots.saturating_sub(of_mirrors);
            }
            if let Some(reason) = tenant.snapshot_quota_violation(added) {
                // The audit log stores the rejection.
                let trash = if self.feature_version >= DEFAULT_TRASH {
                    self.mention_trashed_snapshots(name).await?
                } else {
                    String::new()
                };
                return Err(Object::new(Kind::Tenant, name).over_quota(reason + &trash));
            }
        }
        for (new, volume) in requested.iter().zip(&volumes) {
            self.insert_snapshot(group, new, volume).await?;
        }
        Ok(Outcome::Created)
    }

    pub(crate) async fn source_volume(&mut self, new: &NewSnapshot) -> ApplyResult<Volume> {
        let (volume, _) = self.volume_to_change(&new.volume, None).await?;
        volume.ensure_may(Intent::Snapshot)?;
        Ok(volume)
    }

    pub(crate) async fn insert_snapshot(
        &mut self,
        group: Uuid,
        new: &NewSnapshot,
        volume: &Volume,
    ) -> ApplyResult<()> {
        // A new request replaces a failed snapshot of the same name: the user has seen that failure.
        for old in snapshot::snapshots(self.conn, SnapshotFilter::Volume(volume.row.volume)).await? {
            if old.name == new.name && old.phase == SnapshotPhase::Failed {
                self.begin_removal(&old).await?;
            }
        }
        let values = (
            new.id,
            volume.row.volume,
            &volume.name,
            &new.name,
            volume.row.size,
            group,
            self.index,
            self.at,
            self.index,
            &volume.spec.tenant,
            self.sequence().await?,
        );
        self.run(INSERT_SNAPSHOT, values).await?;
        for (replica, location) in &volume.locations {
            if location.phase == ReplicaPhase::Ready {
                self.insert_snapshot_replica(new.id, volume, *replica).await?;
            }
        }
        if let Some(owner) = &volume.row.owner {
            self.touch(owner).await?;
        }
        Ok(())
    }

    pub(crate) async fn commit_snapshots(&mut self, group: Uuid) -> ApplyResult {
        let all = snapshot::snapshots(self.conn, SnapshotFilter::Group(group)).await?;
        let is_waiting = !all.is_empty()
            && all
                .iter()
                .all(|snapshot| snapshot.phase == SnapshotPhase::Creating && snapshot.awaits_commit());
        if !is_waiting {
            return Ok(Outcome::Unchanged);
        }
        self.run(COMMIT_SNAPSHOTS, (self.index, group)).await?;
        for snapshot in &all {
            self.touch_snapshot(snapshot).await?;
        }
        Ok(Outcome::Changed)
    }

    pub(crate) async fn fail_snapshots(&mut self, group: Uuid, reason: &str) -> ApplyResult {
        let all = snapshot::snapshots(self.conn, SnapshotFilter::Group(group)).await?;
        if !all.iter().any(Snapshot::is_being_taken) {
            return Ok(Outcome::Unchanged);
        }
        self.fail_group(&all, reason).await?;
        Ok(Outcome::Changed)
    }

    /// Fails every snapshot of a group and removes their snapshot replicas.
    async fn fail_group(&mut self, all: &[Snapshot], reason: &str) -> ApplyResult<()> {
        for snapshot in all.iter().filter(|snapshot| snapshot.is_live()) {
            self.set_snapshot(snapshot, SnapshotPhase::Failed, reason).await?;
            self.remove_snapshot_replicas(snapshot).await?;
            let message = format!("Snapshot {} failed: {reason}.", snapshot.full_name());
            let object = snapshot.object();
            self.warn("snapshot-failed", &object, &message).await?;
            self.report_failure_to_schedule(snapshot.id, reason).await?;
        }
        Ok(())
    }

    /// Fails the snapshots in progress of a volume that has grown. They would have the old size and miss
    /// writes beyond it.
    pub(crate) async fn fail_snapshots_after_resize(&mut self, volume: VolumeId) -> ApplyResult<()> {
        for snapshot in snapshot::snapshots(self.conn, SnapshotFilter::Volume(volume)).await? {
            if snapshot.phase == SnapshotPhase::Creating {
                let group = snapshot::snapshots(self.conn, SnapshotFilter::Group(snapshot.group)).await?;
                let reason = format!(
                    "volume {} was resized while the snapshot was being created; create the snapshot again",
                    snapshot.volume_name
                );
                self.fail_group(&group, &reason).await?;
            }
        }
        Ok(())
    }

    /// Validates an engine's report about a snapshot, after the change was checked against the volume's row.
    /// On `Err`, nothing may be changed.
    pub(crate) async fn check_snapshot(
        &mut self,
        volume: &Volume,
        change: &Change,
    ) -> ApplyResult<Option<Snapshot>> {
        let (Change::SnapshotReady { snapshot: id, .. } | Change::SnapshotFailed { snapshot: id, .. }) =
            change
        else {
            return Ok(None);
        };
        let found = snapshot::snapshot(self.conn, *id).await?;
        let found = found.filter(|snapshot| snapshot.volume == volume.row.volume && snapshot.is_live());
        let is_ready = matches!(change, Change::SnapshotReady { .. });
        match found {
            // A snapshot in a group may only become ready after the group was committed.
            Some(snapshot)
                if snapshot.phase == SnapshotPhase::Creating
                    && !(is_ready && (snapshot.awaits_commit() || snapshot.awaits_freeze())) =>
            {
                Ok(Some(snapshot))
            }
            // A retry after a lost response.
            Some(snapshot) if snapshot.phase != SnapshotPhase::Creating && is_ready => Ok(Some(snapshot)),
            _ => Err(Rejected::View {
                rejection: Rejection::NoSuchSnapshot { snapshot: *id },
                row: Box::new(volume.row.clone()),
            }
            .into()),
        }
    }

    /// Applies an engine's report that a snapshot is ready or has failed.
    pub(crate) async fn record_snapshot_report(
        &mut self,
        volume: &Volume,
        snapshot: &Snapshot,
        change: &Change,
    ) -> ApplyResult<()> {
        if snapshot.phase != SnapshotPhase::Creating {
            return Ok(());
        }
        let group = snapshot::snapshots(self.conn, SnapshotFilter::Group(snapshot.group)).await?;
        match change {
            Change::SnapshotReady { members, copying, .. } => {
                self.snapshot_taken(snapshot, members, copying).await
            }
            Change::SnapshotFailed { reason, replica, .. } => {
                let node = replica.and_then(|replica| volume.row.replicas.get(&replica));
                let reason = describe_failure(*reason, node.map(|member| member.node.as_str()));
                self.fail_group(&group, &reason).await
            }
            _ => Ok(()),
        }
    }

    async fn snapshot_taken(
        &mut self,
        snapshot: &Snapshot,
        members: &[ReplicaId],
        copying: &[ReplicaId],
    ) -> ApplyResult<()> {
        for replica in snapshot.replicas.keys() {
            let phase = match (members.contains(replica), copying.contains(replica)) {
                (true, false) => SnapshotReplicaPhase::Ready,
                (true, true) => SnapshotReplicaPhase::Creating,
                (false, _) => SnapshotReplicaPhase::Deleting,
            };
            self.set_snapshot_replica_phase(snapshot.id, *replica, phase)
                .await?;
        }
        self.set_snapshot(snapshot, SnapshotPhase::Taken, "").await?;
        self.inherit_unformatted(snapshot.id).await?;
        self.pass_damage_to_snapshot(snapshot, members).await?;
        self.touch_snapshot(snapshot).await?;
        self.complete_group(snapshot.group).await
    }

    /// Marks the snapshots of a group as ready once all are taken and no snapshot replica is still being
    /// copied.
    //= docs/dev/replication.md#S4
    pub(super) async fn complete_group(&mut self, group: Uuid) -> ApplyResult<()> {
        let group = snapshot::snapshots(self.conn, SnapshotFilter::Group(group)).await?;
        let has_phase = |snapshot: &Snapshot, phase| {
            snapshot
                .replicas
                .values()
                .any(|snap_replica| snap_replica.phase == phase)
        };
        let is_complete = |snapshot: &Snapshot| {
            snapshot.phase == SnapshotPhase::Taken
                && !snapshot.is_being_taken()
                && !has_phase(snapshot, SnapshotReplicaPhase::Creating)
        };
        if !group.iter().all(is_complete) {
            return Ok(());
        }
        if !group
            .iter()
            .all(|snapshot| has_phase(snapshot, SnapshotReplicaPhase::Ready))
        {
            let reason = "no replica could finish copying the data: the nodes restarted, or the pools ran out of \
                 space";
            return self.fail_group(&group, reason).await;
        }
        for snapshot in &group {
            self.set_snapshot(snapshot, SnapshotPhase::Ready, "").await?;
            let message = format!("Snapshot {} is ready.", snapshot.full_name());
            self.snapshot_event(snapshot, "snapshot-ready", &message).await?;
            self.clear_schedule_failures(snapshot.id).await?;
        }
        Ok(())
    }

    pub(crate) async fn delete_snapshot(&mut self, id: SnapshotId, expect: Option<u64>) -> ApplyResult {
        let found = snapshot::snapshot(self.conn, id).await?;
        let Some(snapshot) = found.filter(|snapshot| self.can_see(snapshot.tenant.as_deref())) else {
            return Err(Object::new(Kind::Snapshot, id.to_string()).not_found());
        };
        if snapshot.phase == SnapshotPhase::Deleting {
            return Ok(Outcome::Unchanged);
        }
        let object = snapshot.object();
        expect_revision(&object, expect, snapshot.revision)?;
        self.ensure_snapshot_unused(&snapshot).await?;
        if let Some(by) = self.overwrite_use(&snapshot).await?.map(str::to_owned) {
            return Err(object.in_use(by));
        }
        if snapshot.phase == SnapshotPhase::Creating || snapshot.phase == SnapshotPhase::Taken {
            let group = snapshot::snapshots(self.conn, SnapshotFilter::Group(snapshot.group)).await?;
            self.fail_group(&group, "it was deleted while it was being created")
                .await?;
        }
        self.begin_removal(&snapshot).await?;
        let message = format!("Snapshot {} is being deleted.", snapshot.full_name());
        self.snapshot_event(&snapshot, "snapshot-deleting", &message)
            .await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn ensure_snapshot_unused(&mut self, snapshot: &Snapshot) -> ApplyResult<()> {
        let (id, object) = (snapshot.id, snapshot.object());
        let users = snapshot::count_dependents(self.conn, id).await?;
        if users > 0 {
            let by = format!(
                "it is the source of {} still being created",
                count(users, "replica")
            );
            return Err(object.in_use(by));
        }

        if let Some(job) = self.unfinished_backup(snapshot.volume.0, Some(id), None).await? {
            return Err(object.in_use(format!("backup job {job} uploads it")));
        }
        Ok(())
    }

    /// Marks every snapshot replica for deletion. The snapshot is deleted with the last one.
    async fn begin_removal(&mut self, snapshot: &Snapshot) -> ApplyResult<()> {
        self.set_snapshot(snapshot, SnapshotPhase::Deleting, "").await?;
        self.remove_snapshot_replicas(snapshot).await?;
        self.end_removal(snapshot.id).await?;
        Ok(())
    }

    pub(super) async fn end_removal(&mut self, id: SnapshotId) -> ApplyResult<()> {
        let found = snapshot::snapshot(self.conn, id).await?;
        if let Some(snapshot) =
            found.filter(|snapshot| snapshot.phase == SnapshotPhase::Deleting && snapshot.replicas.is_empty())
        {
            let message = format!(
                "Snapshot {} and all its replicas were deleted.",
                snapshot.full_name()
            );
            self.snapshot_event(&snapshot, "snapshot-deleted", &message)
                .await?;
            self.run(DELETE_SNAPSHOT, snapshot.id).await?;
            if self.feature_version >= INCOMPLETE_GROUPS {
                self.run(MARK_GROUP_INCOMPLETE, snapshot.group).await?;
            }
        }
        Ok(())
    }

    /// Rejects the command if the volume has live snapshots. Otherwise returns its failed and deleting
    /// snapshots.
    pub(crate) async fn ensure_no_live_snapshots(&mut self, volume: &Volume) -> ApplyResult<Vec<Snapshot>> {
        let all = snapshot::snapshots(self.conn, SnapshotFilter::Volume(volume.row.volume)).await?;
        let live = all.iter().filter(|snapshot| snapshot.is_live()).count();
        if live > 0 {
            let by = format!("it has {}", count(live as u64, "snapshot"));
            return Err(volume.object().in_use(by));
        }
        Ok(all)
    }

    /// Removes the failed snapshots of a volume that is being deleted.
    pub(crate) async fn remove_failed_snapshots(&mut self, snapshots: &[Snapshot]) -> ApplyResult<()> {
        for snapshot in snapshots
            .iter()
            .filter(|snapshot| snapshot.phase == SnapshotPhase::Failed)
        {
            self.begin_removal(snapshot).await?;
        }
        Ok(())
    }

    /// Preserves the snapshots that were in progress at the time of a restored backup. They may have
    /// completed long ago, so they are marked as failed and their data is neither recreated nor removed until
    /// a user deletes them.
    pub(crate) async fn preserve_pending_snapshots(&mut self) -> ApplyResult<()> {
        self.run(KEEP_SNAPSHOT_REPLICAS, ()).await?;
        self.run(
            FAIL_SNAPSHOTS,
            (
                "the catalogue was restored from a backup taken while the snapshot was being created; its \
                 replicas may be complete",
                self.index,
            ),
        )
        .await
    }

    pub(super) async fn remove_snapshot_replicas(&mut self, snapshot: &Snapshot) -> ApplyResult<()> {
        for (replica, snap_replica) in &snapshot.replicas {
            self.set_snapshot_replica_phase(snapshot.id, *replica, SnapshotReplicaPhase::Deleting)
                .await?;
            self.touch(&snap_replica.node).await?;
        }
        self.touch_snapshot(snapshot).await
    }

    pub(super) async fn set_snapshot(
        &mut self,
        snapshot: &Snapshot,
        phase: SnapshotPhase,
        reason: &str,
    ) -> ApplyResult<()> {
        self.run(UPDATE_SNAPSHOT, (phase.word(), reason, self.index, snapshot.id))
            .await
    }

    pub(super) async fn set_snapshot_replica_phase(
        &mut self,
        id: SnapshotId,
        replica: ReplicaId,
        phase: SnapshotReplicaPhase,
    ) -> ApplyResult<()> {
        self.run(UPDATE_SNAPSHOT_REPLICA, (phase.word(), id, replica))
            .await
    }

    /// Marks the desired state as changed for the nodes that store the snapshot, and for the volume's owner.
    pub(super) async fn touch_snapshot(&mut self, snapshot: &Snapshot) -> ApplyResult<()> {
        for snap_replica in snapshot.replicas.values() {
            self.touch(&snap_replica.node).await?;
        }
        let volume = volume::volume(self.conn, snapshot.volume).await?;
        // Secondaries freeze too, and the end of any snapshot can start the freeze for the next one.
        if let Some(volume) = &volume {
            for node in volume.secondaries.keys() {
                self.touch(node).await?;
            }
        }
        if let Some(owner) = volume.and_then(|volume| volume.row.owner) {
            self.touch(&owner).await?;
        }
        Ok(())
    }
}

pub(crate) fn object(volume: &str, name: &str) -> Object {
    Object::new(Kind::Snapshot, format!("{volume}@{name}"))
}

fn describe_failure(reason: SnapshotFailReason, node: Option<&str>) -> String {
    let at = node.map_or(String::new(), |node| format!(" on node {node}"));
    match reason {
        SnapshotFailReason::TimedOut => {
            "not all replicas finished within 5 s, which is the longest time for which writes may be paused"
                .to_owned()
        }
        SnapshotFailReason::Interrupted => {
            format!(
                "a replica{at} disconnected, reconnected or rejected the request; create the snapshot again"
            )
        }
        SnapshotFailReason::NotSupported => format!(
            "the pool of the replica{at} cannot share blocks between files: use XFS formatted with \
             reflink=1, btrfs, or an LVM thin pool"
        ),
        SnapshotFailReason::NoSpace => format!("the pool of the replica{at} does not have enough free space"),
        SnapshotFailReason::DiskFailed => {
            format!("the snapshot replica{at} could not be created; see the satellite's log for the cause")
        }
        SnapshotFailReason::Stopped => "the volume's engine stopped; create the snapshot again".to_owned(),
    }
}

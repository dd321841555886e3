//! The verification of snapshot replicas against their checksums, and the record of their damage.

use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use stor_replication::volume_row::VolumeRow;

use super::inherited_damage::SCRUB_RATE;
use super::{Apply, ApplyResult};
use crate::checksums::{CheckState, format_sectors};
use crate::command::{SnapshotChecked, StartScrub};
use crate::db::{Json, malformed, query};
use crate::feature_version::VERDICTS;
use crate::outcome::Outcome;
use crate::row::{Volume, VolumePhase};
use crate::scrub::Scrub;
use crate::snapshot::{Snapshot, SnapshotReplicaPhase};
use crate::sql;

impl Apply<'_> {
    /// Has the nodes verify all snapshots of a volume.
    pub(super) async fn begin_snapshot_checks(&mut self, volume: &Volume, rate: u64) -> ApplyResult<()> {
        self.run(
            sql::damage::BEGIN_SNAPSHOT_CHECKS,
            (self.index, rate, volume.row.volume),
        )
        .await?;
        self.touch_checking_nodes(volume).await
    }

    /// Has one snapshot replica verified and repaired. With `rate` 0, the replicas that are made from it wait for that.
    pub(super) async fn begin_snapshot_check(
        &mut self,
        snapshot: &Snapshot,
        replica: ReplicaId,
        rate: u64,
    ) -> ApplyResult<()> {
        if self.feature_version >= VERDICTS {
            self.run(
                sql::damage::BEGIN_SNAPSHOT_CHECK,
                (self.index, rate, snapshot.volume, snapshot.id, replica),
            )
            .await?;
        }
        Ok(())
    }

    /// Records that a change of a volume's row lets a second engine attempt its snapshots, or that a disk with such a
    /// snapshot may have been rolled back. Every rollback that is detected takes its replica out of the in-sync set.
    //= docs/dev/replication.md#S6
    pub(super) async fn track_repeated_snapshots(
        &mut self,
        before: &Volume,
        row: &VolumeRow,
    ) -> ApplyResult<()> {
        if self.feature_version < VERDICTS {
            return Ok(());
        }
        let id = row.volume;
        if before.row.owner.is_some() && (row.owner.is_none() || row.view.epoch != before.row.view.epoch) {
            self.run(sql::damage::MARK_REPEATED, id).await?;
        }
        for left in before
            .row
            .in_sync()
            .filter(|left| row.in_sync().all(|member| member != *left))
        {
            if let Some((member, location)) = before.row.replicas.get(&left).zip(before.locations.get(&left))
            {
                self.run(sql::damage::MARK_OUTDATED, (id, &member.node, &location.pool))
                    .await?;
            }
        }
        Ok(())
    }

    /// Tells the volumes that have waited for a check what their sources still lack.
    async fn pass_loss_to_dependents(&mut self, id: SnapshotId) -> ApplyResult<()> {
        let snapshot = self.require_snapshot(id).await?;
        let dependents: Vec<(String, String)> = query(sql::damage::DEPENDENTS, id).all(self.conn).await?;
        for (volume, sources) in dependents {
            let volume = VolumeId(volume.parse().map_err(|_| malformed("volume", volume))?);
            let sources: Vec<ReplicaId> =
                serde_json::from_str(&sources).map_err(|_| malformed("sources", sources))?;
            if let Some(loss) = snapshot.loss_among(|replica| sources.contains(&replica)) {
                self.pass_damage_to_volume(&snapshot, volume, Some(loss)).await?;
            }
        }
        Ok(())
    }

    /// Ends the verification of the snapshot replicas that have no known damage.
    pub(super) async fn cancel_snapshot_checks(&mut self, volume: &Volume) -> ApplyResult {
        if volume
            .snapshot_checks
            .iter()
            .all(|check| check.state.damaged > 0 || check.rate == 0)
        {
            return Ok(Outcome::Unchanged);
        }
        if !self.dry_run {
            self.touch_checking_nodes(volume).await?;
            self.run(sql::damage::CANCEL_SNAPSHOT_CHECKS, volume.row.volume)
                .await?;
        }
        Ok(Outcome::Changed)
    }

    async fn touch_checking_nodes(&mut self, volume: &Volume) -> ApplyResult<()> {
        self.run(sql::damage::TOUCH_CHECKING_NODES, (self.index, volume.row.volume))
            .await
    }

    /// Has a volume scrubbed whose snapshot is damaged on `node`. The damage may have come from the volume's replica
    /// there, which therefore counts as damaged until then.
    async fn suspect_replica(&mut self, volume: &Volume, node: &str, rate: u64) -> ApplyResult<()> {
        let can_scrub =
            volume.has_checksums() && volume.phase == VolumePhase::Available && !volume.unverified;
        let Some((id, _)) = volume
            .row
            .replicas
            .iter()
            .find(|(_, member)| can_scrub && member.node == node)
        else {
            return Ok(());
        };
        let scrub = StartScrub::automatic(&volume.name, rate);
        self.start_scrub(&scrub, false).await?;
        let last_ended = volume
            .scrub_run()
            .saturating_sub(volume.scrub.as_ref().is_some_and(Scrub::is_running).into());
        self.change_damage(volume, |damage| {
            damage.replicas.insert(*id, last_ended);
        })
        .await?;
        Ok(())
    }

    pub(super) async fn snapshot_checked(&mut self, args: &SnapshotChecked) -> ApplyResult {
        let snapshot = self.require_snapshot(args.snapshot).await?;
        let volume = self.require_volume(snapshot.volume).await?;
        let before = volume.snapshot_check(args.snapshot, args.replica);
        let is_current = before.map(|check| check.run) == args.expect;
        let copy = snapshot.replicas.get(&args.replica);
        let Some(copy) = copy.filter(|copy| is_current && copy.phase == SnapshotReplicaPhase::Ready) else {
            return Ok(Outcome::Unchanged);
        };
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        let (key, state) = ((args.snapshot, args.replica), &args.state);
        if *state == CheckState::default() {
            self.run(sql::damage::DELETE_SNAPSHOT_CHECK, key).await?;
        } else {
            let found = (state.pending, state.damaged, Json(&state.offsets));
            let row = (key, snapshot.volume, self.index, args.rate, found);
            self.run(sql::damage::SET_SNAPSHOT_CHECK, row).await?;
        }
        self.touch(&copy.node).await?;

        let object = snapshot.object();
        let subject = format!(
            "The replica of snapshot {} on node {}",
            snapshot.full_name(),
            copy.node
        );
        let has_ended = !args.state.pending && before.is_some_and(|check| check.state.pending);
        let (was_damaged, is_for_clone) = (copy.condition.check.damaged > 0, args.rate == 0);
        if has_ended && self.feature_version >= VERDICTS {
            if !args.unverified && args.state.loss().is_none_or(|found| found.is_complete) {
                // The volume's list may have been out of date, with sectors that had been overwritten.
                let still_lost = snapshot
                    .inherited_loss
                    .iter()
                    .filter(|offset| args.state.offsets.contains(offset));
                self.set_inherited_loss(&snapshot, &still_lost.collect::<Vec<_>>())
                    .await?;
            }
            if args.state.damaged > 0 {
                self.pass_loss_to_dependents(args.snapshot).await?;
            }
        }
        if has_ended && args.unverified && !is_for_clone {
            self.run(sql::damage::COUNT_UNVERIFIED_SNAPSHOT, snapshot.volume)
                .await?;
        }
        if args.state.damaged > 0 && !was_damaged {
            let message = format!("{subject} is damaged in {}.", format_sectors(args.state.damaged));
            self.warn("snapshot-damaged", &object, &message).await?;
            if is_for_clone {
                self.suspect_replica(&volume, &copy.node, SCRUB_RATE).await?;
            } else if args.expect.is_none() {
                self.suspect_replica(&volume, &copy.node, args.rate).await?;
            }
        } else if args.state.damaged == 0 && was_damaged {
            self.run(sql::damage::COUNT_SNAPSHOT_REPAIR, snapshot.volume)
                .await?;
            let message = format!("{subject} was repaired.");
            self.info("snapshot-repaired", &object, &message).await?;
        }
        Ok(Outcome::Changed)
    }
}

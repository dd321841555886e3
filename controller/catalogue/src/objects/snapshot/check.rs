//! The verification of snapshot replicas against their checksums, and the record of their damage.

use serde::{Deserialize, Serialize};
use stor_replication::ids::{ReplicaId, SnapshotId, VolumeId};
use stor_replication::volume_row::VolumeRow;

use super::{Snapshot, SnapshotReplicaPhase};
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, malformed, query, statements};
use crate::objects::checksums::{CheckState, SCRUB_RATE, format_sectors};
use crate::objects::scrub::{Scrub, StartScrub};
use crate::objects::volume::Volume;
use crate::outcome::Outcome;

statements! {
    MARK_REPEATED = "UPDATE snapshots SET repeated = 1 WHERE volume = ? AND phase = 'creating'";
    /// The parameters are the volume, the node and the pool.
    MARK_OUTDATED = "UPDATE snapshot_copies SET outdated = 1 \
        WHERE snapshot IN (SELECT id FROM snapshots WHERE volume = ? AND repeated AND phase <> 'creating') \
        AND +node = ? AND pool = ?";
    /// The volumes that are being created from a snapshot, each with the JSON list of the replicas that it uses.
    DEPENDENTS = "SELECT volume, json_group_array(source_replica) FROM replicas \
        WHERE phase = 'creating' AND source_snapshot = ? GROUP BY volume ORDER BY volume";
    /// The parameters are the log index, the rate and the volume. A check with rate 0 is not started again, because a new
    /// replica waits for it.
    BEGIN_SNAPSHOT_CHECKS = "INSERT INTO snapshot_checks SELECT c.snapshot, c.replica, s.volume, ?1, ?2, 1, 0, '[]' \
        FROM snapshots s CROSS JOIN snapshot_copies c ON c.snapshot = s.id \
        WHERE s.volume = ?3 AND s.phase = 'ready' AND c.phase = 'ready' \
        ON CONFLICT DO UPDATE SET run = ?1, rate = ?2, pending = 1 WHERE NOT (pending AND rate = 0)";
    /// The same for the replica `?5` of the snapshot `?4`.
    BEGIN_SNAPSHOT_CHECK = "INSERT INTO snapshot_checks VALUES (?4, ?5, ?3, ?1, ?2, 1, 0, '[]') \
        ON CONFLICT DO UPDATE SET run = ?1, rate = ?2, pending = 1 WHERE NOT (pending AND rate = 0)";
    CANCEL_SNAPSHOT_CHECKS = "DELETE FROM snapshot_checks WHERE volume = ? AND damaged = 0 AND rate > 0";
    SET_SNAPSHOT_CHECK = "INSERT INTO snapshot_checks VALUES (?1, ?2, ?3, ?4, ?5, ?6, ?7, ?8) \
        ON CONFLICT DO UPDATE SET pending = ?6, damaged = ?7, offsets = ?8";
    DELETE_SNAPSHOT_CHECK = "DELETE FROM snapshot_checks WHERE snapshot = ? AND replica = ?";
    TOUCH_CHECKING_NODES = "UPDATE nodes SET desired = ? WHERE name IN (SELECT c.node FROM snapshot_checks k \
        CROSS JOIN snapshot_copies c ON c.snapshot = k.snapshot AND c.replica = k.replica WHERE k.volume = ?)";
    COUNT_UNVERIFIED_SNAPSHOT = "UPDATE scrubs SET unverified_snapshots = unverified_snapshots + 1 WHERE volume = ?";
    COUNT_SNAPSHOT_REPAIR = "UPDATE scrubs SET repaired_snapshots = repaired_snapshots + 1 WHERE volume = ?";
}

/// The arguments of [`crate::Action::SnapshotChecked`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SnapshotChecked {
    /// Snapshot ID.
    pub snapshot: SnapshotId,
    /// The number of the snapshot replica.
    pub replica: ReplicaId,
    /// The verification that the proposer has read. `None` starts one.
    pub expect: Option<u64>,
    /// The rate of a new verification in bytes per second.
    pub rate: u64,
    /// The new state.
    pub state: CheckState,
    /// The snapshot replica has data that no checksum covers.
    #[serde(default)]
    pub unverified: bool,
}

impl Apply<'_> {
    /// Has the nodes verify all snapshots of a volume.
    pub(crate) async fn begin_snapshot_checks(&mut self, volume: &Volume, rate: u64) -> ApplyResult<()> {
        self.run(BEGIN_SNAPSHOT_CHECKS, (self.index, rate, volume.row.volume))
            .await?;
        self.touch_checking_nodes(volume).await
    }

    /// Has one snapshot replica verified and repaired. With `rate` 0, the replicas that are made from it wait for that.
    pub(crate) async fn begin_snapshot_check(
        &mut self,
        snapshot: &Snapshot,
        replica: ReplicaId,
        rate: u64,
    ) -> ApplyResult<()> {
        let values = (self.index, rate, snapshot.volume, snapshot.id, replica);
        self.run(BEGIN_SNAPSHOT_CHECK, values).await?;
        Ok(())
    }

    /// Records that a change of a volume's row lets a second engine attempt its snapshots, or that a disk with such a
    /// snapshot may have been rolled back. Every rollback that is detected takes its replica out of the in-sync set.
    //= docs/dev/replication.md#S6
    pub(crate) async fn track_repeated_snapshots(
        &mut self,
        before: &Volume,
        row: &VolumeRow,
    ) -> ApplyResult<()> {
        let id = row.volume;
        if before.row.owner.is_some() && (row.owner.is_none() || row.view.epoch != before.row.view.epoch) {
            self.run(MARK_REPEATED, id).await?;
        }
        for left in before
            .row
            .in_sync()
            .filter(|left| row.in_sync().all(|member| member != *left))
        {
            if let Some((member, location)) = before.row.replicas.get(&left).zip(before.locations.get(&left))
            {
                self.run(MARK_OUTDATED, (id, &member.node, &location.pool))
                    .await?;
            }
        }
        Ok(())
    }

    /// Tells the volumes that have waited for a check what their sources still lack.
    async fn pass_loss_to_dependents(&mut self, id: SnapshotId) -> ApplyResult<()> {
        let snapshot = self.require_snapshot(id).await?;
        let dependents: Vec<(String, String)> = query(DEPENDENTS, id).all(self.conn).await?;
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
    pub(crate) async fn cancel_snapshot_checks(&mut self, volume: &Volume) -> ApplyResult {
        if volume
            .snapshot_checks
            .iter()
            .all(|check| check.state.damaged > 0 || check.rate == 0)
        {
            return Ok(Outcome::Unchanged);
        }
        self.touch_checking_nodes(volume).await?;
        self.run(CANCEL_SNAPSHOT_CHECKS, volume.row.volume).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn touch_checking_nodes(&mut self, volume: &Volume) -> ApplyResult<()> {
        self.run(TOUCH_CHECKING_NODES, (self.index, volume.row.volume))
            .await
    }

    /// Has a volume scrubbed whose snapshot is damaged on `node`. The damage may have come from the volume's replica
    /// there, which therefore counts as damaged until then.
    async fn suspect_replica(&mut self, volume: &Volume, node: &str, rate: u64) -> ApplyResult<()> {
        let can_scrub = volume.has_checksums() && volume.is_steady();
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

    pub(crate) async fn snapshot_checked(&mut self, args: &SnapshotChecked) -> ApplyResult {
        let snapshot = self.require_snapshot(args.snapshot).await?;
        let volume = self.require_volume(snapshot.volume).await?;
        let before = volume.snapshot_check(args.snapshot, args.replica);
        let is_current = before.map(|check| check.run) == args.expect;
        let copy = snapshot.replicas.get(&args.replica);
        let Some(copy) = copy.filter(|copy| is_current && copy.phase == SnapshotReplicaPhase::Ready) else {
            return Ok(Outcome::Unchanged);
        };
        let (key, state) = ((args.snapshot, args.replica), &args.state);
        if *state == CheckState::default() {
            self.run(DELETE_SNAPSHOT_CHECK, key).await?;
        } else {
            let found = (state.pending, state.damaged, Json(&state.offsets));
            let row = (key, snapshot.volume, self.index, args.rate, found);
            self.run(SET_SNAPSHOT_CHECK, row).await?;
        }
        self.touch(&copy.node).await?;
        if volume.rolling_back {
            // The rollback may be waiting for this snapshot replica to repair another.
            self.touch_checking_nodes(&volume).await?;
        }

        let object = snapshot.object();
        let subject = format!(
            "The replica of snapshot {} on node {}",
            snapshot.full_name(),
            copy.node
        );
        let has_ended = !args.state.pending && before.is_some_and(|check| check.state.pending);
        let (was_damaged, is_for_clone) = (copy.condition.check.damaged > 0, args.rate == 0);
        if has_ended {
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
            self.run(COUNT_UNVERIFIED_SNAPSHOT, snapshot.volume).await?;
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
            self.run(COUNT_SNAPSHOT_REPAIR, snapshot.volume).await?;
            let message = format!("{subject} was repaired.");
            self.info("snapshot-repaired", &object, &message).await?;
        }
        Ok(Outcome::Changed)
    }
}

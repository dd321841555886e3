//! The verification of snapshot replicas against their checksums, and the record of their damage.

use super::snapshot::object;
use super::{Apply, ApplyResult, Severity, json};
use crate::checksums::{CheckState, format_sectors};
use crate::command::{SnapshotChecked, StartScrub};
use crate::outcome::Outcome;
use crate::query::integer;
use crate::row::{Volume, VolumePhase};
use crate::scrub::Scrub;
use crate::snapshot::SnapshotReplicaPhase;
use crate::sql;

impl Apply<'_> {
    /// Has the nodes verify all snapshots of a volume.
    pub(super) async fn begin_snapshot_checks(&mut self, volume: &Volume, rate: u64) -> ApplyResult<()> {
        sqlx::query(sql::BEGIN_SNAPSHOT_CHECKS)
            .bind(integer(self.index))
            .bind(integer(rate))
            .bind(volume.row.volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        self.touch_checking_nodes(volume).await
    }

    /// Ends the verification of the snapshot replicas that have no known damage.
    pub(super) async fn cancel_snapshot_checks(&mut self, volume: &Volume) -> ApplyResult {
        if volume.snapshot_checks.iter().all(|check| check.state.damaged > 0) {
            return Ok(Outcome::Unchanged);
        }
        if !self.dry_run {
            self.touch_checking_nodes(volume).await?;
            sqlx::query(sql::CANCEL_SNAPSHOT_CHECKS)
                .bind(volume.row.volume.to_string())
                .execute(&mut *self.conn)
                .await?;
        }
        Ok(Outcome::Changed)
    }

    async fn touch_checking_nodes(&mut self, volume: &Volume) -> ApplyResult<()> {
        sqlx::query(sql::TOUCH_CHECKING_NODES)
            .bind(integer(self.index))
            .bind(volume.row.volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        Ok(())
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
        let keyed = |statement: &'static str| {
            sqlx::query(statement)
                .bind(args.snapshot.to_string())
                .bind(args.replica.0)
        };
        let query = if args.state == CheckState::default() {
            keyed(sql::DELETE_SNAPSHOT_CHECK)
        } else {
            keyed(sql::SET_SNAPSHOT_CHECK)
                .bind(snapshot.volume.to_string())
                .bind(integer(self.index))
                .bind(integer(args.rate))
                .bind(args.state.pending)
                .bind(integer(args.state.damaged))
                .bind(json(&args.state.offsets)?)
        };
        query.execute(&mut *self.conn).await?;
        self.touch(&copy.node).await?;

        let object = object(&snapshot.volume_name, &snapshot.name);
        let subject = format!(
            "The replica of snapshot {} on node {}",
            snapshot.full_name(),
            copy.node
        );
        if args.unverified && !args.state.pending && before.is_some_and(|check| check.state.pending) {
            sqlx::query(sql::COUNT_UNVERIFIED_SNAPSHOT)
                .bind(snapshot.volume.to_string())
                .execute(&mut *self.conn)
                .await?;
        }
        if args.state.damaged > 0 && !copy.damaged {
            let message = format!("{subject} is damaged in {}.", format_sectors(args.state.damaged));
            self.event(Severity::Warning, "snapshot-damaged", &object, &message)
                .await?;
            if args.expect.is_none() {
                self.suspect_replica(&volume, &copy.node, args.rate).await?;
            }
        } else if args.state.damaged == 0 && copy.damaged {
            sqlx::query(sql::COUNT_SNAPSHOT_REPAIR)
                .bind(snapshot.volume.to_string())
                .execute(&mut *self.conn)
                .await?;
            let message = format!("{subject} was repaired.");
            self.event(Severity::Info, "snapshot-repaired", &object, &message)
                .await?;
        }
        Ok(Outcome::Changed)
    }
}

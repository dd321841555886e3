//! Changes of a mirror's role: demotion, promotion and rejoin. One command changes all its volumes or none.

use stor_api::objects::Severity;
use stor_backup::lineage::{Group, MAX_PROMOTIONS, Marker, Promotion};
use uuid::Uuid;

use super::{Mirror, Switch, SwitchMirrors, SwitchedVolume};
use crate::context::{Apply, ApplyResult, stale_placement};
use crate::objects::snapshot::MAX_GROUP_SIZE;
use crate::objects::volume::{Intent, RestoreState, Volume};
use crate::objects::{cluster, mirror};
use crate::outcome::{Kind, Object, Outcome};

impl Apply<'_> {
    pub(crate) async fn switch_mirrors(&mut self, request: &SwitchMirrors) -> ApplyResult {
        let (mut due, mut added) = (Vec::new(), 0);
        for entry in &request.volumes {
            let id = self.volume_to_change(&entry.name, None).await?.0.row.volume;
            let volume = self.require_verified(id).await?;
            self.require_remote(&entry.remote).await?;
            let existing = mirror::of(self.conn, id).await?;
            if existing.as_ref().is_none_or(|one| one.is_deleted) {
                if request.switch.is_promotion() && existing.as_ref().is_none_or(|one| one.is_primary) {
                    return Err(Object::new(Kind::Mirror, &entry.name).not_found());
                }
                added += 1;
                self.require_mirror_slots(&entry.name, added).await?;
            }
            let mirror = existing.unwrap_or_else(|| self.new_mirror(id, &entry.remote, &entry.name));
            if is_due(request.switch, &mirror, &volume, entry.has_conflict)? {
                if request.switch == Switch::Force {
                    self.begin_trial().await?;
                    let checked = self.undo_update(&mirror, &volume, entry).await;
                    self.end_trial(false).await?;
                    checked?;
                }
                due.push((mirror, volume, entry));
            }
        }
        if due.is_empty() {
            return Ok(Outcome::Unchanged);
        }
        let volumes: Vec<_> = due
            .iter()
            .filter(|one| one.0.is_primary)
            .map(|one| one.0.volume)
            .collect();
        let group = (2..=MAX_GROUP_SIZE).contains(&volumes.len()).then_some(Group {
            id: request.id,
            volumes,
        });
        for (mut mirror, volume, entry) in due {
            mirror.remote.clone_from(&entry.remote);
            mirror.findings.generation = mirror.findings.generation.max(entry.generation.unwrap_or(0));
            self.switch(&mut mirror, &volume, entry, request).await?;
            mirror.marker_group = group.clone().filter(|_| mirror.is_demoting());
            (mirror.is_deleted, mirror.since, mirror.findings.conflict) = (false, self.index, None);
            self.store_mirror(mirror).await?;
        }
        Ok(Outcome::Changed)
    }

    async fn switch(
        &mut self,
        mirror: &mut Mirror,
        volume: &Volume,
        entry: &SwitchedVolume,
        request: &SwitchMirrors,
    ) -> ApplyResult<()> {
        let (marker, kind, message) = match request.switch {
            Switch::Promote | Switch::Demote(_)
                if request.switch == Switch::Promote || mirror.wants_promotion =>
            {
                (mirror.wants_promotion, mirror.error) = (request.switch == Switch::Promote, None);
                return Ok(());
            }
            Switch::Promote | Switch::Force => {
                let before = mirror.clone();
                self.stop_mirror(mirror).await?;
                self.undo_update(&before, volume, entry).await?;
                mirror
                    .obsolete
                    .extend(mirror.staged.take().map(|point| point.snapshot));
                return self
                    .promote(mirror, volume, (!before.follows()).then_some(request.id))
                    .await;
            }
            Switch::Demote(successor) => (
                Marker::Demoted { successor },
                "mirror-demoted",
                "was demoted to a standby",
            ),
            Switch::Rejoin => (
                Marker::Abandoned,
                "mirror-rejoined",
                "follows another primary, and keeps its diverged data as a snapshot",
            ),
        };
        // No standby follows a rival of the same generation until this cluster has abandoned its own branch.
        let is_tied = entry.generation.is_some() && mirror.handover().is_some();
        if !mirror.follows() || marker != Marker::Abandoned || is_tied {
            self.stop_mirror(mirror).await?;
            (mirror.is_primary, mirror.lineage.marker) = (false, Some(marker));
        } else if let Some(point) = &mut mirror.applied {
            (point.is_diverged, mirror.diverged) = (true, Some(point.name.clone()));
        }
        self.mirror_event(Severity::Info, kind, &volume.name, message)
            .await
    }

    /// Rolls a standby back to its applied snapshot if it has been written since.
    async fn undo_update(
        &mut self,
        mirror: &Mirror,
        volume: &Volume,
        entry: &SwitchedVolume,
    ) -> ApplyResult<()> {
        let is_written =
            mirror.staged.is_some() || volume.restore.as_ref().is_some_and(|state| state.has_written);
        let Some(point) = mirror.applied.as_ref().filter(|_| mirror.follows() && is_written) else {
            return Ok(());
        };
        let Some(rollback) = entry
            .rollback
            .as_ref()
            .filter(|one| one.snapshot == point.snapshot)
        else {
            return Err(stale_placement(format!("standby {} was updated", volume.name)));
        };
        let snapshot = self.require_snapshot(point.snapshot).await?;
        self.roll_back_to(volume, rollback, &snapshot).await?;
        let state = RestoreState {
            job: None,
            previous: Some((point.snapshot, point.name.clone())),
            has_written: true,
        };
        self.set_restore_state(volume.row.volume, Some(&state)).await
    }

    /// Starts a branch. It continues from the applied backup, or with `own` from this cluster's snapshots up to that ID.
    pub(super) async fn promote(
        &mut self,
        mirror: &mut Mirror,
        volume: &Volume,
        own: Option<Uuid>,
    ) -> ApplyResult<()> {
        let cluster = cluster::cluster_id(self.conn).await?.unwrap_or_default();
        let mut parent = mirror.own_tip(cluster);
        let was_aside = mirror.lineage.is_aside;
        let mut origin = "its present content".to_owned();
        if let (None, Some(point)) = (own, &mirror.applied) {
            parent.clone_from(&point.record.description);
            origin = format!("backup {} of {}", parent.backup, parent.created);
        } else {
            // No backup is known to be an ancestor of content that is aside.
            if let Some(id) = own.filter(|_| !mirror.lineage.is_aside) {
                (parent.snapshot_id, parent.sequence) = (id, self.sequence().await?);
            }
            mirror.set_applied(None);
        }
        let generation = mirror
            .findings
            .generation
            .max(parent.lineage.generation())
            .saturating_add(1);
        let promotion = Promotion {
            generation,
            parent: parent.branch(),
            parent_snapshot: parent.snapshot_id,
            parent_sequence: parent.sequence,
            at: self.at.to_string(),
        };
        mirror.lineage = parent.lineage;
        let promotions = &mut mirror.lineage.promotions;
        promotions.push(promotion);
        promotions.drain(..promotions.len().saturating_sub(MAX_PROMOTIONS));
        (mirror.lineage.marker, mirror.lineage.is_aside) = (Some(Marker::Promoted), false);
        (mirror.is_primary, mirror.wants_promotion, mirror.error) = (true, false, None);
        (mirror.since, mirror.findings.generation) = (self.index, generation);
        let message = format!("is the primary of generation {generation}, and continues from {origin}");
        self.mirror_event(Severity::Warning, "mirror-promoted", &volume.name, &message)
            .await?;
        self.take_over_groups(mirror, cluster).await?;
        match &mirror.findings.configuration {
            // The configuration of this cluster is the newest already.
            Some(_) if parent.cluster_id == cluster && !was_aside => Ok(()),
            Some(published) => Box::pin(self.continue_schedules(published, (&mirror.remote, volume))).await,
            None => self.resume_backups(mirror, volume).await,
        }
    }
}

/// Returns whether the switch changes the mirror, or rejects it.
fn is_due(switch: Switch, mirror: &Mirror, volume: &Volume, has_new_conflict: bool) -> ApplyResult<bool> {
    let refuse = |state: &str| Err(volume.object().wrong_state(state));
    let allow = |intent| volume.ensure_may(intent).map(|()| true);
    let (has_conflict, is_aside) = (
        has_new_conflict || mirror.findings.conflict.is_some(),
        mirror.lineage.is_aside,
    );
    match switch {
        Switch::Rejoin if mirror.lineage.marker == Some(Marker::Abandoned) => Ok(false),
        Switch::Rejoin if mirror.follows() => Ok(has_conflict && mirror.followed().is_some()),
        Switch::Rejoin if mirror.is_standby() => Ok(true),
        Switch::Rejoin if is_aside => allow(Intent::RejoinAside),
        Switch::Force if is_aside && mirror.is_deleted => allow(Intent::PromoteAside),
        _ if is_aside => refuse(
            "may have been written without a promotion; run `storctl mirror rejoin`, or keep its present content \
             with `storctl mirror delete` and `storctl mirror promote --force`",
        ),
        Switch::Demote(successor) if !mirror.is_primary => {
            let marker = mirror
                .handover()
                .map_or(mirror.lineage.marker, |own| own.lineage.marker);
            Ok(mirror.wants_promotion
                || matches!(marker, Some(Marker::Demoted { successor: old }) if old != successor))
        }
        Switch::Demote(_) | Switch::Rejoin => allow(Intent::Demote),
        Switch::Promote if mirror.is_primary => Ok(false),
        Switch::Promote if mirror.follows() => Ok(!mirror.wants_promotion),
        Switch::Promote => refuse("is still making its final backup; wait, or promote it with --force"),
        // This outranks a rival that will never rejoin.
        Switch::Force if mirror.is_primary => Ok(has_conflict),
        Switch::Force if mirror.follows() && mirror.applied.is_none() => {
            refuse("has not applied a complete backup yet; wait, or promote the other volumes by name")
        }
        Switch::Force => allow(Intent::ForcePromotion),
    }
}

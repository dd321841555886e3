//! The creation and deletion of mirrors, and their effect on the snapshots and backups of their volumes.

use stor_api::objects::Severity;
use stor_backup::Description;
use stor_backup::lineage::{Alias, Group};
use stor_replication::ids::VolumeId;

use super::{CreateMirror, MAX_MIRRORS, Mirror};
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, query, statements};
use crate::feature_version::NAMED_CAUSES;
use crate::objects::mirror;
use crate::objects::snapshot::{self, Snapshot, SnapshotFilter, SnapshotPhase};
use crate::objects::volume::{self, Volume, VolumeFilter};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    /// `?` is a remote, or NULL for all.
    COUNT_MIRRORS = "SELECT COUNT(*) FROM mirrors WHERE remote = COALESCE(?, remote)";
    SET_MIRROR = "INSERT OR REPLACE INTO mirrors VALUES (?, ?, ?, ?)";
    HAS_REMAINS = "SELECT EXISTS (SELECT 1 FROM tombstones WHERE volume = ?1) \
        OR EXISTS (SELECT 1 FROM snapshots WHERE volume = ?1)";
}

impl Apply<'_> {
    pub(crate) async fn create_mirror(&mut self, request: &CreateMirror) -> ApplyResult {
        let CreateMirror {
            new,
            remote,
            source,
            max_age,
        } = request;
        self.require_remote(remote).await?;
        if let Some(volume) = volume::volume(self.conn, new.id).await? {
            let existing = mirror::of(self.conn, new.id).await?;
            let Some(mut mirror) =
                existing.filter(|one| !one.is_deleted && one.remote == *remote && volume.name == new.name)
            else {
                let state = format!(
                    "is this cluster's copy of {source}; create the mirror in another cluster, or run `storctl mirror rejoin {}`",
                    volume.name
                );
                return Err(volume.object().wrong_state(state));
            };
            if max_age.is_none() || mirror.max_age == *max_age {
                return Ok(Outcome::Unchanged);
            }
            mirror.max_age = *max_age;
            self.store_mirror(mirror).await?;
            return Ok(Outcome::Changed);
        }
        let object = Object::new(Kind::Volume, &new.name);
        if volume::volume_named(self.conn, &new.name).await?.is_some() {
            return Err(object.exists(format!("it is no standby of {source}")));
        }
        // A node would delete the new replicas in place of the old ones.
        if query(HAS_REMAINS, new.id).value(self.conn).await? {
            let state =
                format!("cannot be created until all nodes have removed the deleted copy of {source}");
            return Err(object.wrong_state(state));
        }
        self.require_mirror_slots(&new.name, 1).await?;
        self.create_volume(new).await?;
        let mirror = self.new_mirror(new.id, remote, source);
        self.store_mirror(Mirror {
            is_primary: false,
            max_age: *max_age,
            ..mirror
        })
        .await?;
        let message = format!("follows the backups of {source} in remote {remote}");
        self.mirror_event(Severity::Info, "mirror-created", &new.name, &message)
            .await?;
        Ok(Outcome::Created)
    }

    /// The mirror of a primary that was never promoted.
    pub(super) fn new_mirror(&self, volume: VolumeId, remote: &str, source: &str) -> Mirror {
        Mirror {
            volume: volume.0,
            remote: remote.to_owned(),
            source: source.to_owned(),
            is_primary: true,
            created: self.at.clone(),
            ..Mirror::default()
        }
    }

    pub(crate) async fn count_mirrors(&mut self, remote: Option<&str>) -> ApplyResult<u64> {
        Ok(query(COUNT_MIRRORS, remote).value(self.conn).await?)
    }

    pub(super) async fn require_mirror_slots(&mut self, name: &str, added: u64) -> ApplyResult<()> {
        if self.count_mirrors(None).await? + added <= MAX_MIRRORS as u64 {
            return Ok(());
        }
        let state = format!("cannot be created: a cluster has at most {MAX_MIRRORS} mirrors");
        Err(Object::new(Kind::Mirror, name).wrong_state(state))
    }

    pub(super) async fn deletable_mirror(&mut self, name: &str) -> ApplyResult<Mirror> {
        let missing = || Object::new(Kind::Mirror, name).not_found();
        let volume = self.volume_named(name).await?.ok_or_else(missing)?;
        let found = mirror::of(self.conn, volume.row.volume).await?;
        let mirror = found.filter(|one| !one.is_deleted).ok_or_else(missing)?;
        if !mirror.is_demoting() && mirror.handover().is_some() && self.feature_version >= NAMED_CAUSES {
            return Err(volume.object().wrong_state(format!(
                "was demoted, and has not received a backup from its new primary; run `storctl mirror promote {name}` in one \
                 cluster, and if that is another one, `storctl backup create {name} --remote {}` there",
                mirror.remote
            )));
        }
        // The final backup promises that the volume is not written again.
        if mirror.is_demoting() || mirror.handover().is_some() {
            return Err(volume.object().wrong_state(format!(
                "was demoted, and has no primary; run `storctl mirror promote {name}` in one cluster first"
            )));
        }
        Ok(mirror)
    }

    pub(crate) async fn delete_mirror(&mut self, name: &str) -> ApplyResult {
        let mut mirror = self.deletable_mirror(name).await?;
        self.stop_mirror(&mut mirror).await?;
        if mirror.is_standby() {
            // The snapshots now belong to the user.
            (mirror.applied, mirror.staged, mirror.lineage.is_aside) = (None, None, true);
        }
        (mirror.is_deleted, mirror.findings.conflict) = (true, None);
        self.store_mirror(mirror).await?;
        self.mirror_event(Severity::Info, "mirror-deleted", name, "is no longer mirrored")
            .await?;
        Ok(Outcome::Changed)
    }

    /// Cancels what the mirror is doing or about to do.
    pub(super) async fn stop_mirror(&mut self, mirror: &mut Mirror) -> ApplyResult<()> {
        if let Some(job) = mirror.job.take() {
            Box::pin(self.cancel_backup_job(job)).await?;
        }
        mirror.obsolete.extend(mirror.marker_snapshot.take());
        (mirror.lineage.marker, mirror.marker_group) = (None, None);
        (mirror.wants_promotion, mirror.error) = (false, None);
        Ok(())
    }

    /// Stops all writing from backups after a catalogue restore. A restore may have ended since the catalogue was
    /// saved, or a standby may have been promoted, and then the volume holds newer data.
    pub(crate) async fn stop_overwrites(&mut self) -> ApplyResult<()> {
        for volume in volume::volumes_matching(self.conn, VolumeFilter::Restoring).await? {
            if let Some(job) = volume.restore_job() {
                Box::pin(self.cancel_backup_job(job)).await?;
            }
            // Otherwise the user could not reach that data without discarding it.
            self.set_restore_state(volume.row.volume, None).await?;
            let message =
                "was being restored when the catalogue was saved; check its content before you use it";
            self.mirror_event(Severity::Warning, "restore-unverified", &volume.name, message)
                .await?;
        }
        for (mut mirror, _) in mirror::with_volumes(self.conn).await? {
            if mirror.is_standby() {
                mirror.marker_snapshot = None;
                self.stop_mirror(&mut mirror).await?;
                (mirror.staged, mirror.lineage.is_aside) = (None, true);
                mirror.obsolete.clear();
                self.store_mirror(mirror).await?;
            }
        }
        Ok(())
    }

    /// Stores a mirror, and deletes the snapshots that it no longer needs.
    pub(super) async fn store_mirror(&mut self, mut mirror: Mirror) -> ApplyResult<()> {
        for id in std::mem::take(&mut mirror.obsolete) {
            let found = snapshot::snapshot(self.conn, id).await?;
            if found.is_some_and(|one| one.phase != SnapshotPhase::Deleting) && !mirror.obsolete.contains(&id)
            {
                mirror.obsolete.push(id);
            }
        }
        mirror.revision = self.index;
        let values = (
            mirror.volume,
            Json(&mirror),
            (!mirror.is_deleted).then_some(&mirror.remote),
            mirror.is_standby(),
        );
        self.run(SET_MIRROR, values).await?;
        for id in mirror.obsolete {
            self.delete_snapshot_if_unused(id).await?;
        }
        Ok(())
    }

    pub(super) async fn mirror_event(
        &mut self,
        severity: Severity,
        kind: &str,
        name: &str,
        predicate: &str,
    ) -> ApplyResult<()> {
        let message = format!("Volume {name} {predicate}.");
        self.event(severity, kind, &Object::new(Kind::Volume, name), &message)
            .await
    }

    /// Says why a standby or a restore needs the snapshot.
    pub(crate) async fn overwrite_use(&mut self, snapshot: &Snapshot) -> ApplyResult<Option<&'static str>> {
        if let Some(mirror) = mirror::of(self.conn, snapshot.volume)
            .await?
            .filter(Mirror::is_standby)
        {
            let mut points = mirror.applied.iter().chain(&mirror.staged);
            return Ok(points
                .any(|point| point.snapshot == snapshot.id)
                .then_some("a promotion of the standby would continue from it"));
        }
        let volume = volume::volume(self.conn, snapshot.volume)
            .await?
            .filter(|one| !one.deletion_deferred);
        let is_previous = volume
            .and_then(|one| one.restore?.previous)
            .is_some_and(|(id, _)| id == snapshot.id);
        Ok(is_previous
            .then_some("it has the volume's only intact content until a restore or a rollback completes"))
    }

    /// Adds to a backup what a standby needs: its schedule, its group and its place among those of other clusters.
    pub(crate) async fn add_lineage(
        &mut self,
        snapshot: &Snapshot,
        description: &mut Description,
    ) -> ApplyResult<()> {
        if let Some(schedule) = self.schedule_of(description.run.as_ref()).await? {
            description.schedule = serde_json::to_value(schedule.spec).ok();
            let members = snapshot::snapshots(self.conn, SnapshotFilter::Group(snapshot.group)).await?;
            let volumes: Vec<_> = members.iter().map(|one| one.volume.0).collect();
            description.group = (volumes.len() > 1).then_some(Group {
                id: snapshot.group,
                volumes,
            });
        }
        let Some(mirror) = mirror::of(self.conn, snapshot.volume).await? else {
            return Ok(());
        };
        description.lineage = mirror.lineage;
        description.alias = mirror.applied.map(|point| Alias {
            origin: point.record.description.snapshot_id,
            local: point.snapshot.0,
        });
        if mirror.marker_snapshot == Some(snapshot.id) {
            description.group = mirror.marker_group;
        } else {
            description.lineage.marker = None;
            description.lineage.is_aside |= !mirror.is_primary || snapshot.queued < mirror.since;
        }
        Ok(())
    }

    /// Makes a volume a mirror when its backup has met another primary, so that the leader watches the conflict.
    pub(crate) async fn record_rival(&mut self, volume: &Volume, remote: &str) -> ApplyResult<()> {
        let mirror = match mirror::of(self.conn, volume.row.volume).await? {
            None => self.new_mirror(volume.row.volume, remote, &volume.name),
            Some(old) if old.is_deleted && old.is_primary => Mirror {
                is_deleted: false,
                remote: remote.to_owned(),
                ..old
            },
            Some(_) => return Ok(()),
        };
        self.store_mirror(mirror).await
    }
}

//! The name of a volume, and everything that holds a copy of it.
//!
//! Replicas, snapshots and backups belong to a volume by its ID, so no data moves. A remote stores each backup under
//! the name that its volume had then. The volume therefore remembers its former names.

use serde::{Deserialize, Serialize};
use stor_replication::ids::VolumeId;

use super::{Intent, Volume};
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Json, statements};
use crate::objects::annotation::{self, AnnotationKind};
use crate::objects::schedule::{self, Target};
use crate::objects::volume;
use crate::outcome::{Kind, Object, Outcome};

/// Maximum number of former names of a volume. A list of its backups asks the remote for each.
const MAX_FORMER_NAMES: usize = 8;

statements! {
    SET_NAME = "UPDATE volumes SET name = ?, revision = ? WHERE id = ?";
    SET_FORMER_NAMES = "UPDATE volumes SET former_names = ? WHERE id = ?";
    RENAME_SNAPSHOTS = "UPDATE snapshots SET volume_name = ? WHERE volume = ?";
    RETARGET_SCHEDULE = "UPDATE schedules SET spec = ?, revision = ? WHERE id = ?";
    RENAME_SCHEDULE_FAILURES = "UPDATE OR REPLACE schedule_failures SET volume_name = ?2 WHERE volume_name = ?1";
}

/// The arguments of [`crate::Action::RenameVolume`] and [`crate::Action::UndeleteVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NameVolume {
    /// Volume ID.
    pub volume: VolumeId,
    /// Expected revision.
    pub expect: Option<u64>,
    /// Its present name, for the audit log.
    pub from: String,
    /// Its new name.
    pub to: String,
}

impl Apply<'_> {
    pub(crate) async fn rename_volume(&mut self, args: &NameVolume) -> ApplyResult {
        let volume = self.require_volume(args.volume).await?;
        let (object, old) = (volume.object(), &volume.name);
        if *old == args.to && !volume.deletion_deferred {
            return Ok(Outcome::Unchanged);
        }
        expect_revision(&object, args.expect, volume.row.revision)?;
        volume.ensure_may(Intent::Rename)?;
        self.require_free_name(&args.to).await?;
        if annotation::annotation(self.conn, AnnotationKind::Volume, &args.to, None)
            .await?
            .is_some()
        {
            return Err(Object::new(Kind::Volume, &args.to).exists("the name is already in use"));
        }
        // A run goes through the volumes by name, and would skip this one or meet it twice.
        let schedules = schedule::schedules(self.conn).await?;
        if let Some(running) = schedules
            .iter()
            .find(|one| one.cursor.is_some() && one.covers_volume(&volume))
        {
            return Err(object.in_use(format!("schedule {} is running; retry in a moment", running.name)));
        }
        self.store_name(&volume, &args.to).await?;
        self.stash_annotations(&volume, true).await?;
        self.unstash_annotations(args.volume, &args.to).await?;
        self.leave_name(&volume, old, &args.to).await?;
        let message = format!("Volume {old} was renamed to {}.", args.to);
        self.info("volume-renamed", &Object::new(Kind::Volume, &args.to), &message)
            .await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn require_free_name(&mut self, name: &str) -> ApplyResult<()> {
        match volume::volume_named(self.conn, name).await? {
            Some(other) => Err(other.object().exists("the name is already in use")),
            None => Ok(()),
        }
    }

    /// Gives the volume and its snapshots another name.
    pub(super) async fn store_name(&mut self, volume: &Volume, name: &str) -> ApplyResult<()> {
        self.run(SET_NAME, (name, self.index, volume.row.volume)).await?;
        self.run(RENAME_SNAPSHOTS, (name, volume.row.volume)).await?;
        if let Some(owner) = &volume.row.owner {
            self.touch(owner).await?;
        }
        self.touch_replica_nodes(volume).await
    }

    /// Records that the volume was called `old`, and makes the schedules for that name follow it. They stay with
    /// another volume that has taken the name since.
    pub(super) async fn leave_name(&mut self, volume: &Volume, old: &str, new: &str) -> ApplyResult<()> {
        let mut former = volume.former_names.clone();
        former.retain(|name| name != old && name != new);
        former.push(old.to_owned());
        former.drain(..former.len().saturating_sub(MAX_FORMER_NAMES));
        self.run(SET_FORMER_NAMES, (Json(former), volume.row.volume))
            .await?;
        if volume::volume_named(self.conn, old).await?.is_some() {
            return Ok(());
        }
        for mut schedule in schedule::schedules(self.conn).await? {
            if schedule.spec.target == Target::Volume(old.to_owned()) {
                schedule.spec.target = Target::Volume(new.to_owned());
                self.run(RETARGET_SCHEDULE, (Json(&schedule.spec), self.index, schedule.id))
                    .await?;
            }
        }
        self.run(RENAME_SCHEDULE_FAILURES, (old, new)).await
    }
}

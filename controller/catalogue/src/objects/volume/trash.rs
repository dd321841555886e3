//! The trash: deleted volumes that keep their data and their snapshots for a time.
//!
//! A volume in the trash has a deferred deletion and a name that is derived from its ID. Its replicas are therefore
//! rebuilt, moved and counted like any others, and an ordinary deletion under that name purges it.
//!
//! A deletion that promises to keep the snapshots must keep their names too. Such a volume waits under its own name
//! until they are gone, and its time in the trash starts then.

use serde::{Deserialize, Serialize};
use sqlx::SqliteConnection;
use stor_api::name::linstor::DRBD_NAME_PROPERTY;
use stor_input::duration;

use super::{DELETION_DEFERRED, Intent, NameVolume, Volume, VolumePhase, volumes};
use crate::Time;
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Json, Loading, query, statements};
use crate::objects::snapshot::{self, SnapshotFilter};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    SET_TRASH = "UPDATE volumes SET trash = ?1, retired = ?1 IS NOT NULL, revision = ?2 WHERE id = ?3";
    SET_EXPENDABLE = "UPDATE volumes SET expendable = ?2 WHERE id = ?1 AND expendable <> ?2";
    SET_SNAPSHOTS_EXPENDABLE = "UPDATE snapshots SET expendable = ?2 WHERE volume = ?1 AND expendable <> ?2";
    TRASH_CLOCK = "SELECT trash_clock FROM cluster";
    AGE_TRASH = "UPDATE cluster SET trash_clock = trash_clock + ?";
    HAS_TRASH = "SELECT EXISTS (SELECT 1 FROM volumes WHERE trash IS NOT NULL) \
        OR EXISTS (SELECT 1 FROM overwritten) OR EXISTS (SELECT 1 FROM deleted_backups)";
    COUNT_TENANT_TRASH = "SELECT COUNT(*) FROM volumes WHERE trash IS NOT NULL AND +tenant = ? AND expendable = 0";
    COUNT_TRASHED_SNAPSHOTS = "SELECT COUNT(*) FROM volumes v CROSS JOIN snapshots s ON s.volume = v.id \
        WHERE v.trash IS NOT NULL AND v.trash ->> 'since' IS NOT NULL AND +v.tenant = ? AND v.expendable = 0";
    TRASH_IDS_EXPIRED = "SELECT id FROM volumes WHERE trash IS NOT NULL AND phase <> 'deleting' AND expendable = 0 \
        AND unixepoch(trash ->> '$.since.time', 'subsec') + (trash ->> 'keep_seconds') <= unixepoch(?, 'subsec')";
    pub(crate) HOLD_TRASH = "UPDATE volumes SET expendable = 0, \
        trash = json_remove(json_set(trash, '$.keep_seconds', NULL), '$.is_expendable') WHERE trash IS NOT NULL";
    pub(crate) HOLD_TRASHED_SNAPSHOTS = "UPDATE snapshots SET expendable = 0 WHERE expendable <> 0";
}

/// The deletion of a volume, while it can be undone. It is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Trash {
    /// The name that the volume had.
    pub name: String,
    /// When it was deleted.
    pub deleted: Time,
    /// How long it is kept. `None` keeps it until a user purges it.
    pub keep_seconds: Option<u64>,
    /// When that time began. `None` while the volume waits for its snapshots under its own name.
    pub since: Option<TrashTime>,
    /// Nobody has asked for the trash; see [`crate::expendable`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_expendable: bool,
}

/// A point in time by two clocks. A wrong wall clock alone must not empty the trash.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TrashTime {
    /// The leader's wall clock.
    pub time: Time,
    /// The value of [`trash_clock`].
    pub clock: u64,
}

/// What a deletion says about the volume's snapshots.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WithSnapshots {
    /// The volume must have none.
    Refuse,
    /// They are deleted with the volume.
    Delete,
    /// They stay usable.
    Keep,
}

/// The arguments of [`crate::Action::TrashVolume`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TrashVolume {
    /// Volume name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
    /// How long the volume is kept, unless an earlier deletion has decided that.
    pub keep_seconds: u64,
    /// What happens to its snapshots.
    pub snapshots: WithSnapshots,
    /// See [`Trash::is_expendable`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_expendable: bool,
}

impl Volume {
    /// Whether the volume is in the trash and has given up its name. Lists omit it.
    pub fn is_hidden(&self) -> bool {
        self.trash.as_ref().is_some_and(|trash| trash.since.is_some())
    }

    /// Whether the volume is in the default trash, where it must be in nobody's way.
    pub fn is_expendable(&self) -> bool {
        self.expendable.is_some()
    }

    /// A valid name that shows the former one.
    fn name_in_trash(&self) -> String {
        let start: String = self.name.chars().take(42).collect();
        let id = self.row.volume.0.as_u128() & 0xffff_ffff_ffff;
        format!("{}.deleted-{id:012x}", start.trim_end_matches(['-', '.']))
    }
}

/// The seconds that leaders have counted on their monotonic clocks. `None` if the trash is empty.
pub fn trash_clock(conn: &mut SqliteConnection) -> Loading<'_, Option<u64>> {
    Box::pin(async move {
        if !query(HAS_TRASH, ()).value::<bool>(conn).await? {
            return Ok(None);
        }
        query(TRASH_CLOCK, ()).optional_value(conn).await
    })
}

/// Loads the volumes whose time in the trash has ended by both the wall clock `now` and the trash's `clock`.
/// The default trash is left out.
pub fn expired_trash<'a>(
    conn: &'a mut SqliteConnection,
    now: &'a Time,
    clock: u64,
) -> Loading<'a, Vec<Volume>> {
    Box::pin(async move {
        let ids: Vec<String> = query(TRASH_IDS_EXPIRED, now).values(conn).await?;
        let mut found = volumes(conn, &ids).await?;
        let due = |trash: &Trash| Some(trash.since.as_ref()?.clock + trash.keep_seconds?);
        found.retain(|volume| {
            volume
                .trash
                .as_deref()
                .and_then(due)
                .is_some_and(|due| due <= clock)
        });
        Ok(found)
    })
}

impl Apply<'_> {
    pub(crate) async fn trash_volume(&mut self, args: &TrashVolume) -> ApplyResult {
        let (volume, object) = self.volume_to_change(&args.name, None).await?;
        if volume.phase == VolumePhase::Deleting {
            return Ok(Outcome::Unchanged);
        }
        if volume.is_hidden() {
            let state = format!(
                "is already in the trash; to delete it for good: storctl volume purge {}",
                args.name
            );
            return Err(object.wrong_state(state));
        }
        expect_revision(&object, args.expect, volume.row.revision)?;
        volume.ensure_may(Intent::Delete)?;
        let waits = match args.snapshots {
            WithSnapshots::Refuse => self.ensure_no_live_snapshots(&volume).await.map(|_| false)?,
            WithSnapshots::Delete => false,
            WithSnapshots::Keep => {
                let disposable = self.disposable_snapshots(&volume).await?;
                let all = snapshot::snapshots(self.conn, SnapshotFilter::Volume(volume.row.volume)).await?;
                all.iter()
                    .any(|one| one.is_live() && !disposable.contains(&one.id))
            }
        };
        if waits && volume.trash.is_some() {
            return Ok(Outcome::Unchanged);
        }
        let hidden_name = volume.name_in_trash();
        self.require_free_name(&hidden_name).await?;
        let mut trash = volume.trash.as_deref().cloned().unwrap_or_else(|| Trash {
            name: volume.name.clone(),
            deleted: self.at.clone(),
            keep_seconds: Some(args.keep_seconds),
            since: None,
            is_expendable: args.is_expendable,
        });
        let (kind, state) = if waits {
            ("volume-retired", DELETION_DEFERRED.to_owned())
        } else {
            trash.since = Some(self.trash_time().await?);
            if trash.is_expendable {
                self.set_expendable(&volume, self.index).await?;
            }
            self.store_name(&volume, &hidden_name).await?;
            self.stash_annotations(&volume, false).await?;
            let time = trash.keep_seconds.map(duration::exact);
            let time = time.map_or_else(String::new, |time| format!(" for {time}"));
            (
                "volume-trashed",
                format!("was moved to the trash{time}, as {hidden_name}"),
            )
        };
        self.run(SET_TRASH, (Json(&trash), self.index, volume.row.volume))
            .await?;
        self.info(kind, &object, &format!("Volume {} {state}.", args.name))
            .await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn undelete_volume(&mut self, args: &NameVolume) -> ApplyResult {
        let volume = self.require_volume(args.volume).await?;
        let (object, id, name) = (volume.object(), args.volume, &args.to);
        volume.ensure_may(Intent::Undelete)?;
        let Some(trash) = &volume.trash else {
            if volume.name == *name && !volume.deletion_deferred {
                return Ok(Outcome::Unchanged);
            }
            return Err(object.wrong_state("is not in the trash"));
        };
        expect_revision(&object, args.expect, volume.row.revision)?;
        if !volume.is_hidden() && volume.name != *name {
            let state =
                "is kept for its snapshots, whose users know it by this name; undelete it without a new name";
            return Err(object.wrong_state(state));
        }
        if volume.is_hidden() {
            self.require_free_name(name).await?;
            self.require_room_for_annotation(&volume, name).await?;
        }
        if volume.is_expendable() {
            let size = volume.row.size.max(volume.grow_to.unwrap_or(0));
            self.check_quota(volume.spec.tenant.as_deref(), (1, size), &[])
                .await?;
        }
        self.run(SET_TRASH, (None::<&str>, self.index, id)).await?;
        self.set_expendable(&volume, 0).await?;
        self.store_name(&volume, name).await?;
        if trash.name != *name {
            // LINSTOR's clients know a volume only by its own name.
            self.drop_stashed_definition(id).await?;
            let mut properties = volume.properties.clone();
            properties.remove(DRBD_NAME_PROPERTY);
            self.store_properties(id, &properties).await?;
            self.leave_name(&volume, &trash.name, name).await?;
        }
        self.unstash_annotations(id, name).await?;
        let message = format!("Volume {} was taken out of the trash as {name}.", trash.name);
        self.info("volume-undeleted", &Object::new(Kind::Volume, name), &message)
            .await?;
        Ok(Outcome::Changed)
    }

    async fn set_expendable(&mut self, volume: &Volume, since: u64) -> ApplyResult<()> {
        for statement in [SET_EXPENDABLE, SET_SNAPSHOTS_EXPENDABLE] {
            self.run(statement, (volume.row.volume, since)).await?;
        }
        Ok(())
    }

    /// The time of this command.
    pub(crate) async fn trash_time(&mut self) -> ApplyResult<TrashTime> {
        let clock = query(TRASH_CLOCK, ()).optional_value(self.conn).await?;
        Ok(TrashTime {
            time: self.at.clone(),
            clock: clock.unwrap_or(0),
        })
    }

    pub(crate) async fn age_trash(&mut self, seconds: u64) -> ApplyResult {
        self.run(AGE_TRASH, seconds).await?;
        Ok(Outcome::Changed)
    }

    /// The end of a rejection that counts a tenant's volumes, which the user may not find in the list.
    pub(crate) async fn mention_trash(&mut self, tenant: &str) -> ApplyResult<String> {
        self.mention(COUNT_TENANT_TRASH, tenant).await
    }

    /// The same for its snapshots.
    pub(crate) async fn mention_trashed_snapshots(&mut self, tenant: &str) -> ApplyResult<String> {
        self.mention(COUNT_TRASHED_SNAPSHOTS, tenant).await
    }

    async fn mention(&mut self, statement: &'static str, tenant: &str) -> ApplyResult<String> {
        Ok(match query(statement, tenant).value::<u64>(self.conn).await? {
            0 => String::new(),
            count => format!(", with {count} in the trash (storctl volume list --deleted)"),
        })
    }
}

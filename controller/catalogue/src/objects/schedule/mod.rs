//! Stored snapshot schedules and their queries.
//!
//! A snapshot's row holds the ID of the schedule that created it. Only that ID makes it the schedule's own, so
//! neither a similar snapshot name nor a recreated schedule can cause its deletion.

mod checks;
mod commands;
mod life_cycle;
mod run;

use std::collections::{BTreeMap, BTreeSet};

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_api::objects::{CATALOGUE_VOLUME, COPY_OF_PROPERTY, SCHEDULE_PROPERTY};
use stor_replication::ids::SnapshotId;
use uuid::Uuid;

use crate::Time;
use crate::db::{Json, Loading, Result, from_columns, json, malformed, query, statements, uuid};
use crate::objects::checksums::Loss;
use crate::objects::snapshot::{SnapshotFilter, snapshots};
use crate::objects::volume::{self, Volume};
pub(crate) use checks::*;
pub use commands::*;
use life_cycle::{group_too_large, object, wrong_state};

/// Maximum number of schedules. The leader examines all of them every second.
pub const MAX_SCHEDULES: usize = 256;
/// Maximum length of a schedule's name. The name of each of its snapshots adds `-YYYYMMDD-HHMM`.
pub const MAX_NAME: usize = stor_api::name::MAX_NAME - "-YYYYMMDD-HHMM".len();

statements! {
    /// `?1` is a name, or NULL for all schedules.
    SCHEDULES = "SELECT id, name, spec, created, revision, COALESCE(run, 'null') AS run, cursor, replanned, \
        rewinds, rewound_from, unconfirmed, \
        (SELECT substr(id, -4) FROM cluster, mirrors WHERE remote = spec ->> 'remote' AND standby = 0) AS site FROM schedules \
        WHERE ?1 IS NULL OR name = ?1 ORDER BY name";
    /// The parameters are the cursor, a class, a JSON object of required properties, the limit, a volume name, and
    /// the key and value of the property that adds a volume. Two of class, properties and volume name are NULL.
    SCHEDULE_VOLUMES = "SELECT v.name FROM volumes v WHERE v.name > ?1 AND v.retired = 0 AND v.view_ends IS NULL \
        AND (v.fill IS NULL OR v.epoch > 0) \
        AND (v.phase = 'available' OR v.phase = 'creating' AND v.former IS NOT NULL) \
        AND (v.class = ?2 AND COALESCE(v.properties ->> '$.\"stor/copy-of\"', v.name) = v.name \
        OR ?3 IS NOT NULL AND NOT EXISTS (SELECT 1 FROM json_each(?3) w WHERE NOT EXISTS (\
        SELECT 1 FROM json_each(v.properties) p WHERE p.key = w.key AND p.value = w.value)) \
        OR EXISTS (SELECT 1 FROM json_each(v.properties) p WHERE p.key = ?6 AND p.value = ?7)) \
        UNION SELECT ?5 WHERE ?5 > ?1 ORDER BY 1 LIMIT ?4";
    COUNT_SCHEDULE_SNAPSHOTS = "SELECT COUNT(*) FROM snapshots WHERE schedule = ? AND phase = 'ready'";
    COUNT_SCHEDULED_IN_FLIGHT = "SELECT COUNT(*) FILTER (WHERE phase = 'creating'), \
        COUNT(*) FILTER (WHERE phase IN ('creating', 'taken')) FROM snapshots WHERE prune_pending = 1";
    PRUNE_PENDING = "SELECT schedule, id FROM snapshots WHERE prune_pending = 1 AND phase IN ('ready', 'failed') \
        ORDER BY queued LIMIT ?";
    SNAPSHOT_SERIES = "SELECT s.id, s.name, s.planned, s.phase, EXISTS (SELECT 1 FROM snapshot_copies c \
        WHERE c.snapshot = s.id AND c.phase <> 'deleting') AS has_replicas, s.lost <> '[]' \
        OR EXISTS (SELECT 1 FROM snapshot_checks k WHERE k.snapshot = s.id AND k.damaged > 0) AS has_damage \
        FROM snapshots t JOIN snapshots s ON s.schedule = t.schedule AND s.volume = t.volume \
        WHERE t.id = ? AND s.phase <> 'deleting' ORDER BY s.queued DESC";
    SCHEDULE_FAILURES = "SELECT volume_name, planned, reason, \
        (SELECT COUNT(*) FROM schedule_failures WHERE schedule = ?1) AS total \
        FROM schedule_failures WHERE schedule = ?1 ORDER BY volume_name LIMIT ?2";
    HAS_UNFINISHED_WORK = "SELECT EXISTS (SELECT 1 FROM snapshots INDEXED BY snapshots_prune_pending \
        WHERE prune_pending = 1 AND schedule = ?1 AND phase IN ('creating', 'taken')) \
        OR EXISTS (SELECT 1 FROM backup_jobs WHERE schedule = ?1 AND ended IS NULL AND kind <> 'delete')";
}

/// A schedule with the progress of its latest run.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Schedule {
    /// Schedule ID. A recreated schedule has another one.
    pub id: Uuid,
    /// Schedule name.
    pub name: String,
    /// The requested settings.
    pub spec: StoredScheduleSpec,
    /// Creation time. No run is planned before it.
    pub created: Time,
    /// Index of the log entry that created or last changed the schedule. Runs do not change it.
    pub revision: u64,
    /// The latest run. It is recorded before its first snapshot is requested.
    pub run: Option<ScheduleRun>,
    /// While the run has volumes left, the name after which it continues.
    pub cursor: Option<String>,
    /// When the schedule was last resumed or given other times. No run is planned before it.
    pub replanned: Option<Time>,
    /// How often the schedule was taken back from a time in the future.
    pub rewinds: u32,
    /// The latest planned time from which it was taken back. Runs up to that time may repeat an earlier one.
    pub rewound_from: i64,
    /// Its retention comes from a restored catalogue and may be out of date, so it deletes nothing.
    pub is_unconfirmed: bool,
    /// The end of the cluster's ID, if another cluster may back up the same volume to the schedule's remote.
    pub site: Option<String>,
}

impl Schedule {
    /// [`Self::covers`] for a row.
    pub fn covers_volume(&self, volume: &Volume) -> bool {
        volume.view_ends.is_none()
            && self.covers(&volume.name, volume.spec.class.as_deref(), &volume.properties)
    }

    /// Whether the target is this volume or its class. That is the decision of an operator, whereas a tenant sets the
    /// properties of its volumes.
    pub fn names(&self, name: &str, class: Option<&str>) -> bool {
        match &self.spec.target {
            Target::Volume(volume) => volume == name,
            Target::Class(wanted) => class == Some(wanted),
            Target::Selector(_) | Target::Catalogue => false,
        }
    }

    /// Whether a volume belongs to the schedule, by the same rule as in [`target_volumes`].
    pub fn covers(&self, name: &str, class: Option<&str>, properties: &BTreeMap<String, String>) -> bool {
        let is_targeted = match &self.spec.target {
            Target::Class(_)
                if properties
                    .get(COPY_OF_PROPERTY)
                    .is_some_and(|source| source != name) =>
            {
                false
            }
            Target::Volume(_) | Target::Class(_) => self.names(name, class),
            Target::Selector(terms) => terms
                .iter()
                .all(|(key, value)| properties.get(key) == Some(value)),
            Target::Catalogue => return false,
        };
        is_targeted || properties.get(SCHEDULE_PROPERTY) == Some(&self.name)
    }
}

impl FromRow<'_, SqliteRow> for Schedule {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            id: uuid(row, "id")?,
            name: row.try_get("name")?,
            spec: json(row, "spec")?,
            created: row.try_get("created")?,
            revision: row.try_get("revision")?,
            run: json(row, "run")?,
            cursor: row.try_get("cursor")?,
            replanned: row.try_get("replanned")?,
            rewinds: row.try_get("rewinds")?,
            rewound_from: row.try_get("rewound_from")?,
            is_unconfirmed: row.try_get("unconfirmed")?,
            site: row.try_get("site")?,
        })
    }
}

/// A volume whose latest scheduled snapshot failed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VolumeFailure {
    /// Volume name.
    pub volume_name: String,
    /// The planned time of the run, in Unix seconds.
    pub planned: i64,
    /// Why the volume has no snapshot of that run.
    pub reason: String,
    /// Number of failed volumes of the schedule, including those that were not loaded.
    pub total: u64,
}

from_columns! { VolumeFailure: volume_name, planned, reason, total }

/// A snapshot or a backup that a schedule owns and that is not being deleted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OwnedSnapshot {
    /// Snapshot ID.
    pub id: SnapshotId,
    /// The planned time of its run, in Unix seconds. It gives the calendar period, but not the order.
    pub planned: i64,
    /// What the snapshot holds.
    pub content: Content,
    /// A user has requested its run.
    pub is_requested: bool,
}

/// Whether a run that gives its snapshots this name was requested. Only then does the name end with seconds.
pub fn is_requested(name: &str) -> bool {
    name.rsplit_once('-')
        .is_some_and(|(_, time)| time.len() == "HHMMSS".len())
}

impl OwnedSnapshot {
    /// The first snapshot among `all`, which are ordered newest first, that makes it safe to delete `self`. Data is given
    /// up only for newer data that has every good sector of it, so neither the newest good snapshot nor the last copy of
    /// a sector has a successor.
    pub fn successor<'a>(&self, all: &'a [Self]) -> Option<&'a Self> {
        let replaces = |newer: &&Self| match (&self.content, &newer.content) {
            (Content::Pending, _) => false,
            (Content::Empty, _) | (_, Content::Good) => true,
            (Content::Damaged(own), Content::Damaged(other)) => other.is_within(own),
            (Content::Good | Content::Uncertain | Content::Damaged(_), _) => false,
        };
        all.iter().take_while(|other| other.id != self.id).find(replaces)
    }
}

impl FromRow<'_, SqliteRow> for OwnedSnapshot {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        let content = match (row.try_get("phase")?, row.try_get("has_replicas")?) {
            ("creating" | "taken", _) => Content::Pending,
            ("ready", _) => Content::Good,
            ("failed", true) => Content::Uncertain,
            ("failed", false) => Content::Empty,
            (other, _) => return Err(malformed("phase", other)),
        };
        Ok(Self {
            id: SnapshotId(uuid(row, "id")?),
            planned: row.try_get("planned")?,
            content,
            is_requested: is_requested(row.try_get("name")?),
        })
    }
}

/// The state of a snapshot, as far as retention depends on it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Content {
    /// The snapshot is being created.
    Pending,
    /// The snapshot is ready.
    Good,
    /// The snapshot is ready, but lacks some sectors.
    Damaged(Loss),
    /// The snapshot is marked as failed, but has replicas that may be complete.
    Uncertain,
    /// The snapshot has failed and holds no data.
    Empty,
}

/// Loads all schedules, ordered by name.
pub fn schedules(conn: &mut SqliteConnection) -> Loading<'_, Vec<Schedule>> {
    query(SCHEDULES, None::<&str>).all(conn)
}

/// Loads a schedule by name.
pub fn named<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Schedule>> {
    query(SCHEDULES, name).optional(conn)
}

/// Loads up to `limit` names of a schedule's volumes that sort after `after`: those of its target, and those that
/// name the schedule in a property. Volumes that are new or being deleted are omitted. A target that is one volume
/// is always included, so that its absence is reported.
pub fn target_volumes<'a>(
    conn: &'a mut SqliteConnection,
    (schedule, target): (&'a str, &'a Target),
    after: &'a str,
    limit: u64,
) -> Loading<'a, Vec<String>> {
    Box::pin(async move {
        let (volume, class, selector) = match target {
            Target::Catalogue => {
                return Ok(Vec::from_iter(
                    after.is_empty().then(|| CATALOGUE_VOLUME.to_owned()),
                ));
            }
            Target::Volume(name) => (Some(name), None, None),
            Target::Class(class) => (None, Some(class), None),
            Target::Selector(properties) => (None, None, Some(Json(properties))),
        };
        let values = (after, class, selector, limit, volume, SCHEDULE_PROPERTY, schedule);
        query(SCHEDULE_VOLUMES, values).values(conn).await
    })
}

/// Whether a run would find no volume.
pub fn matches_nothing<'a>(conn: &'a mut SqliteConnection, schedule: &'a Schedule) -> Loading<'a, bool> {
    Box::pin(async move {
        let target = &schedule.spec.target;
        let missing = match target {
            Target::Volume(name) if volume::volume_named(conn, name).await?.is_some() => return Ok(false),
            Target::Volume(name) => Some(name),
            Target::Class(_) | Target::Selector(_) | Target::Catalogue => None,
        };
        let names = target_volumes(conn, (&schedule.name, target), "", 2).await?;
        Ok(names.iter().all(|name| Some(name) == missing))
    })
}

/// Whether a run has volumes left, or unfinished snapshots, backups or verifications.
pub fn is_running<'a>(conn: &'a mut SqliteConnection, schedule: &'a Schedule) -> Loading<'a, bool> {
    Box::pin(async move {
        if schedule.cursor.is_some() {
            return Ok(true);
        }
        query(HAS_UNFINISHED_WORK, schedule.id).value(conn).await
    })
}

/// Loads up to `limit` failed volumes of a schedule, ordered by name.
pub fn failures(conn: &mut SqliteConnection, schedule: Uuid, limit: u64) -> Loading<'_, Vec<VolumeFailure>> {
    query(SCHEDULE_FAILURES, (schedule, limit)).all(conn)
}

/// Counts the ready snapshots that a schedule owns.
pub fn count_snapshots(conn: &mut SqliteConnection, schedule: Uuid) -> Loading<'_, u64> {
    query(COUNT_SCHEDULE_SNAPSHOTS, schedule).value(conn)
}

/// Counts the snapshots of all schedules that have not been taken yet, and those that are not ready yet.
pub fn count_in_flight(conn: &mut SqliteConnection) -> Loading<'_, (u64, u64)> {
    query(COUNT_SCHEDULED_IN_FLIGHT, ()).one(conn)
}

/// Loads up to `limit` finished snapshots after which retention has not been applied yet, oldest first, each with
/// the ID of its schedule.
pub fn prune_pending(conn: &mut SqliteConnection, limit: u64) -> Loading<'_, Vec<(Uuid, SnapshotId)>> {
    Box::pin(async move {
        let ids = |row: &SqliteRow| Ok((uuid(row, "schedule")?, SnapshotId(uuid(row, "id")?)));
        query(PRUNE_PENDING, limit)
            .rows(conn)
            .await?
            .iter()
            .map(ids)
            .collect()
    })
}

/// Loads the snapshots with the same schedule ID and volume ID as `snapshot`, newest first.
pub fn series_of(conn: &mut SqliteConnection, snapshot: SnapshotId) -> Loading<'_, Vec<OwnedSnapshot>> {
    Box::pin(async move {
        let (mut series, mut suspects) = (Vec::new(), BTreeSet::new());
        for row in query(SNAPSHOT_SERIES, snapshot).rows(conn).await? {
            let one = OwnedSnapshot::from_row(&row)?;
            if one.content == Content::Good && row.try_get("has_damage")? {
                suspects.insert(one.id);
            }
            series.push(one);
        }
        // Commands are applied by this list, so every controller must see the same one.
        if suspects.is_empty() {
            return Ok(series);
        }
        let suspects = snapshots(conn, SnapshotFilter::Listed(&suspects)).await?;
        let mut losses: BTreeMap<_, _> = suspects
            .iter()
            .filter_map(|one| Some((one.id, one.loss()?)))
            .collect();
        for one in &mut series {
            if let Some(loss) = losses.remove(&one.id) {
                one.content = Content::Damaged(loss);
            }
        }
        Ok(series)
    })
}

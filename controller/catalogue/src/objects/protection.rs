//! The rows that say what protects a volume name, and the record of the names that have had scheduled backups.
//!
//! The rows are small, because the change of a schedule or a class is compared for every volume.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_replication::ids::VolumeId;
use uuid::Uuid;

use crate::context::{Apply, ApplyResult};
use crate::db::{Json, Loading, Result, json, query, statements, uuid};
use crate::objects::schedule::{self, Schedule};
use crate::objects::{class, remote};
use crate::outcome::Outcome;

/// Number of names without a volume that stay recorded.
const MAX_UNUSED_NAMES: u32 = 1000;
/// Those names are trimmed at every log index that is a multiple of this, because that reads all names.
const TRIM_INTERVAL: u64 = 64;

statements! {
    /// `?` is a JSON list of ids.
    HOLDERS = "SELECT v.id, v.name, v.class, v.tenant, v.properties, v.protected, \
        v.retired OR v.phase = 'deleting' AS is_deleted, \
        EXISTS (SELECT 1 FROM mirrors WHERE volume = v.id AND remote IS NOT NULL) AS is_mirrored, \
        (SELECT COUNT(*) FROM replicas WHERE volume = v.id AND in_sync AND NOT leaving) AS good_replicas, \
        (SELECT COUNT(*) FROM replicas r WHERE volume = v.id AND NOT leaving AND NOT EXISTS (\
        SELECT 1 FROM replicas WHERE volume = v.id AND replaces = r.replica AND NOT leaving)) AS replicas \
        FROM volumes v WHERE v.id IN (SELECT value FROM json_each(?))";
    /// The volumes that were called `?1`: renamed ones by their ID, and then those in a trash that a user has
    /// asked for.
    FORMER_HOLDERS = "SELECT id FROM volumes v INDEXED BY volumes_renamed WHERE former_names <> '[]' AND retired = 0 \
        AND EXISTS (SELECT 1 FROM json_each(v.former_names) WHERE value = ?1) \
        UNION ALL SELECT id FROM volumes INDEXED BY volumes_trash WHERE trash IS NOT NULL AND trash ->> 'name' = ?1 \
        AND expendable = 0";
    /// The volumes that have the former name of another one. A user can say that a volume needs no standby.
    SUCCESSIONS = "SELECT f.id AS former, f.name AS former_name, v.id, v.name FROM (\
        SELECT r.id, r.name, r.tenant, n.value AS was FROM volumes r INDEXED BY volumes_renamed, json_each(r.former_names) n \
        WHERE former_names <> '[]' UNION ALL \
        SELECT id, name, tenant, trash ->> 'name' FROM volumes INDEXED BY volumes_trash WHERE trash IS NOT NULL) f \
        CROSS JOIN volumes v ON v.name = f.was WHERE v.id <> f.id AND v.retired = 0 AND v.tenant IS f.tenant \
        AND v.properties ->> '$.\"stor/standby\"' IS NOT 'none'";
    BACKED_UP_HOLDERS = "SELECT v.id FROM backed_up_names n CROSS JOIN volumes v ON v.name = n.name \
        WHERE v.tenant IS n.tenant AND NOT EXISTS (SELECT 1 FROM mirrors WHERE volume = v.id AND standby)";
    RECORD_NAME = "INSERT OR REPLACE INTO backed_up_names VALUES (?, ?, ?, ?)";
    TRIM_NAMES = "DELETE FROM backed_up_names WHERE name IN (SELECT name FROM backed_up_names n \
        WHERE NOT EXISTS (SELECT 1 FROM volumes WHERE name = n.name) ORDER BY revision DESC, name LIMIT -1 OFFSET ?)";
    HAS_NAME = "SELECT EXISTS (SELECT 1 FROM backed_up_names WHERE name = ?)";
    FORGET_NAME = "DELETE FROM backed_up_names WHERE name = ?";
    pub(crate) FORGET_NAMES_OF_SCHEDULE = "DELETE FROM backed_up_names WHERE schedule = ?";
}

/// A volume as the holder of a name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Holder {
    /// Volume ID.
    pub id: VolumeId,
    /// Volume name.
    pub name: String,
    /// Its class.
    pub class: Option<String>,
    /// Its owner.
    pub tenant: Option<String>,
    /// Its properties.
    pub properties: BTreeMap<String, String>,
    /// It can be neither deleted nor rolled back.
    pub protected: bool,
    /// See [`crate::volume::Volume::is_deleted`].
    pub is_deleted: bool,
    /// It has a mirror.
    pub is_mirrored: bool,
    /// Its in-sync replicas that are not being removed.
    pub good_replicas: u32,
    /// The replicas that it has when its moves and removals have ended.
    pub replicas: u32,
}

impl FromRow<'_, SqliteRow> for Holder {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            id: VolumeId(uuid(row, "id")?),
            name: row.try_get("name")?,
            class: row.try_get("class")?,
            tenant: row.try_get("tenant")?,
            properties: json(row, "properties")?,
            protected: row.try_get("protected")?,
            is_deleted: row.try_get("is_deleted")?,
            is_mirrored: row.try_get("is_mirrored")?,
            good_replicas: row.try_get("good_replicas")?,
            replicas: row.try_get("replicas")?,
        })
    }
}

/// A name that has passed from one volume to another.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Succession {
    /// The ID of the volume that had it.
    pub former: Uuid,
    /// What that volume is called now.
    pub former_name: String,
    /// The ID of the volume that has it.
    pub id: Uuid,
    /// The name.
    pub name: String,
}

impl FromRow<'_, SqliteRow> for Succession {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            former: uuid(row, "former")?,
            former_name: row.try_get("former_name")?,
            id: uuid(row, "id")?,
            name: row.try_get("name")?,
        })
    }
}

/// The settings that protect many volumes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Rules {
    /// All schedules.
    pub schedules: Vec<Schedule>,
    /// The seconds in the trash, by class.
    pub keep_deleted: BTreeMap<String, u64>,
    /// The tenants that may use each remote.
    pub grants: BTreeMap<String, BTreeSet<String>>,
}

/// The rules and some volumes at one point of the log.
#[derive(Debug, Default)]
pub struct State {
    /// The rules.
    pub rules: Rules,
    /// The volumes.
    pub holders: Vec<Holder>,
}

/// Loads the rules.
pub fn rules(conn: &mut SqliteConnection) -> Loading<'_, Rules> {
    Box::pin(async move {
        let classes = class::classes_page(conn, "", u64::MAX).await?.into_iter();
        let remotes = remote::remotes(conn).await?.into_iter();
        Ok(Rules {
            schedules: schedule::schedules(conn).await?,
            keep_deleted: classes
                .filter_map(|one| Some((one.spec.name, one.spec.keep_deleted?)))
                .collect(),
            grants: remotes.map(|one| (one.spec.name, one.spec.tenants)).collect(),
        })
    })
}

/// Loads the volumes with these IDs.
pub fn holders<'a>(conn: &'a mut SqliteConnection, ids: &BTreeSet<VolumeId>) -> Loading<'a, Vec<Holder>> {
    query(HOLDERS, Json(ids)).all(conn)
}

/// Loads the volumes that have given up `name` by a rename, or are in the trash.
pub fn former_holders<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Vec<Holder>> {
    Box::pin(async move {
        let ids: Vec<String> = query(FORMER_HOLDERS, name).values(conn).await?;
        query(HOLDERS, Json(ids)).all(conn).await
    })
}

/// Loads the names whose former volumes still exist, renamed or in the trash.
pub fn successions(conn: &mut SqliteConnection) -> Loading<'_, Vec<Succession>> {
    query(SUCCESSIONS, ()).all(conn)
}

/// Loads the volumes whose names a schedule has backed up, without the standbys.
pub fn backed_up(conn: &mut SqliteConnection) -> Loading<'_, Vec<Holder>> {
    Box::pin(async move {
        let ids: Vec<String> = query(BACKED_UP_HOLDERS, ()).values(conn).await?;
        query(HOLDERS, Json(ids)).all(conn).await
    })
}

impl Apply<'_> {
    /// Records that `schedule` has backed up the volume `name` of `tenant`.
    pub(crate) async fn record_backed_up_name(
        &mut self,
        (name, tenant): (&str, Option<&str>),
        schedule: Uuid,
    ) -> ApplyResult<()> {
        if self.index.is_multiple_of(TRIM_INTERVAL) {
            self.run(TRIM_NAMES, MAX_UNUSED_NAMES).await?;
        }
        self.run(RECORD_NAME, (name, tenant, schedule, self.index)).await
    }

    pub(crate) async fn accept_no_backups(&mut self, name: &str) -> ApplyResult {
        let (_, object) = self.volume_to_change(name, None).await?;
        if !query(HAS_NAME, name).value::<bool>(self.conn).await? {
            return Ok(Outcome::Unchanged);
        }
        self.run(FORGET_NAME, name).await?;
        let message = format!("A user has accepted that no schedule backs up volume {name}.");
        self.info("volume-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}

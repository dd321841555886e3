//! Classes, which are templates for volumes.

mod change;

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};

use crate::context::{Apply, ApplyResult};
use crate::db::{Loading, Result, json, query, statements};
use crate::objects::volume::RateLimits;
use crate::outcome::{Kind, Object};

pub(crate) use change::*;

statements! {
    TENANT_VOLUMES_BY_CLASS = "SELECT class, COUNT(*) FROM volumes WHERE tenant = ? AND class IS NOT NULL \
        AND expendable = 0 GROUP BY class";
    CLASSES_PAGE = "SELECT c.name, c.replicas, c.pool, c.tags, c.transport, c.spread, c.together, c.scrub_days, c.revision, \
        c.sector_size, c.checksums, c.timeouts, c.locality, IIF(c.trash_off, 0, NULLIF(c.keep_deleted, 0)) AS keep_deleted, \
        c.ceiling, COALESCE(t.count, 0) AS volumes FROM classes c \
        LEFT JOIN totals t ON t.kind = 'class' AND t.name = c.name WHERE c.name > ? ORDER BY c.name LIMIT ?";
    CLASS = "SELECT c.name, c.replicas, c.pool, c.tags, c.transport, c.spread, c.together, c.scrub_days, c.revision, \
        c.sector_size, c.checksums, c.timeouts, c.locality, IIF(c.trash_off, 0, NULLIF(c.keep_deleted, 0)) AS keep_deleted, \
        c.ceiling, COALESCE(t.count, 0) AS volumes FROM classes c \
        LEFT JOIN totals t ON t.kind = 'class' AND t.name = c.name WHERE c.name = ?";
}

/// A class.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Class {
    /// The settings of the class.
    pub spec: StoredClassSpec,
    /// The I/O ceiling for each of its volumes.
    pub ceiling: RateLimits,
    /// Number of volumes that use the class.
    pub volumes: u64,
    /// Index of the last entry that changed it.
    pub revision: u64,
}

impl FromRow<'_, SqliteRow> for Class {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            spec: StoredClassSpec {
                name: row.try_get("name")?,
                replicas: row.try_get("replicas")?,
                pool: row.try_get("pool")?,
                tags: json(row, "tags")?,
                transport: row.try_get("transport")?,
                anti_affinity: row.try_get("spread")?,
                affinity: row.try_get("together")?,
                scrub_days: row.try_get("scrub_days")?,
                checksums: row.try_get("checksums")?,
                sector_size: row.try_get("sector_size")?,
                timeouts: json(row, "timeouts")?,
                locality: row.try_get("locality")?,
                keep_deleted: row.try_get("keep_deleted")?,
            },
            ceiling: json(row, "ceiling")?,
            volumes: row.try_get("volumes")?,
            revision: row.try_get("revision")?,
        })
    }
}

/// How long the engines of a class wait for a replica, in milliseconds. `None` selects the default.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ClassTimeouts {
    /// The limit for a replica that responds to nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silence_ms: Option<u32>,
    /// The limit for one request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_ms: Option<u32>,
}

impl ClassTimeouts {
    /// Whether neither timeout is set.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The settings of a class; see [`crate::Action::CreateClass`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredClassSpec {
    /// Class name.
    pub name: String,
    /// Number of replicas.
    pub replicas: u8,
    /// Name of the pool to place replicas in.
    pub pool: Option<String>,
    /// Tags that a pool must have.
    pub tags: Vec<String>,
    /// The transport to use for attachments.
    pub transport: Option<String>,
    /// The node property that must differ between replicas.
    #[serde(rename = "spread")]
    pub anti_affinity: Option<String>,
    /// The node property that must be equal for all replicas.
    #[serde(rename = "together")]
    pub affinity: Option<String>,
    /// Days between scrubs. `None` uses the cluster default, and 0 disables scheduled scrubs.
    #[serde(default)]
    pub scrub_days: Option<u16>,
    /// Sector size of new volumes, unless it is the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sector_size: Option<u32>,
    /// The timeouts for the replicas of its volumes.
    #[serde(default, skip_serializing_if = "ClassTimeouts::is_default")]
    pub timeouts: ClassTimeouts,
    /// Whether a replica moves to the node that uses the volume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub locality: bool,
    /// Whether new volumes get checksums. `None`: if the cluster supports them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<bool>,
    /// Seconds for which a deleted volume stays in the trash. `None` selects the default trash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_deleted: Option<u64>,
}

impl StoredClassSpec {
    /// Whether both place the replicas of a volume by the same rules.
    pub fn places_like(&self, other: &Self) -> bool {
        (self.replicas, &self.pool, &self.tags) == (other.replicas, &other.pool, &other.tags)
            && (&self.anti_affinity, &self.affinity) == (&other.anti_affinity, &other.affinity)
    }

    /// Describes each setting that differs from `old`, as in "replicas from 2 to 3".
    pub fn changes_from(&self, old: &Self) -> Vec<String> {
        let millis = |ms: u32| format!("{ms} ms");
        let settings = |spec: &Self| {
            [
                ("replicas", Some(spec.replicas.to_string())),
                ("pool", spec.pool.clone()),
                ("tags", (!spec.tags.is_empty()).then(|| spec.tags.join(","))),
                ("transport", spec.transport.clone()),
                ("spread", spec.anti_affinity.clone()),
                ("together", spec.affinity.clone()),
                ("sector size", spec.sector_size.map(|size| size.to_string())),
                (
                    "checksums",
                    spec.checksums
                        .map(|on| stor_api::objects::Checksums::from(on).to_string()),
                ),
                ("scrub days", spec.scrub_days.map(|days| days.to_string())),
                ("silence timeout", spec.timeouts.silence_ms.map(millis)),
                ("request timeout", spec.timeouts.request_ms.map(millis)),
                ("locality", spec.locality.then(|| "best-effort".to_owned())),
                ("keep deleted", spec.keep_deleted.map(stor_input::duration::exact)),
            ]
        };
        let shown = |value: Option<String>| value.unwrap_or_else(|| "unset".to_owned());
        let pairs = settings(old).into_iter().zip(settings(self));
        pairs
            .filter(|(old, new)| old != new)
            .map(|((name, old), (_, new))| format!("{name} from {} to {}", shown(old), shown(new)))
            .collect()
    }
}

/// The arguments of [`crate::Action::ChangeClass`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeClass {
    /// The new settings, with the name of the class.
    #[serde(flatten)]
    pub spec: StoredClassSpec,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// The arguments of [`crate::Action::DeleteClass`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteClass {
    /// Class name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// Loads up to `limit` classes whose names sort after `after`.
pub fn classes_page<'a>(
    conn: &'a mut SqliteConnection,
    after: &'a str,
    limit: u64,
) -> Loading<'a, Vec<Class>> {
    query(CLASSES_PAGE, (after, limit)).all(conn)
}

/// Loads a class by name.
pub fn class<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Class>> {
    query(CLASS, name).optional(conn)
}

/// Makes `classes` count only the volumes of a tenant.
pub async fn count_for(conn: &mut SqliteConnection, tenant: &str, classes: &mut [Class]) -> Result<()> {
    let counts: Vec<(String, u64)> = query(TENANT_VOLUMES_BY_CLASS, tenant).all(conn).await?;
    for class in classes {
        let own = counts.iter().find(|(name, _)| *name == class.spec.name);
        class.volumes = own.map_or(0, |(_, count)| *count);
    }
    Ok(())
}

impl Apply<'_> {
    /// Checks that the volume's class exists, if it has one.
    pub(crate) async fn require_class(&mut self, class: Option<&str>) -> ApplyResult<()> {
        let Some(class) = class else { return Ok(()) };
        if self::class(self.conn, class).await?.is_some() {
            return Ok(());
        }
        Err(Object::new(Kind::Class, class).not_found())
    }
}

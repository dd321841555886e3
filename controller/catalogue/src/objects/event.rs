//! The event log.
//!
//! Of routine work, only the failures become events. Hourly backups of 100 volumes would otherwise displace all
//! other events within a day.

use sqlx::SqliteConnection;
use stor_api::objects::Severity;
use stor_replication::ids::{SnapshotId, VolumeId};
use uuid::Uuid;

use crate::Time;
use crate::context::{Apply, ApplyResult};
use crate::db::{Loading, from_columns, query, statements};
use crate::log_filter::LogFilter;
use crate::objects::backup::Job;
use crate::objects::schedule::IS_SCHEDULED_JOB;
use crate::objects::snapshot::Snapshot;
use crate::objects::volume::{self, Volume};
use crate::outcome::{Kind, Object, Outcome};

/// Maximum number of stored events. The oldest are deleted first.
pub const MAX_EVENTS: u64 = 10_000;

statements! {
    INSERT_EVENT = "INSERT INTO events (seq, time, severity, kind, object, message) \
        SELECT MAX(COALESCE(MAX(seq), 0) + 1, COALESCE((SELECT first_number FROM cluster), 0)), ?, ?, ?, ?, ? FROM events";
    TRIM_EVENTS = "DELETE FROM events WHERE seq IN (SELECT seq FROM events ORDER BY seq \
        LIMIT MAX(0, (SELECT COUNT(*) FROM events) - ?))";
    EVENTS_AFTER = "SELECT seq, time, severity, kind, object, message FROM events \
        WHERE seq > ?1 AND ?2 IN ('', object) AND instr(lower(printf('%s %s %s', kind, object, message)), lower(?4)) \
        AND time >= ?5 AND (?6 = '' OR time <= ?6) AND instr(?7, severity) ORDER BY seq LIMIT ?3";
    EVENTS_BEFORE = "SELECT seq, time, severity, kind, object, message FROM events \
        WHERE seq < ?1 AND ?2 IN ('', object) AND instr(lower(printf('%s %s %s', kind, object, message)), lower(?4)) \
        AND time >= ?5 AND (?6 = '' OR time <= ?6) AND instr(?7, severity) ORDER BY seq DESC LIMIT ?3";
    EVENT_EXISTS = "SELECT 1 FROM events WHERE kind = ? AND object = ? AND message = ? LIMIT 1";
    EVENTS_LAST = "SELECT MAX(seq) FROM events";
    MARK_ROUTINE = "UPDATE snapshots SET routine = 1 WHERE id = ?";
    IS_ROUTINE_SNAPSHOT = "SELECT EXISTS (SELECT 1 FROM snapshots WHERE id = ? AND (routine OR schedule IS NOT NULL))";
    CLASSIFY_ENGINE = "UPDATE volumes SET routine_engine = \
        EXISTS (SELECT 1 FROM snapshots WHERE volume = ?1 AND (routine OR phase = 'creating')) \
        OR restore IS NOT NULL WHERE id = ?1 RETURNING routine_engine";
    IS_ROUTINE_ENGINE = "SELECT EXISTS (SELECT 1 FROM volumes WHERE id = ? AND routine_engine)";
}

/// An entry of the cluster's event log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Event {
    /// Sequence number, which increases by one with each event, and jumps with a restore of the catalogue.
    pub seq: u64,
    /// Time of the event.
    pub time: Time,
    /// `info`, `warning` or `error`.
    pub severity: String,
    /// The event kind, such as `volume-created`.
    pub kind: String,
    /// The affected object, such as `volume/db1`.
    pub object: String,
    /// A human-readable description in one sentence.
    pub message: String,
}

from_columns! { Event: seq, time, severity, kind, object, message }

/// Loads up to `limit` events with sequence numbers above `after`, oldest first.
pub fn events(conn: &mut SqliteConnection, after: u64, limit: u64) -> Loading<'_, Vec<Event>> {
    events_of(
        conn,
        "",
        Severity::Info,
        LogFilter::default(),
        false,
        after,
        limit,
    )
}

/// Loads the events of `object`, or of all objects if it is empty. The list continues after the sequence number
/// `after`, or starts from its first event if that is 0.
pub fn events_of<'a>(
    conn: &'a mut SqliteConnection,
    object: &'a str,
    min_severity: Severity,
    filter: LogFilter<'a>,
    newest_first: bool,
    after: u64,
    limit: u64,
) -> Loading<'a, Vec<Event>> {
    let statement = if newest_first { EVENTS_BEFORE } else { EVENTS_AFTER };
    let bound = if newest_first && after == 0 {
        u64::MAX
    } else {
        after
    };
    let severities = match min_severity {
        Severity::Info => "info warning error",
        Severity::Warning => "warning error",
        Severity::Error => "error",
    };
    let LogFilter { text, since, until } = filter;
    query(statement, (bound, object, limit, text, since, until, severities)).all(conn)
}

/// Loads the sequence number of the newest event, or 0 if no event exists.
pub fn last_event(conn: &mut SqliteConnection) -> Loading<'_, u64> {
    Box::pin(async move {
        Ok(query(EVENTS_LAST, ())
            .value::<Option<u64>>(conn)
            .await?
            .unwrap_or(0))
    })
}

impl Apply<'_> {
    /// Makes a snapshot routine, and also the maintenance engines that its volume starts while it exists. The
    /// snapshots of a schedule need no mark.
    pub(crate) async fn mark_routine(&mut self, snapshot: SnapshotId) -> ApplyResult<()> {
        self.run(MARK_ROUTINE, snapshot).await
    }

    async fn is_routine(&mut self, statement: &'static str, id: Uuid) -> ApplyResult<bool> {
        Ok(query(statement, id).value(self.conn).await?)
    }

    pub(crate) async fn is_routine_job(&mut self, job: &Job) -> ApplyResult<bool> {
        if let Some(task) = job.overwrite() {
            let target = volume::volume(self.conn, VolumeId(task.target)).await?;
            return Ok(target.is_some_and(|volume| volume.standby));
        }
        self.is_routine(IS_SCHEDULED_JOB, job.id).await
    }

    /// Records the progress of a snapshot whose row still exists, unless it is routine.
    pub(crate) async fn snapshot_event(
        &mut self,
        snapshot: &Snapshot,
        kind: &str,
        message: &str,
    ) -> ApplyResult<()> {
        if self.is_routine(IS_ROUTINE_SNAPSHOT, snapshot.id.0).await? {
            return Ok(());
        }
        let object = snapshot.object();
        self.info(kind, &object, message).await
    }

    /// Records the start of a maintenance engine, unless it serves a snapshot or a job, which report for themselves.
    pub(crate) async fn record_maintenance_start(&mut self, volume: &Volume, node: &str) -> ApplyResult<()> {
        if self.is_routine(CLASSIFY_ENGINE, volume.row.volume.0).await? {
            return Ok(());
        }
        let name = &volume.name;
        let is_in_sync = volume.row.in_sync().count() == volume.row.replicas.len();
        let message = if is_in_sync {
            format!("Node {node} started a temporary engine for the maintenance of volume {name}.")
        } else {
            format!("Node {node} started an offline resync of volume {name}.")
        };
        self.info("healing-started", &Object::new(Kind::Volume, name), &message)
            .await
    }

    /// Whether the start of the volume's maintenance engine went unrecorded.
    pub(crate) async fn has_routine_engine(&mut self, volume: &Volume) -> ApplyResult<bool> {
        self.is_routine(IS_ROUTINE_ENGINE, volume.row.volume.0).await
    }

    /// Records a warning unless an identical event exists. For reports that a node repeats to every new
    /// leader.
    pub(crate) async fn warn_once(&mut self, kind: &str, object: &Object, message: &str) -> ApplyResult {
        let existing: Option<i64> = query(EVENT_EXISTS, (kind, key(object), message))
            .optional_value(self.conn)
            .await?;
        if existing.is_some() {
            return Ok(Outcome::Unchanged);
        }
        self.warn(kind, object, message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn info(&mut self, kind: &str, object: &Object, message: &str) -> ApplyResult<()> {
        self.event(Severity::Info, kind, object, message).await
    }

    pub(crate) async fn warn(&mut self, kind: &str, object: &Object, message: &str) -> ApplyResult<()> {
        self.event(Severity::Warning, kind, object, message).await
    }

    pub(crate) async fn event(
        &mut self,
        severity: Severity,
        kind: &str,
        object: &Object,
        message: &str,
    ) -> ApplyResult<()> {
        let severity_name = match severity {
            Severity::Info => "info",
            Severity::Warning => "warning",
            Severity::Error => "error",
        };
        self.run(INSERT_EVENT, (self.at, severity_name, kind, key(object), message))
            .await?;
        self.run(TRIM_EVENTS, MAX_EVENTS).await
    }
}

/// How an event names its object, such as `volume/db1`.
fn key(object: &Object) -> String {
    format!("{}/{}", object.kind.word(), object.name)
}

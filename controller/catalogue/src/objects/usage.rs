//! What the tenants use: their present space, and the sums of each month.
//!
//! Every command first adds the space that was recorded before to the months that have passed since. A time without a
//! leader therefore counts with the last figures. Months are dropped by their number, so a wrong clock cannot erase them.

use std::collections::BTreeMap;

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde::{Deserialize, Serialize};
use sqlx::SqliteConnection;

use crate::Time;
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, Loading, from_columns, query, statements};
use crate::outcome::Outcome;

/// The present month, the 13 before it, and some that a wrong clock may add.
const MAX_MONTHS: u32 = 18;
/// A longer time between two commands is not counted. The clock has jumped, or the cluster was switched off.
const MAX_GAP: SignedDuration = SignedDuration::from_hours(7 * 24);

statements! {
    LAST_RECORDED = "SELECT until FROM usage_months ORDER BY revision DESC, month DESC LIMIT 1";
    EXTEND_MONTH = "INSERT INTO usage_months VALUES (?, ?, ?, ?) ON CONFLICT DO UPDATE \
        SET seconds = seconds + excluded.seconds, until = excluded.until, revision = excluded.revision";
    ADD_SPACE = "INSERT INTO usage_sums (month, tenant_id, class, namespace, tenant, provisioned, used, snapshots, backups) \
        SELECT ?1, tenant_id, class, namespace, tenant, 1.0 * ?2 * provisioned, 1.0 * ?2 * used, 1.0 * ?2 * snapshots, \
        1.0 * ?2 * backups FROM usage_now WHERE TRUE ORDER BY tenant_id, remote ON CONFLICT DO UPDATE \
        SET provisioned = provisioned + excluded.provisioned, used = used + excluded.used, \
        snapshots = snapshots + excluded.snapshots, backups = backups + excluded.backups";
    DROP_OLD_MONTHS = "DELETE FROM usage_months WHERE month NOT IN \
        (SELECT month FROM usage_months ORDER BY revision DESC, month DESC LIMIT ?)";
    CLEAR_SPACE = "DELETE FROM usage_now WHERE tenant_id = ? AND remote = ?";
    SET_SPACE = "INSERT OR REPLACE INTO usage_now SELECT ?1, ?2, value ->> '$[0][2]', value ->> '$[0][3]', \
        value ->> '$[0][0]', value ->> '$[1][0]', value ->> '$[1][1]', value ->> '$[1][2]', value ->> '$[1][3]' FROM json_each(?3)";
    SET_BATCH = "INSERT INTO usage_batches VALUES (?, ?, ?) ON CONFLICT DO UPDATE SET batch = excluded.batch \
        WHERE batch <> excluded.batch";
    ADD_IO = "INSERT INTO usage_sums (month, tenant, tenant_id, class, namespace, reads, read_bytes, writes, written_bytes) \
        SELECT ?1, value ->> '$[0][0]', value ->> '$[0][1]', value ->> '$[0][2]', value ->> '$[0][3]', (value ->> '$[1][0]') * 1.0 / ?3, \
        (value ->> '$[1][1]') * 1.0 / ?3, (value ->> '$[1][2]') * 1.0 / ?3, (value ->> '$[1][3]') * 1.0 / ?3 FROM json_each(?2) WHERE TRUE \
        ON CONFLICT DO UPDATE SET reads = reads + excluded.reads, read_bytes = read_bytes + excluded.read_bytes, \
        writes = writes + excluded.writes, written_bytes = written_bytes + excluded.written_bytes";
    BATCHES = "SELECT node, pool, batch FROM usage_batches";
    SPACE = "SELECT remote, tenant, tenant_id, class, namespace, provisioned, used, snapshots, backups FROM usage_now";
    MONTHS = "SELECT month, seconds FROM usage_months";
    /// `?2` selects the mean space of the month `?1`, or else the present space.
    REPORT = "SELECT tenant, tenant_id, class, namespace, CAST(ROUND(TOTAL(provisioned)) AS INTEGER) AS provisioned, \
        CAST(ROUND(TOTAL(used)) AS INTEGER) AS used, CAST(ROUND(TOTAL(snapshots)) AS INTEGER) AS snapshots, \
        CAST(ROUND(TOTAL(backups)) AS INTEGER) AS backups, CAST(ROUND(TOTAL(reads)) AS INTEGER) AS reads, \
        CAST(ROUND(TOTAL(read_bytes)) AS INTEGER) AS read_bytes, CAST(ROUND(TOTAL(writes)) AS INTEGER) AS writes, \
        CAST(ROUND(TOTAL(written_bytes)) AS INTEGER) AS written_bytes FROM (\
        SELECT tenant, tenant_id, class, namespace, ?2 * provisioned / seconds AS provisioned, ?2 * used / seconds AS used, \
        ?2 * snapshots / seconds AS snapshots, ?2 * backups / seconds AS backups, reads, read_bytes, writes, written_bytes \
        FROM usage_sums JOIN usage_months USING (month) WHERE month = ?1 \
        UNION ALL SELECT tenant, tenant_id, class, namespace, provisioned, used, snapshots, backups, 0, 0, 0, 0 \
        FROM usage_now WHERE NOT ?2) GROUP BY tenant, tenant_id, class, namespace ORDER BY 1, 2, 3, 4";
    /// A volume comes before those that were made from it.
    VOLUMES = "SELECT id, tenant, COALESCE(class, '') AS class, \
        COALESCE(properties ->> '$.\"kubernetes/namespace\"', '') AS namespace, MAX(size, COALESCE(grow_to, 0)) AS size, \
        expendable = 0 AND phase <> 'deleting' AS is_kept FROM volumes ORDER BY source IS NOT NULL, created, id";
    HOLDERS = "SELECT volume, '' AS snapshot, replica, node, pool FROM replicas WHERE phase <> 'deleting' AND lost = 0 \
        UNION ALL SELECT s.volume, s.id, c.replica, c.node, c.pool FROM snapshots s JOIN snapshot_copies c ON c.snapshot = s.id \
        WHERE c.phase = 'ready' AND s.expendable = 0";
    LAST_UPLOAD = "SELECT COALESCE(MAX(ended), 0) FROM backup_jobs WHERE remote = ? AND kind IN ('backup', 'delete')";
}

/// The name and the ID of a tenant, a class and a namespace. The last two may be empty.
pub type Key = [String; 4];
/// Provisioned, used, snapshot and backup bytes.
pub type Space = [u64; 4];
/// Reads, their bytes, writes and their bytes, each times [`IO_SCALE`].
pub type Io = [u64; 4];
/// A pool counts its part of each write, and a command has no fractions.
pub const IO_SCALE: u32 = 1000;

/// The arguments of [`crate::Action::RecordSpace`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecordSpace {
    /// The ID of the tenant.
    pub tenant_id: String,
    /// The name of the remote, or empty for the pools.
    pub remote: String,
    /// All that the tenant has there.
    pub rows: Vec<(Key, Space)>,
}

/// The arguments of [`crate::Action::RecordIo`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecordIo {
    /// Node name.
    pub node: String,
    /// Pool name.
    pub pool: String,
    /// Identifies the figures, so that they count once.
    pub batch: String,
    /// The figures.
    pub rows: Vec<(Key, Io)>,
}

/// The usage of one [`Key`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[expect(missing_docs, reason = "the fields are those of `stor_api::objects::Usage`")]
pub struct Usage {
    pub tenant: String,
    pub tenant_id: String,
    pub class: String,
    pub namespace: String,
    pub provisioned: u64,
    pub used: u64,
    pub snapshots: u64,
    pub backups: u64,
    pub reads: u64,
    pub read_bytes: u64,
    pub writes: u64,
    pub written_bytes: u64,
}

from_columns!(Usage: tenant, tenant_id, class, namespace, provisioned, used, snapshots, backups, reads, read_bytes, writes, written_bytes);

/// What the usage needs to know of a volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Billed {
    /// Volume ID.
    pub id: String,
    /// The name of its tenant.
    pub tenant: Option<String>,
    /// Its class, or empty.
    pub class: String,
    /// The namespace of its claim, or empty.
    pub namespace: String,
    /// Its size, or the target of its resize.
    pub size: u64,
    /// It is neither being deleted nor in the default trash.
    pub is_kept: bool,
}

from_columns!(Billed: id, tenant, class, namespace, size, is_kept);

/// A replica or a snapshot replica that takes space.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Holder {
    /// Volume ID.
    pub volume: String,
    /// Snapshot ID, or empty.
    pub snapshot: String,
    /// Replica number.
    pub replica: u32,
    /// Node name.
    pub node: String,
    /// Pool name.
    pub pool: String,
}

from_columns!(Holder: volume, snapshot, replica, node, pool);

/// The month of a time, as `YYYY-MM` in UTC.
pub fn month_of(time: Timestamp) -> String {
    time.strftime("%Y-%m").to_string()
}

/// Loads all volumes, each before those that were made from it.
pub fn volumes(conn: &mut SqliteConnection) -> Loading<'_, Vec<Billed>> {
    query(VOLUMES, ()).all(conn)
}

/// Loads all holders, without the snapshots in the default trash.
pub fn holders(conn: &mut SqliteConnection) -> Loading<'_, Vec<Holder>> {
    query(HOLDERS, ()).all(conn)
}

/// Loads the node, the pool and the ID of each last batch.
pub fn batches(conn: &mut SqliteConnection) -> Loading<'_, Vec<(String, String, String)>> {
    query(BATCHES, ()).all(conn)
}

/// Loads the present space by remote. The pools have the empty name.
pub fn space(conn: &mut SqliteConnection) -> Loading<'_, BTreeMap<String, BTreeMap<Key, Space>>> {
    Box::pin(async move {
        let mut all: BTreeMap<String, BTreeMap<Key, Space>> = BTreeMap::new();
        for (remote, tenant, id, class, namespace, provisioned, used, snapshots, backups) in
            query(SPACE, ()).all(conn).await?
        {
            all.entry(remote).or_default().insert(
                [tenant, id, class, namespace],
                [provisioned, used, snapshots, backups],
            );
        }
        Ok(all)
    })
}

/// Loads the recorded months, with the seconds that each covers.
pub fn months(conn: &mut SqliteConnection) -> Loading<'_, Vec<(String, u64)>> {
    query(MONTHS, ()).all(conn)
}

/// Loads the time of the last command.
pub fn last_recorded(conn: &mut SqliteConnection) -> Loading<'_, Option<Time>> {
    query(LAST_RECORDED, ()).optional_value(conn)
}

/// Loads the I/O of a month, with its mean space or with the present space.
pub fn report<'a>(conn: &'a mut SqliteConnection, month: &str, is_mean: bool) -> Loading<'a, Vec<Usage>> {
    query(REPORT, (month, is_mean)).all(conn)
}

/// Loads a number that changes when this cluster has added or deleted a backup in a remote.
pub fn last_upload<'a>(conn: &'a mut SqliteConnection, remote: &str) -> Loading<'a, u64> {
    query(LAST_UPLOAD, remote).value(conn)
}

fn start_of_month(time: Timestamp) -> Option<Timestamp> {
    let first = TimeZone::UTC.to_datetime(time).date().first_of_month();
    TimeZone::UTC.to_timestamp(first.into()).ok()
}

impl Apply<'_> {
    pub(crate) async fn extend_usage(&mut self) -> ApplyResult {
        let now = self.at.timestamp().unwrap_or_default();
        let last = last_recorded(self.conn).await?.and_then(|time| time.timestamp());
        let from = last
            .filter(|last| *last <= now && now.duration_since(*last) <= MAX_GAP)
            .unwrap_or(now);
        let turn = start_of_month(now).unwrap_or(now).max(from);
        for (start, end) in [(from, turn), (turn, now)] {
            let (month, seconds) = (month_of(start), end.as_second() - start.as_second());
            self.run(EXTEND_MONTH, (&month, seconds, Time::from(end), self.index))
                .await?;
            if seconds > 0 {
                self.run(ADD_SPACE, (&month, seconds)).await?;
            }
        }
        self.run(DROP_OLD_MONTHS, MAX_MONTHS).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn record_space(&mut self, args: &RecordSpace) -> ApplyResult {
        self.extend_usage().await?;
        let place = (&args.tenant_id, &args.remote);
        self.run(CLEAR_SPACE, place).await?;
        self.run(SET_SPACE, (place, Json(&args.rows))).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn record_io(&mut self, args: &RecordIo) -> ApplyResult {
        if query(SET_BATCH, (&args.node, &args.pool, &args.batch))
            .execute(self.conn)
            .await?
            == 0
        {
            return Ok(Outcome::Unchanged);
        }
        self.extend_usage().await?;
        let month = month_of(self.at.timestamp().unwrap_or_default());
        self.run(ADD_IO, (month, Json(&args.rows), IO_SCALE)).await?;
        Ok(Outcome::Changed)
    }
}

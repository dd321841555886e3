//! Rows of the database as what they stand for.

use std::collections::BTreeMap;
use std::str::FromStr;

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row};
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, View, VolumeId};
use stor_replication::volume_row::{EjectReason, Member, MemberState, VolumeRow};
use uuid::Uuid;

use super::Moving;
use crate::command::{ClassWish, Leaving, Limits, NodeKind, PoolKind, PoolWish, Purpose};
use crate::query::{Result, json, malformed};
use crate::row::{
    Attachment, Class, Event, Node, Place, Pool, PoolOn, ReplicaPhase, Signer, Tombstone, Volume, VolumePhase,
};
use crate::scrub::Scrub;

pub(super) fn uuid(row: &SqliteRow, column: &str) -> Result<Uuid> {
    let text: String = row.try_get(column)?;
    Uuid::from_str(&text).map_err(|_| malformed(column, text))
}

fn word<T>(row: &SqliteRow, column: &str, parse: impl Fn(&str) -> Option<T>) -> Result<T> {
    let text: String = row.try_get(column)?;
    parse(&text).ok_or_else(|| malformed(column, text))
}

/// An [`EjectReason`] from its stored form.
pub fn eject_reason(word: &str) -> Option<EjectReason> {
    use EjectReason::{CacheLost, Disagrees, DiskFailed, New, NoSpace, Operator, TimedOut, Unreachable};
    [
        New,
        Unreachable,
        TimedOut,
        DiskFailed,
        NoSpace,
        CacheLost,
        Disagrees,
        Operator,
    ]
    .into_iter()
    .find(|reason| reason.to_string() == word)
}

impl FromRow<'_, SqliteRow> for Node {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            name: row.try_get("name")?,
            address: row.try_get("address")?,
            kind: word(row, "kind", NodeKind::from_word)?,
            properties: json(row, "properties")?,
            data_address: row.try_get("data_address")?,
            version: row.try_get("version")?,
            boot_id: row.try_get("boot_id")?,
            transports: json(row, "transports")?,
            online: row.try_get("online")?,
            leaving: match row.try_get::<Option<&str>, _>("leaving")? {
                None => None,
                Some(_) => Some(word(row, "leaving", Leaving::from_word)?),
            },
            offline_since: row.try_get("offline_since")?,
            tenant: row.try_get("tenant")?,
            desired: row.try_get("desired")?,
            revision: row.try_get("revision")?,
        })
    }
}

impl FromRow<'_, SqliteRow> for Pool {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            wish: PoolWish {
                name: row.try_get("name")?,
                node: row.try_get("node")?,
                kind: word(row, "kind", PoolKind::from_word)?,
                dir: row.try_get("dir")?,
                devices: json(row, "devices")?,
                adopt: row.try_get("adopt")?,
                tags: json(row, "tags")?,
                overprovision_milli: row.try_get("overprovision_milli")?,
            },
            promised: row.try_get("promised")?,
            replicas: row.try_get("replicas")?,
            ready: row.try_get("ready")?,
            revision: row.try_get("revision")?,
        })
    }
}

impl FromRow<'_, SqliteRow> for PoolOn {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            name: row.try_get("name")?,
            kind: word(row, "kind", PoolKind::from_word)?,
            dir: row.try_get("dir")?,
            devices: json(row, "devices")?,
            adopt: row.try_get("adopt")?,
            ready: row.try_get("ready")?,
            replaced: row.try_get("replaced")?,
            revision: row.try_get("revision")?,
        })
    }
}

impl FromRow<'_, SqliteRow> for Class {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            wish: ClassWish {
                name: row.try_get("name")?,
                replicas: row.try_get("replicas")?,
                pool: row.try_get("pool")?,
                tags: json(row, "tags")?,
                transport: row.try_get("transport")?,
                spread: row.try_get("spread")?,
                together: row.try_get("together")?,
                scrub_days: row.try_get("scrub_days")?,
            },
            volumes: row.try_get("volumes")?,
            revision: row.try_get("revision")?,
        })
    }
}

impl FromRow<'_, SqliteRow> for Event {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            seq: row.try_get("seq")?,
            time: row.try_get("time")?,
            severity: row.try_get("severity")?,
            kind: row.try_get("kind")?,
            object: row.try_get("object")?,
            message: row.try_get("message")?,
        })
    }
}

impl FromRow<'_, SqliteRow> for Volume {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        let attachment = match row.try_get::<Option<String>, _>("transport")? {
            None => None,
            Some(transport) => Some(Attachment {
                transport,
                read_only: row.try_get("read_only")?,
                purpose: word(row, "purpose", Purpose::from_word)?,
                detaching: row.try_get("detaching")?,
                shared: row.try_get("shared")?,
                number: row.try_get("number")?,
            }),
        };
        Ok(Self {
            row: VolumeRow {
                volume: VolumeId(uuid(row, "id")?),
                size: row.try_get("size")?,
                revision: row.try_get("revision")?,
                view: View {
                    epoch: Epoch(row.try_get("epoch")?),
                    config: ConfigSeq(row.try_get("config")?),
                },
                owner: row.try_get("owner")?,
                clean: row.try_get("clean")?,
                clean_before: row.try_get("clean_before")?,
                lineage: Lineage(uuid(row, "lineage")?),
                min_in_sync: row.try_get("min_in_sync")?,
                replicas: BTreeMap::new(),
            },
            name: row.try_get("name")?,
            phase: word(row, "phase", VolumePhase::from_word)?,
            wish: json(row, "wish")?,
            created: row.try_get("created")?,
            places: BTreeMap::new(),
            attachment,
            guests: BTreeMap::new(),
            cut_off: BTreeMap::new(),
            doubt: row.try_get("doubt")?,
            grow_to: row.try_get("grow_to")?,
            scrub: Scrub::beside(row)?,
            blank: row.try_get("blank")?,
            retired: row.try_get("retired")?,
            goes_back: row.try_get("goes_back")?,
            properties: json(row, "properties")?,
            limits: Limits {
                requests: row.try_get("most_requests")?,
                bytes: row.try_get("most_bytes")?,
            },
        })
    }
}

pub(super) struct Guest {
    pub(super) volume: VolumeId,
    pub(super) node: String,
    pub(super) is: Attachment,
    /// See [`CutOff::since`]; 0: it has the volume.
    pub(super) cut_off: u64,
}

impl FromRow<'_, SqliteRow> for Guest {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            volume: VolumeId(uuid(row, "volume")?),
            node: row.try_get("node")?,
            is: Attachment {
                transport: row.try_get("transport")?,
                read_only: row.try_get("read_only")?,
                purpose: Purpose::User,
                detaching: row.try_get("detaching")?,
                shared: true,
                number: row.try_get("number")?,
            },
            cut_off: row.try_get("cut_off")?,
        })
    }
}

pub(super) struct Replica {
    pub(super) volume: VolumeId,
    pub(super) id: ReplicaId,
    pub(super) member: Member,
    pub(super) place: Place,
}

impl FromRow<'_, SqliteRow> for Replica {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        let state = if row.try_get("in_sync")? {
            MemberState::InSync
        } else {
            MemberState::Stale {
                since: row.try_get::<Option<u64>, _>("since")?.map(ConfigSeq),
                reason: word(row, "reason", eject_reason)?,
            }
        };
        Ok(Self {
            volume: VolumeId(uuid(row, "volume")?),
            id: ReplicaId(row.try_get("replica")?),
            member: Member {
                node: row.try_get("node")?,
                joined: row.try_get::<Option<u64>, _>("joined")?.map(ConfigSeq),
                state,
                leaving: row.try_get("leaving")?,
                milestone: Milestone(row.try_get("milestone")?),
            },
            place: Place {
                pool: row.try_get("pool")?,
                phase: word(row, "phase", ReplicaPhase::from_word)?,
                replaces: row.try_get::<Option<u32>, _>("replaces")?.map(ReplicaId),
            },
        })
    }
}

impl FromRow<'_, SqliteRow> for Tombstone {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            volume: VolumeId(uuid(row, "volume")?),
            replica: ReplicaId(row.try_get("replica")?),
            name: row.try_get("name")?,
            node: row.try_get("node")?,
            pool: row.try_get("pool")?,
            size: row.try_get("size")?,
            lineage: Lineage(uuid(row, "lineage")?),
            allocated: row.try_get("allocated")?,
            deleted: row.try_get("deleted")?,
            held: row.try_get("held")?,
        })
    }
}

impl FromRow<'_, SqliteRow> for Moving {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            volume: VolumeId(uuid(row, "volume")?),
            replica: ReplicaId(row.try_get("replica")?),
            node: row.try_get("node")?,
            phase: word(row, "phase", ReplicaPhase::from_word)?,
        })
    }
}

impl FromRow<'_, SqliteRow> for Signer {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            controller: row.try_get("controller")?,
            key: word(row, "key", |text| text.parse().ok())?,
            retired: row.try_get("retired")?,
        })
    }
}

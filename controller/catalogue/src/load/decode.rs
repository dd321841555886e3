//! Decoding of database rows into the catalogue's types.

use std::collections::BTreeMap;

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row};
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, View, VolumeId};
use stor_replication::volume_row::{EjectReason, ReplicaEntry, SyncState, VolumeRow};

use super::PendingReplica;
use crate::checksums::ChecksumPhase;
use crate::command::{
    EvacuationMode, NodeKind, PoolKind, Purpose, RateLimits, StoredClassSpec, StoredPoolSpec,
};
use crate::db::{Result, from_json, json, optional, parsed, uuid};
use crate::row::{
    Attachment, Class, Event, MinInSyncPolicy, Node, NodePool, Pool, ReplicaLocation, ReplicaPhase,
    TokenSigningKey, Tombstone, Volume, VolumePhase,
};
use crate::scrub::Scrub;

/// Parses an [`EjectReason`] from its stored form.
pub fn eject_reason(text: &str) -> Option<EjectReason> {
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
    .find(|reason| reason.to_string() == text)
}

impl FromRow<'_, SqliteRow> for Node {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            name: row.try_get("name")?,
            address: row.try_get("address")?,
            kind: parsed(row, "kind", NodeKind::from_word)?,
            properties: json(row, "properties")?,
            data_address: row.try_get("data_address")?,
            version: row.try_get("version")?,
            boot_id: row.try_get("boot_id")?,
            transports: json(row, "transports")?,
            online: row.try_get("online")?,
            evacuation: optional(row, "leaving", EvacuationMode::from_word)?,
            cordoned: row.try_get("cordoned")?,
            offline_since: row.try_get("offline_since")?,
            rejoins: row.try_get("rejoins")?,
            tenant: row.try_get("tenant")?,
            desired: row.try_get("desired")?,
            revision: row.try_get("revision")?,
        })
    }
}

impl FromRow<'_, SqliteRow> for Pool {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            spec: StoredPoolSpec {
                name: row.try_get("name")?,
                node: row.try_get("node")?,
                kind: parsed(row, "kind", PoolKind::from_word)?,
                dir: row.try_get("dir")?,
                devices: json(row, "devices")?,
                adopt: row.try_get("adopt")?,
                tags: json(row, "tags")?,
                overprovision_milli: row.try_get("overprovision_milli")?,
            },
            errors: json(row, "errors")?,
            provisioned: row.try_get("promised")?,
            replicas: row.try_get("replicas")?,
            ready: row.try_get("ready")?,
            revision: row.try_get("revision")?,
        })
    }
}

impl FromRow<'_, SqliteRow> for NodePool {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            name: row.try_get("name")?,
            kind: parsed(row, "kind", PoolKind::from_word)?,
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
            },
            ceiling: json(row, "ceiling")?,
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
                purpose: parsed(row, "purpose", Purpose::from_word)?,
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
            phase: parsed(row, "phase", VolumePhase::from_word)?,
            spec: json(row, "wish")?,
            created: row.try_get("created")?,
            locations: BTreeMap::new(),
            attachment,
            secondaries: BTreeMap::new(),
            fenced: BTreeMap::new(),
            unverified: row.try_get("doubt")?,
            grow_to: row.try_get("grow_to")?,
            scrub: Scrub::from_joined_row(row)?,
            unformatted: row.try_get("blank")?,
            has_import: row.try_get("has_import")?,
            target: row.try_get("target")?,
            standby: row.try_get("standby")?,
            restore: json(row, "restore")?,
            protected: row.try_get("protected")?,
            deletion_deferred: row.try_get("retired")?,
            format: json(row, "format")?,
            checksums: optional(row, "checksums", ChecksumPhase::from_word)?,
            damage: json(row, "damage")?,
            pool_errors: json(row, "pool_errors")?,
            snapshot_checks: json(row, "snapshot_checks")?,
            rolling_back: row.try_get("goes_back")?,
            properties: json(row, "properties")?,
            pinned_class: optional(row, "pinned_class", from_json)?,
            min_in_sync_policy: MinInSyncPolicy {
                explicit: row.try_get("min_in_sync_explicit")?,
                target: row.try_get("min_in_sync_target")?,
            },
            timeouts: json(row, "timeouts")?,
            locality: row.try_get("locality")?,
            ceiling: RateLimits::lowest(json(row, "class_ceiling")?, json(row, "tenant_ceiling")?),
            limits: RateLimits {
                requests: row.try_get("most_requests")?,
                bytes: row.try_get("most_bytes")?,
            },
        })
    }
}

pub(super) struct SecondaryRow {
    pub(super) volume: VolumeId,
    pub(super) node: String,
    pub(super) attachment: Attachment,
    /// See [`FencedAttachment::since`]. 0 if the node is an active secondary.
    pub(super) fenced_since: u64,
}

impl FromRow<'_, SqliteRow> for SecondaryRow {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            volume: VolumeId(uuid(row, "volume")?),
            node: row.try_get("node")?,
            attachment: Attachment {
                transport: row.try_get("transport")?,
                read_only: row.try_get("read_only")?,
                purpose: Purpose::User,
                detaching: row.try_get("detaching")?,
                shared: true,
                number: row.try_get("number")?,
            },
            fenced_since: row.try_get("cut_off")?,
        })
    }
}

pub(super) struct Replica {
    pub(super) volume: VolumeId,
    pub(super) id: ReplicaId,
    pub(super) member: ReplicaEntry,
    pub(super) location: ReplicaLocation,
}

impl FromRow<'_, SqliteRow> for Replica {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        let state = if row.try_get("in_sync")? {
            SyncState::InSync
        } else {
            SyncState::Stale {
                since: row.try_get::<Option<u64>, _>("since")?.map(ConfigSeq),
                reason: parsed(row, "reason", eject_reason)?,
            }
        };
        Ok(Self {
            volume: VolumeId(uuid(row, "volume")?),
            id: ReplicaId(row.try_get("replica")?),
            member: ReplicaEntry {
                node: row.try_get("node")?,
                joined: row.try_get::<Option<u64>, _>("joined")?.map(ConfigSeq),
                state,
                pending_removal: row.try_get("leaving")?,
                milestone: Milestone(row.try_get("milestone")?),
            },
            location: ReplicaLocation {
                pool: row.try_get("pool")?,
                phase: parsed(row, "phase", ReplicaPhase::from_word)?,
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

impl FromRow<'_, SqliteRow> for PendingReplica {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            volume: VolumeId(uuid(row, "volume")?),
            replica: ReplicaId(row.try_get("replica")?),
            node: row.try_get("node")?,
            phase: parsed(row, "phase", ReplicaPhase::from_word)?,
        })
    }
}

impl FromRow<'_, SqliteRow> for TokenSigningKey {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        Ok(Self {
            controller: row.try_get("controller")?,
            key: parsed(row, "key", |text| text.parse().ok())?,
            retired: row.try_get("retired")?,
        })
    }
}

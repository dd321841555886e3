//! Loading of volumes.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, View, VolumeId};
use stor_replication::volume_row::{EjectReason, ReplicaEntry, SyncState, VolumeRow};

use super::{Intent, MinInSyncPolicy, RateLimits, Volume, VolumePhase};
use crate::Time;
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Json, Loading, Result, from_json, json, optional, parsed, query, statements, uuid};
use crate::objects::attachment::{Attachment, FencedAttachment, Purpose};
use crate::objects::checksums::ChecksumPhase;
use crate::objects::expendable::Item;
use crate::objects::replica::{ReplicaLocation, ReplicaPhase};
use crate::objects::scrub::Scrub;
use crate::outcome::{Kind, Object};

statements! {
    VOLUME_ID = "SELECT id FROM volumes WHERE name = ?";
    /// `?` is a JSON list of names.
    VOLUME_IDS_NAMED = "SELECT id FROM volumes WHERE name IN (SELECT value FROM json_each(?)) ORDER BY name";
    VOLUME_IDS = "SELECT id FROM volumes ORDER BY name";
    VOLUME_IDS_PAGE = "SELECT id FROM volumes WHERE name > ? ORDER BY name LIMIT ?";
    VOLUME_IDS_OF = "SELECT id FROM volumes WHERE tenant = ? ORDER BY name";
    VOLUME_IDS_PAGE_OF = "SELECT id FROM volumes WHERE tenant = ? AND name > ? ORDER BY name LIMIT ?";
    VOLUME_IDS_ON = "SELECT DISTINCT volume FROM (\
        SELECT volume FROM replicas WHERE node = ?1 UNION ALL SELECT id FROM volumes WHERE owner = ?1 \
        UNION ALL SELECT volume FROM guests WHERE node = ?1) ORDER BY 1";
    VOLUME_IDS_ATTACHED_PAGE = "SELECT id FROM volumes v WHERE name > ? \
        AND (owner IS NOT NULL OR EXISTS (SELECT 1 FROM guests WHERE volume = v.id)) ORDER BY name LIMIT ?";
    /// The first `?1` volumes that users have attached, and one for each of the first `?1` nodes that has any.
    VOLUME_IDS_FIRST_IN_USE = "SELECT id FROM (SELECT id FROM volumes v \
        WHERE owner IS NOT NULL AND EXISTS (SELECT 1 FROM attachments WHERE volume = v.id AND purpose = 'user') \
        OR EXISTS (SELECT 1 FROM guests WHERE volume = v.id AND cut_off = 0) ORDER BY name LIMIT ?1) \
        UNION SELECT id FROM (SELECT COALESCE( \
        (SELECT v.id FROM volumes v JOIN attachments a ON a.volume = v.id WHERE v.owner = n.name AND a.purpose = 'user'), \
        (SELECT volume FROM guests WHERE node = n.name AND cut_off = 0)) AS id \
        FROM nodes n WHERE id IS NOT NULL ORDER BY n.name LIMIT ?1)";
    VOLUME_IDS_SCRUB_RUNNING = "SELECT volume FROM scrubs WHERE phase = 'running'";
    /// The verifiable volumes whose scrub is due at about the time `?1`, longest due first. `?2` is the default
    /// interval in days, and `?3` a JSON list of nodes whose volumes are left out.
    VOLUME_IDS_SCRUB_DUE = "SELECT id FROM (SELECT v.id, v.name, v.checksums, COALESCE(c.scrub_days, ?2) AS days, \
        MAX(julianday(v.created), COALESCE(julianday(s.begun), 0)) AS last FROM volumes v \
        LEFT JOIN classes c ON c.name = v.class LEFT JOIN scrubs s ON s.volume = v.id \
        WHERE s.phase IS NOT 'running' AND v.expendable = 0 AND v.fill IS NULL AND v.view_ends IS NULL) d \
        WHERE days > 0 AND last + days <= julianday(?1) + 0.001 AND (SELECT (COUNT(*) > 1 OR d.checksums IS 'on') \
        AND NOT MAX(in_sync = 0 OR node IN (SELECT value FROM json_each(?3))) FROM replicas WHERE volume = d.id) \
        ORDER BY last, name";
    VOLUME_IDS_MOVING = "SELECT DISTINCT volume FROM replicas WHERE replaces IS NOT NULL";
    VOLUME_IDS_NOT_LOCAL = "SELECT id FROM volumes v WHERE owner IN (SELECT node FROM pools) \
        AND COALESCE(json_extract(v.properties, '$.\"stor/locality\"') = 'best-effort', \
        (SELECT c.locality FROM classes c WHERE c.name = v.class), 0) \
        AND NOT EXISTS (SELECT 1 FROM replicas r WHERE r.volume = v.id AND r.node = v.owner)";
    VOLUME_IDS_ENDED_VIEWS = "SELECT id FROM volumes WHERE view_ends <= ? AND owner IS NULL AND phase = 'available' AND doubt = 0";
    VOLUME_IDS_OF_CLASS = "SELECT id FROM volumes WHERE class = ?";
    TRASH_IDS_PAGE = "SELECT id FROM volumes INDEXED BY volumes_trash WHERE trash IS NOT NULL AND name > ?1 \
        AND (?2 IS NULL OR tenant = ?2) ORDER BY name LIMIT ?3";
    TRASH_IDS_CALLED = "SELECT id FROM volumes WHERE trash IS NOT NULL AND ?1 IN (id, name, trash ->> 'name')";
    VOLUME_IDS_MAYBE_STALE = "SELECT id FROM volumes WHERE doubt = 1 ORDER BY name";
    /// `?` is a JSON list of ids.
    VOLUMES = "SELECT v.id, v.name, v.phase, v.size, v.epoch, v.config, v.owner, v.clean, v.clean_before, \
        v.lineage, v.min_in_sync, v.class, v.wish, v.created, v.revision, v.doubt, v.grow_to, \
        COALESCE((SELECT c.timeouts FROM classes c WHERE c.name = v.class), '{}') AS timeouts, \
        COALESCE((SELECT c.ceiling FROM classes c WHERE c.name = v.class), '{}') AS class_ceiling, \
        COALESCE((SELECT t.ceiling FROM tenants t WHERE t.name = v.tenant), '{}') AS tenant_ceiling, \
        COALESCE((SELECT t.total FROM tenants t WHERE t.name = v.tenant), '{}') AS tenant_total, \
        COALESCE(json_extract(v.properties, '$.\"stor/locality\"') = 'best-effort', \
        (SELECT c.locality FROM classes c WHERE c.name = v.class), 0) AS locality, \
        (SELECT json_group_array(json_object('snapshot', k.snapshot, 'name', n.name, 'replica', k.replica, \
        'node', c.node, 'run', k.run, 'rate', k.rate, 'state', json_object('damaged', k.damaged, \
        'pending', json(IIF(k.pending, 'true', 'false')), 'offsets', json(k.offsets)))) FROM snapshot_checks k \
        CROSS JOIN snapshot_copies c ON c.snapshot = k.snapshot AND c.replica = k.replica \
        CROSS JOIN snapshots n ON n.id = k.snapshot WHERE k.volume = v.id AND c.phase = 'ready') AS snapshot_checks, \
        (SELECT json_group_object(CAST(r.replica AS TEXT), p.errors ->> 'errors') FROM replicas r \
        CROSS JOIN pools p ON p.name = r.pool AND p.node = r.node \
        WHERE r.volume = v.id AND p.errors <> '{}' AND p.errors ->> 'errors' > 0) AS pool_errors, \
        v.checksums, v.damage, s.accept, s.last_copy, s.repaired_snapshots, s.unverified_snapshots, s.snapshot_run, \
        COALESCE(v.clone_of, (SELECT n.volume FROM snapshots n WHERE n.id = v.source), v.source, v.id) AS family, \
        (SELECT g.name FROM targets g WHERE g.volume = v.id) AS target, \
        IIF(v.former IS NULL, NULL, (SELECT n.name FROM replicas r CROSS JOIN snapshots n ON n.id = r.source_snapshot \
        WHERE r.volume = v.id AND r.phase = 'creating')) AS rollback_source, \
        COALESCE(v.fill, 'null') AS fill, v.view_ends, \
        COALESCE(v.restore, 'null') AS restore, EXISTS (SELECT 1 FROM mirrors WHERE volume = v.id AND standby) AS standby, \
        (SELECT json_group_array(json_object('since', o.since, 'name', o.name, 'time', o.time, \
        'keep_seconds', o.keep_seconds)) FROM overwritten o WHERE o.volume = v.id) AS overwritten, \
        COALESCE(v.trash, 'null') AS trash, v.expendable, v.former_names, v.format, v.pinned_class, v.min_in_sync_explicit, v.min_in_sync_target, \
        v.blank, v.retired, v.protected, v.former IS NOT NULL AS goes_back, v.properties, v.most_requests, v.most_bytes, a.transport, a.read_only, a.purpose, a.detaching, a.shared, a.number, \
        s.run, s.phase AS scrub_phase, s.scheduled, s.mend, s.prefer, s.rate, s.cursor, s.reports, s.found, s.chosen, s.mended, \
        s.remaining, s.begun, s.ended, s.completed, s.open, s.open_bad, s.unreadable, s.inherited, \
        EXISTS (SELECT 1 FROM transfers t WHERE t.volume = v.id AND t.snapshot IS NULL) AS has_import \
        FROM volumes v LEFT JOIN attachments a ON a.volume = v.id LEFT JOIN scrubs s ON s.volume = v.id \
        WHERE v.id IN (SELECT value FROM json_each(?)) ORDER BY v.name";
    /// `?` is a JSON list of volume ids.
    REPLICAS = "SELECT volume, replica, node, pool, phase, in_sync, joined, since, reason, leaving, milestone, replaces FROM replicas \
        WHERE volume IN (SELECT value FROM json_each(?)) ORDER BY volume, replica";
    /// `?` is a JSON list of volume ids.
    SECONDARIES = "SELECT volume, node, number, transport, read_only, detaching, cut_off FROM guests \
        WHERE volume IN (SELECT value FROM json_each(?)) ORDER BY volume, node";
    COUNT_VOLUMES = "SELECT COUNT(*) FROM volumes";
    COUNT_REPLICAS = "SELECT COUNT(*) FROM replicas";
    pub(super) VOLUME_IDS_RESTORING = "SELECT id FROM volumes WHERE restore ->> 'job' IS NOT NULL AND restore IS NOT NULL";
}

/// A filter that selects the volumes to load.
#[derive(Clone, Copy, Debug)]
pub enum VolumeFilter<'a> {
    /// All volumes.
    All,
    /// One page of volumes, ordered by name.
    Page {
        /// Only names that sort after this name.
        after: &'a str,
        /// Maximum number of volumes.
        limit: u64,
    },
    /// The volumes of a tenant.
    Tenant(&'a str),
    /// Volumes that have a replica on the node or are attached on it.
    Node(&'a str),
    /// Like `Page`, of one tenant's volumes.
    TenantPage {
        /// The tenant.
        tenant: &'a str,
        /// Only names that sort after this name.
        after: &'a str,
        /// Maximum number of volumes.
        limit: u64,
    },
    /// Like `Page`, of the volumes that have an owner or secondaries.
    AttachedPage {
        /// Only names that sort after this name.
        after: &'a str,
        /// Maximum number of volumes.
        limit: u64,
    },
    /// This many volumes that users have attached, and one volume each of this many nodes on which they have
    /// attached any. Both are the first by name.
    FirstInUse(u64),
    /// The volumes of a class.
    Class(&'a str),
    /// Like `Page`, of the volumes in the trash.
    TrashPage {
        /// Only those of this tenant.
        tenant: Option<&'a str>,
        /// Only names that sort after this name.
        after: &'a str,
        /// Maximum number of volumes.
        limit: u64,
    },
    /// The volumes in the trash that have or had this name, or have this ID.
    InTrash(&'a str),
    /// Volumes with a running scrub.
    ScrubRunning,
    /// Volumes with a replica that replaces another.
    Moving,
    /// Volumes with data locality whose owner has a pool but no replica.
    NotLocal,
    /// Volumes whose row may be older than their data.
    MaybeStale,
    /// Volumes that a restore job overwrites.
    Restoring,
    /// The detached views of backups whose time has ended by then.
    EndedViews(&'a Time),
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
        let (volume, since) = (VolumeId(uuid(row, "id")?), row.try_get("expendable")?);
        Ok(Self {
            row: VolumeRow {
                volume,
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
            maybe_stale: row.try_get("doubt")?,
            grow_to: row.try_get("grow_to")?,
            scrub: Scrub::from_joined_row(row)?,
            unformatted: row.try_get("blank")?,
            has_import: row.try_get("has_import")?,
            target: row.try_get("target")?,
            standby: row.try_get("standby")?,
            restore: json(row, "restore")?,
            fill: json(row, "fill")?,
            view_ends: row.try_get("view_ends")?,
            protected: row.try_get("protected")?,
            deletion_deferred: row.try_get("retired")?,
            trash: json(row, "trash")?,
            expendable: (since > 0).then_some(Item { since, volume }),
            former_names: json(row, "former_names")?,
            format: json(row, "format")?,
            checksums: optional(row, "checksums", ChecksumPhase::from_word)?,
            damage: json(row, "damage")?,
            pool_errors: json(row, "pool_errors")?,
            snapshot_checks: json(row, "snapshot_checks")?,
            rolling_back: row.try_get("goes_back")?,
            overwritten: json(row, "overwritten")?,
            family: uuid(row, "family")?,
            rollback_source: row.try_get("rollback_source")?,
            properties: json(row, "properties")?,
            pinned_class: optional(row, "pinned_class", from_json)?,
            min_in_sync_policy: MinInSyncPolicy {
                explicit: row.try_get("min_in_sync_explicit")?,
                target: row.try_get("min_in_sync_target")?,
            },
            timeouts: json(row, "timeouts")?,
            locality: row.try_get("locality")?,
            ceiling: RateLimits::lowest(json(row, "class_ceiling")?, json(row, "tenant_ceiling")?),
            tenant_total: json(row, "tenant_total")?,
            limits: RateLimits {
                requests: row.try_get("most_requests")?,
                bytes: row.try_get("most_bytes")?,
            },
        })
    }
}

struct SecondaryRow {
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

struct Replica {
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

/// Loads a volume by name.
pub fn volume_named<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Volume>> {
    Box::pin(async move {
        match query(VOLUME_ID, name).optional_row(conn).await? {
            Some(row) => volume(conn, VolumeId(uuid(&row, "id")?)).await,
            None => Ok(None),
        }
    })
}

/// Loads a volume by ID.
pub fn volume(conn: &mut SqliteConnection, id: VolumeId) -> Loading<'_, Option<Volume>> {
    Box::pin(async move { Ok(volumes(conn, &[id.to_string()]).await?.pop()) })
}

/// Loads the volumes with the given IDs, ordered by name. Unknown IDs are ignored.
pub fn volumes<'a>(conn: &'a mut SqliteConnection, ids: &'a [String]) -> Loading<'a, Vec<Volume>> {
    Box::pin(async move {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let list = Json(ids);
        let mut volumes: Vec<Volume> = query(VOLUMES, &list).all(conn).await?;
        let replicas: Vec<Replica> = query(REPLICAS, &list).all(conn).await?;
        let secondaries: Vec<SecondaryRow> = query(SECONDARIES, &list).all(conn).await?;
        let mut by_volume: BTreeMap<VolumeId, Vec<Replica>> = BTreeMap::new();
        for replica in replicas {
            by_volume.entry(replica.volume).or_default().push(replica);
        }
        let mut secondaries_of: BTreeMap<VolumeId, Vec<SecondaryRow>> = BTreeMap::new();
        for secondary in secondaries {
            secondaries_of
                .entry(secondary.volume)
                .or_default()
                .push(secondary);
        }
        for volume in &mut volumes {
            for replica in by_volume.remove(&volume.row.volume).unwrap_or_default() {
                volume.row.replicas.insert(replica.id, replica.member);
                volume.locations.insert(replica.id, replica.location);
            }
            for secondary in secondaries_of.remove(&volume.row.volume).unwrap_or_default() {
                let (node, attachment) = (secondary.node, secondary.attachment);
                if secondary.fenced_since == 0 {
                    volume.secondaries.insert(node, attachment);
                } else {
                    let since = secondary.fenced_since;
                    volume.fenced.insert(node, FencedAttachment { attachment, since });
                }
            }
        }
        Ok(volumes)
    })
}

/// Loads the volumes that have these names.
pub fn volumes_named<'a>(conn: &'a mut SqliteConnection, names: &'a [String]) -> Loading<'a, Vec<Volume>> {
    Box::pin(async move {
        let ids: Vec<String> = query(VOLUME_IDS_NAMED, Json(names)).values(conn).await?;
        volumes(conn, &ids).await
    })
}

/// The volume name with which the key of a listed replica, attachment or snapshot starts. No volume with a
/// lower name has an item with a higher key.
pub fn volume_of_key(key: &str) -> &str {
    key.split(|c| c <= ' ').next().unwrap_or_default()
}

/// Loads the volumes that match a filter, ordered by name.
pub fn volumes_matching<'a>(
    conn: &'a mut SqliteConnection,
    filter: VolumeFilter<'a>,
) -> Loading<'a, Vec<Volume>> {
    Box::pin(async move {
        let ids = match filter {
            VolumeFilter::All => query(VOLUME_IDS, ()),
            VolumeFilter::Page { after, limit } => query(VOLUME_IDS_PAGE, (after, limit)),
            VolumeFilter::Tenant(tenant) => query(VOLUME_IDS_OF, tenant),
            VolumeFilter::Node(node) => query(VOLUME_IDS_ON, node),
            VolumeFilter::TenantPage { tenant, after, limit } => {
                query(VOLUME_IDS_PAGE_OF, (tenant, after, limit))
            }
            VolumeFilter::AttachedPage { after, limit } => query(VOLUME_IDS_ATTACHED_PAGE, (after, limit)),
            VolumeFilter::FirstInUse(count) => query(VOLUME_IDS_FIRST_IN_USE, count),
            VolumeFilter::Class(class) => query(VOLUME_IDS_OF_CLASS, class),
            VolumeFilter::EndedViews(now) => query(VOLUME_IDS_ENDED_VIEWS, now),
            VolumeFilter::TrashPage { tenant, after, limit } => query(TRASH_IDS_PAGE, (after, tenant, limit)),
            VolumeFilter::InTrash(name) => query(TRASH_IDS_CALLED, name),
            VolumeFilter::ScrubRunning => query(VOLUME_IDS_SCRUB_RUNNING, ()),
            VolumeFilter::Moving => query(VOLUME_IDS_MOVING, ()),
            VolumeFilter::NotLocal => query(VOLUME_IDS_NOT_LOCAL, ()),
            VolumeFilter::Restoring => query(VOLUME_IDS_RESTORING, ()),
            VolumeFilter::MaybeStale => query(VOLUME_IDS_MAYBE_STALE, ()),
        };
        let ids: Vec<String> = ids.values(conn).await?;
        volumes(conn, &ids).await
    })
}

/// Loads the IDs of the volumes whose scrub may be due at the time `now`, longest due first. `days` is the
/// interval for volumes whose class sets none. Volumes with a replica on an `excluded` node are left out.
pub fn scrub_candidates<'a>(
    conn: &'a mut SqliteConnection,
    now: &'a Time,
    days: u16,
    excluded: &[&str],
) -> Loading<'a, Vec<String>> {
    query(VOLUME_IDS_SCRUB_DUE, (now, days, Json(excluded))).values(conn)
}

/// Loads the IDs of all volumes.
pub fn volume_ids(conn: &mut SqliteConnection) -> Loading<'_, BTreeSet<VolumeId>> {
    Box::pin(async move {
        let rows = query(VOLUME_IDS, ()).rows(conn).await?;
        rows.iter().map(|row| Ok(VolumeId(uuid(row, "id")?))).collect()
    })
}

/// Counts the volumes and the replicas.
pub fn counts(conn: &mut SqliteConnection) -> Loading<'_, (u64, u64)> {
    Box::pin(async move {
        let volumes = query(COUNT_VOLUMES, ()).value(conn).await?;
        Ok((volumes, query(COUNT_REPLICAS, ()).value(conn).await?))
    })
}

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

impl Apply<'_> {
    /// Loads a volume, and rejects the command if the volume is missing or possibly stale.
    pub(crate) async fn require_verified(&mut self, id: VolumeId) -> ApplyResult<Volume> {
        let volume = self.require_volume(id).await?;
        volume.ensure_may(Intent::Rely)?;
        Ok(volume)
    }

    /// Loads a volume by name, if it is visible to the issuer of the command.
    pub(crate) async fn volume_named(&mut self, name: &str) -> ApplyResult<Option<Volume>> {
        let found = volume_named(self.conn, name).await?;
        Ok(found.filter(|volume| self.can_see(volume.spec.tenant.as_deref())))
    }

    /// Rejects the command if the volume is not visible to the issuer. The rejection only reveals that the
    /// name is in use.
    pub(crate) fn reject_foreign_volume(&self, volume: &Volume) -> ApplyResult<()> {
        if self.can_see(volume.spec.tenant.as_deref()) {
            return Ok(());
        }
        Err(volume.object().exists("the name is already in use"))
    }

    pub(crate) async fn volume_to_change(
        &mut self,
        name: &str,
        expect: Option<u64>,
    ) -> ApplyResult<(Volume, Object)> {
        let object = Object::new(Kind::Volume, name);
        let Some(volume) = self.volume_named(name).await? else {
            return Err(object.not_found());
        };
        expect_revision(&object, expect, volume.row.revision)?;
        Ok((volume, object))
    }

    pub(crate) async fn require_volume(&mut self, id: VolumeId) -> ApplyResult<Volume> {
        let found = volume(self.conn, id).await?;
        let found = found.filter(|volume| self.can_see(volume.spec.tenant.as_deref()));
        found.ok_or_else(|| Object::new(Kind::Volume, id.to_string()).not_found())
    }
}

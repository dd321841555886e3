//! Annotations: JSON documents that clients store for objects, and that Stor does not interpret.
//!
//! The object need not exist. Triggers delete an annotation with its object or its tenant, so no command that
//! removes an object has to know about annotations.

use serde::{Deserialize, Serialize};
use sqlx::SqliteConnection;
use stor_api::objects::is_linstor_definition;
use stor_replication::ids::VolumeId;

use crate::Time;
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Json, Loading, from_columns, from_json, query, statements, words};
use crate::objects::tenant::FOREIGN_PREFIX;
use crate::objects::volume::Volume;
use crate::outcome::{Kind, Object, Outcome};

/// A page ends with the annotation that reaches this size.
const MAX_PAGE_BYTES: u64 = 4 << 20;
/// What an annotation counts in addition to its value, so that the size limits also bound the number of rows.
const ROW_OVERHEAD_BYTES: u64 = 512;
/// Maximum total size of the annotations of one tenant.
const MAX_TENANT_BYTES: u64 = 16 << 20;
/// Maximum total size of the annotations without a tenant.
const MAX_CLUSTER_BYTES: u64 = 256 << 20;

statements! {
    /// `?3` is the tenant that reads, or NULL.
    ANNOTATION = "SELECT name, tenant, keep, created, revision, bytes, value FROM annotations \
        WHERE kind = ?1 AND name = ?2 AND (?3 IS NULL OR tenant = ?3 OR kind IN ('class', 'pool') \
        OR (kind = 'node' AND EXISTS (SELECT 1 FROM nodes n WHERE n.name = ?2 AND n.tenant = ?3)))";
    /// The second parameter is a JSON list of names.
    LISTED_ANNOTATIONS = "SELECT name, tenant, keep, created, revision, bytes, value FROM annotations \
        WHERE kind = ? AND name IN (SELECT j.value FROM json_each(?) j) ORDER BY name";
    ANNOTATION_SIZES = "SELECT name, bytes FROM annotations WHERE kind = ? AND name > ? ORDER BY name LIMIT ?";
    TENANT_ANNOTATION_SIZES = "SELECT name, bytes FROM annotations WHERE tenant = ? AND kind = ? AND name > ? \
        ORDER BY name LIMIT ?";
    TENANT_NODE_ANNOTATION_SIZES = "SELECT a.name, a.bytes FROM annotations a JOIN nodes n ON n.name = a.name \
        WHERE n.tenant = ? AND a.kind = ? AND a.name > ? ORDER BY a.name LIMIT ?";
    /// `?` is a tenant, or empty for the annotations without one.
    ANNOTATION_BYTES = "SELECT bytes FROM totals WHERE kind = 'annotations' AND name = ?";
    /// Not `REPLACE`, which would skip the trigger that subtracts the old row from the total.
    SET_ANNOTATION = "INSERT INTO annotations (kind, name, tenant, keep, created, revision, bytes, value) \
        VALUES (?, ?, ?, ?, ?, ?, ?, ?) ON CONFLICT (kind, name) DO UPDATE SET tenant = excluded.tenant, \
        keep = excluded.keep, created = excluded.created, revision = excluded.revision, bytes = excluded.bytes, \
        value = excluded.value";
    DELETE_ANNOTATION = "DELETE FROM annotations WHERE kind = ? AND name = ?";
    /// Moves the annotations of the volume named `?2` and of its snapshots to the kind `?1`. Unless `?3` is set, those
    /// that outlive their object stay. `A` is the character after `@`.
    STASH = "UPDATE annotations SET kind = ?1, name = substr(name, length(?2) + 1) WHERE (?3 OR keep = 0) \
        AND (kind = 'volume' AND name = ?2 OR kind = 'snapshot' AND name > ?2 || '@' AND name < ?2 || 'A')";
    UNSTASH = "UPDATE OR IGNORE annotations SET kind = iif(name = '', 'volume', 'snapshot'), name = ?2 || name \
        WHERE kind = ?1";
    DROP_STASH = "DELETE FROM annotations WHERE kind = ?";
    VOLUME_TENANT = "SELECT tenant FROM volumes WHERE name = ?";
    SNAPSHOT_TENANT = "SELECT tenant FROM snapshots WHERE volume_name = ? AND name = ? ORDER BY queued DESC LIMIT 1";
}

/// The kind of object that an annotation describes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AnnotationKind {
    /// A volume.
    Volume,
    /// A snapshot; named `VOLUME@NAME`.
    Snapshot,
    /// A class.
    Class,
    /// A node.
    Node,
    /// A pool; named `POOL@NODE`.
    Pool,
    /// The cluster, under any name.
    Cluster,
}

words!(AnnotationKind {
    Volume = "volume", Snapshot = "snapshot", Class = "class", Node = "node", Pool = "pool", Cluster = "cluster"
});

impl AnnotationKind {
    /// Whether annotations of this kind can belong to a tenant.
    pub fn has_owner(self) -> bool {
        matches!(self, Self::Volume | Self::Snapshot)
    }

    /// Returns the reference to the annotation `name` of this kind, for messages.
    pub fn object(self, name: &str) -> Object {
        Object::new(Kind::Annotation, format!("{}/{name}", self.word()))
    }
}

/// A compare-and-set of an annotation.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct AnnotationWrite {
    /// The kind of the object.
    pub kind: AnnotationKind,
    /// The name of the object.
    pub name: String,
    /// A JSON object. Equal objects must have the same text.
    pub value: String,
    /// Whether the annotation stays when its object is deleted.
    pub keep: bool,
    /// The revision that the client has read, or 0 if the annotation must not exist.
    pub expect: u64,
}

/// A stored annotation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Annotation {
    /// The name of the object.
    pub name: String,
    /// The tenant that owned the object at the last write.
    pub tenant: Option<String>,
    /// Whether the annotation stays when its object is deleted.
    pub keep: bool,
    /// Time of the first write.
    pub created: Time,
    /// Index of the log entry that last changed the annotation.
    pub revision: u64,
    /// What the annotation counts towards the size limit.
    pub bytes: u64,
    /// A JSON object.
    pub value: String,
}

from_columns! { Annotation: name, tenant, keep, created, revision, bytes, value }

impl Annotation {
    /// Whether LINSTOR's clients know the annotated volume.
    pub fn is_linstor_definition(&self) -> bool {
        from_json(&self.value).is_some_and(|value| is_linstor_definition(&value))
    }
}

/// The kind under which a volume's annotations are stashed. A trigger deletes them with the volume.
fn stash_of(volume: VolumeId) -> String {
    format!("trash/{volume}")
}

/// The owner of an object: a tenant, or `None` for the cluster.
type Owner = Option<String>;

/// The arguments of [`crate::Action::DeleteAnnotation`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteAnnotation {
    /// The kind of the object.
    pub kind: AnnotationKind,
    /// The name of the object.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// Loads an annotation, if it is visible to `tenant`.
pub fn annotation<'a>(
    conn: &'a mut SqliteConnection,
    kind: AnnotationKind,
    name: &'a str,
    tenant: Option<&'a str>,
) -> Loading<'a, Option<Annotation>> {
    query(ANNOTATION, (kind.word(), name, tenant)).optional(conn)
}

/// Loads up to `limit` annotations that are visible to `tenant` and whose names sort after `after`. Also
/// returns whether more follow.
pub fn page<'a>(
    conn: &'a mut SqliteConnection,
    kind: AnnotationKind,
    tenant: Option<&'a str>,
    (after, limit): (&'a str, u64),
) -> Loading<'a, (Vec<Annotation>, bool)> {
    Box::pin(async move {
        let page = (kind.word(), after, limit.saturating_add(1));
        let sizes = match (kind, tenant) {
            (_, None) | (AnnotationKind::Class | AnnotationKind::Pool, _) => query(ANNOTATION_SIZES, page),
            (AnnotationKind::Volume | AnnotationKind::Snapshot | AnnotationKind::Cluster, Some(tenant)) => {
                query(TENANT_ANNOTATION_SIZES, (tenant, page))
            }
            (AnnotationKind::Node, Some(tenant)) => query(TENANT_NODE_ANNOTATION_SIZES, (tenant, page)),
        };
        // Read the sizes first, so that no value is loaded for a later page.
        let sizes: Vec<(String, u64)> = sizes.all(conn).await?;
        let (mut names, mut total) = (Vec::new(), 0);
        for (name, bytes) in &sizes {
            if total >= MAX_PAGE_BYTES || names.len() as u64 == limit {
                break;
            }
            names.push(name.as_str());
            total += bytes;
        }
        let has_more = names.len() < sizes.len();
        let rows = query(LISTED_ANNOTATIONS, (kind.word(), Json(names)))
            .all(conn)
            .await?;
        Ok((rows, has_more))
    })
}

impl Apply<'_> {
    pub(crate) async fn set_annotation(&mut self, write: &AnnotationWrite) -> ApplyResult {
        let object = write.kind.object(&write.name);
        if let Some(tenant) = self.tenant {
            // The tenant may have been deleted since the request was authorized.
            self.require_tenant(tenant).await?;
        }
        let mut stored = annotation(self.conn, write.kind, &write.name, None).await?;
        let owner = match (self.annotated_owner(write.kind, &write.name).await?, &stored) {
            (Some(owner), _) => owner,
            (None, Some(stored)) => stored.tenant.clone(),
            (None, None) => self.tenant.filter(|_| write.kind.has_owner()).map(str::to_owned),
        };
        let has_own = self.can_see(owner.as_deref())
            && (stored.is_some() || self.annotated_owner(write.kind, &write.name).await?.is_some());
        if !has_own && self.is_reserved(self.tenant, &write.name).await? {
            return Err(object.wrong_state(FOREIGN_PREFIX));
        }
        if !self.can_see(owner.as_deref()) {
            return Err(object.exists("the name is already in use"));
        }
        // For the owner of a volume, an annotation that another owner has left does not exist. Only a
        // cluster-wide caller can have read its revision.
        if self.tenant == owner.as_deref() && (self.tenant.is_some() || write.expect == 0) {
            stored = stored.filter(|stored| stored.tenant == owner);
        }
        let revision = stored.as_ref().map_or(0, |stored| stored.revision);
        if let Some(stored) = &stored
            && (&stored.value, stored.keep) == (&write.value, write.keep)
            && (stored.tenant == owner || write.expect != revision)
        {
            return Ok(Outcome::Unchanged);
        }
        expect_revision(&object, Some(write.expect), revision)?;
        let bytes = write.value.len() as u64 + ROW_OVERHEAD_BYTES;
        let replaced = stored.as_ref().filter(|stored| stored.tenant == owner);
        let added = bytes.saturating_sub(replaced.map_or(0, |stored| stored.bytes));
        self.check_annotation_limit(&object, owner.as_deref(), added)
            .await?;
        let values = (
            write.kind.word(),
            &write.name,
            &owner,
            write.keep,
            stored.as_ref().map_or(self.at, |stored| &stored.created),
            self.index,
            bytes,
            &write.value,
        );
        self.run(SET_ANNOTATION, values).await?;
        Ok(stored.map_or(Outcome::Created, |_| Outcome::Changed))
    }

    /// Rejects a tenant's new volume if another owner has annotated its name. That owner would otherwise take the
    /// volume for its own, and write its data to it.
    pub(crate) async fn reject_foreign_annotation(&mut self, volume: &str) -> ApplyResult<()> {
        let stored = annotation(self.conn, AnnotationKind::Volume, volume, None).await?;
        if stored.is_none_or(|stored| self.can_see(stored.tenant.as_deref())) {
            return Ok(());
        }
        let (object, difference) = (
            Object::new(Kind::Volume, volume),
            "the name is already in use".to_owned(),
        );
        Err(object.exists(difference))
    }

    /// Deletes the annotation that another tenant has stored under the name of a new volume.
    pub(crate) async fn drop_foreign_annotation(
        &mut self,
        volume: &str,
        owner: Option<&str>,
    ) -> ApplyResult<()> {
        let kind = AnnotationKind::Volume;
        let stored = annotation(self.conn, kind, volume, None).await?;
        if stored.is_some_and(|stored| stored.tenant.is_some() && stored.tenant.as_deref() != owner) {
            self.run(DELETE_ANNOTATION, (kind.word(), volume)).await?;
        }
        Ok(())
    }

    /// Takes the annotations of a volume and its snapshots away from its name. No list shows them afterwards.
    pub(crate) async fn stash_annotations(&mut self, volume: &Volume, with_kept: bool) -> ApplyResult<()> {
        self.run(STASH, (stash_of(volume.row.volume), &volume.name, with_kept))
            .await
    }

    /// Gives the stashed annotations of a volume to `name`.
    pub(crate) async fn unstash_annotations(&mut self, volume: VolumeId, name: &str) -> ApplyResult<()> {
        self.run(UNSTASH, (stash_of(volume), name)).await?;
        self.run(DROP_STASH, stash_of(volume)).await
    }

    async fn stashed(&mut self, volume: VolumeId) -> ApplyResult<Option<Annotation>> {
        Ok(query(ANNOTATION, (stash_of(volume), "", None::<&str>))
            .optional(self.conn)
            .await?)
    }

    /// Deletes the stashed annotations of a volume if they are LINSTOR's.
    pub(crate) async fn drop_stashed_definition(&mut self, volume: VolumeId) -> ApplyResult<()> {
        if self
            .stashed(volume)
            .await?
            .is_some_and(|one| one.is_linstor_definition())
        {
            self.run(DROP_STASH, stash_of(volume)).await?;
        }
        Ok(())
    }

    /// Rejects `name` for a volume from the trash if it has an annotation, unless the volume has left it there.
    pub(crate) async fn require_room_for_annotation(
        &mut self,
        volume: &Volume,
        name: &str,
    ) -> ApplyResult<()> {
        let Some(present) = annotation(self.conn, AnnotationKind::Volume, name, None).await? else {
            return Ok(());
        };
        let is_left = present.keep
            && present.tenant == volume.spec.tenant
            && volume.trash.as_ref().is_some_and(|trash| trash.name == name);
        if is_left && self.stashed(volume.row.volume).await?.is_none() {
            return Ok(());
        }
        Err(Object::new(Kind::Volume, name).exists("the name is already in use"))
    }

    /// Returns the owner of the volume that an annotation refers to, if the volume exists. A snapshot that has
    /// outlived its volume keeps that owner.
    async fn annotated_owner(&mut self, kind: AnnotationKind, name: &str) -> ApplyResult<Option<Owner>> {
        if !kind.has_owner() {
            return Ok(None);
        }
        let (volume, snapshot) = name.split_once('@').unwrap_or((name, ""));
        let owner: Option<Owner> = query(VOLUME_TENANT, volume).optional_value(self.conn).await?;
        if owner.is_some() || snapshot.is_empty() {
            return Ok(owner);
        }
        Ok(query(SNAPSHOT_TENANT, (volume, snapshot))
            .optional_value(self.conn)
            .await?)
    }

    async fn check_annotation_limit(
        &mut self,
        object: &Object,
        owner: Option<&str>,
        added: u64,
    ) -> ApplyResult<()> {
        let used: Option<u64> = query(ANNOTATION_BYTES, owner.unwrap_or_default())
            .optional_value(self.conn)
            .await?;
        let (limit, whose) = match owner {
            Some(tenant) => (MAX_TENANT_BYTES, format!("of tenant {tenant}")),
            None => (MAX_CLUSTER_BYTES, "without a tenant".to_owned()),
        };
        let total = used.unwrap_or(0) + added;
        if total <= limit {
            return Ok(());
        }
        let reason = format!(
            "would bring the annotations {whose} to {total} bytes, but their limit is {} MiB",
            limit >> 20
        );
        Err(object.over_quota(reason))
    }

    pub(crate) async fn delete_annotation(
        &mut self,
        kind: AnnotationKind,
        name: &str,
        expect: Option<u64>,
    ) -> ApplyResult {
        let object = kind.object(name);
        let stored = annotation(self.conn, kind, name, None).await?;
        let Some(stored) = stored.filter(|stored| self.can_see(stored.tenant.as_deref())) else {
            return Err(object.not_found());
        };
        expect_revision(&object, expect, stored.revision)?;
        self.run(DELETE_ANNOTATION, (kind.word(), name)).await?;
        Ok(Outcome::Changed)
    }
}

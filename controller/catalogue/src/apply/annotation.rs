//! Writing and deleting annotations: ownership, compare-and-set and size limits.

use super::{Apply, ApplyResult, expect_revision};
use crate::annotation::{self, AnnotationKind, AnnotationWrite};
use crate::db::query;
use crate::feature_version::ANNOTATIONS;
use crate::outcome::{Kind, Object, Outcome};
use crate::sql;

/// What an annotation counts in addition to its value, so that the size limits also bound the number of rows.
const ROW_OVERHEAD_BYTES: u64 = 512;
/// Maximum total size of the annotations of one tenant.
const MAX_TENANT_BYTES: u64 = 16 << 20;
/// Maximum total size of the annotations without a tenant.
const MAX_CLUSTER_BYTES: u64 = 256 << 20;

/// The owner of an object: a tenant, or `None` for the cluster.
type Owner = Option<String>;

impl Apply<'_> {
    pub(super) async fn set_annotation(&mut self, write: &AnnotationWrite) -> ApplyResult {
        let object = write.kind.object(&write.name);
        self.require_feature_version(ANNOTATIONS, &object)?;
        if let Some(tenant) = self.tenant {
            // The tenant may have been deleted since the request was authorized.
            self.require_tenant(tenant).await?;
        }
        let mut stored = annotation::annotation(self.conn, write.kind, &write.name, None).await?;
        let owner = match (self.annotated_owner(write.kind, &write.name).await?, &stored) {
            (Some(owner), _) => owner,
            (None, Some(stored)) => stored.tenant.clone(),
            (None, None) => self.tenant.filter(|_| write.kind.has_owner()).map(str::to_owned),
        };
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
        if !self.dry_run {
            self.run(
                sql::SET_ANNOTATION,
                (
                    write.kind.word(),
                    &write.name,
                    &owner,
                    write.keep,
                    stored.as_ref().map_or(self.at, |stored| stored.created.as_str()),
                    self.index,
                    bytes,
                    &write.value,
                ),
            )
            .await?;
        }
        Ok(stored.map_or(Outcome::Created, |_| Outcome::Changed))
    }

    /// Rejects a tenant's new volume if another owner has annotated its name. That owner would otherwise take the
    /// volume for its own, and write its data to it.
    pub(super) async fn reject_foreign_annotation(&mut self, volume: &str) -> ApplyResult<()> {
        let stored = annotation::annotation(self.conn, AnnotationKind::Volume, volume, None).await?;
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
    pub(super) async fn drop_foreign_annotation(
        &mut self,
        volume: &str,
        owner: Option<&str>,
    ) -> ApplyResult<()> {
        let kind = AnnotationKind::Volume;
        let stored = annotation::annotation(self.conn, kind, volume, None).await?;
        if stored.is_some_and(|stored| stored.tenant.is_some() && stored.tenant.as_deref() != owner) {
            self.run(sql::DELETE_ANNOTATION, (kind.word(), volume)).await?;
        }
        Ok(())
    }

    /// Returns the owner of the volume that an annotation refers to, if the volume exists. A snapshot that has
    /// outlived its volume keeps that owner.
    async fn annotated_owner(&mut self, kind: AnnotationKind, name: &str) -> ApplyResult<Option<Owner>> {
        if !kind.has_owner() {
            return Ok(None);
        }
        let (volume, snapshot) = name.split_once('@').unwrap_or((name, ""));
        let owner: Option<Owner> = query(sql::VOLUME_TENANT, volume)
            .optional_value(self.conn)
            .await?;
        if owner.is_some() || snapshot.is_empty() {
            return Ok(owner);
        }
        Ok(query(sql::SNAPSHOT_TENANT, (volume, snapshot))
            .optional_value(self.conn)
            .await?)
    }

    async fn check_annotation_limit(
        &mut self,
        object: &Object,
        owner: Option<&str>,
        added: u64,
    ) -> ApplyResult<()> {
        let used: Option<u64> = query(sql::ANNOTATION_BYTES, owner.unwrap_or_default())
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

    pub(super) async fn delete_annotation(
        &mut self,
        kind: AnnotationKind,
        name: &str,
        expect: Option<u64>,
    ) -> ApplyResult {
        let object = kind.object(name);
        self.require_feature_version(ANNOTATIONS, &object)?;
        let stored = annotation::annotation(self.conn, kind, name, None).await?;
        let Some(stored) = stored.filter(|stored| self.can_see(stored.tenant.as_deref())) else {
            return Err(object.not_found());
        };
        expect_revision(&object, expect, stored.revision)?;
        if !self.dry_run {
            self.run(sql::DELETE_ANNOTATION, (kind.word(), name)).await?;
        }
        Ok(Outcome::Changed)
    }
}

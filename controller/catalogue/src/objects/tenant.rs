//! Tenants (client clusters or teams): their usage, the visibility of their objects, and their quotas.
//!
//! Quotas are checked here because commands are applied one at a time, so concurrent requests cannot exceed them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use sqlx::sqlite::SqliteRow;
use sqlx::{FromRow, Row, SqliteConnection};
use stor_backup::Description;

use crate::Time;
use crate::context::{Apply, ApplyError, ApplyResult, count, expect_revision};
use crate::db::{Json, Loading, Result, json, query, statements};
use crate::feature_version::GRANTED_ACCESS;
use crate::objects::enrollment::DELETE_TENANT_JOIN_TOKENS;
use crate::objects::expendable::Part;
use crate::objects::node::Node;
use crate::objects::snapshot::REVOKE_SNAPSHOTS;
use crate::objects::volume::{Placement, RateLimits, Volume, describe_limits};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    TENANTS = "SELECT t.name, t.pools, t.most_bytes, t.most_volumes, t.most_snapshots, t.created, t.revision, \
        t.id, (SELECT id FROM cluster) AS cluster, t.inherited, \
        t.ceiling, t.total, COALESCE(v.count, 0) AS volumes, COALESCE(v.bytes, 0) AS bytes, COALESCE(s.count, 0) AS snapshots, \
        (SELECT COUNT(*) FROM nodes n WHERE n.tenant = t.name) AS nodes \
        FROM tenants t LEFT JOIN totals v ON v.kind = 'tenant' AND v.name = t.name \
        LEFT JOIN totals s ON s.kind = 'snapshots' AND s.name = t.name WHERE t.name > ? ORDER BY t.name LIMIT ?";
    TENANT = "SELECT t.name, t.pools, t.most_bytes, t.most_volumes, t.most_snapshots, t.created, t.revision, \
        t.id, (SELECT id FROM cluster) AS cluster, t.inherited, \
        t.ceiling, t.total, COALESCE(v.count, 0) AS volumes, COALESCE(v.bytes, 0) AS bytes, COALESCE(s.count, 0) AS snapshots, \
        (SELECT COUNT(*) FROM nodes n WHERE n.tenant = t.name) AS nodes \
        FROM tenants t LEFT JOIN totals v ON v.kind = 'tenant' AND v.name = t.name \
        LEFT JOIN totals s ON s.kind = 'snapshots' AND s.name = t.name WHERE t.name = ?";
    SET_TENANT = "INSERT INTO tenants (name, pools, most_bytes, most_volumes, most_snapshots, total, created, revision) \
        VALUES (?, ?, ?, ?, ?, ?, ?, ?) \
        ON CONFLICT (name) DO UPDATE SET pools = excluded.pools, most_bytes = excluded.most_bytes, \
        most_volumes = excluded.most_volumes, most_snapshots = excluded.most_snapshots, total = excluded.total, revision = excluded.revision";
    /// No other entry of a timeline has the same index.
    SET_TENANT_ID = "UPDATE tenants SET id = (SELECT COALESCE(history, id) FROM cluster) || '@' || ?2, inherited = '[]' \
        WHERE name = ?1";
    SET_INHERITED = "UPDATE tenants SET inherited = ?, revision = ? WHERE name = ?";
    PREFIX_OWNER = "SELECT name FROM tenants WHERE name IN (SELECT value FROM json_each(?)) \
        ORDER BY length(name) DESC LIMIT 1";
    DELETE_TENANT_JOBS = "DELETE FROM backup_jobs WHERE tenant = ? AND ended IS NOT NULL";
    DELETE_TENANT = "DELETE FROM tenants WHERE name = ?";
    DELETE_TENANT_TOKENS = "DELETE FROM api_tokens WHERE tenant = ?";
}

/// A tenant with its current usage.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Tenant {
    /// The tenant's quotas and allowed pools.
    pub spec: StoredTenantSpec,
    /// Tells it from every other tenant of its name, in any cluster. Its backups carry it.
    pub id: String,
    /// It is older than the IDs, and so keeps all backups under its name that have none.
    pub predates_ids: bool,
    /// The IDs of the other tenants whose backups it was handed.
    pub inherited: BTreeSet<String>,
    /// The I/O ceiling for each of its volumes.
    pub ceiling: RateLimits,
    /// Number of volumes.
    pub volumes: u64,
    /// Total size of the volumes in bytes, regardless of their replica count. A pending resize counts with
    /// its target size.
    pub bytes: u64,
    /// Number of nodes that belong to the tenant.
    pub nodes: u64,
    /// Number of snapshots, including those of deleted volumes.
    pub snapshots: u64,
    /// Creation time.
    pub created: Time,
    /// Index of the last log entry that changed the tenant.
    pub revision: u64,
}

impl FromRow<'_, SqliteRow> for Tenant {
    fn from_row(row: &SqliteRow) -> Result<Self> {
        let (name, id): (String, Option<String>) = (row.try_get("name")?, row.try_get("id")?);
        let cluster: Option<String> = row.try_get("cluster")?;
        Ok(Self {
            predates_ids: id.is_none(),
            id: id.unwrap_or_else(|| first_id(&cluster.unwrap_or_default(), &name)),
            inherited: json(row, "inherited")?,
            spec: StoredTenantSpec {
                name,
                pools: json(row, "pools")?,
                max_bytes: row.try_get("most_bytes")?,
                max_volumes: row.try_get("most_volumes")?,
                max_snapshots: row.try_get("most_snapshots")?,
                total: json(row, "total")?,
            },
            ceiling: json(row, "ceiling")?,
            volumes: row.try_get("volumes")?,
            bytes: row.try_get("bytes")?,
            nodes: row.try_get("nodes")?,
            snapshots: row.try_get("snapshots")?,
            created: row.try_get("created")?,
            revision: row.try_get("revision")?,
        })
    }
}

/// The ID of a tenant that is older than the IDs.
fn first_id(cluster: &str, name: &str) -> String {
    format!("{cluster}/{name}")
}

/// The ID of the tenant that has made a backup.
pub fn maker_of(backup: &Description) -> Option<String> {
    let name = backup.backup.tenant.as_ref()?;
    Some((backup.tenant_id.clone()).unwrap_or_else(|| first_id(&backup.cluster_id.to_string(), name)))
}

impl Tenant {
    /// Whether the backup is this tenant's. Its name alone does not decide that.
    pub fn owns(&self, backup: &Description) -> bool {
        backup.backup.tenant.as_ref() == Some(&self.spec.name)
            && (self.predates_ids && backup.tenant_id.is_none()
                || maker_of(backup).is_some_and(|id| id == self.id || self.inherited.contains(&id)))
    }

    /// Describes the violation if `additional` snapshots would exceed the quota. Returns `None` if they fit.
    pub fn snapshot_quota_violation(&self, additional: u64) -> Option<String> {
        let quota = self.spec.max_snapshots.unwrap_or(u64::MAX);
        (self.snapshots.saturating_add(additional) > quota).then(|| {
            format!(
                "would exceed its snapshot quota: {} of {quota} snapshots used",
                self.snapshots
            )
        })
    }

    /// Describes the violation if the additional volumes or bytes would exceed a quota. Returns `None` if
    /// they fit.
    pub fn quota_violation(&self, volumes: u64, bytes: u64) -> Option<String> {
        let quota = self.spec.max_volumes.unwrap_or(u64::MAX);
        if volumes > 0 && self.volumes.saturating_add(volumes) > quota {
            return Some(format!(
                "would exceed its volume quota: {} of {quota} volumes used",
                self.volumes
            ));
        }
        let quota = self.spec.max_bytes.unwrap_or(u64::MAX);
        let format = stor_api::size::format;
        (bytes > 0 && self.bytes.saturating_add(bytes) > quota).then(|| {
            format!(
                "would exceed its size quota: {} of {} used, {} more requested",
                format(self.bytes),
                format(quota),
                format(bytes)
            )
        })
    }
}

/// The arguments of [`crate::Action::ChangeTenant`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ChangeTenant {
    /// The new settings.
    #[serde(rename = "wish")]
    pub spec: StoredTenantSpec,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// The arguments of [`crate::Action::DeleteTenant`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DeleteTenant {
    /// Tenant name.
    pub name: String,
    /// Expected revision.
    pub expect: Option<u64>,
}

/// A tenant's quotas and allowed pools.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredTenantSpec {
    /// Tenant name.
    pub name: String,
    /// The pools that the tenant's volumes may use, sorted. Empty allows all pools.
    pub pools: Vec<String>,
    /// Maximum total size of the tenant's volumes, in bytes, regardless of their replica count. `None` means
    /// no limit.
    #[serde(rename = "most_bytes")]
    pub max_bytes: Option<u64>,
    /// Maximum number of volumes. `None` means no limit.
    #[serde(rename = "most_volumes")]
    pub max_volumes: Option<u64>,
    /// Maximum number of snapshots. `None` means no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "most_snapshots")]
    pub max_snapshots: Option<u64>,
    /// The I/O limit on the sum of its volumes.
    #[serde(default, skip_serializing_if = "RateLimits::is_none")]
    pub total: RateLimits,
}

/// Loads a tenant by name.
pub fn tenant<'a>(conn: &'a mut SqliteConnection, name: &'a str) -> Loading<'a, Option<Tenant>> {
    query(TENANT, name).optional(conn)
}

/// Loads all tenants, ordered by name.
pub fn all(conn: &mut SqliteConnection) -> Loading<'_, Vec<Tenant>> {
    Box::pin(async move { tenants(conn, "", u64::MAX).await })
}

/// Loads up to `limit` tenants whose names sort after `after`, ordered by name.
pub fn tenants<'a>(conn: &'a mut SqliteConnection, after: &'a str, limit: u64) -> Loading<'a, Vec<Tenant>> {
    query(TENANTS, (after, limit)).all(conn)
}

/// Whether `name` begins with the name of another tenant than `own` and a dot. The longest such name counts.
pub async fn has_foreign_prefix(conn: &mut SqliteConnection, own: &str, name: &str) -> Result<bool> {
    let prefixes: Vec<_> = name
        .match_indices('.')
        .filter_map(|(at, _)| name.get(..at))
        .collect();
    let owner: Option<String> = query(PREFIX_OWNER, Json(prefixes)).optional_value(conn).await?;
    Ok(owner.is_some_and(|owner| owner != own))
}

/// Why a tenant cannot use a name for which [`has_foreign_prefix`] holds.
pub const FOREIGN_PREFIX: &str = "cannot have this name, because it begins with that of another tenant";

impl Apply<'_> {
    /// Whether `name` is reserved for another tenant than `own`.
    pub(crate) async fn is_reserved(&mut self, own: Option<&str>, name: &str) -> ApplyResult<bool> {
        match own.filter(|_| self.feature_version >= GRANTED_ACCESS) {
            Some(own) => Ok(has_foreign_prefix(self.conn, own, name).await?),
            None => Ok(false),
        }
    }

    /// Gives a tenant the backups that carry the ID `from`. Returns `false` if it has them.
    pub(crate) async fn inherit_backups(&mut self, mut tenant: Tenant, from: &str) -> ApplyResult<bool> {
        if tenant.id == from || !tenant.inherited.insert(from.to_owned()) {
            return Ok(false);
        }
        let name = &tenant.spec.name;
        self.run(SET_INHERITED, (Json(&tenant.inherited), self.index, name))
            .await?;
        let message = format!("The tenant was handed the backups of the tenant with the ID {from}.");
        self.info("backups-handed-over", &Object::new(Kind::Tenant, name), &message)
            .await?;
        Ok(true)
    }

    pub(crate) async fn create_tenant(&mut self, spec: &StoredTenantSpec) -> ApplyResult {
        let object = Object::new(Kind::Tenant, &spec.name);
        if let Some(found) = tenant(self.conn, &spec.name).await? {
            if found.spec == *spec {
                return Ok(Outcome::Unchanged);
            }
            return Err(object.exists("it has different quotas or allowed pools"));
        }
        self.store_tenant(spec).await?;
        if self.feature_version >= GRANTED_ACCESS {
            self.run(SET_TENANT_ID, (&spec.name, self.index)).await?;
        }
        self.info("tenant-created", &object, "The tenant was created.")
            .await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn change_tenant(
        &mut self,
        spec: &StoredTenantSpec,
        expect: Option<u64>,
    ) -> ApplyResult {
        let object = Object::new(Kind::Tenant, &spec.name);
        let found = self.require_tenant(&spec.name).await?;
        if found.spec == *spec {
            return Ok(Outcome::Unchanged);
        }
        expect_revision(&object, expect, found.revision)?;
        self.store_tenant(spec).await?;
        let mut message = "The tenant's quotas or allowed pools were changed.".to_owned();
        if found.spec.total != spec.total {
            self.publish_limits(&spec.name).await?;
            message = format!(
                "The tenant's settings were changed, and the sum of its volumes {}.",
                describe_limits(spec.total)
            );
        }
        self.info("tenant-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    async fn store_tenant(&mut self, spec: &StoredTenantSpec) -> ApplyResult<()> {
        let values = (
            &spec.name,
            Json(&spec.pools),
            spec.max_bytes,
            spec.max_volumes,
            spec.max_snapshots,
            Json(&spec.total),
            self.at,
            self.index,
        );
        self.run(SET_TENANT, values).await
    }

    /// Deletes a tenant that has no volumes, snapshots or nodes, and revokes its tokens.
    pub(crate) async fn delete_tenant(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = Object::new(Kind::Tenant, name);
        let found = self.require_tenant(name).await?;
        expect_revision(&object, expect, found.revision)?;
        let usage = [
            (found.volumes, "volume"),
            (found.snapshots, "snapshot"),
            (found.nodes, "node"),
        ];
        if let Some((number, noun)) = usage.into_iter().find(|(number, _)| *number > 0) {
            let trash = self.mention_trash(name).await?;
            return Err(object.in_use(format!("it has {}{trash}", count(number, noun))));
        }
        self.give_up_all(Part::Tenant(name), format!("{object} was deleted"))
            .await?;
        self.run(DELETE_TENANT, name).await?;
        self.end_access_of(name).await?;
        let message = "The tenant was deleted and its tokens were revoked.";
        self.info("tenant-deleted", &object, message).await?;
        Ok(Outcome::Changed)
    }

    /// Repeats the deletion of a tenant in a restored catalogue. One that still has objects there keeps only its name.
    pub(crate) async fn delete_tenant_again(&mut self, name: &str) -> ApplyResult<()> {
        match self.delete_tenant(name, None).await {
            Err(ApplyError::Rejected(_)) => {
                self.run(SET_TENANT_ID, (name, self.index)).await?;
                self.end_access_of(name).await
            }
            deleted => deleted.map(drop),
        }
    }

    async fn end_access_of(&mut self, name: &str) -> ApplyResult<()> {
        for statement in [DELETE_TENANT_TOKENS, DELETE_TENANT_JOIN_TOKENS] {
            self.run(statement, name).await?;
        }
        // All these would otherwise pass to a later tenant of its name.
        self.unmap(|mapping| mapping.tenant.as_deref() == Some(name))
            .await?;
        self.revoke_remotes(name, None).await?;
        self.run(REVOKE_SNAPSHOTS, (name, None::<&str>)).await?;
        if self.feature_version >= GRANTED_ACCESS {
            self.run(DELETE_TENANT_JOBS, name).await?;
        }
        Ok(())
    }

    pub(crate) async fn require_tenant(&mut self, name: &str) -> ApplyResult<Tenant> {
        let found = tenant(self.conn, name).await?;
        found.ok_or_else(|| Object::new(Kind::Tenant, name).not_found())
    }

    /// Whether objects of `tenant` are visible to the issuer of the command.
    pub(crate) fn can_see(&self, tenant: Option<&str>) -> bool {
        self.tenant.is_none_or(|own| Some(own) == tenant)
    }

    /// Checks that a tenant's quota allows the additional volumes and bytes, and that it may use the pools of
    /// `placements`.
    pub(crate) async fn check_quota(
        &mut self,
        tenant: Option<&str>,
        (volumes, bytes): (u64, u64),
        placements: &[Placement],
    ) -> ApplyResult<()> {
        let Some(name) = tenant else { return Ok(()) };
        let found = self.require_tenant(name).await?;
        let object = Object::new(Kind::Tenant, name);
        if let Some(reason) = found.quota_violation(volumes, bytes) {
            return Err(object.over_quota(reason + &self.mention_trash(name).await?));
        }
        let pools = &found.spec.pools;
        let foreign = placements
            .iter()
            .find(|placement| !pools.is_empty() && !pools.contains(&placement.pool));
        if let Some(placement) = foreign {
            return Err(object.over_quota(format!("is not allowed to use pool {}", placement.pool)));
        }
        Ok(())
    }

    /// Checks that a tenant's node only attaches that tenant's volumes. A node without a tenant may attach
    /// any volume.
    pub(crate) fn check_node_tenant(volume: &Volume, node: &Node) -> ApplyResult<()> {
        match &node.tenant {
            Some(tenant) if volume.spec.tenant.as_ref() != Some(tenant) => {
                let object = Object::new(Kind::Node, &node.name);
                let state = format!("belongs to tenant {tenant}, but volume {} does not", volume.name);
                Err(object.wrong_state(state))
            }
            _ => Ok(()),
        }
    }
}

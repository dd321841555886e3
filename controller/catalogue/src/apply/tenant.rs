//! Tenants, the visibility of their objects, and quota enforcement. Quotas are checked here because commands
//! are applied one at a time, so concurrent requests cannot exceed them.

use super::{Apply, ApplyResult, expect_revision};
use crate::command::{Placement, StoredTenantSpec};
use crate::db::Json;
use crate::outcome::{Kind, Object, Outcome};
use crate::row::{Node, Volume};
use crate::tenant::{self, Tenant};
use crate::{load, sql};

impl Apply<'_> {
    pub(super) async fn create_tenant(&mut self, spec: &StoredTenantSpec) -> ApplyResult {
        let object = Object::new(Kind::Tenant, &spec.name);
        if let Some(found) = tenant::tenant(self.conn, &spec.name).await? {
            if found.spec == *spec {
                return Ok(Outcome::Unchanged);
            }
            return Err(object.exists("it has different quotas or allowed pools"));
        }
        if self.dry_run {
            return Ok(Outcome::Created);
        }
        self.store_tenant(spec).await?;
        self.info("tenant-created", &object, "The tenant was created.")
            .await?;
        Ok(Outcome::Created)
    }

    pub(super) async fn change_tenant(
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
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        self.store_tenant(spec).await?;
        self.info(
            "tenant-changed",
            &object,
            "The tenant's quotas or allowed pools were changed.",
        )
        .await?;
        Ok(Outcome::Changed)
    }

    async fn store_tenant(&mut self, spec: &StoredTenantSpec) -> ApplyResult<()> {
        self.run(
            sql::SET_TENANT,
            (
                &spec.name,
                Json(&spec.pools),
                spec.max_bytes,
                spec.max_volumes,
                spec.max_snapshots,
                self.at,
                self.index,
            ),
        )
        .await
    }

    /// Deletes a tenant that has no volumes, snapshots or nodes, and revokes its tokens.
    pub(super) async fn delete_tenant(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = Object::new(Kind::Tenant, name);
        let found = self.require_tenant(name).await?;
        expect_revision(&object, expect, found.revision)?;
        let usage = [
            (found.volumes, "volume"),
            (found.snapshots, "snapshot"),
            (found.nodes, "node"),
        ];
        if let Some((count, noun)) = usage.into_iter().find(|(count, _)| *count > 0) {
            return Err(object.in_use(format!("it has {}", super::node::count(count, noun))));
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        for statement in [
            sql::DELETE_TENANT,
            sql::DELETE_TENANT_TOKENS,
            sql::DELETE_TENANT_JOIN_TOKENS,
        ] {
            self.run(statement, name).await?;
        }
        self.unmap_tenant(name).await?;
        self.revoke_remotes(name).await?;
        self.info(
            "tenant-deleted",
            &object,
            "The tenant was deleted and its tokens were revoked.",
        )
        .await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn require_tenant(&mut self, name: &str) -> ApplyResult<Tenant> {
        let found = tenant::tenant(self.conn, name).await?;
        found.ok_or_else(|| Object::new(Kind::Tenant, name).not_found())
    }

    /// Whether objects of `tenant` are visible to the issuer of the command.
    pub(super) fn can_see(&self, tenant: Option<&str>) -> bool {
        self.tenant.is_none_or(|own| Some(own) == tenant)
    }

    /// Loads a volume by name, if it is visible to the issuer of the command.
    pub(super) async fn volume_named(&mut self, name: &str) -> ApplyResult<Option<Volume>> {
        let found = load::volume_named(self.conn, name).await?;
        Ok(found.filter(|volume| self.can_see(volume.spec.tenant.as_deref())))
    }

    /// Rejects the command if the volume is not visible to the issuer. The rejection only reveals that the
    /// name is in use.
    pub(super) fn reject_foreign_volume(&self, volume: &Volume) -> ApplyResult<()> {
        if self.can_see(volume.spec.tenant.as_deref()) {
            return Ok(());
        }
        Err(volume.object().exists("the name is already in use"))
    }

    /// Checks that a tenant's quota allows the additional volumes and bytes, and that it may use the pools of
    /// `placements`.
    pub(super) async fn check_quota(
        &mut self,
        tenant: Option<&str>,
        (volumes, bytes): (u64, u64),
        placements: &[Placement],
    ) -> ApplyResult<()> {
        let Some(name) = tenant else { return Ok(()) };
        let found = self.require_tenant(name).await?;
        let object = Object::new(Kind::Tenant, name);
        if let Some(reason) = found.quota_violation(volumes, bytes) {
            return Err(object.over_quota(reason));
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
    pub(super) fn check_node_tenant(volume: &Volume, node: &Node) -> ApplyResult<()> {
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

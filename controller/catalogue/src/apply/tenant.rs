//! Tenants, what is theirs, and that nobody has more than he may: decided here, where no two requests are at once.

use super::{Apply, Done, Weight, expect_revision, json};
use crate::command::Placement;
use crate::load;
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::query::integer;
use crate::row::{Node, Volume};
use crate::sql;
use crate::tenant::{self, Tenant, TenantWish};

impl Apply<'_> {
    pub(super) async fn create_tenant(&mut self, wish: &TenantWish) -> Done {
        let object = Object::new(Kind::Tenant, &wish.name);
        if let Some(found) = tenant::tenant(self.conn, &wish.name).await? {
            if found.wish == *wish {
                return Ok(Outcome::Unchanged);
            }
            let difference = "it may have something else".to_owned();
            return Err(Refused::Exists { object, difference }.into());
        }
        if self.dry {
            return Ok(Outcome::Created);
        }
        self.store_tenant(wish).await?;
        self.event(Weight::Info, "tenant-created", &object, "The tenant was made.")
            .await?;
        Ok(Outcome::Created)
    }

    pub(super) async fn change_tenant(&mut self, wish: &TenantWish, expect: Option<u64>) -> Done {
        let object = Object::new(Kind::Tenant, &wish.name);
        let found = self.need_tenant(&wish.name).await?;
        if found.wish == *wish {
            return Ok(Outcome::Unchanged);
        }
        expect_revision(&object, expect, found.revision)?;
        if self.dry {
            return Ok(Outcome::Changed);
        }
        self.store_tenant(wish).await?;
        self.event(
            Weight::Info,
            "tenant-changed",
            &object,
            "What the tenant may have was changed.",
        )
        .await?;
        Ok(Outcome::Changed)
    }

    async fn store_tenant(&mut self, wish: &TenantWish) -> Done<()> {
        sqlx::query(sql::SET_TENANT)
            .bind(&wish.name)
            .bind(json(&wish.pools)?)
            .bind(wish.most_bytes.map(integer))
            .bind(wish.most_volumes.map(integer))
            .bind(wish.most_snapshots.map(integer))
            .bind(self.at)
            .bind(integer(self.index))
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    /// Only one that has nothing. Its tokens end with it.
    pub(super) async fn delete_tenant(&mut self, name: &str, expect: Option<u64>) -> Done {
        let object = Object::new(Kind::Tenant, name);
        let found = self.need_tenant(name).await?;
        expect_revision(&object, expect, found.revision)?;
        let has = [
            (found.volumes, "volume"),
            (found.snapshots, "snapshot"),
            (found.nodes, "node"),
        ];
        if let Some((count, what)) = has.into_iter().find(|(count, _)| *count > 0) {
            let by = format!("it has {}", super::node::count(count, what));
            return Err(Refused::InUse { object, by }.into());
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        for statement in [
            sql::DELETE_TENANT,
            sql::DELETE_TENANT_TOKENS,
            sql::DELETE_TENANT_JOIN_TOKENS,
        ] {
            sqlx::query(statement).bind(name).execute(&mut *self.conn).await?;
        }
        self.event(
            Weight::Info,
            "tenant-deleted",
            &object,
            "The tenant is no more, and its tokens are good for nothing.",
        )
        .await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn need_tenant(&mut self, name: &str) -> Done<Tenant> {
        let found = tenant::tenant(self.conn, name).await?;
        Ok(found.ok_or_else(|| Refused::NoSuch {
            object: Object::new(Kind::Tenant, name),
        })?)
    }

    /// Whoever the command is of may know of what belongs to `tenant`.
    pub(super) fn sees(&self, tenant: Option<&str>) -> bool {
        self.tenant.is_none_or(|own| Some(own) == tenant)
    }

    /// The volume of that name, for those who may know of it.
    pub(super) async fn volume_named(&mut self, name: &str) -> Done<Option<Volume>> {
        let found = load::volume_named(self.conn, name).await?;
        Ok(found.filter(|volume| self.sees(volume.wish.tenant.as_deref())))
    }

    /// To a tenant it is not said more of somebody else's volume than that its name is taken.
    pub(super) fn name_taken(&self, volume: &Volume) -> Done<()> {
        if self.sees(volume.wish.tenant.as_deref()) {
            return Ok(());
        }
        let object = Object::new(Kind::Volume, &volume.name);
        let difference = "the name is taken".to_owned();
        Err(Refused::Exists { object, difference }.into())
    }

    /// That a tenant may have so much more, there.
    pub(super) async fn check_quota(
        &mut self,
        tenant: Option<&str>,
        (volumes, bytes): (u64, u64),
        placements: &[Placement],
    ) -> Done<()> {
        let Some(name) = tenant else { return Ok(()) };
        let found = self.need_tenant(name).await?;
        let object = Object::new(Kind::Tenant, name);
        if let Some(why) = found.lacks(volumes, bytes) {
            return Err(Refused::Quota { object, why }.into());
        }
        let pools = &found.wish.pools;
        let foreign = placements
            .iter()
            .find(|placement| !pools.is_empty() && !pools.contains(&placement.pool));
        if let Some(placement) = foreign {
            let why = format!("may not use pool {}", placement.pool);
            return Err(Refused::Quota { object, why }.into());
        }
        Ok(())
    }

    /// A tenant's node uses its tenant's volumes, and nobody else's node does unless it is the cluster's own.
    pub(super) fn may_attach(volume: &Volume, node: &Node) -> Done<()> {
        match &node.tenant {
            Some(whose) if volume.wish.tenant.as_ref() != Some(whose) => {
                let object = Object::new(Kind::Node, &node.name);
                let state = format!("belongs to tenant {whose}, and volume {} does not", volume.name);
                Err(Refused::State { object, state }.into())
            }
            _ => Ok(()),
        }
    }
}

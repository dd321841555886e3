//! I/O ceilings of tenants and classes. A volume reads them when it is loaded, so it holds no copy that its owner
//! could change.

use serde::{Deserialize, Serialize};

use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Json, statements};
use crate::objects::class::{self, REVISE_CLASS_VOLUMES, TOUCH_CLASS_USERS};
use crate::objects::volume::{RateLimits, describe_limits};
use crate::outcome::{Kind, Object, Outcome};

statements! {
    SET_CLASS_CEILING = "UPDATE classes SET ceiling = ?, revision = ? WHERE name = ?";
    SET_TENANT_CEILING = "UPDATE tenants SET ceiling = ?, revision = ? WHERE name = ?";
    REVISE_TENANT_VOLUMES = "UPDATE volumes SET revision = ? WHERE tenant = ?";
    TOUCH_TENANT_USERS = "UPDATE nodes SET desired = ?1 WHERE name IN (SELECT owner FROM volumes WHERE tenant = ?2 \
        UNION ALL SELECT g.node FROM guests g JOIN volumes v ON v.id = g.volume WHERE v.tenant = ?2 \
        UNION ALL SELECT r.node FROM replicas r JOIN volumes v ON v.id = r.volume WHERE v.tenant = ?2)";
}

/// The arguments of [`crate::Action::SetTenantCeiling`] and [`crate::Action::SetClassCeiling`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetCeiling {
    /// Name of the tenant or class.
    pub name: String,
    /// The expected revision.
    pub expect: Option<u64>,
    /// The new ceiling.
    pub ceiling: RateLimits,
}

impl Apply<'_> {
    /// Sends a tenant's limits to the nodes of its volumes.
    pub(crate) async fn publish_limits(&mut self, tenant: &str) -> ApplyResult<()> {
        self.run(REVISE_TENANT_VOLUMES, (self.index, tenant)).await?;
        self.run(TOUCH_TENANT_USERS, (self.index, tenant)).await
    }

    /// Sets the ceiling of a tenant or class, and sends it to the nodes of its volumes.
    pub(crate) async fn set_ceiling(&mut self, kind: Kind, args: &SetCeiling) -> ApplyResult {
        let object = Object::new(kind, &args.name);
        let (current, revision, store, publish) = if kind == Kind::Tenant {
            let tenant = self.require_tenant(&args.name).await?;
            let publish = [REVISE_TENANT_VOLUMES, TOUCH_TENANT_USERS];
            (tenant.ceiling, tenant.revision, SET_TENANT_CEILING, publish)
        } else if let Some(class) = class::class(self.conn, &args.name).await? {
            let publish = [REVISE_CLASS_VOLUMES, TOUCH_CLASS_USERS];
            (class.ceiling, class.revision, SET_CLASS_CEILING, publish)
        } else {
            return Err(object.not_found());
        };
        expect_revision(&object, args.expect, revision)?;
        if current == args.ceiling {
            return Ok(Outcome::Unchanged);
        }
        self.run(store, (Json(&args.ceiling), self.index, &args.name))
            .await?;
        for statement in publish {
            self.run(statement, (self.index, &args.name)).await?;
        }
        let message = if args.ceiling.is_limited() {
            format!("Each volume of {object} {}.", describe_limits(args.ceiling))
        } else {
            format!("The I/O ceiling of {object} was removed.")
        };
        self.info("ceiling-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}

//! I/O ceilings of tenants and classes. A volume reads them when it is loaded, so it holds no copy that its owner
//! could change.

use super::volume_settings::describe_limits;
use super::{Apply, ApplyResult, expect_revision};
use crate::command::SetCeiling;
use crate::db::Json;
use crate::outcome::{Kind, Object, Outcome};
use crate::{load, sql};

impl Apply<'_> {
    /// Sets the ceiling of a tenant or class, and sends it to the engines of its volumes.
    pub(super) async fn set_ceiling(&mut self, kind: Kind, args: &SetCeiling) -> ApplyResult {
        let object = Object::new(kind, &args.name);
        let (current, revision, store, publish) = if kind == Kind::Tenant {
            let tenant = self.require_tenant(&args.name).await?;
            let publish = [sql::REVISE_TENANT_VOLUMES, sql::TOUCH_TENANT_USERS];
            (tenant.ceiling, tenant.revision, sql::SET_TENANT_CEILING, publish)
        } else if let Some(class) = load::class(self.conn, &args.name).await? {
            let publish = [sql::REVISE_CLASS_VOLUMES, sql::TOUCH_CLASS_USERS];
            (class.ceiling, class.revision, sql::SET_CLASS_CEILING, publish)
        } else {
            return Err(object.not_found());
        };
        expect_revision(&object, args.expect, revision)?;
        if current == args.ceiling {
            return Ok(Outcome::Unchanged);
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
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

//! Changes to the settings of a class.
//!
//! Existing volumes are pinned to the placement rules that they had; see [`crate::row::Volume::class_rules`].
//! The transport and the scrub interval are always read from the class, so they apply to all its volumes.

use super::{Apply, ApplyResult, Severity, expect_revision, json};
use crate::command::StoredClassSpec;
use crate::feature_version::PLACEMENT_CONTROLS;
use crate::outcome::{Kind, Object, Outcome, Rejected};
use crate::query::integer;
use crate::{load, sql};

impl Apply<'_> {
    pub(super) async fn change_class(&mut self, spec: &StoredClassSpec, expect: Option<u64>) -> ApplyResult {
        let object = Object::new(Kind::Class, &spec.name);
        self.require_feature_version(PLACEMENT_CONTROLS, &object)?;
        self.require_sector_size_support(spec.sector_size, &object)?;
        let Some(class) = load::class(self.conn, &spec.name).await? else {
            return Err(Rejected::NotFound { object }.into());
        };
        expect_revision(&object, expect, class.revision)?;
        if class.spec == *spec {
            return Ok(Outcome::Unchanged);
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        if !has_same_placement(&class.spec, spec) {
            sqlx::query(sql::PIN_CLASS)
                .bind(json(&class.spec)?)
                .bind(&spec.name)
                .execute(&mut *self.conn)
                .await?;
        }
        sqlx::query(sql::UPDATE_CLASS)
            .bind(spec.replicas)
            .bind(&spec.pool)
            .bind(json(&spec.tags)?)
            .bind(&spec.transport)
            .bind(&spec.anti_affinity)
            .bind(&spec.affinity)
            .bind(spec.scrub_days)
            .bind(spec.sector_size)
            .bind(integer(self.index))
            .bind(&spec.name)
            .execute(&mut *self.conn)
            .await?;
        let changes = spec.changes_from(&class.spec).join(", ");
        let message = format!("Class {} was changed: {changes}.", spec.name);
        self.event(Severity::Info, "class-changed", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }
}

fn has_same_placement(old: &StoredClassSpec, new: &StoredClassSpec) -> bool {
    let new_placement = StoredClassSpec {
        transport: old.transport.clone(),
        scrub_days: old.scrub_days,
        sector_size: old.sector_size,
        ..new.clone()
    };
    new_placement == *old
}

//! Changes to the settings of a class.
//!
//! Existing volumes are pinned to the placement rules that they had; see [`crate::row::Volume::class_rules`].
//! The transport, the scrub interval, the timeouts and the locality are always read from the class, so they
//! apply to all its volumes.

use super::{Apply, ApplyResult, Severity, expect_revision, json};
use crate::command::{ClassTimeouts, StoredClassSpec};
use crate::feature_version::{CLASS_TIMEOUTS, PLACEMENT_CONTROLS};
use crate::outcome::{Kind, Object, Outcome, Rejected};
use crate::query::integer;
use crate::{load, sql};

impl Apply<'_> {
    pub(super) async fn change_class(&mut self, spec: &StoredClassSpec, expect: Option<u64>) -> ApplyResult {
        let object = Object::new(Kind::Class, &spec.name);
        self.require_feature_version(PLACEMENT_CONTROLS, &object)?;
        self.require_sector_size_support(spec.sector_size, &object)?;
        self.require_timeout_support(spec.timeouts, &object)?;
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
            .bind(spec.checksums)
            .bind(json(&spec.timeouts)?)
            .bind(spec.locality)
            .bind(integer(self.index))
            .bind(&spec.name)
            .execute(&mut *self.conn)
            .await?;
        if spec.timeouts != class.spec.timeouts {
            self.publish_timeouts(&spec.name).await?;
        }
        let changes = spec.changes_from(&class.spec).join(", ");
        let message = format!("Class {} was changed: {changes}.", spec.name);
        self.event(Severity::Info, "class-changed", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }

    /// Rejects timeouts that an older controller would ignore.
    pub(super) fn require_timeout_support(
        &self,
        timeouts: ClassTimeouts,
        object: &Object,
    ) -> ApplyResult<()> {
        self.require_feature_version(if timeouts.is_default() { 0 } else { CLASS_TIMEOUTS }, object)
    }

    /// Marks the volumes of a class as changed, so that their engines receive its new timeouts.
    pub(super) async fn publish_timeouts(&mut self, class: &str) -> ApplyResult<()> {
        for statement in [sql::REVISE_CLASS_VOLUMES, sql::TOUCH_CLASS_USERS] {
            sqlx::query(statement)
                .bind(integer(self.index))
                .bind(class)
                .execute(&mut *self.conn)
                .await?;
        }
        Ok(())
    }
}

fn has_same_placement(old: &StoredClassSpec, new: &StoredClassSpec) -> bool {
    let new_placement = StoredClassSpec {
        transport: old.transport.clone(),
        scrub_days: old.scrub_days,
        sector_size: old.sector_size,
        checksums: old.checksums,
        timeouts: old.timeouts,
        locality: old.locality,
        ..new.clone()
    };
    new_placement == *old
}

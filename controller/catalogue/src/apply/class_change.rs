//! Changes to the settings of a class.
//!
//! Existing volumes are pinned to the placement rules that they had; see [`crate::row::Volume::class_rules`].
//! The transport, the scrub interval, the timeouts and the locality are always read from the class, so they
//! apply to all its volumes.

use super::{Apply, ApplyResult, expect_revision};
use crate::command::{ClassTimeouts, StoredClassSpec};
use crate::db::Json;
use crate::feature_version::{CLASS_TIMEOUTS, PLACEMENT_CONTROLS};
use crate::outcome::{Kind, Object, Outcome};
use crate::{load, sql};

impl Apply<'_> {
    pub(super) async fn change_class(&mut self, spec: &StoredClassSpec, expect: Option<u64>) -> ApplyResult {
        let object = Object::new(Kind::Class, &spec.name);
        self.require_feature_version(PLACEMENT_CONTROLS, &object)?;
        self.require_sector_size_support(spec.sector_size, &object)?;
        self.require_timeout_support(spec.timeouts, &object)?;
        let Some(class) = load::class(self.conn, &spec.name).await? else {
            return Err(object.not_found());
        };
        expect_revision(&object, expect, class.revision)?;
        if class.spec == *spec {
            return Ok(Outcome::Unchanged);
        }
        if self.dry_run {
            return Ok(Outcome::Changed);
        }
        if !has_same_placement(&class.spec, spec) {
            self.run(sql::PIN_CLASS, (Json(&class.spec), &spec.name)).await?;
        }
        self.run(
            sql::UPDATE_CLASS,
            (
                spec.replicas,
                &spec.pool,
                Json(&spec.tags),
                &spec.transport,
                &spec.anti_affinity,
                &spec.affinity,
                spec.scrub_days,
                spec.sector_size,
                spec.checksums,
                Json(&spec.timeouts),
                spec.locality,
                self.index,
                &spec.name,
            ),
        )
        .await?;
        if spec.timeouts != class.spec.timeouts {
            self.publish_timeouts(&spec.name).await?;
        }
        let changes = spec.changes_from(&class.spec).join(", ");
        let message = format!("Class {} was changed: {changes}.", spec.name);
        self.info("class-changed", &object, &message).await?;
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
            self.run(statement, (self.index, class)).await?;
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

//! Changes to the settings of a class.
//!
//! Existing volumes are pinned to the placement rules that they had; see [`crate::volume::Volume::class_rules`].
//! The transport, the scrub interval, the timeouts, the locality and the time in the trash are always read from
//! the class, so they apply to all its volumes.

use super::StoredClassSpec;
use crate::context::{Apply, ApplyResult, expect_revision};
use crate::db::{Json, statements};
use crate::objects::class;
use crate::outcome::{Kind, Object, Outcome};

statements! {
    INSERT_CLASS = "INSERT INTO classes (name, replicas, tags, revision) VALUES (?, 0, '[]', 0)";
    UPDATE_CLASS = "UPDATE classes SET replicas = ?, pool = ?, tags = ?, transport = ?, spread = ?, together = ?, \
        scrub_days = ?, sector_size = ?, checksums = ?, timeouts = ?, locality = ?, keep_deleted = ?, trash_off = ?, \
        revision = ? WHERE name = ?";
    /// Pins the volumes of a class to its current rules, unless they are pinned to earlier ones.
    PIN_CLASS = "UPDATE volumes SET pinned_class = ? WHERE class = ? AND pinned_class IS NULL";
    pub(crate) REVISE_CLASS_VOLUMES = "UPDATE volumes SET revision = ? WHERE class = ?";
    /// Marks the desired state as changed for every node that has attached a volume of class `?2`.
    pub(crate) TOUCH_CLASS_USERS = "UPDATE nodes SET desired = ?1 WHERE name IN (SELECT owner FROM volumes WHERE class = ?2 \
        UNION ALL SELECT g.node FROM guests g JOIN volumes v ON v.id = g.volume WHERE v.class = ?2 \
        UNION ALL SELECT r.node FROM replicas r JOIN volumes v ON v.id = r.volume WHERE v.class = ?2)";
    DELETE_CLASS = "DELETE FROM classes WHERE name = ?";
}

impl Apply<'_> {
    pub(crate) async fn change_class(&mut self, spec: &StoredClassSpec, expect: Option<u64>) -> ApplyResult {
        let object = Object::new(Kind::Class, &spec.name);
        let Some(class) = class::class(self.conn, &spec.name).await? else {
            return Err(object.not_found());
        };
        expect_revision(&object, expect, class.revision)?;
        if class.spec == *spec {
            return Ok(Outcome::Unchanged);
        }
        if !class.spec.places_like(spec) {
            self.run(PIN_CLASS, (Json(&class.spec), &spec.name)).await?;
        }
        self.store_class(spec).await?;
        if spec.timeouts != class.spec.timeouts {
            self.publish_timeouts(&spec.name).await?;
        }
        let changes = spec.changes_from(&class.spec).join(", ");
        let message = format!("Class {} was changed: {changes}.", spec.name);
        self.info("class-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    async fn store_class(&mut self, spec: &StoredClassSpec) -> ApplyResult<()> {
        let values = (
            (spec.replicas, &spec.pool, Json(&spec.tags), &spec.transport),
            (
                &spec.anti_affinity,
                &spec.affinity,
                spec.scrub_days,
                spec.sector_size,
            ),
            (
                spec.checksums,
                Json(&spec.timeouts),
                spec.locality,
                spec.keep_deleted.unwrap_or(0),
            ),
            (spec.keep_deleted == Some(0), self.index, &spec.name),
        );
        self.run(UPDATE_CLASS, values).await
    }

    /// Marks the volumes of a class as changed, so that their engines receive its new timeouts.
    async fn publish_timeouts(&mut self, class: &str) -> ApplyResult<()> {
        for statement in [REVISE_CLASS_VOLUMES, TOUCH_CLASS_USERS] {
            self.run(statement, (self.index, class)).await?;
        }
        Ok(())
    }

    pub(crate) async fn create_class(&mut self, spec: &StoredClassSpec) -> ApplyResult {
        let object = Object::new(Kind::Class, &spec.name);
        if let Some(class) = class::class(self.conn, &spec.name).await? {
            if class.spec == *spec {
                return Ok(Outcome::Unchanged);
            }
            return Err(object.exists(class_difference(&class.spec, spec)));
        }
        self.run(INSERT_CLASS, &spec.name).await?;
        self.store_class(spec).await?;
        // Volumes may remain from a deleted class of this name.
        if !spec.timeouts.is_default() {
            self.publish_timeouts(&spec.name).await?;
        }
        let message = format!("Class {} was created.", spec.name);
        self.info("class-created", &object, &message).await?;
        Ok(Outcome::Created)
    }

    pub(crate) async fn delete_class(&mut self, name: &str, expect: Option<u64>) -> ApplyResult {
        let object = Object::new(Kind::Class, name);
        let Some(class) = class::class(self.conn, name).await? else {
            return Err(object.not_found());
        };
        expect_revision(&object, expect, class.revision)?;
        // An operator may delete a class, but not lift a ceiling.
        if class.ceiling.is_limited() {
            return Err(object.in_use("it has an I/O ceiling"));
        }
        if !class.spec.timeouts.is_default() {
            self.publish_timeouts(name).await?;
        }
        self.run(DELETE_CLASS, name).await?;
        self.info("class-deleted", &object, &format!("Class {name} was deleted."))
            .await?;
        Ok(Outcome::Changed)
    }
}

/// Describes the first setting in which an existing class differs from the requested one.
fn class_difference(current: &StoredClassSpec, spec: &StoredClassSpec) -> String {
    if current.replicas != spec.replicas {
        return format!("its number of replicas is {}", current.replicas);
    }
    if current.tags != spec.tags {
        return if current.tags.is_empty() {
            "it has no tags".to_owned()
        } else {
            format!("its tags are {}", current.tags.join(", "))
        };
    }
    let values = [
        ("pool", &current.pool, &spec.pool),
        ("transport", &current.transport, &spec.transport),
        ("spread", &current.anti_affinity, &spec.anti_affinity),
        ("together", &current.affinity, &spec.affinity),
    ];
    if current.sector_size != spec.sector_size {
        return "it has another sector size".to_owned();
    }
    if current.checksums != spec.checksums {
        return "it has another checksum setting".to_owned();
    }
    if current.locality != spec.locality {
        return "it has another locality".to_owned();
    }
    if current.keep_deleted != spec.keep_deleted {
        return "it keeps deleted volumes for another time".to_owned();
    }
    if current.timeouts != spec.timeouts {
        return "it has other timeouts".to_owned();
    }
    if current.scrub_days != spec.scrub_days {
        return match current.scrub_days {
            Some(days) => format!("its volumes are scrubbed every {days} days"),
            None => "it uses the cluster's default scrub interval".to_owned(),
        };
    }
    let differing = values
        .into_iter()
        .find(|(_, current, requested)| current != requested);
    match differing {
        Some((setting, Some(value), _)) => format!("its `{setting}` setting is {value}"),
        Some((setting, None, _)) => format!("it has no `{setting}` setting"),
        None => "it has different settings".to_owned(),
    }
}

//! What a volume holds and what is said of it: whether anybody has used it yet, its properties, limits, class.
//!
//! A volume that nobody has used is blank, and a file system may be made on it, again and again until somebody says that it
//! is used. So a death in the midst of making one does no harm, and nobody ever takes data that can't be read for none.
//! What is not known for sure is not blank: all volumes after a restore of the catalogue, and what was adopted.

use std::collections::BTreeMap;

use stor_replication::ids::{Epoch, SnapshotId, VolumeId};

use super::recovery::known;
use super::replica::available;
use super::{Apply, Done, Weight, expect_revision, json};
use crate::command::{Attach, Limits, Purpose};
use crate::load;
use crate::outcome::{Kind, Object, Outcome, Refused};
use crate::query::integer;
use crate::row::Volume;
use crate::sql;

/// Whoever attaches it so may write to it at once.
pub(super) fn uses(volume: &Volume, attach: &Attach) -> bool {
    volume.blank && attach.purpose == Purpose::User && !attach.read_only && !attach.formats
}

impl Apply<'_> {
    pub(super) async fn set_blank(&mut self, id: VolumeId, blank: bool) -> Done<()> {
        sqlx::query(sql::SET_BLANK)
            .bind(blank)
            .bind(integer(self.index))
            .bind(id.to_string())
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    /// A snapshot was taken a moment ago: if its volume is blank now, it was then.
    pub(super) async fn note_blank(&mut self, id: SnapshotId) -> Done<()> {
        sqlx::query(sql::SNAPSHOT_AS_BLANK)
            .bind(id.to_string())
            .execute(&mut *self.conn)
            .await?;
        Ok(())
    }

    /// Of a snapshot.
    pub(super) async fn is_blank(&mut self, id: SnapshotId) -> Done<bool> {
        let blank = sqlx::query_scalar(sql::SNAPSHOT_IS_BLANK).bind(id.to_string());
        Ok(blank.fetch_optional(&mut *self.conn).await?.unwrap_or(false))
    }

    pub(super) async fn use_volume(&mut self, id: VolumeId, expect: Epoch, caller: &str) -> Done {
        let volume = self.need_known(id).await?;
        if volume.row.owner.as_deref() != Some(caller) || volume.row.view.epoch != expect {
            return Err(Refused::State {
                object: Object::new(Kind::Volume, &volume.name),
                state: format!("is not attached on node {caller} any more"),
            }
            .into());
        }
        if !volume.blank {
            return Ok(Outcome::Unchanged);
        }
        if !self.dry {
            self.set_blank(id, false).await?;
            self.touch(caller).await?;
        }
        Ok(Outcome::Changed)
    }

    pub(super) async fn describe_volume(
        &mut self,
        name: &str,
        expect: Option<u64>,
        changes: &BTreeMap<String, String>,
    ) -> Done {
        let (volume, object) = self.volume_to_change(name, expect).await?;
        let mut properties = volume.properties.clone();
        for (key, value) in changes {
            if value.is_empty() {
                properties.remove(key);
            } else {
                properties.insert(key.clone(), value.clone());
            }
        }
        if properties == volume.properties {
            return Ok(Outcome::Unchanged);
        }
        stor_api::name::check_properties(&properties).map_err(|error| Refused::State {
            object: object.clone(),
            state: format!("can't have these properties: {error}"),
        })?;
        if self.dry {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::SET_VOLUME_PROPERTIES)
            .bind(json(&properties)?)
            .bind(integer(self.index))
            .bind(volume.row.volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        let message = format!("Properties of volume {name} were changed.");
        self.event(Weight::Info, "volume-changed", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn reclass_volume(&mut self, name: &str, expect: Option<u64>, class: &str) -> Done {
        let (volume, object) = self.volume_to_change(name, expect).await?;
        known(&volume)?;
        available(&volume)?;
        if load::class(self.conn, class).await?.is_none() {
            let object = Object::new(Kind::Class, class);
            return Err(Refused::NoSuch { object }.into());
        }
        let wish = volume.wish.of_class(class);
        if wish == volume.wish {
            return Ok(Outcome::Unchanged);
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::SET_CLASS)
            .bind(class)
            .bind(json(&wish)?)
            .bind(integer(self.index))
            .bind(volume.row.volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        let message = format!("Volume {name} follows class {class}.");
        self.event(Weight::Info, "volume-changed", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }

    pub(super) async fn limit_volume(&mut self, name: &str, expect: Option<u64>, limits: Limits) -> Done {
        let (volume, object) = self.volume_to_change(name, expect).await?;
        if volume.limits == limits {
            return Ok(Outcome::Unchanged);
        }
        if self.dry {
            return Ok(Outcome::Changed);
        }
        sqlx::query(sql::SET_LIMITS)
            .bind(limits.requests.map(integer))
            .bind(limits.bytes.map(integer))
            .bind(integer(self.index))
            .bind(volume.row.volume.to_string())
            .execute(&mut *self.conn)
            .await?;
        if let Some(owner) = &volume.row.owner {
            self.touch(owner).await?;
        }
        let message = format!("Volume {name} {}.", in_words(limits));
        self.event(Weight::Info, "volume-changed", &object, &message)
            .await?;
        Ok(Outcome::Changed)
    }

    async fn volume_to_change(&mut self, name: &str, expect: Option<u64>) -> Done<(Volume, Object)> {
        let object = Object::new(Kind::Volume, name);
        let Some(volume) = self.volume_named(name).await? else {
            return Err(Refused::NoSuch { object }.into());
        };
        expect_revision(&object, expect, volume.row.revision)?;
        Ok((volume, object))
    }
}

fn in_words(limits: Limits) -> String {
    let requests = limits.requests.map(|most| format!("{most} requests"));
    let bytes = limits.bytes.map(stor_api::size::format);
    let most: Vec<String> = requests.into_iter().chain(bytes).collect();
    if most.is_empty() {
        "serves as much as it can".to_owned()
    } else {
        format!("serves at most {} a second", most.join(" and "))
    }
}

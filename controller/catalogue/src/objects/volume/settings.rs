//! Volume settings: the unformatted flag, properties, rate limits and class.
//!
//! A volume that no workload has used is unformatted. A file system may be created on it, repeatedly if
//! needed, until the volume is marked as initialized. A crash during `mkfs` is therefore harmless, and
//! unreadable data is never mistaken for an empty volume. If its state is uncertain, a volume counts as
//! initialized. This applies to adopted volumes, and to all volumes after a catalogue restore.

use std::collections::BTreeMap;

use stor_api::objects::{COPY_OF_PROPERTY, SCHEDULE_PROPERTY};
use stor_replication::ids::{Epoch, SnapshotId, VolumeId};

use super::{Intent, RateLimits, Volume};
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, query, statements};
use crate::feature_version::DEFAULT_TRASH;
use crate::objects::attachment::{Attach, Purpose};
use crate::objects::class;
use crate::outcome::{Kind, Object, Outcome};

statements! {
    SET_PROTECTED = "UPDATE volumes SET protected = ?, revision = ? WHERE id = ?";
    SET_UNFORMATTED = "UPDATE volumes SET blank = ?, revision = ? WHERE id = ?";
    /// Marks a snapshot that was just taken as unformatted if its volume still is.
    INHERIT_UNFORMATTED = "UPDATE snapshots SET blank = COALESCE((SELECT v.blank FROM volumes v WHERE v.id = snapshots.volume), 0) \
        WHERE id = ?";
    SNAPSHOT_IS_UNFORMATTED = "SELECT blank FROM snapshots WHERE id = ?";
    SET_VOLUME_PROPERTIES = "UPDATE volumes SET properties = ?, revision = ? WHERE id = ?";
    SET_CLASS = "UPDATE volumes SET class = ?, wish = ?, pinned_class = NULL, revision = ? WHERE id = ?";
    SET_LIMITS = "UPDATE volumes SET most_requests = ?, most_bytes = ?, revision = ? WHERE id = ?";
}

impl Apply<'_> {
    pub(crate) async fn store_properties(
        &mut self,
        volume: VolumeId,
        properties: &BTreeMap<String, String>,
    ) -> ApplyResult<()> {
        self.run(SET_VOLUME_PROPERTIES, (Json(properties), self.index, volume))
            .await
    }

    pub(crate) async fn set_unformatted(&mut self, id: VolumeId, unformatted: bool) -> ApplyResult<()> {
        self.run(SET_UNFORMATTED, (unformatted, self.index, id)).await
    }

    /// Copies the unformatted flag from a volume to its just-taken snapshot. If the volume is unformatted
    /// now, it also was when the snapshot was taken.
    pub(crate) async fn inherit_unformatted(&mut self, id: SnapshotId) -> ApplyResult<()> {
        self.run(INHERIT_UNFORMATTED, id).await
    }

    /// Whether a snapshot was taken of an unformatted volume.
    pub(crate) async fn snapshot_is_unformatted(&mut self, id: SnapshotId) -> ApplyResult<bool> {
        Ok(query(SNAPSHOT_IS_UNFORMATTED, id)
            .optional_value(self.conn)
            .await?
            .unwrap_or(false))
    }

    pub(crate) async fn mark_initialized(
        &mut self,
        id: VolumeId,
        expect: Epoch,
        caller: &str,
    ) -> ApplyResult {
        let volume = self.require_verified(id).await?;
        if volume.row.owner.as_deref() != Some(caller) || volume.row.view.epoch != expect {
            return Err(volume
                .object()
                .wrong_state(format!("is no longer attached on node {caller}")));
        }
        if !volume.unformatted {
            return Ok(Outcome::Unchanged);
        }
        self.set_unformatted(id, false).await?;
        self.touch(caller).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn set_volume_properties(
        &mut self,
        name: &str,
        expect: Option<u64>,
        changes: &BTreeMap<String, String>,
    ) -> ApplyResult {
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
        if let Some(schedule) = changes.get(SCHEDULE_PROPERTY).filter(|name| !name.is_empty()) {
            self.require_joinable_schedule(schedule, volume.spec.tenant.as_deref())
                .await?;
        }
        stor_api::name::check_properties(&properties)
            .map_err(|error| object.wrong_state(format!("cannot have these properties: {error}")))?;
        self.store_properties(volume.row.volume, &properties).await?;
        let message = format!("Properties of volume {name} were changed.");
        self.info("volume-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn change_volume_class(
        &mut self,
        name: &str,
        expect: Option<u64>,
        class: &str,
    ) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, expect).await?;
        volume.ensure_may(Intent::Configure)?;
        let Some(new) = class::class(self.conn, class).await? else {
            return Err(Object::new(Kind::Class, class).not_found());
        };
        let spec = volume.spec.with_class(class);
        // A copy that a user puts in a class joins the schedules of that class.
        let mut properties = volume.properties.clone();
        let was_copy = self.feature_version >= DEFAULT_TRASH && properties.remove(COPY_OF_PROPERTY).is_some();
        if spec == volume.spec && volume.pinned_class.is_none() && !was_copy {
            return Ok(Outcome::Unchanged);
        }
        if was_copy {
            self.store_properties(volume.row.volume, &properties).await?;
        }
        self.run(SET_CLASS, (class, Json(&spec), self.index, volume.row.volume))
            .await?;
        if new.spec.timeouts != volume.timeouts || new.ceiling.is_limited() || volume.ceiling.is_limited() {
            for node in volume.row.owner.iter().chain(volume.secondaries.keys()) {
                self.touch(node).await?;
            }
            self.touch_replica_nodes(&volume).await?;
        }
        let message = if spec == volume.spec {
            format!("The current rules of class {class} were applied to volume {name}.")
        } else {
            format!("The class of volume {name} was changed to {class}.")
        };
        self.info("volume-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn set_rate_limits(
        &mut self,
        name: &str,
        expect: Option<u64>,
        limits: RateLimits,
    ) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, expect).await?;
        if volume.limits == limits {
            return Ok(Outcome::Unchanged);
        }
        let values = (limits.requests, limits.bytes, self.index, volume.row.volume);
        self.run(SET_LIMITS, values).await?;
        if let Some(owner) = &volume.row.owner {
            self.touch(owner).await?;
        }
        let message = format!("Volume {name} {}.", describe_limits(limits));
        self.info("volume-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }

    pub(crate) async fn protect_volume(
        &mut self,
        name: &str,
        expect: Option<u64>,
        protected: bool,
    ) -> ApplyResult {
        let (volume, object) = self.volume_to_change(name, expect).await?;
        if volume.protected == protected {
            return Ok(Outcome::Unchanged);
        }
        if protected {
            volume.ensure_may(Intent::Protect)?;
        }
        self.run(SET_PROTECTED, (protected, self.index, volume.row.volume))
            .await?;
        let when = if protected { "now" } else { "no longer" };
        let message = format!("Volume {name} is {when} protected against deletion and rollback.");
        self.info("volume-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}

/// Whether this attach marks an unformatted volume as initialized, because the client may write to it
/// immediately.
pub(crate) fn initializes(volume: &Volume, attach: &Attach) -> bool {
    volume.unformatted && attach.purpose == Purpose::User && !attach.read_only && !attach.formats
}

pub(crate) fn describe_limits(limits: RateLimits) -> String {
    let requests = limits.requests.map(|limit| format!("{limit} requests"));
    let bytes = limits.bytes.map(stor_api::size::format);
    let limit: Vec<String> = requests.into_iter().chain(bytes).collect();
    if limit.is_empty() {
        "has no rate limit".to_owned()
    } else {
        format!("is limited to {} per second", limit.join(" and "))
    }
}

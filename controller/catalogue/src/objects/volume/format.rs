//! The sector size and the wrapped key of a volume.

use stor_replication::ids::VolumeId;

use super::{RekeyVolume, Volume, VolumeFormat};
use crate::context::{Apply, ApplyResult};
use crate::db::{Json, statements};
use crate::feature_version::NAMED_KEYS;
use crate::outcome::Outcome;

statements! {
    SET_VOLUME_FORMAT = "UPDATE volumes SET format = ?, revision = ? WHERE id = ?";
}

impl Apply<'_> {
    pub(crate) async fn set_format(&mut self, volume: VolumeId, format: &VolumeFormat) -> ApplyResult<()> {
        let mut format = format.clone();
        if self.feature_version < NAMED_KEYS {
            (format.key_name, format.key_since) = (None, None);
        } else if format.wrapped_key.is_some() {
            format.key_since.get_or_insert_with(|| self.at.clone());
        }
        self.run(SET_VOLUME_FORMAT, (Json(format), self.index, volume))
            .await
    }

    pub(crate) async fn set_wrapped_key(
        &mut self,
        volume: &Volume,
        key: &str,
        key_name: Option<String>,
    ) -> ApplyResult<()> {
        let format = VolumeFormat {
            sector_size: volume.format.sector_size,
            wrapped_key: Some(key.to_owned()),
            key_name,
            key_since: volume
                .format
                .key_since
                .clone()
                .filter(|_| volume.format.wrapped_key.as_deref() == Some(key)),
        };
        self.set_format(volume.row.volume, &format).await
    }

    pub(crate) async fn rekey_volume(&mut self, args: &RekeyVolume) -> ApplyResult {
        let RekeyVolume {
            name,
            old,
            new,
            key_name,
        } = args;
        let (volume, object) = self.volume_to_change(name, None).await?;
        let is_renamed =
            self.feature_version >= NAMED_KEYS && key_name.is_some() && *key_name != volume.format.key_name;
        let state = match volume.format.wrapped_key.as_deref() {
            Some(current) if current == new && !is_renamed => return Ok(Outcome::Unchanged),
            Some(current) if current == old || current == new => None,
            Some(_) => Some("has been given another key since it was read"),
            None => Some("is not encrypted"),
        };
        if let Some(state) = state.map(str::to_owned) {
            return Err(object.wrong_state(state));
        }
        self.set_wrapped_key(&volume, new, key_name.clone()).await?;
        for node in volume.row.owner.iter().chain(volume.secondaries.keys()) {
            self.touch(node).await?;
        }
        // The replicas record the wrapped key.
        self.touch_replica_nodes(&volume).await?;
        let message = format!("The key of volume {name} was changed.");
        self.info("volume-changed", &object, &message).await?;
        Ok(Outcome::Changed)
    }
}

/// Describes how a requested format differs from that of an existing volume. Wrapped keys are not compared,
/// because a client that repeats its request generates another one.
pub(super) fn difference(volume: &Volume, requested: &VolumeFormat) -> Option<String> {
    let current = &volume.format;
    match (&current.wrapped_key, &requested.wrapped_key) {
        (Some(_), None) => Some("it is encrypted".to_owned()),
        (None, Some(_)) => Some("it is not encrypted".to_owned()),
        _ => (current.sector_size != requested.sector_size)
            .then(|| format!("its sector size is {}", current.sector_bytes())),
    }
}

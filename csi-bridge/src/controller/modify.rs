//! The `ControllerModifyVolume` call: applies a VolumeAttributesClass to a volume, which may be in use.

use std::collections::HashMap;

use stor_api::objects::VolumeChange;
use tonic::Status;

use super::Controller;
use super::parameters::Attributes;

impl Controller {
    pub(super) async fn modify(&self, id: &str, given: &HashMap<String, String>) -> Result<(), Status> {
        let volume = self.volume(id).await?;
        // Validate all parameters before applying any of them.
        let attributes = Attributes::of(given, volume.limits)?;
        let _guard = self.locks.try_lock(format!("volume {id}"))?;
        if let Some(class) = attributes.class {
            self.class(&class).await?;
            self.change_class(id, class).await?;
        }
        if attributes.limits != volume.limits {
            let change = VolumeChange {
                limits: Some(attributes.limits),
                ..VolumeChange::default()
            };
            self.change(id, &change).await?;
        }
        Ok(())
    }

    /// Changes the class of a volume. Replicas that have to move do so online; this call does not wait for
    /// them.
    pub(super) async fn change_class(&self, id: &str, class: String) -> Result<(), Status> {
        let change = VolumeChange {
            class: Some(class),
            ..VolumeChange::default()
        };
        self.change(id, &change).await.map(drop)
    }
}

//! The `ControllerModifyVolume` call: applies a VolumeAttributesClass to a volume, which may be in use.

use std::collections::HashMap;

use stor_api::calls;
use stor_api::objects::{Plan, VolumeChange};
use tonic::Status;

use super::Controller;
use super::parameters::Attributes;
use crate::status_codes::refusal_status;

impl Controller {
    pub(super) async fn modify(&self, id: &str, given: &HashMap<String, String>) -> Result<(), Status> {
        let volume = self.volume(id).await?;
        // Validate all parameters before applying any of them.
        let attributes = Attributes::of(given, volume.limits)?;
        let _guard = self.locks.try_lock(format!("volume {id}"))?;
        if let Some(class) = &attributes.class {
            self.class(class).await?;
        }
        // Replicas that a new class moves do so online; this call does not wait for them.
        let change = &VolumeChange {
            class: attributes.class,
            limits: Some(attributes.limits).filter(|limits| *limits != volume.limits),
            ..VolumeChange::default()
        };
        if *change == VolumeChange::default() {
            return Ok(());
        }
        // Kubernetes cannot ask anybody, so the consequences of a change go to the log.
        let plan = self
            .client()
            .send(calls::change_volume(id, change).dry_run())
            .await;
        let changed = self.client().send(calls::change_volume(id, change)).await;
        changed.map_err(|error| refusal_status(&error))?;
        for risk in plan.iter().flat_map(Plan::risks) {
            tracing::warn!(volume = id, consequence = risk.kind.word(), "{}", risk.message);
        }
        Ok(())
    }
}

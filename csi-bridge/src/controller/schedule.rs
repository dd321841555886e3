//! Validation of the StorageClass parameter `schedule`.
//!
//! Tenants cannot see schedules, so the name can be checked only by adding a volume to the schedule. If that
//! is rejected, the new volume is deleted again. Kubernetes could otherwise never delete it, because it
//! learns a volume's id only from a successful `CreateVolume` call.

use stor_api::calls;
use stor_api::client::Error;
use stor_api::objects::{SCHEDULE_PROPERTY, VolumeChange};
use tonic::Status;

use super::Controller;
use super::parameters::Parameters;
use crate::status_codes::status;

impl Controller {
    /// Checks with a dry run that the new volume `name` can join its schedule. Deletes the volume if the
    /// schedule rejects it. The caller holds the volume's lock.
    pub(super) async fn check_schedule(&self, name: &str, parameters: &Parameters) -> Result<(), Status> {
        let Some(schedule) = parameters.properties.get(SCHEDULE_PROPERTY) else {
            return Ok(());
        };
        // Other errors are left to the steps that wait for the volume and set its properties.
        let Ok(volume) = self.volume(name).await else {
            return Ok(());
        };
        if parameters.was_applied_to(&volume) {
            return Ok(());
        }
        let change = &VolumeChange {
            properties: Some([(SCHEDULE_PROPERTY.to_owned(), schedule.clone())].into()),
            ..VolumeChange::default()
        };
        let planned = self
            .client()
            .send(calls::change_volume(name, change).dry_run())
            .await;
        let Some(rejection) = planned.err().filter(is_rejected_by_schedule) else {
            return Ok(());
        };
        let message = format!(
            "cannot use the StorageClass parameter schedule={schedule}: {}",
            status(&rejection).message()
        );
        Err(self.undo_creation(name, Status::invalid_argument(message)).await)
    }
}

/// Whether the schedule does not exist, or backs up to a remote that the tenant may not use. The state of
/// the volume itself never prevents a change of its properties.
fn is_rejected_by_schedule(error: &Error) -> bool {
    matches!(error, Error::NotFound { .. })
        || matches!(error, Error::Conflict(problem) if problem.code() == "state")
}

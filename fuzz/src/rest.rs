//! Fuzz entry for REST API request bodies, parsed as the handlers parse them. The other inputs of the
//! operations, and their effects, are tested against a running controller.

use serde::Serialize;
use serde::de::DeserializeOwned;
use stor_api::objects;

/// Maximum length of the error text for an invalid body, in bytes.
const MAX_ERROR_BYTES: usize = 4 * 512;

/// Parses the input as each body type that an operation accepts.
pub(crate) fn bodies(input: &[u8]) {
    body::<objects::NodeSpec>(input);
    body::<objects::NodeChange>(input);
    body::<objects::PoolSpec>(input);
    body::<objects::PoolChange>(input);
    body::<objects::ClassSpec>(input);
    body::<objects::VolumeSpec>(input);
    body::<objects::SnapshotsSpec>(input);
    body::<objects::ScheduleSpec>(input);
    body::<objects::RestoreSpec>(input);
    body::<objects::VolumeAdoption>(input);
    body::<objects::AttachmentSpec>(input);
    body::<objects::VolumeChange>(input);
    body::<objects::ReplicaSpec>(input);
    body::<objects::ScrubSpec>(input);
    body::<objects::OrphanRemoval>(input);
    body::<objects::TargetSpec>(input);
    body::<objects::TargetChange>(input);
    body::<objects::TenantSpec>(input);
    body::<objects::TenantChange>(input);
    body::<objects::TokenSpec>(input);
    body::<objects::JoinTokenSpec>(input);
}

fn body<T: DeserializeOwned + Serialize + PartialEq>(input: &[u8]) {
    match stor_rest::body::<T>(input) {
        Ok(object) => {
            let encoded = serde_json::to_vec(&object).ok();
            let decoded = encoded.and_then(|bytes| stor_rest::body::<T>(&bytes).ok());
            assert!(decoded == Some(object), "a request body does not round-trip");
        }
        Err(problem) => {
            assert!(
                matches!(problem.status, 400 | 422),
                "unexpected status {}",
                problem.status
            );
            let text_len = problem.title.len() + problem.detail.len() + problem.remedy.len();
            assert!(
                (1..=MAX_ERROR_BYTES).contains(&text_len),
                "the error text is empty or too long: {text_len} bytes"
            );
        }
    }
}

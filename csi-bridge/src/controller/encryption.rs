//! Encrypted volumes. The driver wraps their keys, so the passphrase never leaves the Kubernetes cluster.

use std::collections::HashMap;

use stor_api::calls;
use stor_api::objects::VolumeSpec;
use stor_encryption::{DataKey, Error, Passphrase};
use tokio::sync::Semaphore;
use tonic::Status;

use super::Controller;
use crate::key_secret;

/// Allows one key derivation at a time, because each takes 32 MiB of the pod's memory.
static DERIVATION: Semaphore = Semaphore::const_new(1);

impl Controller {
    /// Creates a volume with a new data key. A retried call finds a volume with an earlier key.
    pub(super) async fn create_encrypted(
        &self,
        mut request: VolumeSpec,
        secret: &HashMap<String, String>,
    ) -> Result<(), Status> {
        let passphrase =
            Passphrase::new(key_secret::passphrase(secret, "provisioner")?).map_err(|error| {
                Status::invalid_argument(format!("cannot use the provisioner Secret: {error}"))
            })?;
        let wrapping = passphrase.clone();
        let wrapped = derive(move || DataKey::generate()?.wrap(&wrapping)).await;
        request.wrapped_key = Some(wrapped.map_err(|error| Status::unavailable(error.to_string()))?);
        request.key_name = secret.get("keyName").map(|name| name.trim().to_owned());
        let volume = self.send(calls::create_volume(&request)).await?;
        if volume.wrapped_key == request.wrapped_key {
            return Ok(());
        }
        let existing = volume.wrapped_key.clone().unwrap_or_default();
        let opened = derive(move || DataKey::unwrap(&existing, &passphrase)).await;
        opened.map(drop).map_err(|error| {
            Status::already_exists(format!(
                "volume {} already exists, and the provisioner Secret does not open it: {error}",
                volume.name
            ))
        })
    }
}

async fn derive<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    let permit = DERIVATION.acquire().await;
    let thread = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    thread.await.unwrap_or(Err(Error::Crypto))
}

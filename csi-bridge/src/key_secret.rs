//! The Kubernetes Secret that holds the passphrase of an encrypted volume. Errors never contain its values.

use std::collections::HashMap;

use tonic::Status;

use crate::orchestrator;

/// The entries that may hold the passphrase. The second is Longhorn's, so that its Secrets keep working.
pub(crate) const ENTRIES: [&str; 2] = ["key", "CRYPTO_KEY_VALUE"];

/// Returns the passphrase in the Secret of a call. `role` is the prefix of the StorageClass parameters that
/// name the Secret.
pub(crate) fn passphrase<'a>(secret: &'a HashMap<String, String>, role: &str) -> Result<&'a [u8], Status> {
    if let Some(value) = ENTRIES.iter().find_map(|entry| secret.get(*entry)) {
        return Ok(value.as_bytes());
    }
    if !orchestrator::is_kubernetes() {
        return Err(Status::invalid_argument(
            "an encrypted volume needs the secret `key`; in Nomad, put it in the volume's `secrets` block",
        ));
    }
    Err(Status::invalid_argument(format!(
        "an encrypted volume needs a Secret with the entry `key`; name it in the StorageClass parameters \
         csi.storage.k8s.io/{role}-secret-name and csi.storage.k8s.io/{role}-secret-namespace"
    )))
}

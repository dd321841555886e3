//! An API client that follows changes of its token and CA files.
//!
//! The token pins the cluster's CA, so a CA rotation replaces it. Kubernetes updates the files of a Secret in
//! a running pod. They are small and in memory, so they are compared before every request.

use std::path::Path;
use std::sync::{Arc, Mutex};

use stor_api::client::{Client, Options, SetupError};
use stor_host::lock;

/// A client with the credentials that were last valid. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct ApiClient {
    options: Arc<Options>,
    loaded: Arc<Mutex<(Fingerprint, Client)>>,
}

/// Hashes of the token file and the CA file. A file that is unset or unreadable has none.
type Fingerprint = [Option<blake3::Hash>; 2];

impl ApiClient {
    /// Reads the files. Does not connect.
    pub(crate) fn new(options: Options) -> Result<Self, SetupError> {
        let loaded = (fingerprint(&options), Client::new(&options)?);
        Ok(Self {
            options: Arc::new(options),
            loaded: Arc::new(Mutex::new(loaded)),
        })
    }

    #[cfg(test)]
    pub(crate) fn at(url: String) -> Self {
        let options = Options {
            urls: vec![url],
            token_file: None,
            ca_file: None,
            timeout: crate::API_REQUEST_TIMEOUT,
        };
        Self::new(options).unwrap()
    }

    /// Returns a client for the current files. While they are invalid, the previous client stays in use.
    pub(crate) fn current(&self) -> Client {
        let mut loaded = lock(&self.loaded);
        let (known, client) = &mut *loaded;
        // The hashes are taken first, so that a change in between causes another reload.
        let found = fingerprint(&self.options);
        if found != *known {
            *known = found;
            match Client::new(&self.options) {
                Ok(reloaded) => {
                    tracing::info!("reloaded the token and CA files");
                    *client = reloaded;
                }
                Err(error) => tracing::warn!(%error, "keeping the previous token and CA"),
            }
        }
        client.clone()
    }
}

fn fingerprint(options: &Options) -> Fingerprint {
    // A pipe can be read only once.
    let hash = |path: &Path| Some(blake3::hash(&path.is_file().then(|| std::fs::read(path))?.ok()?));
    [&options.token_file, &options.ca_file].map(|path| path.as_deref().and_then(hash))
}

//! Downloads a backup of the catalogue.

use std::io::Write;
use std::time::Duration;

use super::{Client, Error, Response, Tried};

/// The download fails if the controller sends no data for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// An error while downloading a backup.
#[derive(Debug, thiserror::Error)]
pub enum DownloadError {
    /// No controller returned a backup.
    #[error(transparent)]
    Call(#[from] Error),
    /// The connection was lost during the download.
    #[error("lost the connection to {url} during the download: {why}")]
    Lost {
        /// URL of the controller.
        url: String,
        /// The cause.
        why: String,
    },
    /// Writing the backup failed.
    #[error("cannot write the backup: {0}")]
    Write(#[source] std::io::Error),
}

impl Client {
    /// Downloads a catalogue backup into `out` from the first controller that returns one. With `local`, the
    /// controller returns its local state without consulting the others. The caller must verify the result
    /// with [`crate::backup::check`].
    pub async fn backup(&self, local: bool, out: &mut impl Write) -> Result<(), DownloadError> {
        let path = if local {
            "/api/v1/backup?local=true"
        } else {
            "/api/v1/backup"
        };
        let mut tried = Vec::new();
        let mut rejection = None;
        for (url, endpoint) in self.urls_and_endpoints() {
            let request = endpoint.request(reqwest::Method::GET, path).send();
            let mut response = match tokio::time::timeout(self.timeout, request).await {
                Ok(Ok(response)) => response,
                Ok(Err(error)) => {
                    tried.push(Tried::failed(url, &error));
                    continue;
                }
                Err(_) => {
                    tried.push(Tried::timed_out(url));
                    continue;
                }
            };
            if !response.status().is_success() {
                let status = response.status().as_u16();
                let content = tokio::time::timeout(READ_TIMEOUT, response.bytes()).await;
                // If the body cannot be read, the status code alone determines the error.
                let content = content.ok().and_then(Result::ok).map(|bytes| bytes.to_vec());
                let error_response = Response {
                    status,
                    content: content.unwrap_or_default(),
                };
                rejection = error_response.check(false).err();
                continue;
            }
            let lost = |reason: String| DownloadError::Lost {
                url: url.clone(),
                why: reason,
            };
            loop {
                let chunk = tokio::time::timeout(READ_TIMEOUT, response.chunk()).await;
                match chunk {
                    Err(_) => return Err(lost("read timed out".to_owned())),
                    Ok(Err(error)) => return Err(lost(error.to_string())),
                    Ok(Ok(None)) => return Ok(()),
                    Ok(Ok(Some(chunk))) => out.write_all(&chunk).map_err(DownloadError::Write)?,
                }
            }
        }
        Err(rejection
            .unwrap_or_else(|| Error::from_attempts(path, self.timeout, tried))
            .into())
    }
}

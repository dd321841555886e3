//! The location of a repository and the secrets that open it.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A credential or a passphrase. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

/// The source of the credentials for S3.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Credentials {
    /// A fixed access key.
    AccessKey {
        /// The access key ID.
        id: Secret,
        /// The secret access key.
        secret: Secret,
        /// The session token of temporary credentials.
        session_token: Option<Secret>,
    },
    /// The metadata service of the cloud instance. No other setting leads to a request to that service.
    Instance,
}

/// The settings of a repository. The catalogue stores their JSON form, and the leader sends it to storage nodes.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Settings {
    /// `s3://BUCKET/PREFIX` or `file:///PATH`.
    pub url: String,
    /// URL of an S3-compatible service. `None` for Amazon S3.
    pub endpoint: Option<String>,
    /// S3 region.
    pub region: Option<String>,
    /// Required for S3.
    pub credentials: Option<Credentials>,
    /// PEM certificates that replace the system's roots.
    pub ca_certificates: Option<String>,
    /// The passphrase of an encrypted repository.
    pub passphrase: Option<Secret>,
    /// The ID of the repository that the location must hold. `None` accepts any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repository_id: Option<uuid::Uuid>,
    /// `http://[USER:PASSWORD@]HOST[:PORT]`: the proxy for requests to S3. Show only [`Self::public_proxy`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    /// Requests name the bucket in the host name instead of the path.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub virtual_hosted: bool,
}

impl Settings {
    /// Returns the settings with empty secrets. They open no repository that needs a secret.
    #[must_use]
    pub fn without_secrets(&self) -> Self {
        let empty = || Secret(String::new());
        Self {
            credentials: self.credentials.as_ref().map(|credentials| match credentials {
                Credentials::AccessKey { .. } => Credentials::AccessKey {
                    id: empty(),
                    secret: empty(),
                    session_token: None,
                },
                Credentials::Instance => Credentials::Instance,
            }),
            passphrase: self.passphrase.as_ref().map(|_| empty()),
            proxy: self.public_proxy(),
            ..self.clone()
        }
    }

    /// Returns the URL of the proxy without its user and password.
    pub fn public_proxy(&self) -> Option<String> {
        let proxy = self.proxy.as_deref()?;
        let Some((_, host)) = proxy.rsplit_once('@') else {
            return Some(proxy.to_owned());
        };
        let scheme = ["http://", "https://"]
            .into_iter()
            .find(|scheme| proxy.starts_with(scheme));
        Some(format!("{}{host}", scheme.unwrap_or_default()))
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Settings")
            .field("url", &self.url)
            .field("endpoint", &self.endpoint)
            .field("region", &self.region)
            .field("credentials", &self.credentials)
            .field("ca_certificates", &self.ca_certificates)
            .field("passphrase", &self.passphrase)
            .field("repository_id", &self.repository_id)
            .field("proxy", &self.public_proxy())
            .field("virtual_hosted", &self.virtual_hosted)
            .finish()
    }
}

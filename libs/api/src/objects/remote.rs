//! Remotes: the buckets and directories that hold backups.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A credential or a passphrase. No response carries one, except that with the secrets of a target.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(transparent)]
pub struct Secret(pub String);

impl Secret {
    /// Whether a restore of the catalogue has left this secret empty.
    pub fn is_withheld(&self) -> bool {
        self.0.is_empty()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

/// An S3 access key.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AccessKey {
    /// The access key ID.
    pub access_key_id: Secret,
    /// The secret access key.
    pub secret_access_key: Secret,
    /// The session token of temporary credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub session_token: Option<Secret>,
}

/// Request to create a remote. The storage nodes test it first, and initialize it if it is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoteSpec {
    /// Remote name.
    pub name: String,
    /// `s3://BUCKET/PREFIX`, or `file:///PATH` for a directory that all storage nodes have mounted.
    pub url: String,
    /// URL of an S3-compatible service. Default: Amazon S3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// S3 region. Default: `us-east-1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// The access key. An S3 remote needs this or `instance_credentials`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<AccessKey>,
    /// Each node gets its credentials from the metadata service of its cloud instance.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub instance_credentials: bool,
    /// PEM certificates that the endpoint's certificate is verified against, instead of the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_certificates: Option<String>,
    /// URL of an HTTP proxy, which may include a user and a password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    /// Put the bucket into the host name of requests instead of their path.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub virtual_hosted: bool,
    /// Encrypts the backups. They cannot be restored without it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passphrase: Option<Secret>,
    /// Maximum transfer rate of each storage node, in bytes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes_per_second: Option<u64>,
    /// The tenants that may use the remote.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tenants: Vec<String>,
}

/// Request to change a remote. Absent fields keep their values.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoteChange {
    /// A new passphrase for all backups. Nothing is uploaded again. If another cluster has changed it already, it is only stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passphrase: Option<Secret>,
    /// A new access key. The storage nodes test it first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials: Option<AccessKey>,
    /// Maximum transfer rate of each storage node, in bytes per second. 0 removes the limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes_per_second: Option<u64>,
    /// Tenants that may use the remote from now on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub grant: Vec<String>,
    /// Tenants that may no longer use the remote. Their backups are kept.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub revoke: Vec<String>,
    /// A new URL of the service, which must hold the same repository. An empty value selects Amazon S3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// S3 region. An empty value selects the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// PEM certificates that the endpoint is verified against. An empty value selects the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_certificates: Option<String>,
    /// URL of an HTTP proxy. An empty value removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    /// Put the bucket into the host name of requests instead of their path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub virtual_hosted: Option<bool>,
}

/// Request to give a tenant the backups that another tenant of its name has made.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HandOver {
    /// The tenant that gets them, and a grant of the remote.
    pub tenant: String,
    /// One of the backups, as `VOLUME@BACKUP`. Needed if several tenants have had the name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub like: Option<String>,
}

/// A remote. A tenant sees only the remotes that were granted to it, without their location.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Remote {
    /// Remote name.
    pub name: String,
    /// `s3://BUCKET/PREFIX` or `file:///PATH`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<String>,
    /// URL of the S3-compatible service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// S3 region.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    /// URL of the HTTP proxy, without its credentials.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    /// Whether the bucket is in the host name of requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub virtual_hosted: bool,
    /// Whether the nodes use the credentials of their cloud instances.
    pub instance_credentials: bool,
    /// Whether the backups are encrypted.
    pub encrypted: bool,
    /// Maximum transfer rate of each storage node, in bytes per second.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_bytes_per_second: Option<u64>,
    /// The tenants that may use the remote.
    pub tenants: Vec<String>,
    /// Creation time.
    pub created: String,
    /// Revision, for `If-Match`.
    pub revision: u64,
    /// Only in the response to a request that has tested the remote: what the test could not confirm.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

//! The name of the cluster.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Status;

/// The name of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct ClusterName {
    /// The name, such as `berlin`.
    pub name: String,
}

/// A summary of the cluster's status.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Status)]
#[non_exhaustive]
pub struct StatusDetails {
    /// Name of the cluster, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_name: Option<String>,
    /// The fields that every release reports.
    #[serde(flatten)]
    #[schema(inline)]
    pub status: Status,
}

impl StatusDetails {
    /// Adds the cluster's name to its status.
    pub fn new(status: Status, cluster_name: Option<String>) -> Self {
        Self { cluster_name, status }
    }
}

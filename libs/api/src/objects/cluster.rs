//! The name of the cluster.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The name of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClusterName {
    /// The name, such as `berlin`.
    pub name: String,
}

//! API objects for what the tenants use.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// Query parameters of the usage report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub struct UsageQuery {
    /// Report the mean space and the I/O of this month in UTC, as `YYYY-MM`. Without it, the report has the present space
    /// and the I/O of the present month.
    pub month: Option<String>,
    /// Report only this tenant.
    pub tenant: Option<String>,
    /// Sum the rows of each `tenant`, or of each of its values of `class` or `namespace`.
    #[param(inline)]
    pub by: Option<UsageDetail>,
}

/// What the rows of a tenant are summed by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum UsageDetail {
    /// One row for each tenant.
    Tenant,
    /// One row for each class of a tenant.
    Class,
    /// One row for each namespace of a tenant.
    Namespace,
}

/// What a tenant uses in one class and namespace. A shared block counts once, so rows and kinds of space can be added up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Usage {
    /// The month in UTC, as `YYYY-MM`.
    pub month: String,
    /// Tenant name.
    pub tenant: String,
    /// The tenant has been deleted. Another one may have its name.
    pub tenant_deleted: bool,
    /// Class of the volumes. Empty if they have none, or if the row is a sum.
    pub class: String,
    /// Kubernetes namespace of their claims. Empty if they have none, or if the row is a sum.
    pub namespace: String,
    /// The seconds of the month over which the space is a mean. Null for the present space.
    pub seconds: Option<u64>,
    /// Size of the volumes. Each counts once.
    pub provisioned_bytes: u64,
    /// Space of the volumes' data in the pools, on all replicas.
    pub used_bytes: u64,
    /// Further space that only their snapshots take, on all replicas.
    pub snapshot_bytes: u64,
    /// Space of their backups in the remotes.
    pub backup_bytes: u64,
    /// Read requests in the month.
    pub reads: u64,
    /// Bytes read in the month.
    pub read_bytes: u64,
    /// Write requests in the month. A write counts once for all its replicas.
    pub writes: u64,
    /// Bytes written in the month.
    pub written_bytes: u64,
}

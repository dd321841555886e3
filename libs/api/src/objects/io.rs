//! Live I/O rates of volumes and nodes, and the history of the cluster.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// I/O rates, averaged over the last few seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct IoRates {
    /// Read requests per second.
    pub read_iops: f64,
    /// Write requests per second.
    pub write_iops: f64,
    /// Bytes read per second.
    pub read_bytes_per_second: f64,
    /// Bytes written per second.
    pub write_bytes_per_second: f64,
    /// Mean latency of a read. Absent if no read was measured.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub read_latency_seconds: Option<f64>,
    /// Mean latency of a write. Absent if no write was measured.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub write_latency_seconds: Option<f64>,
    /// Failed requests per second.
    pub errors_per_second: f64,
}

/// The I/O rates at one time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct IoSample {
    /// When the sample was taken.
    pub time: String,
    /// The rates at that time.
    pub rates: IoRates,
}

/// The I/O rates of one volume or node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct NamedIo {
    /// Name of the volume or node.
    pub name: String,
    /// The Kubernetes claim of a volume, as `NAMESPACE/NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<String>,
    /// Its current rates.
    pub rates: IoRates,
}

/// Current and recent I/O of the volumes that the caller can see, or of one volume.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct IoReport {
    /// Current rates, summed over the volumes.
    pub total: IoRates,
    /// The totals of about the last five minutes, evenly spaced and oldest first. A new leader starts with
    /// an empty history.
    pub history: Vec<IoSample>,
    /// The attached volumes, highest IOPS first.
    pub volumes: Vec<NamedIo>,
    /// The nodes on which the volumes are attached, highest IOPS first.
    pub nodes: Vec<NamedIo>,
    /// The tenants of the volumes, highest IOPS first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tenants: Vec<NamedIo>,
    /// The pools, longest queue first. Only in the report of the whole cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pools: Vec<PoolLoad>,
}

/// The load of a pool on one node, averaged over the last few seconds. It includes background work.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct PoolLoad {
    /// Name of the pool.
    pub name: String,
    /// Its node.
    pub node: String,
    /// Mean number of requests that wait for the disk or are in it.
    pub queue: f64,
    /// Mean latency of a request, with its wait. Absent if none has completed.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub latency_seconds: Option<f64>,
    /// Whether clients want more than the disk can give.
    pub saturated: bool,
}

/// The last 24 hours of the cluster, with one sample every five minutes, oldest first. A new leader starts with
/// an empty history.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct ClusterHistory {
    /// The I/O of all volumes. Each sample is the mean since the previous one.
    pub io: Vec<IoSample>,
    /// The pools by name, summed over their nodes.
    pub pools: Vec<PoolHistory>,
}

/// The usage of a pool over time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PoolHistory {
    /// Pool name.
    pub name: String,
    /// The samples, oldest first.
    pub usage: Vec<UsageSample>,
}

/// The usage of a pool at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UsageSample {
    /// When the sample was taken.
    pub time: String,
    /// Used space in bytes.
    pub used_bytes: u64,
    /// Capacity in bytes.
    pub capacity_bytes: u64,
}

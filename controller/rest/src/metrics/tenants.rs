//! The usage and the quotas of the tenants that the caller may see.

use stor_api::objects::{Usage, UsageQuery};
use stor_catalogue::tenant::{self, Tenant};
use stor_cluster::cluster::ReadView;
use stor_cluster::operations::usage;

use super::definitions as metric;
use super::page::{Metric, Page};
use crate::problem::Failure;

type Amount = fn(&Usage) -> u64;
type Quota = fn(&Tenant) -> Option<u64>;

const USAGE: [(Metric, Amount); 8] = [
    (metric::TENANT_PROVISIONED, |row| row.provisioned_bytes),
    (metric::TENANT_USED, |row| row.used_bytes),
    (metric::TENANT_SNAPSHOT_BYTES, |row| row.snapshot_bytes),
    (metric::TENANT_BACKUP_BYTES, |row| row.backup_bytes),
    (metric::TENANT_READS, |row| row.reads),
    (metric::TENANT_READ_BYTES, |row| row.read_bytes),
    (metric::TENANT_WRITES, |row| row.writes),
    (metric::TENANT_WRITTEN_BYTES, |row| row.written_bytes),
];

const QUOTAS: [(Metric, Quota); 7] = [
    (metric::TENANT_VOLUMES, |one| Some(one.volumes)),
    (metric::TENANT_SNAPSHOTS, |one| Some(one.snapshots)),
    (metric::TENANT_QUOTA_BYTES, |one| one.spec.max_bytes),
    (metric::TENANT_QUOTA_VOLUMES, |one| one.spec.max_volumes),
    (metric::TENANT_QUOTA_SNAPSHOTS, |one| one.spec.max_snapshots),
    (metric::TENANT_LIMIT_IOPS, |one| one.spec.total.requests),
    (metric::TENANT_LIMIT_BYTES, |one| one.spec.total.bytes),
];

pub(super) async fn add_tenants(page: &mut Page, view: &mut ReadView) -> Result<(), Failure> {
    let rows = usage::report(view, &UsageQuery::default()).await?;
    for (metric, value) in USAGE {
        let samples = rows.iter().filter(|row| !row.tenant_deleted).map(|row| {
            // Prometheus in Kubernetes sets the label `namespace` itself.
            let labels = vec![
                ("tenant", &*row.tenant),
                ("class", &row.class),
                ("claim_namespace", &row.namespace),
            ];
            (labels, value(row))
        });
        page.integers(metric, samples);
    }
    let mut tenants = tenant::all(view.rows()).await?;
    tenants.retain(|one| view.may_see(Some(&one.spec.name)));
    for (metric, value) in QUOTAS {
        let samples = tenants
            .iter()
            .filter_map(|one| Some((vec![("tenant", &*one.spec.name)], value(one)?)));
        page.integers(metric, samples);
    }
    Ok(())
}

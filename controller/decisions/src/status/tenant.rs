//! The status that a tenant sees. It is built from the tenant's volumes instead of filtered from the cluster's
//! status, so that a new check cannot leak into it.

use stor_api::objects::{Status, StatusNodes};
use stor_catalogue::volume::Volume;

use super::{checksums, health, mirrors, scrubs, summary};
use crate::observed::Observations;

/// The usual remedies need access to the storage nodes.
const REMEDY: &str = "if this persists, tell the administrator of the storage cluster";

/// Builds the status of a tenant with `total` volumes, of which `rows` may need attention.
pub fn tenant_status(cluster_id: String, rows: &[Volume], total: u64, observed: &Observations) -> Status {
    let volumes: Vec<_> = rows.iter().map(|row| super::volume(row, observed)).collect();
    let mut checks = health::volumes(rows, &volumes, observed);
    for check in &mut checks {
        REMEDY.clone_into(&mut check.remedy);
    }
    checks.extend(scrubs::checks(rows));
    checks.extend(checksums::volume_checks(rows, observed));
    checks.extend(rows.iter().filter_map(mirrors::incomplete_restore));
    let (health, checks) = health::rank(checks);
    Status {
        claims: health::claims(&checks, &volumes),
        cluster_name: None,
        cluster_id,
        version: env!("CARGO_PKG_VERSION").into(),
        health,
        checks,
        controllers: Vec::new(),
        nodes: StatusNodes::default(),
        pools: Vec::new(),
        volumes: summary::count_volumes(rows, &volumes, total.saturating_sub(rows.len() as u64)),
        work: summary::work(rows, &volumes),
    }
}

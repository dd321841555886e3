//! Provisioning accounting for pools that share a file system, such as two pools of one node, or satellites
//! on one machine. The overprovisioning limit of each pool applies to the bytes provisioned in all of them.
//!
//! The limit that a create command carries is checked against its own pool only. Volumes that are placed
//! concurrently in two pools of one file system can therefore exceed the limit by their size.

use std::collections::BTreeMap;

use stor_catalogue::pool::Pool;

use crate::observed::Observations;

/// Replaces the provisioned bytes of each pool with the total for its file system.
pub(super) fn with_shared_totals(mut pools: Vec<Pool>, observed: &Observations) -> Vec<Pool> {
    let filesystem = |pool: &Pool| {
        let node_report = observed.last(&pool.spec.node)?;
        let report = node_report.pool(pool)?;
        (!report.filesystem.is_empty()).then_some(report.filesystem.as_str())
    };
    let mut provisioned: BTreeMap<&str, u64> = BTreeMap::new();
    for pool in &pools {
        if let Some(filesystem) = filesystem(pool) {
            let sum = provisioned.entry(filesystem).or_default();
            *sum = sum.saturating_add(pool.provisioned);
        }
    }
    for pool in &mut pools {
        let sum = filesystem(pool).and_then(|filesystem| provisioned.get(filesystem));
        pool.provisioned = sum.copied().unwrap_or(pool.provisioned);
    }
    pools
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Instant;

    use stor_proto::satellite::{PoolStatus, Status};

    use super::*;
    use crate::observed::NodeReport;
    use stor_catalogue::pool::{PoolKind, StoredPoolSpec};

    #[test]
    fn provisioned_bytes_count_in_every_pool_of_file_system() {
        let pool = |node: &str, provisioned| Pool {
            errors: stor_catalogue::pool::PoolErrors::default(),
            identity: None,
            extension: None,
            spec: StoredPoolSpec {
                name: "sp01".into(),
                node: node.into(),
                kind: PoolKind::File,
                dir: "/p".into(),
                devices: Vec::new(),
                adopt: false,
                tags: Vec::new(),
                overprovision_milli: 1_000,
            },
            provisioned,
            replicas: 1,
            ready: true,
            revision: 2,
        };
        let now = Instant::now();
        let node_report = |filesystem: &str| {
            let status = Status {
                pools: vec![PoolStatus {
                    name: "sp01".into(),
                    filesystem: filesystem.into(),
                    ..PoolStatus::default()
                }],
                ..Status::default()
            };
            Arc::new(NodeReport::new(status, now, String::new()))
        };
        let nodes = [
            ("s1", "m1/fd"),
            ("s2", "m1/fd"),
            ("s3", "m2/fd"),
            ("s4", ""),
            ("s5", ""),
        ];
        let nodes = nodes.map(|(node, filesystem)| (node.to_owned(), node_report(filesystem)));
        let observed = Observations::new(BTreeMap::from(nodes), now);
        let pools = [("s1", 1), ("s2", 2), ("s3", 4), ("s4", 8), ("s5", 16), ("s6", 32)];
        let pools = pools.map(|(node, provisioned)| pool(node, provisioned)).to_vec();
        let counted: Vec<u64> = with_shared_totals(pools, &observed)
            .iter()
            .map(|pool| pool.provisioned)
            .collect();
        assert_eq!(
            counted,
            [3, 3, 4, 8, 16, 32],
            "pools with an unknown file system are counted separately"
        );
    }
}

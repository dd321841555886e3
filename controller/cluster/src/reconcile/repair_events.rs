//! Events for repairs that nodes have made to replica metadata and to pools. Each repair is recorded once.

use std::collections::BTreeSet;
use std::sync::Arc;

use stor_catalogue::Action;
use stor_catalogue::pool::PoolRepaired;
use stor_catalogue::replica::ReplicaRepaired;
use stor_decisions::observed::Observations;
use stor_replication::ids::{ReplicaId, VolumeId};

use super::{Pass, Task, Trigger};
use crate::cluster::Cluster;

/// Maximum number of recorded repairs to remember. Beyond that, repairs are proposed again and the catalogue
/// drops the duplicates.
const MAX_REMEMBERED: usize = 4096;
/// Maximum number of repairs recorded in one pass.
const MAX_EVENTS_PER_PASS: usize = 32;

/// The repairs that this leader has already recorded.
#[derive(Debug, Default)]
pub(super) struct RepairEvents {
    replicas: BTreeSet<(VolumeId, ReplicaId, u64)>,
    pools: BTreeSet<(String, String, u64)>,
}

impl Task for RepairEvents {
    fn name(&self) -> &'static str {
        "repair-events"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Change
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(async { Ok(self.decide(&cluster.observed.snapshot())) })
    }
}

impl RepairEvents {
    /// Returns the commands for new repairs. The next leader proposes them again, and the catalogue rejects
    /// the duplicates.
    pub(super) fn decide(&mut self, observed: &Observations) -> Vec<Action> {
        let mut actions = Vec::new();
        for (node, node_report) in observed.nodes() {
            for report in node_report
                .repaired_pools
                .iter()
                .filter_map(|name| node_report.pools.get(name))
            {
                if actions.len() >= MAX_EVENTS_PER_PASS {
                    return actions;
                }
                if self.pools.len() >= MAX_REMEMBERED {
                    self.pools.clear();
                }
                let finding = (node.to_owned(), report.name.clone(), report.repaired_at);
                if !self.pools.insert(finding) {
                    continue;
                }
                actions.push(Action::PoolRepaired(PoolRepaired {
                    node: node.to_owned(),
                    pool: report.name.clone(),
                    description: report.repaired.clone(),
                    found: time(report.repaired_at),
                }));
            }
            for key @ (volume, replica) in &node_report.repaired {
                let Some(report) = node_report.replicas.get(key) else {
                    continue;
                };
                if actions.len() >= MAX_EVENTS_PER_PASS {
                    return actions;
                }
                if self.replicas.len() >= MAX_REMEMBERED {
                    self.replicas.clear();
                }
                if !self.replicas.insert((*volume, *replica, report.repaired_at)) {
                    continue;
                }
                actions.push(Action::ReplicaRepaired(ReplicaRepaired {
                    node: node.to_owned(),
                    volume: *volume,
                    replica: *replica,
                    description: report.repaired.clone(),
                    found: time(report.repaired_at),
                }));
            }
        }
        actions
    }
}

/// Formats a timestamp from a node's clock, which may be out of range.
fn time(seconds: u64) -> String {
    let seconds = i64::try_from(seconds).unwrap_or(i64::MAX);
    jiff::Timestamp::from_second(seconds)
        .map_or_else(|_| "at an unknown time".to_owned(), |at| at.to_string())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;
    use std::time::Instant;

    use stor_decisions::observed::NodeReport;
    use stor_proto::satellite::{PoolStatus, ReplicaStatus, Status};
    use uuid::Uuid;

    use super::*;

    fn replica_report(repair: &str, repaired_at: u64) -> Observations {
        let report = Status {
            replicas: vec![ReplicaStatus {
                volume_id: Uuid::from_u128(1).to_string(),
                replica: 3,
                repaired: repair.into(),
                repaired_at,
                ..ReplicaStatus::default()
            }],
            ..Status::default()
        };
        let node_report = Arc::new(NodeReport::new(report, Instant::now(), "then".into()));
        Observations::new(BTreeMap::from([("s1".to_owned(), node_report)]), Instant::now())
    }

    #[test]
    fn pool_repair_is_recorded_once() {
        let mut repairs = RepairEvents::default();
        let observed = |repaired_at| {
            let pool = |name: &str, repairs: &str| PoolStatus {
                name: name.into(),
                repaired: repairs.into(),
                repaired_at,
                ..PoolStatus::default()
            };
            let report = Status {
                pools: vec![pool("sp01", "repaired"), pool("sp02", "")],
                ..Status::default()
            };
            let node_report = Arc::new(NodeReport::new(report, Instant::now(), "then".into()));
            Observations::new(BTreeMap::from([("s1".to_owned(), node_report)]), Instant::now())
        };
        let expected = Action::PoolRepaired(PoolRepaired {
            node: "s1".into(),
            pool: "sp01".into(),
            description: "repaired".into(),
            found: "1970-01-01T00:01:00Z".into(),
        });
        assert_eq!(repairs.decide(&observed(60)), [expected]);
        assert_eq!(repairs.decide(&observed(60)), []);
        assert_eq!(repairs.decide(&observed(61)).len(), 1);
    }

    #[test]
    fn replica_repair_is_recorded_once() {
        let mut repairs = RepairEvents::default();
        assert_eq!(repairs.decide(&replica_report("", 0)), []);
        let actions = repairs.decide(&replica_report("copy A was damaged", 60));
        let expected = Action::ReplicaRepaired(ReplicaRepaired {
            node: "s1".into(),
            volume: VolumeId(Uuid::from_u128(1)),
            replica: ReplicaId(3),
            description: "copy A was damaged".into(),
            found: "1970-01-01T00:01:00Z".into(),
        });
        assert_eq!(actions, [expected]);
        assert_eq!(repairs.decide(&replica_report("copy A was damaged", 60)), []);
        // The same damage was found again when the replica was reopened.
        assert_eq!(repairs.decide(&replica_report("copy A was damaged", 61)).len(), 1);
        assert_eq!(
            repairs.decide(&replica_report("x", u64::MAX)).len(),
            1,
            "an out-of-range timestamp is accepted"
        );
    }
}

//! The task that starts, moves, fails over and removes targets. [`Failover`] has the rules.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use stor_catalogue::target::{self, AdvanceTarget, TargetStep};
use stor_catalogue::{Action, Time, class, node};
use stor_decisions::observed::LastGateways;
use stor_decisions::target::{Decision, Facts, Failover};

use super::{Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError};
use crate::operations::volumes::transport;

const IDLE_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct Targets {
    /// By name and creation time.
    failovers: BTreeMap<(String, Time), Failover>,
    is_busy: bool,
}

impl Task for Targets {
    fn name(&self) -> &'static str {
        "targets"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(if self.is_busy {
            BUSY_INTERVAL
        } else {
            IDLE_INTERVAL
        })
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(self.due(cluster))
    }
}

impl Targets {
    async fn due(&mut self, cluster: &Cluster) -> Result<Vec<Action>, ClusterError> {
        // Taken before the reports, so that a slow query does not age them.
        let now = Instant::now();
        let mut view = cluster.local_read_view().await?;
        let targets = target::with_volumes(view.rows()).await?;
        let mut earlier = std::mem::take(self).failovers;
        let mut actions = Vec::new();
        if targets.is_empty() {
            return Ok(actions);
        }
        let (nodes, observed) = (&node::nodes(view.rows()).await?, &view.observations.clone());
        let mut last_gateways = LastGateways::new();
        for (target, volume) in &targets {
            let key = (target.spec.name.clone(), target.created.clone());
            let mut failover = earlier.remove(&key).unwrap_or_default();
            let facts = Facts {
                target,
                volume,
                nodes,
                observed,
            };
            if let Some(node) = facts.last_gateway() {
                last_gateways.insert(volume.row.volume, node.to_owned());
            }
            let decision = failover.decide(&facts, now);
            self.is_busy |= decision.is_some() || failover.is_waiting() || facts.is_gateway_overdue();
            self.failovers.insert(key, failover);
            let step = match decision {
                None => continue,
                Some(Decision::Step(step)) => step,
                Some(Decision::Attach(node, reason)) => {
                    let class =
                        class::class(view.rows(), volume.spec.class.as_deref().unwrap_or_default()).await?;
                    let preferred = class.and_then(|class| class.spec.transport);
                    let ublk_exhausted = observed
                        .node(&node.name)
                        .is_some_and(|report| report.ublk_exhausted);
                    let Some(transport) = transport::choose_for_target(node, preferred, ublk_exhausted)
                    else {
                        continue;
                    };
                    TargetStep::Attach {
                        node: node.name.clone(),
                        transport,
                        reason,
                    }
                }
            };
            actions.push(Action::AdvanceTarget(AdvanceTarget {
                volume: volume.row.volume,
                expect: volume.row.view.epoch,
                step,
            }));
        }
        // Before a move is proposed, so that a drain never loses sight of its target.
        cluster.observed.set_last_gateways(last_gateways);
        Ok(actions)
    }
}

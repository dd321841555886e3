//! Failover of pods from dead nodes. Kubernetes alone leaves them there, because they might still be writing.
//!
//! ```text
//! down in both views ──► pods marked ──► volumes fenced ──► volumes released, pods deleted
//! ```
//!
//! Each step is derived from the current state, so another leader can continue after a crash. The marks are
//! stored on the Node: if it returns midway, they identify the pods that would be left with dead volumes.
//!
//! A deleted Node counts as not ready. On a node that is ready but has lost Stor, only the pods that are stuck in
//! their termination take these steps.

mod deleted;
mod plan;
mod step;
#[cfg(test)]
mod step_tests;
mod verdict;
mod workload;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Node;
use kube::Api;
use tokio::time::{Instant, timeout, timeout_at};

use self::deleted::DeletedNodes;
use self::plan::Plan;
use self::verdict::{History, Report, Verdict};
use crate::controller::ApiClient;
use crate::controller::export::Exports;
use crate::kubernetes::{self, Cluster};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Steps for a node become rarer while they change nothing, from the first interval up to the second.
const MIN_STEP_INTERVAL: Duration = Duration::from_millis(200);
const MAX_STEP_INTERVAL: Duration = Duration::from_secs(30);
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_CONCURRENT_STEPS: usize = 4;

/// The failover controller.
pub(crate) struct Failover<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) stor: ApiClient,
    pub(crate) exports: Option<Exports>,
    /// Time for which a terminating pod waits for its volumes.
    pub(crate) unmount_timeout: Duration,
}

/// The steps for one node since its verdict last changed.
struct Progress {
    verdict: Verdict,
    plan: Option<Plan>,
    last_change: Instant,
    next_step: Instant,
}

impl Failover<'_> {
    /// Runs for as long as the process does. Cancel-safe.
    pub(crate) async fn run(&self) -> Infallible {
        let mut history = History::default();
        let mut active = BTreeMap::<String, Progress>::new();
        let mut has_answered = true;
        let mut deleted = DeletedNodes::default();
        let (mut changes, mut next_round) = (self.cluster.node_changes(), Instant::now());
        loop {
            _ = timeout_at(next_round, changes.changed()).await;
            next_round = Instant::now() + POLL_INTERVAL;
            // A standby observes too, so that it loses no time if the leader was on the dead node.
            let listed = self.stor.current().nodes().await;
            if has_answered && let Err(error) = &listed {
                tracing::warn!(%error, "cannot list the Stor nodes; failover is paused");
            }
            has_answered = listed.is_ok();
            let reports: BTreeMap<_, _> = listed
                .into_iter()
                .flatten()
                .map(|node| {
                    (
                        node.name,
                        Report {
                            state: node.state,
                            last_seen: node.last_seen,
                        },
                    )
                })
                .collect();
            let mut nodes = self.cluster.nodes();
            Box::pin(deleted.add_to(&mut nodes, self.cluster, &reports)).await;
            let now = Instant::now();
            let mut verdicts = history.judge(now, &nodes, self.unmount_timeout, |name| {
                reports.get(&self.cluster.stor_name(name)).cloned()
            });
            if !has_answered || !self.cluster.election.is_leader() {
                continue;
            }
            verdicts.retain(|name, verdict| {
                !matches!(verdict, Verdict::Ready | Verdict::Unconfirmed)
                    || nodes.get(name).is_some_and(|node| !node.marked.is_empty())
            });
            active.retain(|name, progress| verdicts.get(name) == Some(&progress.verdict));
            for (name, verdict) in verdicts {
                active.entry(name).or_insert(Progress {
                    verdict,
                    plan: None,
                    last_change: now,
                    next_step: now,
                });
            }
            stream::iter(
                active
                    .iter_mut()
                    .filter(|(_, progress)| progress.next_step <= now),
            )
            .for_each_concurrent(MAX_CONCURRENT_STEPS, |(name, progress)| async move {
                let result = timeout(STEP_TIMEOUT, Box::pin(self.advance(name, progress))).await;
                if let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                    tracing::warn!(node = name, %error, "a failover step failed and will be repeated");
                }
                progress.next_step =
                    now + (progress.last_change.elapsed() / 4).clamp(MIN_STEP_INTERVAL, MAX_STEP_INTERVAL);
            })
            .await;
            next_round = active
                .values()
                .map(|progress| progress.next_step)
                .fold(next_round, Instant::min);
        }
    }

    async fn advance(&self, name: &str, progress: &mut Progress) -> anyhow::Result<()> {
        let empty = Plan::default();
        let previous = progress.plan.as_ref().unwrap_or(&empty);
        let plan = Box::pin(self.step(name, progress.verdict, previous)).await?;
        if plan.is_none() || plan == progress.plan {
            return Ok(());
        }
        if progress.plan.is_none() && progress.verdict == Verdict::MassOutage {
            let node = step::reference(name, self.nodes().get_opt(name).await?.as_ref());
            let message =
                "Stor moves no pods from this node, because most nodes are down. Check the network.";
            kubernetes::warn(
                &self.cluster.client,
                &node,
                "FailoverSuspended",
                message.to_owned(),
            )
            .await;
        }
        (progress.plan, progress.last_change) = (plan, Instant::now());
        Ok(())
    }

    fn nodes(&self) -> Api<Node> {
        Api::all(self.cluster.client.clone())
    }
}

//! Failover of pods from dead nodes. Kubernetes alone leaves them there, because they might still be writing.
//!
//! ```text
//! down in both views ──► pods marked ──► volumes fenced ──► volumes released, pods deleted
//! ```
//!
//! Each step is derived from the current state, so another leader can continue after a crash. The marks are
//! stored on the Node: if it returns midway, they identify the pods that would be left with dead volumes.

mod plan;
mod step;
mod verdict;
mod workload;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use k8s_openapi::api::core::v1::Node;
use kube::{Api, Resource as _};
use tokio::time::{Instant, sleep, timeout};

use self::plan::Plan;
use self::verdict::{History, Report, Verdict};
use crate::controller::ApiClient;
use crate::controller::export::Exports;
use crate::kubernetes::{self, Cluster};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Steps for a node become rarer while they change nothing, up to this interval.
const MAX_STEP_INTERVAL: Duration = Duration::from_secs(30);
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_CONCURRENT_STEPS: usize = 4;

/// The failover controller.
pub(crate) struct Failover<'a> {
    pub(crate) cluster: &'a Cluster,
    pub(crate) stor: ApiClient,
    pub(crate) exports: Option<Exports>,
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
        loop {
            sleep(POLL_INTERVAL).await;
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
            let (now, nodes) = (Instant::now(), self.cluster.nodes());
            let mut verdicts = history.judge(now, &nodes, |name| {
                reports.get(&self.cluster.stor_name(name)).cloned()
            });
            if !has_answered || !self.cluster.election.is_leader() {
                continue;
            }
            verdicts.retain(|name, verdict| {
                matches!(verdict, Verdict::Down | Verdict::MassOutage)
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
                progress.next_step = now + (progress.last_change.elapsed() / 4).min(MAX_STEP_INTERVAL);
            })
            .await;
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
            let node = self.nodes().get(name).await?.object_ref(&());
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

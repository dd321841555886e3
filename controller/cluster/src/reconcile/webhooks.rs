//! The task that reports changes of the health checks to webhooks. One pass stores a message, and the next sends it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use serde_json::json;
use stor_api::objects::{Status, WebhookFormat};
use stor_catalogue::Action;
use stor_catalogue::webhook::{AdvanceWebhook, Message, Outbox, Webhook, webhooks};
use stor_decisions::webhook::{Change, Timers, failing, is_failing};

use super::status::summarize;
use super::{Pass, Task, Trigger};
use crate::cluster::{Cluster, ClusterError};
use crate::operations::OperationError;
use crate::operations::webhook::{deliver, message};

const PASSES_PER_DELAY: u32 = 6;
/// Maximum length of a check's message and of its remedy, which can quote a node's errors.
const MAX_TEXT_CHARS: usize = 600;

pub(super) struct Webhooks {
    delay: Duration,
    /// The timers of each webhook, by name.
    timers: BTreeMap<String, Timers>,
    /// A log index at which there were no webhooks.
    unused_at: Option<u64>,
}

impl Webhooks {
    pub(super) fn new(delay: Duration) -> Self {
        Self {
            delay,
            timers: BTreeMap::new(),
            unused_at: None,
        }
    }

    /// Builds the next message of each webhook that has none pending.
    fn compose(&mut self, rows: &[Webhook], status: &Status) -> Vec<Action> {
        let mut actions = Vec::new();
        for row in rows.iter().filter(|row| row.outbox.pending.is_none()) {
            let timers = self.timers.entry(row.spec.name.clone()).or_default();
            let mut outbox = row.outbox.clone();
            let failing = failing(&status.checks, row.spec.min_severity);
            let changes = timers.changes(&mut outbox.reported, &failing, Instant::now(), self.delay);
            if !changes.is_empty() {
                outbox.pending = Some(describe(row.spec.format, status, &changes));
                actions.push(advance(row, outbox, false));
            }
        }
        actions
    }

    async fn send(&mut self, cluster: &Cluster, rows: &[Webhook]) -> Vec<Action> {
        let (mut senders, mut attempts) = (Vec::new(), Vec::new());
        for row in rows {
            let timers = self.timers.entry(row.spec.name.clone()).or_default();
            if let Some(message) = &row.outbox.pending
                && timers.may_send(Instant::now())
            {
                senders.push(row);
                attempts.push(deliver(cluster, &row.spec, message));
            }
        }
        let mut actions = Vec::new();
        for (delivery, row) in join_all(attempts).await.into_iter().zip(senders) {
            let timers = self.timers.entry(row.spec.name.clone()).or_default();
            if timers.attempted(delivery.delivered, Instant::now(), self.delay) {
                let outbox = row.outbox.finished(delivery.delivered);
                actions.push(advance(row, outbox, !delivery.delivered));
            }
        }
        actions
    }
}

impl Task for Webhooks {
    fn name(&self) -> &'static str {
        "webhooks"
    }

    fn trigger(&self) -> Trigger {
        Trigger::Interval(self.delay / PASSES_PER_DELAY)
    }

    fn waits_for_nodes(&self) -> bool {
        true
    }

    fn pass<'a>(&'a mut self, cluster: &'a Arc<Cluster>) -> Pass<'a> {
        Box::pin(async move {
            let applied = Some(*cluster.raft.applied().borrow());
            if self.unused_at == applied {
                return Ok(Vec::new());
            }
            let mut view = cluster.local_read_view().await?;
            let mut rows = webhooks(view.rows()).await?;
            if stor_catalogue::revocation::held_before(view.rows())
                .await?
                .is_some()
            {
                rows.clear();
            }
            drop(view);
            self.timers
                .retain(|name, _| rows.iter().any(|row| row.spec.name == *name));
            if rows.is_empty() {
                self.unused_at = applied;
                return Ok(Vec::new());
            }
            // Alone in their pass, because a second change of an outbox would expect an outdated revision.
            let failures = sync_failures(cluster, &rows);
            if !failures.is_empty() {
                return Ok(failures);
            }
            // The read also confirms the leadership before anything is sent.
            let mut triage = cluster.triage(cluster.read_view().await?).await?;
            let (status, _) = summarize(cluster, &mut triage)
                .await
                .map_err(|error| match error {
                    OperationError::Cluster(error) => error,
                    other => ClusterError::OutcomeUnknown(other.to_string()),
                })?;
            drop(triage);
            let mut actions = self.compose(&rows, &status);
            actions.extend(self.send(cluster, &rows).await);
            Ok(actions)
        })
    }
}

/// Stores which receivers are failing, and continues from what an earlier leader has stored. Only a delivery ends a
/// failure, or a change of the leader would report it as cleared.
fn sync_failures(cluster: &Cluster, rows: &[Webhook]) -> Vec<Action> {
    let mut deliveries = cluster.webhook_deliveries();
    let mut actions = Vec::new();
    for row in rows {
        if let Some(stored) = &row.outbox.failure {
            let last = deliveries
                .entry(row.spec.name.clone())
                .or_insert_with(|| stored.clone());
            if !last.delivered {
                last.failures = last.failures.max(stored.failures);
            }
        }
        let failure = deliveries
            .get(&row.spec.name)
            .filter(|last| is_failing(last))
            .cloned();
        if failure.is_some() != row.outbox.failure.is_some() {
            actions.push(advance(
                row,
                Outbox {
                    failure,
                    ..row.outbox.clone()
                },
                false,
            ));
        }
    }
    actions
}

fn advance(row: &Webhook, outbox: Outbox, dropped: bool) -> Action {
    Action::AdvanceWebhook(AdvanceWebhook {
        name: row.spec.name.clone(),
        expect: row.revision,
        outbox,
        dropped,
    })
}

fn describe(format: WebhookFormat, status: &Status, changes: &[Change]) -> Message {
    let shorten = |text: &str| text.chars().take(MAX_TEXT_CHARS).collect::<String>();
    let health = json!(status.health);
    let mut lines = vec![format!(
        "Stor cluster {}: {}",
        status.cluster_name.as_ref().unwrap_or(&status.cluster_id),
        health.as_str().unwrap_or_default()
    )];
    let mut checks = Vec::new();
    for Change { code, state, subject } in changes {
        let current = status.checks.iter().filter(|check| check.code == *code);
        let (messages, remedies): (Vec<_>, Vec<_>) =
            current.map(|check| (&*check.message, &*check.remedy)).unzip();
        let text = shorten(&messages.join("; "));
        let detail = if text.is_empty() {
            subject.objects.iter().cloned().collect::<Vec<_>>().join(", ")
        } else {
            text.clone()
        };
        lines.push(
            format!("{code} {state}: {detail}")
                .trim_end_matches([':', ' '])
                .to_owned(),
        );
        checks.push(json!({
            "code": code, "state": state, "severity": subject.severity, "objects": subject.objects,
            "message": text, "remedy": shorten(remedies.first().unwrap_or(&"")),
        }));
    }
    let data = json!({ "cluster_id": status.cluster_id, "health": health, "checks": checks });
    message(format, "health.changed", &lines, &data)
}

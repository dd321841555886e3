//! The state that a session keeps current on its satellite: the trust bundle, the desired state and the backup
//! jobs. It runs beside the session's message loop, so heartbeats and requests never wait for a load.

use std::convert::Infallible;
use std::time::Duration;

use stor_attach_token::Seconds;
use stor_decisions::observed::HEARTBEAT;
use stor_pki::KeyId;
use stor_proto::satellite::{BackupJobs, TrustUpdate, from_controller};
use tonic::Status;

use super::desired_updates::{DesiredUpdates, Update};
use super::{Session, backup_jobs, send};
use crate::cluster::{ChangeQueue, Cluster, DesiredChanges, Outgoing, error_status};
use crate::security::attach_tokens::{self, Issuer};
use crate::security::ca_rotation;

/// Interval of the check whether the satellite's attach tokens need renewal.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// With more sessions than this, loading their states would delay those of a new leader that are still dialling.
const MANY_SESSIONS: usize = 32;

pub(super) struct Publisher<'a> {
    cluster: &'a Cluster,
    node: &'a str,
    /// The key that the satellite authenticated with.
    key: &'a KeyId,
    out: &'a Outgoing,
    runs_backups: bool,
    desired: DesiredUpdates,
    /// The backup jobs that were sent last.
    sent_jobs: Option<BackupJobs>,
    /// The digest of the trust bundle that was sent last, and whether the satellite had to retain its own
    /// revocations.
    sent_trust: Option<(String, bool)>,
    /// Whether the catalogue was restored and may be incomplete, so that the satellite must retain its state.
    retain: bool,
    /// The renewal period of the attach tokens that were sent last.
    token_period: Option<Seconds>,
}

impl<'a> Publisher<'a> {
    pub(super) fn new(session: &Session<'a>, key: &'a KeyId, retain: bool) -> Self {
        Self {
            cluster: session.cluster,
            node: session.node,
            key,
            out: session.out,
            runs_backups: !session.is_tenant_node,
            desired: DesiredUpdates::new(session.features, session.cluster.policy.plain_data),
            sent_jobs: None,
            sent_trust: None,
            retain,
            token_period: None,
        }
    }

    /// Runs until the session must end. Not cancel-safe: drop it only with the session.
    pub(super) async fn run(mut self, queue: &ChangeQueue) -> Result<Infallible, Status> {
        let (cluster, node) = (self.cluster, self.node);
        let mut credentials = cluster.credentials.changes();
        self.send_trust_bundle().await?;
        loop {
            let token_period = self.token_period;
            let renewal = async {
                while token_period == Some(attach_tokens::period_start(node, Seconds::now())) {
                    tokio::time::sleep(RENEWAL_CHECK_INTERVAL).await;
                }
            };
            // The satellite acts on its stored state while its session waits for a turn.
            let turn = async {
                tokio::select! {
                    () = renewal => {}
                    () = queue.wait_for(DesiredChanges::is_due) => {}
                }
                let background = async {
                    while cluster.sessions.count() > MANY_SESSIONS && !cluster.grace_period_over() {
                        tokio::time::sleep(HEARTBEAT).await;
                    }
                    cluster.sessions.background_loads.0.acquire().await
                };
                tokio::select! {
                    permit = background => permit.ok(),
                    () = queue.wait_for(|changes| changes.is_urgent) => None,
                }
            };
            let permit = tokio::select! {
                permit = turn => Some(permit),
                _ = credentials.changed() => None,
            };
            let Some(permit) = permit else {
                self.send_trust_bundle().await?;
                continue;
            };
            let messages = self.load(queue).await?;
            // A slow satellite must not delay the loads of others.
            drop(permit);
            for message in messages {
                send(self.out, message).await?;
            }
            if let Some(retain) = self.desired.retains().filter(|retain| *retain != self.retain) {
                self.retain = retain;
                self.send_trust_bundle().await?;
            }
        }
    }

    /// Returns the messages that bring the desired state and the backup jobs up to date.
    async fn load(&mut self, queue: &ChangeQueue) -> Result<Vec<from_controller::Kind>, Status> {
        let cluster = self.cluster;
        let issuer = Issuer::new(&cluster.signer, self.node);
        let mut changes = queue.take();
        // Only a confirmed leader renews tokens. Other changes are committed, and follow the state that was sent.
        let view = if self.token_period.replace(issuer.period()) == Some(issuer.period()) {
            cluster.local_read_view().await
        } else {
            self.desired.renew_tokens(&mut changes);
            cluster.session_read_view().await
        };
        let mut view = view.map_err(|error| error_status(cluster, &error))?;
        let failed = |error: sqlx::Error| error_status(cluster, &error.into());
        let mut messages = match self
            .desired
            .next(view.rows(), (self.node, issuer), changes)
            .await
            .map_err(failed)?
        {
            Update::Unchanged => Vec::new(),
            Update::Send(message) => vec![*message],
            Update::NodeDeleted => return Err(Status::not_found(format!("node {} was deleted", self.node))),
        };
        queue.set_published(self.desired.published());
        if self.runs_backups {
            let jobs = backup_jobs::load(view.rows(), (self.node, issuer))
                .await
                .map_err(failed)?;
            if self.sent_jobs.as_ref() != Some(&jobs) {
                messages.push(from_controller::Kind::BackupJobs(jobs.clone()));
                self.sent_jobs = Some(jobs);
            }
        }
        Ok(messages)
    }

    /// Sends the trust bundle if it differs from the one sent last. Ends the session if the satellite's key
    /// is revoked. The bundle comes from the catalogue, which had applied all committed entries when the
    /// session started. The credentials of a new leader may be out of date.
    async fn send_trust_bundle(&mut self) -> Result<(), Status> {
        let trust_bundle = ca_rotation::committed_trust_bundle(self.cluster).await;
        let trust_bundle = trust_bundle.map_err(|t| error_status(self.cluster, &t))?;
        if trust_bundle.revoked.contains(self.key) {
            return Err(Status::permission_denied(
                "the node was deleted, or another machine has joined under its name",
            ));
        }
        let trust_state = Some((trust_bundle.digest(), self.retain));
        if self.sent_trust == trust_state {
            return Ok(());
        }
        send(
            self.out,
            from_controller::Kind::TrustUpdate(TrustUpdate {
                authorities: trust_bundle
                    .ca_certificates
                    .iter()
                    .map(|one| one.to_vec())
                    .collect(),
                cross_certificate: trust_bundle
                    .cross_signed
                    .as_ref()
                    .map_or_default(|one| one.to_vec()),
                revoked: trust_bundle.revoked.to_bytes(),
                keep: self.retain,
            }),
        )
        .await?;
        self.sent_trust = trust_state;
        Ok(())
    }
}
